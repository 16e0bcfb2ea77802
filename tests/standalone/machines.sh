# shellcheck shell=bash
# Three machines with Ashlar installed, and the commands that reach them: ssh, scp and systemctl.
# Source it in new mount, network and PID namespaces.

# Hides all later changes to directory $1 in $2.
overlay() {
    mkdir -p "$2/upper" "$2/work"
    mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" "$1"
}

# Runs standard input in a new shell on machine $1.
on() {
    nsenter --target "$(cat "$WORK/$1.pid")" --net --mount env -i PATH="$PATH" WORK="$WORK" \
        bash -euc "$(declare -f overlay systemctl start_unit retry); $(cat)" </dev/null
}

ssh() { on "${1#root@}" <<<"${*:2}"; }

scp() {
    local target=${*: -1}
    target=${target#root@}
    cp "${@:1:$#-1}" "/proc/$(cat "$WORK/${target%%:*}.pid")/root${target#*:}"
}

retry() { until "$@"; do sleep 1; done; }

systemctl() {
    [ "$1 $2" = "enable --now" ]
    for unit in "${@:3}"; do start_unit "/usr/local/lib/systemd/system/$unit.service" & done
}

# Runs a unit's command with its user, environment and directories, but without sandbox or restarts.
# shellcheck disable=SC1090
start_unit() {
    local key value command user=root
    set -a
    while IFS='=' read -r key value; do
        case $key in
        User) user=$value ;;
        Environment) eval "${value//%H/$HOSTNAME}" ;;
        EnvironmentFile) [[ $value = -* && ! -e ${value#-} ]] || . "${value#-}" ;;
        StateDirectory) install -d -m 700 -o "$user" "/var/lib/$value" ;;
        RuntimeDirectory) install -d -o "$user" "/run/$value" ;;
        ExecStart) command=$value ;;
        esac
    done <"$1"
    eval "exec setpriv --reuid $user --regid $user --init-groups $command"
}

# Usage: create_machines CHECKOUT BINARY_DIRECTORY EMPTY_DIRECTORY
create_machines() {
    local name number=0
    WORK=$3
    umask 022
    mount -t tmpfs tmpfs "$WORK"
    DESTDIR=$WORK "$1/packaging/install.sh" "$2"
    mount --bind "$WORK/usr/local" /usr/local
    ip link set lo up
    ip link add switch address 02:00:00:00:00:fe up type bridge
    ip address add 10.0.0.254/24 dev switch
    mkfifo "$WORK/ready"
    for name in a b c; do
        number=$((number + 1))
        unshare --net --mount sh -c "echo >'$WORK/ready'; exec sleep infinity" &
        echo $! >"$WORK/$name.pid"
        cat "$WORK/ready" >/dev/null
        ip link add "port-$name" up master switch type veth peer name eth0 netns $!
        # A private /dev keeps the page's disk name away from any real disk.
        mkdir "$WORK/dev-$name"
        cp -a /dev/{null,zero,random,urandom} "$WORK/dev-$name"
        truncate -s 2G "$WORK/dev-$name/nvme1n1"
        on "$name" <<EOF
ip link set lo up
ip link set eth0 up
ip address add 10.0.0.$number/24 dev eth0
overlay /etc "$WORK/etc-$name"
mount --bind "$WORK/dev-$name" /dev
mount -t tmpfs -o mode=755 tmpfs /var/lib
mount -t tmpfs -o mode=755 tmpfs /run
EOF
    done
    mkdir "$WORK/home"
    cd "$WORK/home" || return
}

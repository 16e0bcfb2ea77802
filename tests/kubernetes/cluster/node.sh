#!/bin/sh
# PID 1 of a node: builds a root from the host's /usr, and starts containerd, kube-proxy, kubelet and an SSH server.
# Usage: node.sh TOOLS DIRECTORY NUMBER control|worker
# LABEL in the environment is a label that it registers with.
# DIRECTORY/node-NUMBER becomes its /var. If /var/boot-systemd exists, a worker boots once under systemd.
# If DIRECTORY/plain-nodes exists, a control node has no taint, and a file system for a disk file.
# If DIRECTORY/container-nodes exists, it also has the /dev and /sys of a kind node.
# A control node runs in namespaces, a worker on user-mode Linux.
set -eu
tools=$1
directory=$2
number=$3
kind=$4
name=node-$number
here=$(cd "$(dirname "$0")" && pwd)

until ip link show eth0 >/dev/null 2>&1; do sleep 0.1; done
ip link set lo up
ip addr add "10.77.0.10$number/24" dev eth0
ip link set eth0 up
ip route add default via 10.77.0.1
for other in $(seq 9); do
    [ "$other" = "$number" ] || ip route add "10.244.$other.0/24" via "10.77.0.10$other"
done

# --- its root: nothing of it is seen outside ---
root=$directory/root-$number
state=$directory/$name
mount -t tmpfs root "$root"
cd "$root"
mkdir -p usr proc sys dev etc/cni/net.d etc/containerd tmp run var root/.ssh reports old
for link in bin sbin lib lib64; do ln -s "usr/$link" "$link"; done
# Directories that pods want from the node are made if they are missing: not on this machine.
mount -t overlay usr -o "lowerdir=/usr,upperdir=$state/usr,workdir=$state/work" usr
mount --bind "$state" var
# It may be below /var.
mkdir -p "./$tools"
mount -t proc proc proc
mount --rbind /sys sys
mount --rbind /dev dev
mount -t tmpfs run run
mount --rbind "$tools" "./$tools"
cp -a /etc/passwd /etc/group /etc/ld.so.* /etc/alternatives /etc/services /etc/protocols /etc/netconfig etc/
echo /bin/bash >etc/shells
cp "$directory/ssh.key.pub" root/.ssh/authorized_keys
# Upstream's cases use sudo if it exists, and this root has no configuration for it.
rm -f usr/bin/sudo usr/bin/systemctl
if [ -e var/boot-systemd ]; then cp /usr/bin/systemctl usr/bin; else cp "$here/systemctl.sh" usr/bin/systemctl; fi
cp "$here/systemd.sh" etc
[ ! -e "$directory/plain-nodes" ] || cp "$here/state-disk.sh" etc
[ ! -e "$directory/container-nodes" ] || cp "$here/as-container.sh" etc
echo "hosts: files dns" >etc/nsswitch.conf
printf '127.0.0.1 localhost\n10.77.0.10%s %s\n' "$number" "$name" >etc/hosts
echo "nameserver 10.77.0.1" >etc/resolv.conf
printf '%032x\n' "$number" >etc/machine-id
cp "$directory/admin.conf" etc/kubeconfig
cp "$directory/tls/apiserver.crt" etc/kubernetes.crt
sed -i "s|certificate-authority: [^ ]*|certificate-authority: /etc/kubernetes.crt|" etc/kubeconfig
cat >etc/cni/net.d/pods.conflist <<END
{ "cniVersion": "0.4.0", "name": "pods", "plugins": [{
    "type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
    "ipam": { "type": "host-local", "ranges": [[{ "subnet": "10.244.$number.0/24" }]], "routes": [{ "dst": "0.0.0.0/0" }] }
}] }
END
cat >etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_apparmor = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
END
cat >etc/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
clusterDNS: [10.77.0.1]
clusterDomain: cluster.local
# The machine's cgroups are not this node's alone.
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failCgroupV1: false
failSwapOn: false
evictionHard: { nodefs.available: 1%, imagefs.available: 1%, memory.available: 10Mi }
imageGCHighThresholdPercent: 100
# Measuring disk use would take much of a worker's CPU.
localStorageCapacityIsolation: false
END
pivot_root . old
umount -l /old
rmdir /old
# As kubelet needs it for volumes: what is mounted in one place is seen in all.
mount --make-rshared /

cd /
hostname "$name"

prepare_control() {
    # kubelet requires these values, and no namespace isolates them. It reads them from files that
    # cover the host's sysctls in this mount namespace only.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp -p /run)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    cat >>/etc/kubelet.yaml <<END
# Exit rather than change a sysctl of the host.
protectKernelDefaults: true
END
    if [ -e /etc/state-disk.sh ]; then
        sh /etc/state-disk.sh
    else
        echo "registerWithTaints: [{ key: test.ashlar.io/kind, value: control, effect: NoSchedule }]" >>/etc/kubelet.yaml
    fi
    [ ! -e /etc/as-container.sh ] || sh /etc/as-container.sh
    proxy_mode=nftables
}

prepare_worker() {
    mkdir -p "/lib/modules/$(uname -r)"
    mount --bind "/usr/lib/uml/modules/$(uname -r)" "/lib/modules/$(uname -r)"
    # Ashlar must load nbd, NFS and the device mapper's targets itself.
    modprobe -a br_netfilter veth loop
    # Writes reach the host at once, and so survive a power cut.
    mount -t hostfs none -o "$directory/reports-$number" /reports
    ln -sf /dev/ubdb /var/lib/disks/one
    # kubelet needs a clock rate and a topology, which this kernel does not report.
    printf 'processor\t: 0\ncpu MHz\t\t: 2000.000\nphysical id\t: 0\ncore id\t\t: 0\n\n' >/run/cpuinfo
    mount --bind /run/cpuinfo /proc/cpuinfo
    # Otherwise kubelet's many threads starve the containers.
    echo +cpu >/sys/fs/cgroup/cgroup.subtree_control
    mkdir /sys/fs/cgroup/k8s.io
    echo 1500 >/sys/fs/cgroup/k8s.io/cpu.weight
    # A power cut leaves empty files there, which the CNI plugins cannot parse.
    rm -rf /var/lib/cni
    # crun makes far fewer system calls than runc.
    cat >>/etc/containerd/config.toml <<END
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { BinaryName = "/usr/bin/crun" }
END
    # This kernel lacks the nftables features that kube-proxy uses.
    for tool in iptables ip6tables; do
        for suffix in "" -save -restore; do ln -sf /usr/sbin/xtables-legacy-multi "/etc/alternatives/$tool$suffix"; done
    done
    proxy_mode=iptables
}

if [ "$kind" = worker ]; then prepare_worker; else prepare_control; fi
echo 1 >/proc/sys/net/ipv4/ip_forward
echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
PATH=$tools/bin:$tools/debian/usr/bin:$tools/debian/usr/sbin:/usr/sbin:/usr/bin
export PATH
echo "exec dropbear -F -s -r /var/ssh.key -p 10.77.0.10$number:22" >/etc/dropbear.sh
# The test registry has the API server's certificate.
echo "SSL_CERT_FILE=/etc/kubernetes.crt exec containerd" >/etc/containerd.sh
cat >/etc/kube-proxy.sh <<END
exec kube-proxy --kubeconfig=/etc/kubeconfig --hostname-override=$name --proxy-mode=$proxy_mode --cluster-cidr=10.244.0.0/16 \\
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
END
# The loop restarts a kubelet that came up before containerd had recovered its state.
cat >/etc/kubelet.sh <<END
until "$tools/bin/kubelet" --config=/etc/kubelet.yaml --kubeconfig=/etc/kubeconfig --hostname-override=$name \\
    --node-ip=10.77.0.10$number --node-labels=test.ashlar.io/kind=$kind${LABEL:+,$LABEL}; do sleep 1; done
END
if [ -e /var/boot-systemd ]; then
    rm /var/boot-systemd
    exec sh /etc/systemd.sh
fi
for service in dropbear containerd kube-proxy; do sh "/etc/$service.sh" >>"/var/log/$service.log" 2>&1 & done
until ctr version >/dev/null 2>&1; do sleep 0.2; done
systemctl start kubelet
wait

#!/bin/sh
# A Kubernetes cluster on this machine: etcd, the control plane, DNS, three control nodes on the host's kernel, and two
# workers on user-mode Linux.
# Usage: cluster.sh TOOLS DIRECTORY
#   TOOLS      directory of .ci/kubernetes.sh: bin/, debian/ and images/
#   DIRECTORY  for state and logs. It gets admin.conf for kubectl, ssh.conf for ssh, and `ready` when every node is.
#
# It runs as PID 1 of new network, mount and PID namespaces, so everything ends with it and nothing has a route out.
# The control plane is 10.77.0.1 and node N is 10.77.0.10N. Its pods have 10.244.N.0/24, and Services 10.96.0.0/16.
set -eu
tools=$1
directory=$2
here=$(cd "$(dirname "$0")" && pwd)
own=10.77.0.1
# Sparse, and large enough for the thin claims of the conformance suite.
disk_size=40G
PATH=$tools/bin:$tools/debian/usr/bin:$PATH
export PATH

cd "$directory"
# The host's /proc still shows the host's id of this process.
read -r pid _ </proc/self/stat
echo "$pid" >init.pid
mount -t proc proc /proc
mount -t tmpfs -o size=7G run /run
ip link set lo up
# A bridge without an address of its own takes that of a port, which changes as workers boot.
ip link add br0 address 02:00:00:4d:00:01 type bridge
ip addr add $own/24 dev br0
ip link set br0 up
ssh-keygen -q -t ed25519 -N '' -C test -f ssh.key
printf '%s\n' "User root" "IdentityFile $directory/ssh.key" "UserKnownHostsFile $directory/ssh.hosts" \
    "StrictHostKeyChecking accept-new" "BatchMode yes" "LogLevel error" >ssh.conf
# What the containers of an earlier one left; those in use stay.
find /sys/fs/cgroup -depth -type d -path '*/k8s.io*' -exec rmdir {} + 2>/dev/null || true
echo 1 >/proc/sys/net/ipv4/ip_forward
openssl genrsa -out accounts.key 2048 2>/dev/null
echo "a-token-of-the-administrator,kubernetes-admin,admin,system:masters" >tokens
run() {
    name=$1
    shift
    "$@" >"$name.log" 2>&1 &
    echo $! >"$name.pid"
}

run etcd etcd --data-dir=etcd --listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379 --unsafe-no-fsync
run kube-apiserver kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=$own --secure-port=443 --cert-dir=tls \
    --token-auth-file=tokens --authorization-mode=RBAC --allow-privileged --service-cluster-ip-range=10.96.0.0/16 \
    --enable-aggregator-routing --kubelet-preferred-address-types=InternalIP --service-account-issuer=https://kubernetes.default.svc \
    --service-account-signing-key-file=accounts.key --service-account-key-file=accounts.key
cat >admin.conf <<END
apiVersion: v1
kind: Config
clusters: [{ name: test, cluster: { server: "https://$own", certificate-authority: $directory/tls/apiserver.crt } }]
users: [{ name: admin, user: { token: a-token-of-the-administrator } }]
contexts: [{ name: test, context: { cluster: test, user: admin } }]
current-context: test
END
KUBECONFIG=$directory/admin.conf
export KUBECONFIG

# The /var that every node starts with. Workers would take minutes to unpack the images themselves.
printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]\n' >containerd.toml
run containerd containerd --config containerd.toml --root "$directory/var/lib/containerd"
importer=$!
until ctr version >/dev/null 2>&1; do sleep 0.2; done
for image in "$tools"/images/*.tar; do ctr --namespace k8s.io images import "$image"; done
kill $importer
wait $importer
mkdir -p var/lib/disks var/lib/kubelet var/log var/tmp var/usr var/work
ln -s /run var/run
# dropbear offers RSA even without such a key, and Go's SSH client then picks it.
dropbearkey -t rsa -f var/ssh.key >/dev/null

until kubectl get --raw /readyz >/dev/null 2>&1; do sleep 0.5; done
run kube-controller-manager kube-controller-manager --kubeconfig="$KUBECONFIG" --secure-port=0 --leader-elect=false \
    --use-service-account-credentials --service-account-private-key-file=accounts.key --root-ca-file=tls/apiserver.crt
run kube-scheduler kube-scheduler --kubeconfig="$KUBECONFIG" --secure-port=0 --leader-elect=false
cat >Corefile <<END
. {
    bind $own
    errors
    kubernetes cluster.local in-addr.arpa {
        kubeconfig $KUBECONFIG
    }
}
END
run coredns coredns -conf Corefile

for node in 4 5; do
    mkdir "node-$node" "root-$node" "reports-$node"
    mkfs.ext4 -q -E assume_storage_prezeroed=1 -d var "var-$node.img" 8G
    truncate -s $disk_size "disk-$node.img"
    ip tuntap add "tap$node" mode tap vnet_hdr
    ip link set "tap$node" master br0 up
    setsid --fork sh "$here/worker-boot.sh" "$tools" "$directory" "$node"
done
for node in 1 2 3; do sh "$here/control-boot.sh" "$tools" "$directory" "$node"; done
for node in $(seq 9); do ip route add "10.244.$node.0/24" via "10.77.0.10$node"; done
touch booting
ready() {
    [ "$(kubectl get nodes 2>/dev/null | grep -c ' Ready ')" = 5 ]
}
until ready; do sleep 1; done
touch ready
wait

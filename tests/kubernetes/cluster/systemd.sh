#!/bin/sh
# Hands a worker that node.sh has prepared to systemd, with its cgroup driver, as kubeadm sets up a node.
# Each container is then a scope, and each mount a unit, which systemd stops at a shutdown.
set -eu
units=/etc/systemd/system
mkdir -p $units/system.slice.d

sed -i -e 's/^cgroupDriver: .*/cgroupDriver: systemd/' -e '/^cgroupsPerQOS:/d' /etc/kubelet.yaml
sed -i 's/^options = {/& SystemdCgroup = true,/' /etc/containerd/config.toml
# Otherwise kubelet's many threads starve the containers.
printf '[Slice]\nCPUWeight=5\n' >$units/system.slice.d/weight.conf

# service NAME UNIT-SETTING SERVICE-SETTING...
service() {
    name=$1
    order=$2
    shift 2
    printf '%s\n' "[Unit]" "$order" "[Service]" "Environment=PATH=$PATH" "ExecStart=/bin/sh /etc/$name.sh" \
        "StandardOutput=append:/var/log/$name.log" "$@" >"$units/$name.service"
}
service dropbear After=network.target
service kube-proxy After=network.target
# As in containerd's own unit.
service containerd After=dbus.service Type=notify Delegate=yes KillMode=process
service kubelet After=containerd.service
printf '[Unit]\nWants=dbus.service dropbear.service kube-proxy.service containerd.service kubelet.service\n' >$units/node.target

# The root is complete already, and the host's /usr may enable anything.
for unit in timers.target systemd-firstboot.service systemd-remount-fs.service systemd-sysusers.service \
    systemd-tmpfiles-setup.service systemd-tmpfiles-setup-dev.service systemd-udevd.service systemd-udev-trigger.service; do
    ln -s /dev/null "$units/$unit"
done
exec /lib/systemd/systemd --unit=node.target --log-target=console --log-color=no --show-status=no

//! Volumes as the disks of virtual machines: multi-attach, and with partitions and LVM of their own.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_tests::e2e::uml::{Kernel, Network};
use ashlar_tests::e2e::{AttachNode, Cluster, have, run_ok, wait_until};

const LIMIT: Duration = Duration::from_secs(120);
const SHARE_IP: [&str; 2] = ["--share-ip 10.77.0.11", "--share-ip 10.77.0.12"];
const LOAD: &str = "fio --name=load --filename=/dev/nbd0 --size=8m --rw=randwrite --bs=4k --direct=1 \
    --ioengine=libaio --iodepth=16 --verify=crc32c --verify_fatal=1";
const GUEST_DISK: &str = "set -e; modprobe -a loop dm_mod; truncate -s 24M /tmp/guest
    echo 'start=2048, type=8e' | sfdisk -q /tmp/guest; part=$(losetup --find --show --offset 1M /tmp/guest)
    export DM_DISABLE_UDEV=1; vgcreate guest $part; lvcreate -an -Zn -Wn -L 8M -n root guest; losetup -d $part
    rm -rf /run/lvm; /lib/systemd/systemd-udevd --daemon";

#[test]
fn a_guests_disk_survives_its_client_and_stays_the_guests() {
    if !Kernel::selected().is_installed() || !have(&["fio", "lvm", "sfdisk", "udevadm"]) {
        return;
    }
    let network = Network::new(2);
    let cluster = Cluster::up(network.cluster());
    let [mut first, mut second] = [1, 2].map(|number| {
        let mut node = AttachNode::boot(&network, &cluster, number, &format!("node-{number}"));
        node.restart_service_with(SHARE_IP[number as usize - 1]);
        node
    });
    only_the_sole_client_survives_a_crash(&cluster, &mut first, &mut second);
    the_host_activates_nothing(&cluster, &mut second);
    a_kernel_before_5_14_is_refused(&mut second);
}

fn crash(node: &mut AttachNode) {
    node.ok("kill -9 $(cat /share/nbd.pid); sleep 1");
    node.start_service_with(SHARE_IP[0]);
    node.wait_service();
}

fn only_the_sole_client_survives_a_crash(
    cluster: &Cluster,
    node: &mut AttachNode,
    other: &mut AttachNode,
) {
    let limit = |iops| cluster.ok(&["volume", "set", "vm", "--write-iops", iops]);
    cluster.volume("vm", "32MiB", 3);
    node.json("attach vm --share");
    limit("10");
    let load = node.background(LOAD);
    node.ok("until read r w </sys/block/nbd0/inflight && ((w >= 8)); do sleep 0.1; done");
    crash(node);
    limit("none");
    let (status, output) = node.finish(load, LIMIT);
    assert_eq!(status, 0, "{output}\n{}", node.log_tail());

    // As for a live migration.
    other.json("attach vm --share");
    let digest = "dd if=/dev/nbd0 bs=1M count=8 iflag=direct status=none | md5sum";
    assert_eq!(other.ok(digest), node.ok(digest));
    crash(node);
    wait_until("the loss of the device", LIMIT, || {
        (node.attachment("vm")["state"] == "fenced").then_some(())
    });
    other.ok("dd if=/dev/zero of=/dev/nbd0 bs=4k count=1 oflag=direct");
    other.json("detach vm");
}

fn the_host_activates_nothing(cluster: &Cluster, node: &mut AttachNode) {
    node.ok(GUEST_DISK);
    node.restart_service_with("");
    cluster.volume("disk", "24MiB", 3);
    let device = node.json("attach disk")["device"]
        .as_str()
        .unwrap()
        .to_owned();
    node.ok(&format!("dd if=/tmp/guest of={device} bs=1M conv=fsync"));
    node.json("detach disk");

    let device = node.json("attach disk")["device"]
        .as_str()
        .unwrap()
        .to_owned();
    node.ok("udevadm trigger --subsystem-match=block; udevadm settle; ! dmsetup ls | grep guest");
    // As kubelet does, here with a physical volume that has no partition around it.
    let properties = node.ok(&format!(
        "set -e; at=/tmp/kubernetes.io/csi/volumeDevices/disk; mkdir -p ${{at%/*}}; touch $at; mount --bind {device} $at
         loop=$(losetup --find --show --offset 1M $at); udevadm trigger --settle $loop
         udevadm info $loop; losetup -d $loop; udevadm settle; umount $at"
    ));
    assert!(properties.contains("ID_FS_TYPE=guest"), "{properties}");
    // An administrator activates it by hand, and uses it.
    node.ok(&format!(
        "set -e; test -e {device}p1 || partx --add {device}; DM_DISABLE_UDEV=1 vgchange -ay guest
         sleep 600 </dev/mapper/guest-root >/dev/null 2>&1 & echo $! >/tmp/user"
    ));
    let error = node.refused("detach disk");
    assert!(error.contains("guest-root"), "{error}");
    node.ok("kill $(cat /tmp/user); sleep 0.5");
    node.json("detach disk");
    node.ok(&format!(
        "! dmsetup ls | grep guest && test ! -e {device}p1"
    ));
}

fn a_kernel_before_5_14_is_refused(node: &mut AttachNode) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/uml/no-backend.c");
    let library = node.share("old.so").display().to_string();
    run_ok("cc", &["-shared", "-fPIC", "-o", &library, source]);
    let (status, output) = node.run(
        "echo 5.10.0 >/tmp/release; mount --bind /tmp/release /proc/sys/kernel/osrelease
         LD_PRELOAD=/share/old.so /share/nbd-client check",
    );
    assert!(status != 0 && output.contains("Linux 5.14"), "{output}");
    node.ok("while ls /sys/block/nbd*/pid; do sleep 0.1; done");
}

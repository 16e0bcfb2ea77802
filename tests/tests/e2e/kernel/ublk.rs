//! The ublk front end on Debian's kernel under QEMU. Nothing here asserts a speed.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::time::Duration;

use ashlar_tests::e2e::csi::CsiNode;
use ashlar_tests::e2e::uml::{Kernel, Network};
use ashlar_tests::e2e::{
    AttachNode, Cluster, ClusterSpec, Export, NbdClient, have, skipped, wait_until,
};
use tonic::Code;

const DEADLINE: Duration = Duration::from_secs(300);
const METRICS_PORT: u16 = 9190;

fn ready() -> bool {
    let programs = ["fio", "mkfs.ext4", "blkdiscard", "strace", "cryptsetup"];
    Kernel::Debian.is_installed() && have(&programs)
}

/// A node with the volume `data`.
struct Fixture {
    node: AttachNode,
    cluster: Cluster,
    device: String,
    _network: Network,
}

impl Fixture {
    fn boot(replace_after: Option<u64>) -> Self {
        let network = Network::new(1);
        let cluster = Cluster::up(ClusterSpec {
            replace_after,
            ..network.cluster().with_disks("512MiB")
        });
        cluster.volume("data", "64MiB", 3);
        Self {
            node: AttachNode::boot_on(Kernel::Debian, &network, &cluster, 1, "node-1", "true"),
            cluster,
            device: String::new(),
            _network: network,
        }
    }

    fn attach(&mut self, options: &str) {
        let attached = self
            .node
            .json(&format!("attach data --device ublk {options}"));
        assert_eq!(attached["kind"], "ublk");
        self.device = attached["device"].as_str().unwrap().to_owned();
    }

    fn detach(&mut self, options: &str) {
        self.node.json(&format!("detach data {options}"));
        assert_eq!(self.sh("ls /sys/class/ublk-char"), "");
        self.wait("! grep -qs ^ublk- /proc/$PID/task/*/comm");
    }

    /// Defines the device node, its sysfs directory and the service's process for a script.
    fn script(&self, body: &str) -> String {
        let (device, sysfs) = (&self.device, self.device.replace("/dev", "/sys/block"));
        format!(
            "set -eo pipefail; cd /tmp; DEV={device} SYS={sysfs} PID=$(</share/nbd.pid)\n{body}"
        )
    }

    fn sh(&mut self, body: &str) -> String {
        self.node.ok(&self.script(body)).trim().to_owned()
    }

    fn background(&mut self, body: &str) -> u32 {
        self.node.background(&self.script(body))
    }

    fn wait(&mut self, condition: &str) {
        self.sh(&format!(
            "until {condition}; do ((SECONDS < 150)); sleep 0.5; done"
        ));
    }

    fn wait_state(&mut self, state: &str) {
        self.wait(&format!("/share/nbd-client list | grep ' {state} '"));
    }

    fn completed_writes(&mut self) -> u64 {
        self.sh("read -a s <$SYS/stat; echo ${s[4]}")
            .parse()
            .unwrap()
    }

    fn wait_progress(&mut self) {
        let before = self.completed_writes();
        self.wait(&format!("read -a s <$SYS/stat; ((s[4] > {before} + 20))"));
    }

    fn service_command(&self, program: &str) -> String {
        format!(
            "{program} node --insecure --metadata {} --node node-1 --state-dir /share/state \
             --socket /run/ashlar/nbd.sock",
            self.cluster.metadata()
        )
    }

    fn restart(&mut self, signal: &str, options: &str) {
        self.sh(&format!("kill -{signal} $PID"));
        self.wait("! kill -0 $PID");
        self.node.start_service_with(options);
    }

    fn hand_over(&mut self, options: &str) {
        let previous = self.sh("echo $PID");
        self.node.start_service_with(options);
        self.wait(&format!("! kill -0 {previous}"));
        self.wait_state("attached");
    }

    fn limit_writes(&self, iops: &str) {
        self.cluster
            .ok(&["volume", "set", "data", "--write-iops", iops]);
    }

    /// Starts throttled writes that fill the queue. Each block is written once, and then verified.
    fn start_load(&mut self) -> u32 {
        self.limit_writes("10");
        let load = self.background(
            "fio --name=load --filename=$DEV --size=32m --rw=randwrite --randrepeat=0 --bs=4k \
             --direct=1 --ioengine=libaio --iodepth=300 --verify=crc32c --verify_fatal=1",
        );
        self.wait("read r w <$SYS/inflight; ((w >= 240))");
        load
    }

    fn finish_load(&mut self, load: u32) {
        assert_eq!(self.node.peek(load).0, None, "the load ended early");
        self.limit_writes("none");
        let (status, output) = self.node.finish(load, DEADLINE);
        assert_eq!(status, 0, "{output}\n{}", self.node.log_tail());
    }

    fn expect_io_error(&self, load: u32) {
        let (status, output) = self.node.finish(load, DEADLINE);
        assert!(
            status != 0 && output.contains("Input/output error"),
            "{output}"
        );
    }
}

fn assert_no_kernel_warning(node: &mut AttachNode) {
    node.ok("! dmesg | grep -A30 -E 'WARNING: |BUG: '");
}

/// Whether the kernel resizes ublk devices. `ASHLAR_KERNEL_DIR` may hold one that does.
fn grows_online(node: &mut AttachNode) -> bool {
    node.run("(echo 6.16; uname -r) | sort -CV").0 == 0
}

/// The only ublk test of `make test-system`, so it stays short.
#[test]
fn a_crash_during_a_detach_loses_no_cached_write() {
    if !ready() {
        return;
    }
    let f = &mut Fixture::boot(None);
    f.limit_writes("10");
    f.attach("");
    // Every other block, so that requests do not merge. Descriptor 3 keeps dd's close from syncing.
    let detach = f.background(
        "head -c 4K /dev/zero >model; head -c 4K /dev/urandom >>model
         for i in {1..11}; do cat model model >twice; mv twice model; done
         exec 3<$DEV
         dd if=model of=$DEV bs=4K conv=sparse
         ! /share/nbd-client detach data",
    );
    f.wait("read r w <$SYS/inflight; ((w > 0)) && grep -qsx sync /proc/*/comm");
    f.restart("KILL", "");
    f.wait_state("attached");
    f.limit_writes("none");
    let (status, output) = f.node.finish(detach, DEADLINE);
    assert_eq!(status, 0, "{output}");
    f.sh("dd if=$DEV bs=1M count=16 iflag=direct | cmp - model");
    f.detach("");
    assert_no_kernel_warning(&mut f.node);
}

#[test]
fn a_device_serves_every_operation() {
    if !ready() {
        return;
    }
    let f = &mut Fixture::boot(None);
    f.node
        .restart_service_with(&format!("--metrics 127.0.0.1:{METRICS_PORT}"));
    a_missing_module_is_explained(f);
    data_and_statistics_are_correct(f);
    a_read_only_device_rejects_writes(f);
    a_fenced_device_fails_its_io(f);
    a_forced_detach_does_not_wait_for_requests(f);
    assert_no_kernel_warning(&mut f.node);
}

fn a_missing_module_is_explained(f: &mut Fixture) {
    f.sh("mount -t tmpfs none /lib/modules");
    let error = f.node.refused("attach data --device ublk");
    assert!(
        error.contains("modprobe ublk_drv") && error.contains("FailedPrecondition"),
        "{error}"
    );
    f.sh("umount /lib/modules");
    let error = f.node.refused("attach data --device ublk --connections 2");
    assert!(error.contains("1 for multi-attach or ublk"), "{error}");
}

fn data_and_statistics_are_correct(f: &mut Fixture) {
    f.attach("");
    let error = f.node.refused("attach data");
    assert!(error.contains("other options (ublk"), "{error}");
    let settings = f.sh("cat $SYS/queue/{write_cache,fua,nr_requests} $SYS/partscan");
    assert_eq!(settings, "write back\n1\n255\n0");
    // Each change also goes to a file. The first exceeds the queue's memory window.
    f.sh("head -c 12M /dev/urandom >model
          dd if=model of=$DEV bs=12M oflag=direct conv=fsync
          head -c 1536 /dev/urandom >patch
          dd if=patch of=$DEV bs=1536 seek=682 oflag=direct,dsync
          dd if=patch of=model bs=1536 seek=682 conv=notrunc
          blkdiscard -f -o 2M -l 1M $DEV;        fallocate -p -o 2M -l 1M model
          blkdiscard -f -z -o 4097K -l 2M $DEV;  fallocate -p -o 4097K -l 2M model
          fallocate -p -o 8193K -l 2M $DEV;      fallocate -p -o 8193K -l 2M model
          truncate -s 16M model
          dd if=$DEV bs=16M count=1 iflag=direct | cmp - model");
    let metrics = f.node.metrics(METRICS_PORT);
    let value = |name, operation| metrics.value(name, &[("operation", operation)]).unwrap();
    for operation in ["read", "write", "flush", "discard"] {
        assert!(
            value("ashlar_volume_request_duration_seconds_count", operation) > 0.0,
            "{operation}"
        );
    }
    // Zeroes count only if they stay allocated.
    assert_eq!(
        value("ashlar_volume_bytes_total", "write") as u64,
        (14 << 20) + 1536
    );
    assert_eq!(metrics.value("ashlar_volume_errors_total", &[]), Some(0.0));
    f.detach("");
    f.node.json("attach data");
    f.sh("cmp -n 16M /dev/nbd0 model");
    f.detach("");
}

fn a_read_only_device_rejects_writes(f: &mut Fixture) {
    f.attach("--read-only --block-size 4096");
    assert_eq!(f.sh("blockdev --getro --getss $DEV"), "1\n4096");
    f.sh("! dd if=/dev/zero of=$DEV bs=4k count=1 oflag=direct");
    f.restart("KILL", "");
    f.sh("cmp -n 1M $DEV model");
    f.wait_state("attached");
    f.detach("");
}

fn a_fenced_device_fails_its_io(f: &mut Fixture) {
    f.attach("");
    let load = f.start_load();
    let export = Export::start_with(&f.cluster, "data", "other", &["--force"]);
    let mut other = NbdClient::connect_unix(export.socket(), "data").unwrap();
    let before = other.read(0, 16 << 20).unwrap();
    f.expect_io_error(load);
    assert!(
        other.read(0, 16 << 20).unwrap() == before,
        "a fenced write arrived"
    );
    f.wait_state("fenced");
    f.detach("");
    assert!(export.stop().success());
}

fn a_forced_detach_does_not_wait_for_requests(f: &mut Fixture) {
    f.attach("");
    let load = f.start_load();
    for daemon in ["daemon-1", "daemon-2", "daemon-3"] {
        f.cluster.ok(&["dev", "kill", daemon]);
    }
    f.detach("--force");
    f.expect_io_error(load);
}

#[test]
fn a_full_queue_survives_crashes_handovers_and_eviction() {
    if !ready() {
        return;
    }
    let f = &mut Fixture::boot(Some(10));
    f.attach("");
    let load = f.start_load();
    for signal in ["KILL", "KILL", "TERM"] {
        f.restart(signal, "");
        f.wait_state("attached");
        f.wait_progress();
    }
    for _ in 0..2 {
        f.hand_over("");
        f.wait_progress();
    }
    // Crashes during recovery: just before the tags are fetched, and just after.
    f.sh("kill -9 $PID");
    let service = f.service_command("/share/nbd-client");
    for (call, filter) in [("capset", ""), ("mmap", "-P ${DEV/ublkb/ublkc}")] {
        let strace = format!("strace -f {filter} -e trace={call} -e inject={call}:signal=KILL");
        let trace = f.sh(&format!("! {strace} {service}"));
        assert!(trace.contains("killed by SIGKILL"), "{trace}");
    }
    f.node.start_service();
    f.wait_state("attached");
    f.wait_progress();

    // Another program may put the spare tag to use. Changing it waits for the queue to drain.
    f.sh("echo 256 >$SYS/queue/nr_requests");
    f.wait("read r w <$SYS/inflight; ((w == 256))");
    f.restart("KILL", "");
    f.wait_state("attached");
    f.wait_progress();

    // The leader evicts only the client of a degraded volume. The same process then recovers.
    let volume = || f.cluster.json(&["volume", "show", "data"]);
    f.cluster.ok(&["dev", "kill", "daemon-3"]);
    wait_until("an exclusion", DEADLINE, || {
        (volume()["replicas_in_sync"] == 2).then_some(())
    });
    f.node.node.freeze();
    f.cluster.ok(&["dev", "start", "daemon-3"]);
    wait_until("the eviction", DEADLINE, || {
        (volume()["holder_away"] == true).then_some(())
    });
    f.node.node.thaw();
    f.wait_progress();

    f.finish_load(load);
    unthrottled_reads_and_writes_survive_too(f);
    f.sh("! dmesg | grep -i 'i/o error'");
    f.detach("");
    multi_attach_survives_a_handover_and_the_crash_of_its_only_client(f);
    an_older_release_gets_no_ublk_device(f);
    assert_no_kernel_warning(&mut f.node);
}

fn unthrottled_reads_and_writes_survive_too(f: &mut Fixture) {
    let load = f.background(
        "until [ -e enough ]; do fio --name=mixed --filename=$DEV --size=16m --rw=randwrite \
         --randrepeat=0 --bsrange=512-64k --direct=1 --ioengine=libaio --iodepth=32 --fsync=32 \
         --verify=crc32c --verify_fatal=1 --verify_backlog=64; done",
    );
    for _ in 0..2 {
        f.wait_progress();
        f.restart("KILL", "");
        f.wait_state("attached");
        f.wait_progress();
        f.hand_over("");
    }
    f.sh("touch enough");
    let (status, output) = f.node.finish(load, DEADLINE);
    assert_eq!(status, 0, "{output}");
}

fn multi_attach_survives_a_handover_and_the_crash_of_its_only_client(f: &mut Fixture) {
    let options = "--share-ip 10.77.0.11";
    f.node.restart_service_with(options);
    f.attach("--share");
    let load = f.start_load();
    f.hand_over(options);
    f.wait_progress();
    assert_eq!(f.node.peek(load).0, None);
    f.restart("KILL", options);
    f.wait_progress();
    f.finish_load(load);
    f.wait("grep -q 'before the crash have completed' /share/nbd.log");
    f.detach("");
}

fn an_older_release_gets_no_ublk_device(f: &mut Fixture) {
    let Some(old) = std::env::var_os("ASHLAR_OLD_PROGRAMS") else {
        return skipped("ASHLAR_OLD_PROGRAMS is not set");
    };
    std::fs::copy(Path::new(&old).join("nbd-client"), f.node.share("old")).unwrap();
    let start_old = f.service_command("./old");
    f.attach("--force");
    let error = f.sh(&format!("cp /share/old .; ! {start_old}"));
    assert!(error.contains("does not hand over"), "{error}");
    f.sh("grep 'release without ublk' /share/nbd.log; dd if=$DEV of=block count=1 iflag=direct");
    f.detach("");

    // Without a ublk device, handovers work in both directions.
    let old = f.background(&start_old);
    f.wait("! kill -0 $PID");
    f.node.wait_service();
    let error = f.node.refused("attach data --device ublk");
    assert!(error.contains("too old for ublk"), "{error}");
    f.node.start_service();
    assert_eq!(f.node.finish(old, DEADLINE).0, 0);
    f.node.wait_service();
    f.sh("! grep 'handover was interrupted' /share/nbd.log");
}

#[test]
fn a_storage_class_selects_ublk() {
    if !ready() {
        return;
    }
    let network = Network::new(1);
    let cluster = Cluster::up(network.cluster().with_disks("512MiB"));
    cluster.ok(&["pool", "create", "default"]);
    let node = &mut CsiNode::boot_on(Kernel::Debian, &network, &cluster, 1);
    let key = "--secret wrappingKey=AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
    for (name, access, encryption, secret) in [
        ("raw", "--block", "none", ""),
        ("encrypted", "--fs ext4", "luks2", key),
    ] {
        let class = format!("--param frontend=ublk --param encryption={encryption}");
        let id = node.ok(&format!("csi create {name} {} {access} {class}", 32 << 20));
        let claim = format!("{id} --node node-1 {access} {secret}");
        let target = node.ok(&format!("csi up {claim}"));
        assert_eq!(node.attach.json("list")[0]["kind"], "ublk");
        let (file, size) = match access {
            "--block" => (target.clone(), format!("blockdev --getsize64 {target}")),
            _ => (
                format!("{target}/file"),
                format!("df -B1 --output=size {target} | tail -1"),
            ),
        };
        let write = format!("echo kept | dd of={file} conv=fsync,notrunc status=none");
        node.ok("kill -9 $(cat /share/nbd.pid)");
        node.attach.start_service();
        node.ok(&write);

        let expand = format!("csi expand {claim} --size {}", 96 << 20);
        if !grows_online(&mut node.attach) {
            let error = node.refused(Code::FailedPrecondition, &expand);
            assert!(error.contains("needs Linux 6.16"), "{error}");
            // Pods still start while the expansion is pending.
            node.ok(&format!("csi up {claim}; csi down {claim}; csi up {claim}"));
        }
        node.ok(&expand);
        assert!(node.ok(&size).parse::<u64>().unwrap() > 64 << 20);

        // Fencing removes the device from under its mounts, dm-crypt mapping and read-only view.
        let reader = format!("{claim} --pod reader --mode multi --readonly");
        node.ok(&format!("csi publish {reader}; csi detach {claim}"));
        node.ok("while ls /dev/ublkc*; do sleep 0.5; done");
        assert_ne!(node.run(&write).0, 0);
        node.ok(&format!("csi unpublish {reader}; csi down {claim}"));
        assert_eq!(node.ok("losetup -a; find /sys/block/ -name 'dm-*'"), "");
        node.ok(&format!("csi up {claim}"));
        assert_eq!(node.ok(&format!("head -c 4 {file}")), "kept");
        node.ok(&format!("csi down {claim}"));
    }
    assert_no_kernel_warning(&mut node.attach);
}

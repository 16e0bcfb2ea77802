//! Two container nodes in one kernel (`uml/container.sh`), each with nbd-client and the CSI driver.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::PathBuf;
use std::time::Duration;

use ashlar_tests::e2e::uml::{Kernel, Network, Node};
use ashlar_tests::e2e::{Cluster, ClusterSpec, have, place, wait_until};

const LIMIT: Duration = Duration::from_secs(600);
const KEY: &str = "--secret wrappingKey=AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
const READ: &str = "dd bs=4k count=1 iflag=direct status=none";
const WRITE: &str = "dd bs=4k conv=sync,fsync oflag=direct status=none";

struct Host {
    machine: Node,
    share: PathBuf,
    /// Arguments of `csi create`.
    class: String,
    cluster: Cluster,
    _network: Network,
}

impl Host {
    fn boot(kernel: Kernel, node_network: &str, frontend: &str) -> Option<Self> {
        if !kernel.is_installed() || !have(&["mkfs.ext4", "cryptsetup", "dmsetup", "nbdfuse"]) {
            return None;
        }
        let network = Network::new(1);
        let cluster = Cluster::up(ClusterSpec {
            members: 1,
            daemons: 1,
            ..network.cluster().with_disks("512MiB")
        });
        cluster.ok(&["pool", "create", "main", "--replicas", "1"]);
        let share = cluster.scratch("host");
        std::fs::create_dir_all(&share).unwrap();
        for program in ["nbd-client", "csi-driver", "ashlar-csi-call"] {
            place(program, &share);
        }
        let mut host = Self {
            machine: Node::boot_on(kernel, &network, 1, &share),
            share,
            class: format!("$((32<<20)) --param frontend={frontend}"),
            cluster,
            _network: network,
        };
        host.sh(&format!("modprobe -a dm-crypt xts loop fuse veth bridge; boot 1 {node_network}; boot 2 {node_network}"));
        Some(host)
    }

    fn sh(&mut self, script: &str) -> String {
        let functions = include_str!("../../../uml/container.sh");
        std::fs::write(self.share.join("container.sh"), functions).unwrap();
        let metadata = self.cluster.metadata();
        let number = self.machine.start(&format!(
            "export METADATA={metadata}; . /share/container.sh\n{script}"
        ));
        let status = wait_until(script, LIMIT, || self.machine.status(number));
        let output = self.machine.output(number);
        let log = |name| std::fs::read_to_string(self.share.join(name)).unwrap_or_default();
        assert_eq!(
            status,
            0,
            "{script}\n{output}\n{}\n{}",
            log("nbd.log"),
            log("csi.log")
        );
        output.trim().to_owned()
    }

    fn on(&mut self, node: u8, script: &str) -> String {
        self.sh(&format!("on {node} <<'END'\n{script}\nEND"))
    }

    /// Creates a volume, and returns the arguments with which a node uses it.
    fn claim(&mut self, name: &str, parameters: &str, access: &str) -> String {
        let id = self.on(
            1,
            &format!("csi create {name} {} {parameters} {access}", self.class),
        );
        format!("{id} --node $NODE {access} {KEY}")
    }

    /// The first node's record names the device number that the second node gets for the same volume.
    fn move_volume_past_a_stale_record(&mut self, device: &str) {
        let claim = self.claim("moved", "", "");
        let mount = format!("t=$(csi up {claim}); findmnt -no SOURCE $t");
        let first = self.on(
            1,
            &format!(
                "{mount}; echo one >$t/f; cp -r /var/lib/ashlar/nbd/attachments /run\n\
             csi down {claim}; kill_client; cp -r /run/attachments /var/lib/ashlar/nbd"
            ),
        );
        assert_eq!(first, device);
        assert_eq!(self.on(2, &mount), device);
        self.on(
            1,
            "start_client; await '! ls /var/lib/ashlar/nbd/attachments/*.json'",
        );
        if device == "/dev/nbd0" {
            assert_eq!(self.sh("cat /sys/block/nbd0/queue/max_sectors_kb"), "1024");
        }
        let read = self.on(
            2,
            &format!("t=$(csi up {claim}); echo two >>$t/f; sync $t/f; cat $t/f; csi down {claim}"),
        );
        assert_eq!(read, "one\ntwo");
    }

    /// No process holds the mappings open, so the kernel would let either node remove both.
    fn share_encrypted_block_volume(&mut self) {
        let claim = self.claim("shared", "--param encryption=luks2", "--block --mode rwx");
        let reader = format!("{claim} --pod reader --readonly --context multiAttach=true");
        let targets = [1, 2].map(|node| self.on(node, &format!("csi up {claim}")));
        let view = self.on(2, &format!("csi up {reader}"));
        let read = |target: &str| format!("{READ} if={target} | tr -d '\\0'");
        for text in ["first", "second"] {
            self.on(1, &format!("printf {text} | {WRITE} of={}", targets[0]));
            assert_eq!(self.on(2, &read(&targets[1])), text);
        }
        // Kubelet takes a loop device. Unstaging must notice the pod's bind mount.
        self.on(
            1,
            &format!(
                "lock=$(losetup --find --show {}); losetup --detach $lock\n\
             (csi unstage {claim} 2>&1 || true) | grep 'still mounted'; csi down {claim}",
                targets[0]
            ),
        );
        assert_eq!(self.on(2, &read(&view)), "second");
        self.on(2, &format!("csi unpublish {reader}; csi down {claim}"));
        self.sh("for kind in dm loop backend; do await \"! ls -d /sys/block/*/$kind\"; done");
    }

    /// Runs `restart` under a mounted volume, which must work afterwards. The script may use `$claim`.
    fn restart_client(&mut self, name: &str, restart: &str) {
        let claim = self.claim(name, "", "");
        let read = self.on(
            1,
            &format!(
                "claim=\"{claim}\"; t=$(csi up $claim); echo one >$t/f; sync -f $t\n\
             {{ {restart}; }} >>/share/nbd.log 2>&1\n\
             echo two >>$t/f; sync $t/f; cat $t/f; csi down $claim"
            ),
        );
        assert_eq!(read, "one\ntwo");
    }
}

#[test]
fn container_nodes_use_only_their_own_nbd_devices() {
    let kernel = Kernel::selected();
    // Linux 6.1 offers NBD only to the initial network namespace.
    let network = if kernel == Kernel::UserMode {
        "shared"
    } else {
        "own"
    };
    let Some(mut host) = Host::boot(kernel, network, "nbd") else {
        return;
    };
    host.move_volume_past_a_stale_record("/dev/nbd0");
    host.restart_client("kept", "kill_client; start_client");
    host.share_encrypted_block_volume();
}

#[test]
fn container_nodes_without_nbd_fall_back_to_loop_devices() {
    let Some(mut host) = Host::boot(Kernel::UserMode, "own", "nbd") else {
        return;
    };
    assert!(host.on(1, "cat /run/report").starts_with("LoopDevices: "));
    host.move_volume_past_a_stale_record("/dev/loop0");
    // nbdfuse and its mount end with the client's container, after a handover or without one.
    let exit =
        "kill -KILL $(pgrep -x nbdfuse); umount --lazy /var/lib/ashlar/nbd/loop/${claim%% *}";
    let new_pod =
        "await 'nbd-client list | grep broken'; csi unpublish $claim; await 'csi up $claim'";
    host.restart_client("upgraded", &format!("{exit}; {new_pod}"));
    host.restart_client(
        "crashed",
        &format!("kill_client; {exit}; start_client; {new_pod}"),
    );
    host.share_encrypted_block_volume();
}

#[test]
fn container_nodes_use_only_their_own_ublk_devices() {
    let Some(mut host) = Host::boot(Kernel::Debian, "own", "ublk") else {
        return;
    };
    host.move_volume_past_a_stale_record("/dev/ublkb0");
    host.restart_client("kept", "kill_client; start_client");
}

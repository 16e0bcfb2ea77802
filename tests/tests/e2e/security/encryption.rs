//! Encrypted volumes on dm-crypt, with keys from Secrets and from Vault.
//!
//! `make test-long` builds the real Vault. Without it, `ashlar-transit` serves the transit API.
#![expect(clippy::unwrap_used, reason = "tests")]

use ashlar_tests::e2e::csi::CsiNode;
use ashlar_tests::e2e::uml::{HOST_ADDRESS, Network, PROGRAMS};
use ashlar_tests::e2e::{Cluster, Helper, binary, go_tool, have};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tonic::Code;

use crate::csi::node::{KEEP_MOUNTS, LET_MOUNTS_GO};

/// The node goes before the cluster, and that before the network.
struct World {
    node: CsiNode,
    cluster: Cluster,
    _network: Network,
}

const ENCRYPTED: &str = "--param encryption=luks2";
const A: &str = "--secret wrappingKey=AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
const B: &str = "--secret wrappingKey=AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
const PEOPLE: &str = "--secret passphrase=correct-horse-battery";
/// What must not be on a disk.
const MARKER: &str = "ATTACK-AT-DAWN-";
const MINUTE: Duration = Duration::from_secs(60);
/// What Vault knows the node by. It gives out tokens that begin with `hvs.`, and takes none of one's own choice that do.
const VAULT_TOKEN: &str = "token-of-the-node";

/// A cluster and a node; None if the machine lacks something.
fn world() -> Option<World> {
    let mut programs = PROGRAMS.to_vec();
    programs.extend([
        "cryptsetup",
        "mkfs.ext4",
        "mkfs.xfs",
        "xfs_growfs",
        "e2fsck",
        "resize2fs",
        "blkid",
        "fio",
        "modprobe",
    ]);
    if !have(&programs) {
        return None;
    }
    let network = Network::new(1);
    let cluster = Cluster::up(network.cluster());
    cluster.ok(&["pool", "create", "default"]);
    let mut node = CsiNode::boot(&network, &cluster, 1);
    node.ok("modprobe -a dm-crypt xts loop");
    Some(World {
        node,
        cluster,
        _network: network,
    })
}

/// Whether a file below a directory has the marker.
pub(crate) fn holds_marker(directory: &Path) -> bool {
    let output = std::process::Command::new("grep")
        .args([
            "--recursive",
            "--text",
            // Else a line would be as long as a hole.
            "--null-data",
            "--files-with-matches",
            "--fixed-strings",
            MARKER,
        ])
        .arg(directory)
        .output()
        .unwrap();
    !output.stdout.is_empty()
}

pub(crate) fn write_marker(path: &str) -> String {
    format!(
        "yes {MARKER} | head -c 8388608 | dd of={path} bs=1M iflag=fullblock conv=notrunc,fsync status=none; sync"
    )
}

scenarios! {
    mod on_a_node in world();
    the_disks_hold_no_plain_text_and_the_volume_lives_as_others_do,
    a_wrong_key_or_use_is_refused_and_changes_nothing,
    freed_space_is_told_only_where_the_class_says_so,
    what_a_crash_left_is_taken_away_or_used,
    a_container_that_keeps_the_mapper_of_a_lost_volume_is_in_nobodys_way,
    keys_rotate_under_fio_and_the_old_ones_open_nothing_afterwards,
}

fn the_disks_hold_no_plain_text_and_the_volume_lives_as_others_do(world: &mut World) {
    let node = &mut world.node;
    for (how, secret) in [("--fs ext4", A), ("--fs xfs", PEOPLE), ("--block", A)] {
        let name = how.replace(['-', ' '], "");
        let volume = node.ok(&format!("csi create {name} $((320<<20)) {how} {ENCRYPTED}"));
        let up = format!("csi up {volume} --node node-1 {how} {secret}");
        let down = format!("csi down {volume} --node node-1 {how}");
        let target = node.ok(&up);
        let file = if how == "--block" {
            target.clone()
        } else {
            format!("{target}/f")
        };
        let sum = format!("head -c 8388608 {file} | md5sum");
        let before = node.ok(&format!("{}\n{sum}", write_marker(&file)));
        assert!(
            !holds_marker(&world.cluster.dir()),
            "{how}: plain text on a disk"
        );
        // Staged twice, by another process of the driver, and anew.
        node.kill_driver();
        node.start_driver();
        assert_eq!(
            node.ok(&format!(
                "{up}\n{down}\ntest -z \"$(ls /sys/block | grep dm-)\"\n{up} >/dev/null\n{sum}"
            )),
            format!("{target}\n{before}")
        );
        // Grown while it is in use, without any key.
        let writer = node.attach.background(&format!(
            "for i in $(seq 40); do dd if=/dev/zero of={file} bs=64k seek=200 count=16 conv=notrunc,fsync status=none || exit 1; done"
        ));
        node.ok(&format!(
            "csi expand {volume} --node node-1 {how} --size $((640<<20))"
        ));
        let (status, output) = node.attach.finish(writer, Duration::from_secs(60));
        assert_eq!(status, 0, "{how}: {output}");
        let size = match how {
            "--block" => format!("blockdev --getsize64 {target}"),
            _ => format!("echo $(($(stat -f -c '%b * %S' {target})))"),
        };
        let now: u64 = node.ok(&size).parse().unwrap();
        assert!(now > 550 << 20, "{how}: {now}");
        assert_eq!(node.ok(&format!("{sum}\n{down}")), before, "{how}");
    }
    // The search would find it.
    let plain = node.ok("csi create plain $((128<<20)) --block");
    let target = node.ok(&format!("csi up {plain} --node node-1 --block"));
    node.ok(&write_marker(&target));
    assert!(holds_marker(&world.cluster.dir()));
    let log = std::fs::read_to_string(node.attach.share("csi.log")).unwrap();
    assert!(
        !log.contains("AAAAAAAA") && !log.contains("correct-horse"),
        "a key is in the log"
    );
}

fn a_wrong_key_or_use_is_refused_and_changes_nothing(world: &mut World) {
    let node = &mut world.node;
    let encrypted = node.ok(&format!("csi create encrypted $((128<<20)) {ENCRYPTED}"));
    // Not even the first time is there a format without a key.
    let text = node.refused(
        Code::InvalidArgument,
        &format!("csi up {encrypted} --node node-1"),
    );
    assert!(text.contains("node-stage-secret-name"), "{text}");
    node.ok(&format!(
        "t=$(csi up {encrypted} --node node-1 {A}); echo kept >$t/f; csi down {encrypted} --node node-1"
    ));
    for (wrong, why) in [
        (B, "wrapped by wrapping key"),
        (PEOPLE, "wrapped by wrapping key"),
    ] {
        let text = node.refused(
            Code::FailedPrecondition,
            &format!("csi up {encrypted} --node node-1 {wrong}"),
        );
        assert!(
            text.contains("cannot unlock") && text.contains(why),
            "{text}"
        );
    }
    let text = node.refused(
        Code::FailedPrecondition,
        &format!("csi up {encrypted} --node node-1 --attribute encryption=none"),
    );
    assert!(text.contains("it is encrypted"), "{text}");
    node.ok(&format!(
        "t=$(csi up {encrypted} --node node-1 {A}); test $(cat $t/f) = kept; csi down {encrypted} --node node-1"
    ));
    let plain = node.ok("csi create unencrypted $((128<<20))");
    node.ok(&format!(
        "t=$(csi up {plain} --node node-1); echo kept >$t/f; csi down {plain} --node node-1"
    ));
    let text = node.refused(
        Code::FailedPrecondition,
        &format!("csi up {plain} --node node-1 --attribute encryption=luks2 {A}"),
    );
    assert!(text.contains("contains unencrypted data"), "{text}");
    node.ok(&format!("csi unstage {plain} --node node-1\nt=$(csi up {plain} --node node-1); test $(cat $t/f) = kept"));
    // A header that was lost is no reason to make another one.
    let damaged = node.ok(&format!("csi create damaged $((128<<20)) {ENCRYPTED}"));
    node.ok(&format!(
        "csi up {damaged} --node node-1 {A}; csi down {damaged} --node node-1\n\
         t=$(csi up {damaged} --node node-1 --block --attribute encryption=none)\n\
         dd if=/dev/zero of=$t bs=1M count=4 conv=notrunc,fsync status=none; csi down {damaged} --node node-1 --block"
    ));
    let text = node.refused(
        Code::FailedPrecondition,
        &format!("csi up {damaged} --node node-1 {A}"),
    );
    assert!(text.contains("no LUKS header"), "{text}");
}

fn freed_space_is_told_only_where_the_class_says_so(world: &mut World) {
    let node = &mut world.node;
    let mut trims = |name: &str, policy: &str| {
        let create = format!("csi create {name} $((128<<20)) {ENCRYPTED} {policy}");
        let volume = node.ok(&create);
        node.ok(&format!(
            "t=$(csi up {volume} --node node-1 {A}); trims=no; if fstrim $t 2>/dev/null; then trims=yes; fi\n\
             csi down {volume} --node node-1; echo $trims"
        ))
    };
    assert_eq!(trims("hides", ""), "no");
    let policy = "--param encryptionDiscard=true";
    assert_eq!(trims("gives-back", policy), "yes");
}

fn what_a_crash_left_is_taken_away_or_used(world: &mut World) {
    let node = &mut world.node;
    let volume = node.ok(&format!("csi create crashed $((128<<20)) {ENCRYPTED}"));
    let up = format!("csi up {volume} --node node-1 {A}");
    // A mapper of that name over another device.
    node.ok(&format!(
        "truncate -s 16M /tmp/other; d=$(losetup -f --show /tmp/other)\n\
         export DM_DISABLE_UDEV=1; head -c 64 /dev/zero | cryptsetup open --type plain --cipher aes-xts-plain64 --key-size 512 \
         --key-file=- $d ashlar-{volume}\n\
         t=$({up}); echo kept >$t/f; grep -h . /sys/block/dm-*/slaves/*/dev | grep '^43:'"
    ));
    // Unmounted by hand, with the decrypted device still there.
    node.ok(&format!(
        "csi unpublish {volume} --node node-1; umount /var/lib/kubelet/plugins/kubernetes.io/csi/csi.ashlar.io/{volume}/globalmount\n\
         t=$({up}); test $(cat $t/f) = kept"
    ));
    // A pod of the volume is started while the driver has no key: the device is there, so none is needed.
    node.ok(&format!(
        "csi publish {volume} --node node-1 --pod b; csi unpublish {volume} --node node-1 --pod b"
    ));
    node.ok(&format!(
        "csi down {volume} --node node-1; test -z \"$(ls /sys/block | grep dm-)\""
    ));
}

fn a_container_that_keeps_the_mapper_of_a_lost_volume_is_in_nobodys_way(world: &mut World) {
    let node = &mut world.node;
    let volume = node.ok(&format!("csi create lost $((128<<20)) {ENCRYPTED}"));
    let up = format!("csi up {volume} --node node-1 {A}");
    node.ok(&format!("t=$({up})\necho kept >$t/f; sync\n{KEEP_MOUNTS}"));
    // As when Kubernetes takes the node for dead.
    node.ok(&format!(
        "csi detach {volume} --node node-1\n\
         for i in $(seq 600); do /share/nbd-client list | grep -q ' fenced ' && exit 0; sleep 0.05; done; exit 1"
    ));
    let mappers = "$(ls /sys/block | grep -c dm-)";
    // With an unstaging in between, and without.
    node.ok(&format!(
        "csi unpublish {volume} --node node-1\nt=$({up}); test $(cat $t/f) = kept; test {mappers} = 2\necho more >$t/f\n\
         csi down {volume} --node node-1; test {mappers} = 1\n\
         t=$({up}); {LET_MOUNTS_GO}\ntest $(cat $t/f) = more\ncsi down {volume} --node node-1\n\
         for i in $(seq 200); do test {mappers} = 0 && exit 0; sleep 0.05; done; exit 1"
    ));
}

/// A secret as kubectl prints it, in a file of the node.
pub(crate) fn secret(node: &mut CsiNode, pairs: &[(&str, &str)]) {
    let data: Vec<String> = pairs
        .iter()
        .map(|(k, v)| format!("\\\"{k}\\\":\\\"$(printf %s '{v}' | base64 -w 0)\\\""))
        .collect();
    node.ok(&format!(
        "echo \"{{\\\"kind\\\":\\\"Secret\\\",\\\"data\\\":{{{}}}}}\" >/tmp/secret",
        data.join(",")
    ));
}

/// Starts Vault, or what stands in for it, beside the cluster.
fn start_vault(cluster: &Cluster) -> Helper {
    let mut program = PathBuf::from(go_tool("vault"));
    if !program.exists() {
        program = binary("ashlar-transit");
    }
    let mut command = cluster.command(&program);
    command
        .args(["--listen", &format!("{HOST_ADDRESS}:8200")])
        .args(["--token", VAULT_TOKEN])
        .stdout(Stdio::piped());
    let mut vault = Helper(command.spawn().unwrap());
    // It says what it is once it listens.
    let mut name = String::new();
    let mut output = BufReader::new(vault.0.stdout.take().unwrap());
    output.read_line(&mut name).unwrap();
    assert!(!name.is_empty(), "{} ended", program.display());
    // Past the test harness's capture, so that it is seen.
    let _ = write!(std::io::stderr(), "keys are wrapped by {name}");
    vault
}

/// A shell command that changes Vault's key.
fn change_key(path: &str, body: &str) -> String {
    format!(
        "{{ printf 'POST /v1/transit/keys/ashlar/{path} HTTP/1.1\\r\\nhost: vault\\r\\nconnection: close\\r\\nx-vault-token: {VAULT_TOKEN}\\r\\n\
         content-length: {}\\r\\n\\r\\n{body}' >&3; grep -q '^HTTP/1.1 20' <&3; }} 3<>/dev/tcp/{HOST_ADDRESS}/8200",
        body.len()
    )
}

fn keys_rotate_under_fio_and_the_old_ones_open_nothing_afterwards(world: &mut World) {
    let _vault = start_vault(&world.cluster);
    let node = &mut world.node;
    let volume = node.ok(&format!("csi create rotated $((256<<20)) {ENCRYPTED}"));
    let target = node.ok(&format!("csi up {volume} --node node-1 {PEOPLE}"));
    let fio = node.attach.background(&format!(
        "fio --name=v --directory={target} --size=24m --rw=randwrite --bs=4k-64k --ioengine=psync --direct=1 --verify=crc32c \
         --verify_fatal=1 --rate_iops=200 --time_based --runtime=24 --output=/share/fio.out"
    ));
    let first = ("passphrase", "correct-horse-battery");
    let second = ("passphrase", "another-passphrase");
    let address = format!("http://{HOST_ADDRESS}:8200");
    let vault = [
        ("vaultAddress", address.as_str()),
        ("vaultKey", "ashlar"),
        ("vaultToken", VAULT_TOKEN),
    ];
    let rotate = format!("/share/csi-driver rotate-key {volume} </tmp/secret");
    secret(node, &[second, ("previousPassphrase", first.1)]);
    assert!(node.ok(&rotate).contains("has a new key"));
    assert!(node.ok(&rotate).contains("already"));
    // Under the same load its limits change, as by another VolumeAttributesClass; they hold within a second.
    let modify = |limit: &str| format!("csi modify {volume} --param writeIops={limit}");
    node.ok(&format!("{}; sleep 3; {}", modify("50"), modify("none")));
    secret(
        node,
        &[
            vault[0],
            vault[1],
            vault[2],
            ("previousPassphrase", second.1),
        ],
    );
    assert!(node.ok(&rotate).contains("has a new key"));
    // Vault's key rotates; what older versions wrapped is forgotten once the volume has a new key.
    secret(node, &vault);
    node.ok(&format!(
        "{}\n{rotate}\n{}",
        change_key("rotate", ""),
        change_key("config", r#"{"min_decryption_version":2}"#)
    ));
    let (status, output) = node.attach.finish(fio, Duration::from_secs(120));
    assert_eq!(status, 0, "{output}");
    node.ok(&format!("csi down {volume} --node node-1"));
    for old in [PEOPLE, "--secret passphrase=another-passphrase"] {
        node.refused(
            Code::FailedPrecondition,
            &format!("csi up {volume} --node node-1 {old}"),
        );
    }
    let with_vault: String = vault
        .iter()
        .map(|(k, v)| format!(" --secret {k}={v}"))
        .collect();
    let text = node.refused(
        Code::FailedPrecondition,
        &format!(
            "csi up {volume} --node node-1 {}",
            with_vault.replace(VAULT_TOKEN, "token-of-another")
        ),
    );
    assert!(
        text.contains("permission denied") && !text.contains("token-of"),
        "{text}"
    );
    node.ok(&format!("t=$(csi up {volume} --node node-1 {with_vault}); ls $t/v.0.0; csi down {volume} --node node-1"));
    // A previous key is replaced when the volume is staged.
    let (old, new) = (
        format!("{with_vault} --secret keySource=passphrase {PEOPLE}"),
        PEOPLE,
    );
    node.ok(&format!(
        "csi up {volume} --node node-1 {old}; csi down {volume} --node node-1\ncsi up {volume} --node node-1 {new}; csi down {volume} --node node-1"
    ));
}

#[test]
fn nodes_that_begin_to_share_a_volume_at_the_same_time_use_one_key() {
    let mut programs = PROGRAMS.to_vec();
    programs.extend(["cryptsetup", "blkid", "modprobe"]);
    if !have(&programs) {
        return;
    }
    let network = Network::new(2);
    let cluster = Cluster::up(network.cluster());
    cluster.ok(&["pool", "create", "default"]);
    let mut nodes = [1, 2].map(|number| {
        let mut node = CsiNode::boot(&network, &cluster, number);
        let others_reach = format!("--share-ip 10.77.0.1{number}");
        node.attach.restart_service_with(&others_reach);
        node.ok("modprobe -a dm-crypt xts loop");
        node
    });
    let shared = "--block --mode rwx";
    for round in 0..3 {
        let volume = nodes[0].ok(&format!(
            "csi create shared-{round} $((64<<20)) {shared} {ENCRYPTED}"
        ));
        // As kubelet does: until it works.
        let up = |node: usize| {
            format!(
                "for i in $(seq 100); do /share/ashlar-csi-call up {volume} --node node-{node} {shared} {A} && exit 0; sleep 0.2; done; exit 1"
            )
        };
        let begun = [0, 1].map(|n| nodes[n].attach.background(&up(n + 1)));
        let targets = [0, 1].map(|n| {
            let (status, output) = nodes[n].attach.finish(begun[n], MINUTE * 2);
            assert_eq!(status, 0, "{output}");
            output.lines().last().unwrap().to_owned()
        });
        nodes[0].ok(&write_marker(&targets[0]));
        let read = [0, 1].map(|n| {
            let device = &targets[n];
            nodes[n].ok(&format!(
                "dd if={device} bs=1M count=8 iflag=direct status=none | md5sum"
            ))
        });
        assert_eq!(read[0], read[1], "each has a key of its own");
        for (n, node) in nodes.iter_mut().enumerate() {
            node.ok(&format!("csi down {volume} --node node-{} {shared}", n + 1));
        }
    }
}

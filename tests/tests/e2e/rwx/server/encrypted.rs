//! An encrypted volume as a shared file system: its server opens it, and after that server's death the next one does, wherever it is.

use ashlar_tests::e2e::have;
use serde_json::json;

use super::{MINUTE, World, pod};
use crate::security::encryption::{holds_marker, secret, write_marker};

/// Where servers find the secret, as in their pods.
const HOW: &str = "--server kernel --keys /tmp/keys";
const FIRST: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
const SECOND: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";

/// Puts a wrapping key where the servers on a node find it.
fn give(world: &mut World, number: u32, key: &str) {
    let script = format!("mkdir -p /tmp/keys; echo {key} >/tmp/keys/wrappingKey");
    world.ok(number, &script);
}

/// Nothing of the volume is left on a node whose servers all ended by themselves, not even its key in the kernel.
fn assert_clean(world: &mut World, number: u32) {
    assert_eq!(world.node(number).attach.json("list"), json!([]));
    let gone =
        "for i in $(seq 50); do ls /sys/block | grep -q dm- || exit 0; sleep 0.1; done; exit 1";
    world.ok(number, gone);
}

pub(super) fn a_share_outlives_its_servers_and_opens_with_its_key_only(world: &mut World) {
    if !have(&["cryptsetup"]) {
        return;
    }
    world.make("encrypted", "$((256<<20)) --param encryption=luks2");
    for server in [3, 4] {
        world.ok(server, "modprobe -a dm-crypt xts");
        give(world, server, FIRST);
    }
    let frozen = world.serve(3, HOW);
    world.point(3);
    let path = world.up(1);
    let file = format!("{path}/f");
    // Past the client's cache.
    let sum = format!("dd if={file} bs=1M iflag=direct status=none | md5sum");
    let before = world.ok(1, &format!("{}\n{sum}", write_marker(&file)));
    assert!(!holds_marker(&world.cluster.dir()), "plain text on a disk");

    // It grows and gets another key while it is used.
    let resize = ["volume", "resize", "encrypted", "512MiB"];
    world.cluster.ok(&resize);
    let grow = format!(
        "/share/ashlar-csi-call share {}:2050 grow $((512<<20))",
        pod(3)
    );
    let size = format!("{grow} >/dev/null; echo $(($(stat -f -c '%b * %S' {path})))");
    let size: u64 = world.ok(1, &size).parse().unwrap();
    assert!(size > 440 << 20, "{size}");
    let keys = [("wrappingKey", SECOND), ("previousWrappingKey", FIRST)];
    secret(world.node(3), &keys);
    let rotate = format!("/share/csi-driver rotate-key {} </tmp/secret", world.volume);
    let rotated = world.ok(3, &rotate);
    assert!(rotated.contains("has a new key"), "{rotated}");

    // Frozen, it wakes up after its successor on another node.
    world.node(3).attach.node.freeze();
    give(world, 4, SECOND);
    let killed = world.replace(3, 4, HOW);
    world.node(3).attach.node.thaw();
    let (status, output) = world.node(3).attach.finish(frozen, MINUTE);
    assert_ne!(status, 0, "{output}");
    assert_clean(world, 3);
    world.point(4);
    assert_eq!(world.ok(1, &sum), before);

    // Killed, it leaves its mapper to nfsd. Who has no key for the volume changes nothing on it.
    world.kill(4, killed);
    give(world, 4, FIRST);
    let refused = world.launch(4, HOW);
    let (status, output) = world.node(4).attach.finish(refused, MINUTE);
    let log = world.share_log(4);
    let is_told =
        log.contains("cannot unlock the encrypted volume: its key is wrapped by wrapping key");
    assert!(status != 0 && is_told, "{output}\n{log}");
    give(world, 4, SECOND);
    let killed = world.start(4, HOW);
    assert_eq!(world.ok(1, &sum), before);

    // The same, with the next one on another node. That ends in order.
    world.kill(4, killed);
    world.renew_pod(3);
    give(world, 3, SECOND);
    let last = world.fail_over(4, 3, HOW);
    assert_eq!(world.ok(1, &sum), before);
    world.end(3, last);
    assert_clean(world, 3);

    // Told to end as soon as the volume is open, while something like a killed e2fsck still holds it.
    let opening = world.launch(3, HOW);
    let script = "until grep -qs ashlar /sys/block/dm-*/dm/name && grep -qs '[1-9]' /sys/block/dm-*/size; do sleep 0.01; done\n\
         server=$(pgrep -f 'share-server --volume' | head -1); kill -STOP $server\n\
         held=/dev/$(grep -l ashlar /sys/block/dm-*/dm/name | cut -d / -f 4)\n\
         if grep -q 'serving the RWX' /share/share.log; then held=/dev/null; fi\n\
         { kill $server; kill -CONT $server; sleep 7; } <$held";
    world.ok(3, script);
    let (status, output) = world.node(3).attach.finish(opening, MINUTE);
    assert_eq!(status, 0, "{output}\n{}", world.share_log(3));
    assert_clean(world, 3);
}

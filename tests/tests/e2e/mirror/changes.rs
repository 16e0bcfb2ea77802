//! Mirrors whose settings, volumes and neighbors change after they were enabled.

use ashlar_tests::e2e::ClusterSpec;
use serde_json::json;

use super::image::{Image, MIB, attached};
use super::site::{LIMIT, now_unix_ms, pair, small};

/// The standby has no space for a second copy.
#[test]
fn a_mirror_that_is_enabled_again_takes_over_its_standby() {
    let [a, b] = pair(&small());
    let mut data = Image::empty(130);
    a.ok("volume create data --size 130MiB");
    data.fill(&a.cluster, "data", 1);
    a.ok("mirror enable data --interval 1h");
    b.wait_state("mirroring");
    a.ok("mirror disable data --yes");
    data.scatter(&a.cluster, "data", 50, 2);
    attached(&a.cluster, "data", |nbd| {
        for mib in [0, 64, 129] {
            nbd.trim((mib * MIB) as u64, MIB as u32).unwrap();
            data.0[mib * MIB..][..MIB].fill(0);
        }
    });
    a.ok("mirror enable renamed --volume data --interval 1s");
    b.catch_up();
    a.ok("mirror demote renamed");
    b.ok("mirror promote renamed");
    data.check(&b.cluster, "data");
}

#[test]
fn later_labels_and_limits_follow_in_both_directions_with_a_node_down() {
    let [a, b] = pair(&ClusterSpec {
        daemons: 3,
        ..small()
    });
    for site in [&a, &b] {
        site.ok("dev kill daemon-3");
    }
    let mut data = Image::empty(4);
    a.ok("volume create data --size 4MiB --label old=1,team=a");
    data.fill(&a.cluster, "data", 1);
    a.ok("mirror enable data --interval 1h");
    b.wait_state("mirroring");
    b.ok("volume label data team=b");
    a.ok("volume label data backup=nightly old- ashlar.io/claim-owner=a/0");
    a.ok("volume set data --write-iops 5000");
    a.ok("mirror demote data");
    b.ok("mirror promote data");
    let shown = b.json("volume show data");
    assert_eq!(shown["labels"], json!({ "backup": "nightly", "team": "b" }));
    assert_eq!(shown["limits"]["write_iops"], 5000);
    data.check(&b.cluster, "data");
    b.ok("volume label data backup-");
    b.ok("mirror demote data");
    a.ok("mirror promote data");
    assert_eq!(a.json("volume show data")["labels"], json!({ "team": "b" }));
}

#[test]
fn initial_syncs_yield_to_a_running_mirror_on_either_side() {
    let [mut a, mut b] = pair(&small());
    a.start_worker(&["--concurrency=1"]);
    b.start_worker(&["--concurrency=2"]);
    let mut data = Image::empty(24);
    for volume in ["a-db", "x", "y"] {
        a.ok(&format!("volume create {volume} --size 24MiB"));
        data.fill(&a.cluster, volume, 1);
    }
    a.ok("mirror enable a-db --interval 1s");
    b.wait_state("mirroring");
    a.ok("mirror enable x --rate-limit 64KiB/s");
    a.ok("mirror enable y --rate-limit 64KiB/s");
    let wait = |index: usize, field: &str, above: u64| {
        ashlar_tests::e2e::wait_until(field, LIMIT, || {
            (b.json("mirror status")[index][field].as_u64() > Some(above)).then_some(())
        })
    };
    wait(1, "transfer_bytes", 0);
    wait(2, "transfer_bytes", 0);
    wait(0, "recovery_point_unix_ms", now_unix_ms());
    a.ok("mirror demote a-db");
    assert_eq!(
        a.json("cluster status")["health"],
        "degraded",
        "two standbys have no point"
    );
    for (index, archive) in [(1, "x"), (2, "y")] {
        assert_eq!(b.json("mirror status")[index]["state"], "initial-sync");
        a.ok(&format!("mirror enable {archive} --rate-limit 0"));
    }
    for (index, archive) in [(1, "x"), (2, "y")] {
        wait(index, "recovery_point_unix_ms", 0);
        data.check_snapshot(&b.cluster, &b.snapshots(archive)[0]);
    }
}

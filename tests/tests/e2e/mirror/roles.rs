//! Transfers, drills, failovers and split brains, without crashes.

use ashlar_tests::e2e::{Export, exposition, wait_until};

use super::image::{Image, MIB, attached};
use super::site::{LIMIT, Site, pair, small};

/// Changes scattered blocks, and checks that the link carries little else.
fn change_and_send(image: &mut Image, from: &Site, to: &Site, seed: u64) {
    from.ok("mirror enable db --interval 1h");
    to.take_received_bytes();
    let changed = image.scatter(&from.cluster, "data", 2000, seed);
    from.ok("mirror enable db --interval 1s");
    to.catch_up();
    let sent = to.take_received_bytes();
    println!("{sent} bytes on the link for {changed} changed");
    assert!((changed..changed * 12 / 10).contains(&sent));
}

#[test]
fn a_group_is_drilled_and_fails_over_and_back_without_loss() {
    let [a, b] = pair(&small());
    let (mut data, mut log) = (Image::empty(32), Image::empty(4));
    a.ok("volume create data --size 32MiB --label app=db");
    a.ok("volume create log --size 4MiB");
    data.fill(&a.cluster, "data", 1);
    a.ok("mirror enable db --volume data --volume log --interval 1s");
    b.catch_up();
    assert_eq!(b.json("volume show data")["labels"]["app"], "db");
    assert!(Export::refused(&b.cluster, "data", &[]).contains("is a standby of mirror db"));
    b.refused("mirror promote db", "has not handed over");
    a.refused("volume delete data --yes", "is mirrored");

    b.ok("mirror drill db");
    let drilled = data.clone();
    change_and_send(&mut data, &a, &b, 2);
    drilled.check(&b.cluster, "data-drill");
    log.check(&b.cluster, "log-drill");
    data.clone().fill(&b.cluster, "data-drill", 3);

    // Compressible data, a trim and growth.
    a.ok("volume resize log 8MiB");
    log.0.resize(8 * MIB, 7);
    b.take_received_bytes();
    attached(&a.cluster, "log", |nbd| {
        nbd.write(4 << 20, &log.0[4 * MIB..]).unwrap()
    });
    attached(&a.cluster, "data", |nbd| {
        nbd.trim(1 << 20, 8 << 20).unwrap();
        a.refused("mirror demote db", "is attached");
    });
    data.0[MIB..9 * MIB].fill(0);
    b.catch_up();
    assert!(b.take_received_bytes() < 1 << 20);

    // Only the final point has the last writes.
    a.ok("mirror enable db --interval 1h");
    log.scatter(&a.cluster, "log", 10, 4);
    assert!(a.ok("mirror demote db").contains("the peer has all writes"));
    a.refused("mirror promote db", "was handed over");
    b.ok("mirror promote db");
    data.check(&b.cluster, "data");
    log.check(&b.cluster, "log");

    change_and_send(&mut data, &b, &a, 5);
    b.ok("mirror demote db");
    a.ok("mirror promote db");
    data.check(&a.cluster, "data");
    log.check(&a.cluster, "log");
    b.catch_up();
    assert!(a.snapshots("data").len() <= 3);
}

#[test]
fn a_split_brain_stops_transfers_until_one_side_is_given_up() {
    let [a, b] = pair(&small());
    let mut lost = Image::empty(32);
    a.ok("volume create data --size 32MiB");
    lost.fill(&a.cluster, "data", 1);
    a.ok("mirror enable data --interval 1s");
    b.catch_up();
    a.refused("mirror resync data --yes", "is not a standby");
    let promoted = b.json("mirror promote data --force");
    assert!(promoted["recovery_point_unix_ms"].is_u64(), "{promoted}");
    let mut kept = lost.clone();
    lost.scatter(&a.cluster, "data", 100, 2);
    kept.scatter(&b.cluster, "data", 100, 3);
    for site in [&a, &b] {
        site.wait_state("split-brain");
        wait_until("the metric and the alert", LIMIT, || {
            let scrape = exposition::scrape(&site.cluster, "metadata-1");
            let value = |name| {
                scrape.value(
                    &format!("ashlar_metadata_mirror_{name}"),
                    &[("mirror", "data")],
                )
            };
            let status = site
                .cluster
                .ashlar(&["cluster", "status", "-o", "json"])
                .stdout;
            let is_alerting = String::from_utf8_lossy(&status).contains("MirrorSplitBrain");
            (is_alerting && value("split_brain")? > 0.0 && value("lag_seconds")? > 0.0)
                .then_some(())
        });
    }
    lost.check(&a.cluster, "data");
    kept.check(&b.cluster, "data");

    assert!(a.ok("mirror demote data").contains("ashlar mirror resync"));
    a.take_received_bytes();
    let said = a.ok("mirror resync data --yes");
    a.catch_up();
    assert!(a.take_received_bytes() < 2 << 20);
    lost.check_snapshot(&a.cluster, said.split_whitespace().next_back().unwrap());
    a.ok("mirror drill data");
    kept.check(&a.cluster, "data-drill");
}

#[test]
fn a_mirror_can_be_disabled_and_enabled_again() {
    let [a, b] = pair(&small());
    let mut data = Image::empty(4);
    a.ok("volume create data --size 4MiB");
    b.ok("volume create data --size 4MiB");
    data.fill(&a.cluster, "data", 1);
    a.ok("mirror enable data --interval 1s");
    a.wait_problem("already exists");
    Image::empty(4).check(&b.cluster, "data");
    b.ok("volume delete data --yes");
    b.catch_up();

    a.refused(
        "mirror disable data --delete-volumes --yes",
        "is primary here",
    );
    a.ok("mirror disable data");
    b.wait_problem("the peer does not have this mirror");
    assert_eq!(a.snapshots("data"), [""; 0]);
    b.ok("mirror disable data --delete-volumes --yes");
    data.scatter(&a.cluster, "data", 100, 2);
    a.ok("mirror enable data --interval 1s");
    b.catch_up();
    a.ok("mirror demote data");
    b.ok("mirror promote data");
    b.ok("mirror disable data");
    data.check(&b.cluster, "data");
}

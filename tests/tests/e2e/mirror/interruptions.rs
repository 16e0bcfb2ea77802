//! Crashes and a full disk during a transfer.

use std::time::Instant;

use ashlar_proto::ids::ClientId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::advance_mirror_request::Step;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use ashlar_tests::e2e::{Export, NbdClient, wait_until};

use super::image::{Image, MIB, attached};
use super::site::{LIMIT, Site, pair, small};

const SIZE_MIB: usize = 48;
/// A whole transfer takes 96 seconds at this rate.
const RATE: u64 = 512 << 10;

/// Returns the standby's point, and newer content that only the primary has.
fn diverge(a: &Site, b: &Site, before_writing: impl FnOnce()) -> (Image, Image) {
    let (mut old, mut new) = (Image::empty(SIZE_MIB), Image::empty(SIZE_MIB));
    a.ok(&format!("volume create data --size {SIZE_MIB}MiB"));
    old.fill(&a.cluster, "data", 1);
    a.ok("mirror enable data --interval 1h");
    b.wait_state("mirroring");
    before_writing();
    new.fill(&a.cluster, "data", 2);
    b.take_received_bytes();
    (old, new)
}

/// Waits for a checkpoint beyond `bytes`, and returns it.
fn progress(standby: &Site, bytes: u64) -> u64 {
    let mirror = standby.wait("a checkpoint", |m| {
        m["transfer_bytes"].as_u64() > Some(bytes)
    });
    mirror["transfer_bytes"].as_u64().unwrap()
}

fn check_point(standby: &Site, image: &Image) {
    let snapshots = standby.snapshots("data");
    assert_eq!(snapshots.len(), 1, "{snapshots:?}");
    image.check_snapshot(&standby.cluster, &snapshots[0]);
}

#[test]
fn a_transfer_resumes_after_either_cluster_is_killed() {
    let [mut a, mut b] = pair(&small());
    let (old, new) = diverge(&a, &b, || {});
    let began = Instant::now();
    a.ok(&format!(
        "mirror enable data --interval 1s --rate-limit {RATE}"
    ));
    let mut bytes = progress(&b, 4 << 20);
    assert!(
        began.elapsed().as_secs() + 1 >= bytes / RATE,
        "the rate limit was exceeded"
    );

    b.kill();
    b.restart();
    b.kill_worker();
    check_point(&b, &old);
    b.start_worker(&[]);
    bytes = progress(&b, bytes);

    a.kill();
    b.wait_problem("cannot read from the peer");
    check_point(&b, &old);
    b.take_received_bytes();
    a.restart();
    a.ok("mirror enable data --rate-limit 0");
    b.catch_up();
    let rest = b.take_received_bytes();
    assert!(
        rest + bytes < ((SIZE_MIB + 1) * MIB) as u64,
        "{rest} bytes followed a checkpoint at {bytes}"
    );
    b.ok("mirror drill data");
    new.check(&b.cluster, "data-drill");
}

/// Begins an attempt as a worker would, and returns the position at which it must continue.
#[tokio::main(flavor = "current_thread")]
async fn begin_attempt(standby: &Site, defers_zeros: bool) -> Option<pb::MirrorPosition> {
    let address = format!("http://{}", standby.cluster.metadata());
    let mut client = MetadataClient::connect(address).await.unwrap();
    let listed = client.list_mirrors(pb::ListMirrorsRequest::default()).await;
    let mirror = listed.unwrap().into_inner().mirrors.remove(0);
    let point = pb::MirrorPoint {
        point_id: mirror.step_point_id,
        snapshots: vec![pb::MirrorSnapshot::default()],
        ..pb::MirrorPoint::default()
    };
    let request = pb::AdvanceMirrorRequest {
        mirror_id: mirror.mirror_id,
        step: Some(Step::Begin(pb::MirrorAttempt {
            client_id: ClientId::generate().to_vec(),
            attempt: mirror.attempt,
            point: Some(point),
            volumes: Vec::new(),
            defers_zeros,
        })),
    };
    let begun = client.advance_mirror(request).await.unwrap().into_inner();
    begun.transfer.unwrap().position
}

#[test]
fn an_older_worker_does_not_resume_a_transfer_with_deferred_trims() {
    let [a, mut b] = pair(&small());
    let (_, new) = diverge(&a, &b, || {});
    a.ok(&format!(
        "mirror enable data --interval 1s --rate-limit {RATE}"
    ));
    progress(&b, 0);
    b.kill_worker();
    assert!(begin_attempt(&b, true).unwrap().offset > 0);
    assert_eq!(begin_attempt(&b, false), None);
    b.start_worker(&[]);
    a.ok("mirror enable data --rate-limit 0");
    b.catch_up();
    b.ok("mirror drill data");
    new.check(&b.cluster, "data-drill");
}

#[test]
fn a_forced_promotion_during_a_transfer_rolls_back_to_the_last_point() {
    let [mut a, b] = pair(&small());
    let (old, _) = diverge(&a, &b, || {});
    let point = b.json("mirror status data")["recovery_point_unix_ms"].take();
    a.ok(&format!(
        "mirror enable data --interval 1s --rate-limit {RATE}"
    ));
    progress(&b, 0);
    a.kill();
    b.refused("mirror disable data", "incomplete transfer");
    assert_eq!(
        b.json("mirror promote data --force")["recovery_point_unix_ms"],
        point
    );
    old.check(&b.cluster, "data");
}

/// As [`diverge`], until the transfer has filled the standby's disk.
fn fill_standby(a: &Site, b: &Site) -> (Image, Image) {
    let (old, mut new) = diverge(a, b, || {
        b.ok("pool update default --overprovision 400");
        b.ok("volume create filler --size 256MiB");
        let export = Export::start(&b.cluster, "filler");
        let mut nbd = NbdClient::connect_unix(export.socket(), "filler").unwrap();
        let written =
            (0..256).take_while(|mib| nbd.write_with(mib << 20, &vec![1; MIB], true).is_ok());
        assert!(written.count() < 256);
        nbd.trim(0, 16 << 20).unwrap();
        export.stop();
    });
    // A rollback of this trim would need space.
    attached(&a.cluster, "data", |nbd| nbd.trim(0, 8 << 20).unwrap());
    new.0[..8 << 20].fill(0);
    a.ok("mirror enable data --interval 1s");
    a.wait_problem("no space left");
    (old, new)
}

#[test]
fn a_forced_promotion_frees_the_space_of_its_transfer_and_keeps_the_base() {
    let [mut a, b] = pair(&small());
    let (mut old, _) = fill_standby(&a, &b);
    a.kill_worker();
    b.ok("mirror promote data --force");
    let offset = (SIZE_MIB - 4) * MIB;
    old.0[offset..].fill(7);
    attached(&b.cluster, "data", |nbd| {
        wait_until("free space", LIMIT, || {
            nbd.write_with(offset as u64, &old.0[offset..], true).ok()
        })
    });
    old.check(&b.cluster, "data");
    a.start_worker(&[]);
    a.wait_state("split-brain");
    a.ok("mirror demote data");
    a.ok("mirror resync data --yes");
    b.ok("mirror demote data");
    a.ok("mirror promote data");
    assert!(a.take_received_bytes() < 8 << 20);
    old.check(&a.cluster, "data");
}

#[test]
fn a_full_standby_keeps_its_last_point_and_continues_when_there_is_space() {
    let [a, b] = pair(&small());
    let (old, new) = fill_standby(&a, &b);
    check_point(&b, &old);
    b.ok("volume delete filler --yes");
    b.catch_up();
    b.ok("mirror drill data");
    new.check(&b.cluster, "data-drill");
}

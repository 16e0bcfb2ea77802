//! The csi-addons replication service. The Kubernetes scenarios drive it with upstream's controller.

use ashlar_tests::e2e::csi::{Driver, create};
use ashlar_tests::e2e::wait_until;
use csi_driver::rpc::addons::replication::controller_client::ControllerClient;
use csi_driver::rpc::addons::replication::get_volume_replication_info_response::Status;
use csi_driver::rpc::addons::replication::{self as rpc};
use tonic::Code;

use super::image::Image;
use super::site::{LIMIT, pair, small};

#[test]
fn a_promotion_invites_force_only_once_the_peer_is_lost() {
    let [mut a, b] = pair(&small());
    let drivers = [&a, &b].map(|site| Driver::controller_only(&site.cluster, "csi"));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let created = runtime.block_on(drivers[0].controller().create_volume(create(
        "pvc-1",
        32 << 20,
        &[],
    )));
    let id = created.unwrap().into_inner().volume.unwrap().volume_id;
    macro_rules! call {
        ($side:expr, $method:ident, $request:ident { $($field:tt)* }) => {{
            let request = rpc::$request { volume_id: id.clone(), replication_source: None, $($field)* };
            let mut client = ControllerClient::new(drivers[$side].channel());
            runtime.block_on(client.$method(request)).map(tonic::Response::into_inner).map_err(|s| s.code())
        }};
    }
    let promote =
        |side: usize, force| call!(side, promote_volume, PromoteVolumeRequest { force }).map(drop);
    let resync = |force| call!(0, resync_volume, ResyncVolumeRequest { force }).map(|r| r.ready);
    let mut data = Image::empty(32);
    data.scatter(&a.cluster, "pvc-1", 100, 1);
    for _ in 0..2 {
        let parameters = [("schedulingInterval".to_owned(), "1s".to_owned())].into();
        call!(
            0,
            enable_volume_replication,
            EnableVolumeReplicationRequest { parameters }
        )
        .unwrap();
        promote(0, false).unwrap();
    }
    b.catch_up();
    wait_until("a healthy replication", LIMIT, || {
        let info = call!(
            1,
            get_volume_replication_info,
            GetVolumeReplicationInfoRequest {}
        )
        .unwrap();
        info.last_sync_time
            .filter(|_| info.status() == Status::Healthy)
    });
    assert_eq!(promote(1, false), Err(Code::Aborted));

    a.kill_worker();
    wait_until("the peer to count as lost", LIMIT, || {
        (promote(1, false) == Err(Code::FailedPrecondition)).then_some(())
    });
    let stalled = call!(1, resync_volume, ResyncVolumeRequest { force: true });
    assert_eq!(stalled, Err(Code::Aborted));
    wait_until("the forced promotion", LIMIT, || promote(1, true).ok());
    data.scatter(&b.cluster, "pvc-1", 100, 2);

    a.start_worker(&[]);
    a.wait_state("split-brain");
    wait_until("the demotion", LIMIT, || {
        call!(0, demote_volume, DemoteVolumeRequest {}).ok()
    });
    assert_eq!(resync(false), Err(Code::FailedPrecondition));
    wait_until("the resync", LIMIT, || match resync(true) {
        Err(Code::Aborted) => None,
        ready => ready.unwrap().then_some(()),
    });
    wait_until("the demotion", LIMIT, || {
        call!(1, demote_volume, DemoteVolumeRequest {}).ok()
    });
    wait_until("the failback", LIMIT, || match promote(0, false) {
        Err(Code::Aborted) => None,
        result => Some(result),
    })
    .unwrap();
    data.check(&a.cluster, "pvc-1");
    for side in [0, 0, 1] {
        call!(
            side,
            disable_volume_replication,
            DisableVolumeReplicationRequest {}
        )
        .unwrap();
    }
    assert_eq!(
        [&a, &b].map(|site| site.json("mirror status").as_array().unwrap().len()),
        [0, 1]
    );
}

#[test]
fn a_planned_failover_waits_for_its_final_point_however_long_the_peer_is_silent() {
    let [mut a, b] = pair(&small());
    let driver = Driver::controller_only(&b.cluster, "csi");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let volume_id = a.json("volume create data --size 16MiB")["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let promote = || {
        let request = rpc::PromoteVolumeRequest {
            volume_id: volume_id.clone(),
            ..Default::default()
        };
        let promoted =
            runtime.block_on(ControllerClient::new(driver.channel()).promote_volume(request));
        promoted
            .inspect_err(|status| assert_eq!(status.code(), Code::Aborted, "{status}"))
            .ok()
    };
    a.ok("mirror enable data --interval 1h --rate-limit 64KiB/s");
    b.wait_state("mirroring");
    let mut data = Image::empty(16);
    data.fill(&a.cluster, "data", 1);
    a.refused("mirror demote data --wait-timeout 1", "still waiting");
    b.wait("the transfer", |m| m["transfer_bytes"].is_u64());
    a.kill_worker();
    // Longer than the silence after which a peer counts as lost.
    let killed = std::time::Instant::now();
    wait_until("40 seconds of silence", LIMIT, || {
        assert!(promote().is_none());
        (killed.elapsed().as_secs() >= 40).then_some(())
    });
    a.ok("mirror enable data --rate-limit 0");
    a.start_worker(&[]);
    wait_until("the promotion", LIMIT, promote);
    data.check(&b.cluster, "data");
}

//! Scrape-time metrics and the gRPC health service. Only the leader exports cluster-wide metrics.
//!
//! Invariant: a scrape makes two passes over the volumes, one of them for `health`.

use std::sync::Arc;

use ashlar_platform::observe::{Metric, Scrape};
use ashlar_proto::ids::ReplicaState;
use ashlar_proto::rpc::metadata::MirrorState;
use tonic_health::server::HealthReporter;

use crate::clock::unix_ms;
use crate::context::Context;
use crate::health::status::{is_missed, only_attaches};
use crate::health::{Status, collect_health, is_snapshot_unavailable, volume_health};
use crate::leader::liveness::View;
use crate::metrics;
use crate::model::{State, Volume, view};
use crate::planner::DiskView as _;

/// Name of the metadata service for the gRPC health service.
pub const SERVICE: &str = "ashlar.metadata.v1.Metadata";

/// Volume and replica counts.
#[derive(Default)]
struct Counts {
    ok: u64,
    unknown: u64,
    degraded: u64,
    waiting: u64,
    attached: u64,
    in_sync: u64,
    rebuilding: u64,
    stale: u64,
}

impl Counts {
    /// For a deleted volume, only the replicas count.
    fn add(&mut self, view: &View<'_>, volume: &Volume) {
        for (_, replica) in volume.all_replicas() {
            match replica.state {
                ReplicaState::InSync => self.in_sync += 1,
                ReplicaState::Rebuilding => self.rebuilding += 1,
                ReplicaState::Stale => self.stale += 1,
            }
        }
        if volume.hidden {
            return;
        }
        match volume_health(view, volume).status {
            Status::Waiting | Status::Unavailable => self.waiting += 1,
            Status::Degraded => self.degraded += 1,
            Status::Unknown => self.unknown += 1,
            Status::Ok => self.ok += 1,
        }
        self.attached += u64::from(view.state.writer(volume).is_some());
    }
}

pub(crate) fn collect(cx: &Context, scrape: &Scrape) {
    let cluster = cx.consensus.cluster();
    let leads = cx.consensus.is_leader();
    scrape.set(&metrics::IS_LEADER, &[], leads);
    scrape.set(
        &metrics::KNOWS_LEADER,
        &[],
        cx.consensus.readiness().is_ok(),
    );
    scrape.set(&metrics::TERM, &[], cluster.term);
    scrape.set(&metrics::LAST_APPLIED, &[], cluster.last_applied);
    let voters = cluster.members.iter().filter(|m| m.voter).count();
    let learners = cluster.members.len() - voters;
    scrape.set(&metrics::MEMBERS, &["voter"], voters);
    scrape.set(&metrics::MEMBERS, &["learner"], learners);
    if leads {
        collect_health(cx, scrape);
        cx.with_view(|state, view| collect_cluster(scrape, state, view));
        for name in cx.leader.refused_schedules().keys() {
            scrape.set(&metrics::SCHEDULE_FAILING, &[name], true);
        }
        let repairs = cx.leader.relocations.last();
        let put = |label: &str, n: u32| scrape.set(&metrics::REPLICAS_TO_MOVE, &[label], n);
        put("waiting", repairs.waiting);
        put("unplaced", repairs.unplaced_total);
        let scrubs = cx.leader.scrubs.last();
        scrape.set(&metrics::SCRUBS_RUNNING, &[], scrubs.running as u64);
        scrape.set(&metrics::SCRUBS_OVERDUE, &[], scrubs.overdue as u64);
        scrape.set(&metrics::SCRUB_AGE, &[], scrubs.age_ms_max as f64 / 1000.0);
        scrape.set(&metrics::SCRUB_UNMENDED, &[], scrubs.unmended_blocks);
    }
}

/// Updates the gRPC health service. The process is healthy until it stops; the metadata service is
/// healthy while this member is ready.
pub(crate) async fn report_health(cx: Arc<Context>, health: HealthReporter) {
    let mut role = cx.consensus.watch_role();
    loop {
        let stopping = role.borrow_and_update().stopping;
        let status = |serves| {
            if serves {
                tonic_health::ServingStatus::Serving
            } else {
                tonic_health::ServingStatus::NotServing
            }
        };
        health.set_service_status("", status(!stopping)).await;
        let ready = cx.consensus.readiness().is_ok();
        health.set_service_status(SERVICE, status(ready)).await;
        if stopping || role.changed().await.is_err() {
            return;
        }
    }
}

fn collect_cluster(scrape: &Scrape, state: &State, view: &View<'_>) {
    let mut counts = Counts::default();
    for volume in state.volumes() {
        counts.add(view, volume);
        if let Some(claim) = volume.claim().filter(|_| !volume.hidden) {
            scrape.set(&metrics::VOLUME_CLAIM, &[&volume.name, &claim], 1_u64);
        }
    }
    let put = |metric: &Metric, label: &str, value: u64| scrape.set(metric, &[label], value);
    put(&metrics::VOLUMES, "ok", counts.ok);
    put(&metrics::VOLUMES, "unknown", counts.unknown);
    put(&metrics::VOLUMES, "degraded", counts.degraded);
    put(&metrics::VOLUMES, "waiting", counts.waiting);
    scrape.set(&metrics::VOLUMES_ATTACHED, &[], counts.attached);
    put(&metrics::REPLICAS, "in_sync", counts.in_sync);
    put(&metrics::REPLICAS, "rebuilding", counts.rebuilding);
    put(&metrics::REPLICAS, "stale", counts.stale);
    scrape.set(&metrics::REPLICAS_TO_DROP, &[], state.garbage_count());
    let trash = state.trash().map(|(volume, _)| view.volume_bytes(volume));
    scrape.set(&metrics::TRASH_BYTES, &[], trash.sum::<u64>());

    let [pending, ready, deleting, hidden] = state.snapshots().counts();
    scrape.set(&metrics::SNAPSHOTS, &["pending"], pending);
    let snapshots = state.snapshots().iter();
    let unavailable = snapshots.filter(|s| is_snapshot_unavailable(view, s));
    let unavailable = unavailable.count();
    let ready = ready.saturating_sub(unavailable);
    scrape.set(&metrics::SNAPSHOTS, &["ready"], ready);
    scrape.set(&metrics::SNAPSHOTS, &["unavailable"], unavailable);
    scrape.set(&metrics::SNAPSHOTS, &["deleting"], deleting);
    scrape.set(&metrics::SNAPSHOTS, &["hidden"], hidden);

    for schedule in state.schedules().iter() {
        let labels = [schedule.name.as_str()];
        scrape.set(
            &metrics::SCHEDULE_FAILING,
            &labels,
            crate::health::status::is_behind(schedule),
        );
        if let Some(found) = state.verification(schedule.id) {
            let age_seconds = unix_ms().saturating_sub(found.unix_ms) / 1000;
            scrape.set(&metrics::BACKUP_VERIFICATION_AGE, &labels, age_seconds);
            scrape.set(&metrics::BACKUP_CORRUPT, &labels, !found.problem.is_empty());
        }
    }

    let now = unix_ms();
    for mirror in state.mirrors().iter() {
        let labels = [mirror.name.as_str()];
        scrape.set(
            &metrics::MIRROR_LAG,
            &labels,
            mirror.lag_ms(now) as f64 / 1000.0,
        );
        scrape.set(
            &metrics::MIRROR_INTERVAL,
            &labels,
            mirror.settings.interval_seconds,
        );
        scrape.set(
            &metrics::MIRROR_SPLIT,
            &labels,
            mirror.state() == MirrorState::SplitBrain,
        );
    }

    let (mut alive, mut silent, mut attach_only) = (0, 0, 0);
    for node in state.nodes() {
        if only_attaches(node) {
            attach_only += 1;
        } else if view.liveness.node_alive(view.now, node.id) {
            alive += 1;
        } else {
            silent += u64::from(is_missed(state, view, node));
        }
    }
    put(&metrics::NODES, "alive", alive);
    put(&metrics::NODES, "silent", silent);
    put(&metrics::NODES, "attach_only", attach_only);

    let (mut alive, mut silent, mut failed) = (0, 0, 0);
    for disk in state.disks() {
        if view.liveness.disk(disk.id).failed {
            failed += 1;
        } else if view.alive(disk.id) {
            alive += 1;
        } else {
            silent += 1;
        }
    }
    put(&metrics::DISKS, "alive", alive);
    put(&metrics::DISKS, "silent", silent);
    put(&metrics::DISKS, "failed", failed);

    for pool in state.pools() {
        let pool = view::pool(state, pool, |disk| view.space(disk));
        put(&metrics::POOL_CAPACITY, &pool.name, pool.capacity_bytes);
        put(&metrics::POOL_USED, &pool.name, pool.used_bytes);
        put(
            &metrics::POOL_PROVISIONED,
            &pool.name,
            pool.provisioned_bytes,
        );
    }
}

//! `v1/overview` and `v1/history`: the cluster at a glance.

use std::collections::BTreeMap;

use ashlar_platform::level;

use super::nodes::{disk_state, node_state};
use super::{Scene, state_name, with_scene};
use crate::clock::unix_ms;
use crate::context::Context;
use crate::dashboard::view::{self, Health, Rates, VolumeCounts};
use crate::health::{cluster_health, volume_health};
use crate::leader::io_stats::SAMPLE_PERIOD;
use crate::model::view as model_view;

type Counts = BTreeMap<String, u64>;

fn count(counts: &mut Counts, name: &str) {
    *counts.entry(name.to_owned()).or_default() += 1;
}

fn zeroes(names: [&str; 3]) -> Counts {
    names.map(|n| (n.to_owned(), 0)).into()
}

pub(crate) fn overview(cx: &Context) -> view::Overview {
    let cluster = cx.consensus.cluster();
    let silence = cx.consensus.member_silence();
    let members = cluster.members.iter().map(|m| view::Member {
        id: m.id,
        address: m.address.clone(),
        voter: m.voter,
        silent_seconds: silence
            .get(&m.id)
            .copied()
            .flatten()
            .map(|s| s.as_secs_f64()),
    });
    let in_touch = cx.consensus.role().in_touch;
    let scene = with_scene(cx, cluster_now);
    let view::HealthReport { health, mut alerts } = cluster_health(cx);
    alerts.sort_by_key(|alert| !alert.firing);
    view::Overview {
        health,
        alerts,
        unix_ms: unix_ms(),
        cluster_id: cx.consensus.state().cluster().to_string(),
        release: level::RELEASE.to_owned(),
        leader_id: cx.consensus.id(),
        in_touch,
        members: members.collect(),
        ..scene
    }
}

pub(super) fn history(cx: &Context, since_unix_ms: u64) -> view::History {
    let board = cx.leader.io_stats.lock();

    view::History {
        interval_seconds: SAMPLE_PERIOD.as_secs(),
        samples: board.samples_since(since_unix_ms),
    }
}

fn cluster_now(scene: &Scene<'_>) -> view::Overview {
    let (state, view) = (scene.state, scene.view);
    let mut now = view::Overview {
        replicas: zeroes(["in_sync", "rebuilding", "stale"]),
        nodes: zeroes(["alive", "silent", "attach_only"]),
        disks: zeroes(["alive", "silent", "failed"]),
        leading_seconds: scene.board.term_age(view.now).as_secs(),
        ..view::Overview::default()
    };
    for volume in state.volumes() {
        for (_, replica) in volume.all_replicas() {
            count(&mut now.replicas, state_name(replica.state));
        }
        if !volume.hidden {
            count_volume(&mut now.volumes, volume_health(view, volume).status.into());
            let is_attached = state.users(volume).next().is_some();
            now.volumes.attached += u64::from(is_attached);
            now.activity = Rates::and(now.activity, scene.board.volume(view.now, volume.id));
        }
    }
    for node in state.nodes() {
        count(&mut now.nodes, node_state(scene, node));
    }
    for disk in state.disks() {
        count(&mut now.disks, disk_state(scene, disk));
        let (capacity, used) = view.space(disk);
        now.capacity_bytes += capacity;
        now.used_bytes += used;
    }
    let pools = state.pools().map(|pool| {
        let pool = model_view::pool(state, pool, |disk| view.space(disk));
        view::Pool {
            name: pool.name,
            disks: pool.disk_count,
            volumes: pool.volume_count,
            capacity_bytes: pool.capacity_bytes,
            used_bytes: pool.used_bytes,
            provisioned_bytes: pool.provisioned_bytes,
        }
    });
    now.pools = pools.collect();
    now
}

fn count_volume(counts: &mut VolumeCounts, health: Health) {
    match health {
        Health::Ok => counts.ok += 1,
        Health::Degraded => counts.degraded += 1,
        Health::Waiting => counts.waiting += 1,
    }
}

//! `v1/volumes` and `v1/rebuilds`: volumes by pages, where their replicas live, and how far rebuilds are.

use std::cmp::Ordering;

use ashlar_proto::ids::{CHUNK_SIZE, DiskId, ReplicaState};
use ashlar_proto::rpc::metadata as pb;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::{Scene, query, state_name, with_scene};
use crate::context::Context;
use crate::dashboard::view::{self, Health, Progress};
use crate::health::volume_health;
use crate::model::{Attachment, Volume};
use crate::planner::DiskView as _;
use crate::reports::{Repair, Repairs};

/// Maximum page size.
const PAGE_MAX: u64 = 500;

/// Rebuilds that are listed.
const REBUILDS_MAX: usize = 500;

/// Which volumes are shown.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Which {
    All,
    Ok,
    Degraded,
    Waiting,
    Unhealthy,
    Attached,
    Detached,
}

/// Sort key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Sort {
    Name,
    Size,
    Used,
    Health,
    Iops,
    Bytes,
    Latency,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct VolumesQuery {
    filter: Option<String>,
    state: Option<Which>,
    sort: Option<Sort>,
    #[serde(deserialize_with = "query::number")]
    page: Option<u64>,
    #[serde(deserialize_with = "query::number")]
    page_size: Option<u64>,
}

/// A [`VolumesQuery`] with defaults and limits applied.
pub(super) struct Wanted {
    filter: String,
    which: Which,
    sort: Sort,
    page: u64,
    page_size: u64,
}

impl Wanted {
    pub fn parse(text: &str) -> Result<Self, Status> {
        let query: VolumesQuery = query::parse(text)?;
        Ok(Self {
            filter: query.filter.unwrap_or_default().to_lowercase(),
            which: query.state.unwrap_or(Which::All),
            sort: query.sort.unwrap_or(Sort::Name),
            page: query.page.unwrap_or(1).max(1),
            page_size: query.page_size.unwrap_or(50).clamp(1, PAGE_MAX),
        })
    }

    fn fits(&self, scene: &Scene<'_>, volume: &Volume) -> bool {
        let fits = match self.which {
            Which::All => true,
            Which::Ok => health(scene, volume) == Health::Ok,
            Which::Degraded => health(scene, volume) == Health::Degraded,
            Which::Waiting => health(scene, volume) == Health::Waiting,
            Which::Unhealthy => health(scene, volume) != Health::Ok,
            Which::Attached => scene.state.users(volume).next().is_some(),
            Which::Detached => scene.state.users(volume).next().is_none(),
        };
        let has = |text: &str| text.to_lowercase().contains(&self.filter);
        let pool = || scene.state.pool(volume.pool).is_some_and(|p| has(&p.name));
        let labelled = || volume.labels.iter().any(|(k, v)| has(&format!("{k}={v}")));
        let used = || scene.state.users(volume).any(|a| has(&user_name(scene, a)));
        fits && (self.filter.is_empty()
            || has(&volume.name)
            || volume.claim().is_some_and(|claim| has(&claim))
            || pool()
            || labelled()
            || used()
            || volume.id.to_string() == self.filter)
    }

    fn order(&self, scene: &Scene<'_>, volume: &Volume) -> f64 {
        let rates = || scene.board.volume(scene.view.now, volume.id);
        match self.sort {
            Sort::Name => 0.0,
            Sort::Size => volume.size_bytes as f64,
            Sort::Used => scene.view.volume_bytes(volume) as f64,
            Sort::Health => f64::from(health(scene, volume) as u8),
            Sort::Iops => rates().iops(),
            Sort::Bytes => rates().bytes_per_second(),
            Sort::Latency => {
                let rates = rates();
                rates.read_p99_ms.max(rates.write_p99_ms)
            }
        }
    }
}

fn health(scene: &Scene<'_>, volume: &Volume) -> Health {
    volume_health(scene.view, volume).status.into()
}

/// [`view::Volumes`] with the longer rows.
#[derive(Serialize)]
pub(super) struct Page {
    total: u64,
    page: u64,
    page_size: u64,
    volumes: Vec<Row>,
}

/// A volume with the fields that its released Rust type lacks.
#[derive(Serialize)]
pub(super) struct Row {
    #[serde(flatten)]
    volume: view::Volume,
    /// Names the faulty part; empty if the volume is `ok`.
    health_reason: String,
    /// Those of its disks that are offline or unreachable.
    offline_disk_ids: Vec<String>,
    /// `NAMESPACE/NAME`.
    claim: Option<String>,
}

fn user_name(scene: &Scene<'_>, user: &Attachment) -> String {
    let node = scene.state.node(user.node);
    node.map_or_else(|| user.client_name.clone(), |n| n.name.clone())
}

/// One page of matching volumes. Names sort ascending, other keys descending.
pub(super) fn page(scene: &Scene<'_>, wanted: &Wanted) -> Page {
    let shown = scene.state.volumes().filter(|v| !v.hidden);
    let fitting = shown.filter(|v| wanted.fits(scene, v));
    let mut volumes: Vec<(f64, &Volume)> = fitting
        .map(|v| (wanted.order(scene, v), v.as_ref()))
        .collect();
    volumes.sort_by(|(a, v), (b, w)| {
        let by_order = b.partial_cmp(a).unwrap_or(Ordering::Equal);
        by_order.then_with(|| v.name.cmp(&w.name))
    });
    let before = (wanted.page - 1).saturating_mul(wanted.page_size);
    let before = usize::try_from(before).unwrap_or(usize::MAX);
    let page = volumes.iter().skip(before).take(wanted.page_size as usize);
    Page {
        total: volumes.len() as u64,
        page: wanted.page,
        page_size: wanted.page_size,
        volumes: page.map(|(_, volume)| row(scene, volume)).collect(),
    }
}

pub(super) fn row(scene: &Scene<'_>, volume: &Volume) -> Row {
    let health = volume_health(scene.view, volume);
    let pool = scene.state.pool(volume.pool);
    let shown = view::Volume {
        id: volume.id.to_string(),
        name: volume.name.clone(),
        pool: pool.map(|p| p.name.clone()).unwrap_or_default(),
        size_bytes: volume.size_bytes,
        used_bytes: scene.view.volume_bytes(volume),
        health: health.status.into(),
        attached_to: scene
            .state
            .users(volume)
            .map(|u| user_name(scene, u))
            .collect(),
        labels: volume.labels.clone(),
        created_unix_ms: volume.created_unix_ms,
        activity: scene.board.volume(scene.view.now, volume.id),
        replicas: replicas(scene, volume),
    };
    let offline = volume.disks().into_iter().filter(|d| !scene.view.alive(*d));
    Row {
        volume: shown,
        claim: volume.claim(),
        health_reason: health.reason(scene.view),
        offline_disk_ids: offline.map(|disk| disk.to_string()).collect(),
    }
}

fn replicas(scene: &Scene<'_>, volume: &Volume) -> Vec<view::Replica> {
    let disks = volume.disks();
    disks
        .into_iter()
        .map(|d| replica(scene, volume, d))
        .collect()
}

fn replica(scene: &Scene<'_>, volume: &Volume, disk: DiskId) -> view::Replica {
    let here = volume.all_replicas().filter(|(_, r)| r.disk == disk);
    let (mut groups, mut worst) = (0, ReplicaState::InSync);
    for (_, replica) in here {
        groups += 1;
        worst = match (worst, replica.state) {
            (ReplicaState::Stale, _) | (_, ReplicaState::Stale) => ReplicaState::Stale,
            (ReplicaState::Rebuilding, _) => ReplicaState::Rebuilding,
            (ReplicaState::InSync, state) => state,
        };
    }
    // Nothing is rebuilt on a disk that is offline.
    if worst == ReplicaState::Rebuilding && !scene.view.alive(disk) {
        worst = ReplicaState::Stale;
    }
    let known = scene.state.disk(disk);
    let node = known.and_then(|d| scene.state.node(d.node));
    let pace = scene.board.rebuild(disk, volume.id);
    view::Replica {
        disk_id: disk.to_string(),
        node: node.map(|n| n.name.clone()).unwrap_or_default(),
        path: known.map(|d| d.path.clone()).unwrap_or_default(),
        state: state_name(worst).to_owned(),
        groups,
        used_bytes: scene.view.replica_bytes(disk, volume.id),
        rebuild: pace
            .filter(|_| worst != ReplicaState::InSync && scene.view.alive(disk))
            .and_then(|pace| progress(pace, volume)),
    }
}

/// The progress of the volume's running rebuilds, by target disk.
pub(super) fn rebuild_percents(scene: &Scene<'_>, volume: &Volume) -> Vec<(DiskId, u32)> {
    let percent = |disk| {
        let progress = progress(scene.board.rebuild(disk, volume.id)?, volume)?;
        Some((disk, progress.percent as u32))
    };
    volume.disks().into_iter().filter_map(percent).collect()
}

fn progress(pace: &pb::RebuildPace, volume: &Volume) -> Option<Progress> {
    let groups = volume.groups.len().max(1) as u64;
    let chunks = volume.size_bytes.div_ceil(CHUNK_SIZE).div_ceil(groups);
    let total = (chunks * CHUNK_SIZE).saturating_mul(pace.groups.into());
    if total == 0 {
        return None;
    }
    let done = pace.bytes_compared.min(total) as f64 / total as f64;
    let running_seconds = pace.running_ms as f64 / 1000.0;
    Some(Progress {
        percent: done * 100.0,
        running_seconds,
        left_seconds: (done > 0.01).then(|| running_seconds * (1.0 - done) / done),
    })
}

pub(super) fn rebuilds(cx: &Context) -> Repairs {
    let (total, rebuilds) = with_scene(cx, list_rebuilds);
    let repairs = cx.leader.relocations.last();
    let reason = repairs.unplaced.first().map(|u| u.reason.clone());
    Repairs {
        waiting: repairs.waiting,
        unplaced: repairs.unplaced_total,
        unplaced_reason: reason.unwrap_or_default(),
        total,
        rebuilds,
    }
}

fn list_rebuilds(scene: &Scene<'_>) -> (u64, Vec<Repair>) {
    let (mut total, mut found) = (0, Vec::new());
    for volume in scene.state.volumes() {
        let is_offline = |disk| !scene.view.alive(disk);
        if !volume.is_behind() && !volume.all_replicas().any(|(_, r)| is_offline(r.disk)) {
            continue;
        }
        for disk in volume.disks() {
            let mut replica = replica(scene, volume, disk);
            match replica.state == state_name(ReplicaState::InSync) {
                true if is_offline(disk) => "offline".clone_into(&mut replica.state),
                true => continue,
                false => {}
            }
            total += 1;
            found.push(Repair {
                volume_id: volume.id.to_string(),
                deleted: volume.hidden,
                rebuild: view::Rebuild {
                    volume: match volume.hidden {
                        true => format!("{} (deleted)", volume.name),
                        false => volume.name.clone(),
                    },
                    replica,
                },
            });
        }
    }
    found.sort_by_cached_key(|Repair { rebuild, .. }| {
        (rebuild.replica.rebuild.is_none(), rebuild.volume.clone())
    });
    found.truncate(REBUILDS_MAX);
    (total, found)
}

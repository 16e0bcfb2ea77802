//! `v1/volume` and `v1/trash`: everything about one volume, and the deleted ones.

use std::cmp::Reverse;
use std::time::Instant;

use ashlar_proto::ids::SnapshotId;
use ashlar_proto::limits::Limits;
use serde::Serialize;
use tonic::Status;

use super::volumes::{self, Row};
use super::{Scene, explain, protection, with_scene};
use crate::context::Context;
use crate::dashboard::explain::Wait;
use crate::health::volume_health;

/// Deleted volumes that are listed.
const TRASH_MAX: usize = 500;

#[derive(Serialize)]
pub(super) struct Detail {
    #[serde(flatten)]
    volume: Row,
    /// As in `v1/explain`.
    kind: String,
    waits: Vec<Wait>,
    /// `None` if no operator reports them.
    pods: Option<Vec<String>>,
    /// The newest first.
    snapshots: Vec<protection::SnapshotRow>,
    settings: Settings,
}

#[derive(Serialize)]
struct Settings {
    replicas: u8,
    min_replicas: u8,
    limits: Limits,
    /// Of its pool; 0 without a trash.
    trash_retention_seconds: u64,
}

pub(super) fn detail(cx: &Context, query: &str) -> Result<Detail, Status> {
    let explained = explain::volume(cx, query)?;
    let volume = explain::find(&cx.consensus.state(), &explained.id)?;
    let pods = cx.leader.pods.of(Instant::now(), volume.id);
    Ok(with_scene(cx, |scene| {
        let snapshots = scene
            .state
            .snapshots()
            .of_volume(volume.id, SnapshotId::NIL);
        let mut snapshots: Vec<_> = snapshots.filter(|s| s.is_listed()).collect();
        snapshots.sort_by_key(|s| Reverse(s.number));
        let rows = snapshots
            .iter()
            .map(|s| protection::snapshot(scene.view, s));
        Detail {
            volume: volumes::row(scene, &volume),
            kind: explained.kind,
            waits: explained.waits,
            pods,
            snapshots: rows.collect(),
            settings: Settings {
                replicas: volume.replicas,
                min_replicas: volume.min_replicas,
                limits: scene.state.limits(volume.id),
                trash_retention_seconds: scene.state.time_in_trash(&volume),
            },
        }
    }))
}

#[derive(Serialize)]
pub(super) struct Trash {
    total: usize,
    /// The most recently deleted first.
    volumes: Vec<Trashed>,
}

#[derive(Serialize)]
struct Trashed {
    id: String,
    name: String,
    claim: Option<String>,
    health: &'static str,
    size_bytes: u64,
    used_bytes: u64,
    deleted_unix_ms: u64,
    expires_unix_ms: u64,
}

pub(super) fn trash(scene: &Scene<'_>) -> Trash {
    let mut all: Vec<_> = scene.state.trash().collect();
    all.sort_by_key(|(_, entry)| Reverse(entry.deleted_unix_ms));
    let rows = all.iter().take(TRASH_MAX).map(|(volume, entry)| Trashed {
        id: volume.id.to_string(),
        name: volume.name.clone(),
        claim: volume.claim(),
        health: volume_health(scene.view, volume).status.name(),
        size_bytes: volume.size_bytes,
        used_bytes: scene.view.volume_bytes(volume),
        deleted_unix_ms: entry.deleted_unix_ms,
        expires_unix_ms: entry.expires_unix_ms,
    });
    Trash {
        total: all.len(),
        volumes: rows.collect(),
    }
}

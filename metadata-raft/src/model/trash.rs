//! The trash: deleted volumes that can still be restored (docs/internals/metadata.md, D1 to D4).
//!
//! Invariants:
//! - A volume in the trash is hidden, so it keeps its replicas and has no users.
//! - Only a purge removes it, even after its last snapshot is gone.

use std::sync::Arc;

use ashlar_proto::ids::{PoolId, VolumeId};

use super::apply::no_such_pool;
use super::command::{Answer, Response};
use super::refusal::Refusal;
pub use super::stored::volume::TrashEntry;
use super::volume::Volume;
use super::{State, validate};

const RETENTION_DAYS_MAX: u64 = 3650;

impl State {
    /// Seconds that a pool's deleted volumes stay in the trash; 0 if they skip it.
    pub fn trash_retention(&self, pool: PoolId) -> u64 {
        self.trash_retentions.get(&pool).copied().unwrap_or(0)
    }

    /// The entry of a volume that is in the trash.
    pub fn trash_entry(&self, volume: VolumeId) -> Option<TrashEntry> {
        self.records.of(volume).trash
    }

    /// The volumes in the trash, by id.
    pub fn trash(&self) -> impl Iterator<Item = (&Arc<Volume>, TrashEntry)> {
        self.trash_after(VolumeId::NIL)
    }

    /// Those with a higher id than `after`.
    pub fn trash_after(&self, after: VolumeId) -> impl Iterator<Item = (&Arc<Volume>, TrashEntry)> {
        let ids = self.records.trashed_after(after);
        ids.filter_map(|id| self.volume(id).zip(self.trash_entry(id)))
    }

    /// Whether a volume was deleted, and neither a snapshot nor the trash keeps it.
    pub(super) fn is_unreferenced(&self, volume: &Volume) -> bool {
        volume.hidden && volume.layers.live.is_empty() && self.trash_entry(volume.id).is_none()
    }

    pub(super) fn set_trash_retention(&mut self, pool: &str, seconds: u64) -> Response {
        if seconds > RETENTION_DAYS_MAX * 24 * 3600 {
            return Err(Refusal::invalid(format!(
                "seconds: the trash retention must be at most {RETENTION_DAYS_MAX} days"
            )));
        }
        let pool = self.pool_by_name(pool).ok_or_else(|| no_such_pool(pool))?;
        let pool = pool.clone();
        match seconds {
            0 => self.trash_retentions.remove(&pool.id),
            _ => self.trash_retentions.insert(pool.id, seconds),
        };
        Ok(Answer::Pool(pool))
    }

    /// The seconds for which the trash would keep a volume. A half-written one skips it.
    pub(crate) fn time_in_trash(&self, volume: &super::Volume) -> u64 {
        match volume.reverting {
            Some(_) => 0,
            None => self.trash_retention(volume.pool),
        }
    }

    /// D1.
    pub(super) fn trash_volume(&mut self, id: VolumeId, now_unix_ms: u64) -> Response {
        let Some(volume) = self.deletable(id)? else {
            return Ok(Answer::Done);
        };
        let retention = self.time_in_trash(&volume);
        if retention == 0 {
            return self.remove_or_hide(&volume);
        }
        self.hide(&volume)?;
        let entry = TrashEntry {
            deleted_unix_ms: now_unix_ms,
            expires_unix_ms: now_unix_ms.saturating_add(retention.saturating_mul(1000)),
        };
        self.records.update(id, |r| r.trash = Some(entry));
        Ok(Answer::Done)
    }

    /// D2.
    pub(super) fn restore_volume(&mut self, id: VolumeId, name: &str) -> Response {
        let mut next = Volume::clone(self.require_trashed(id)?);
        if !name.is_empty() {
            validate::name("name", name)?;
            name.clone_into(&mut next.name);
        }
        self.check_name_is_free(&next.name)?;
        self.records.update(id, |r| r.trash = None);
        // Otherwise it would count as an orphan before it has a claim again.
        self.records.update(id, |r| r.idle_since = None);
        // Its clones are no longer orphaned (C7).
        self.layers_generation += 1;
        // `install` forbids these two changes to every other command.
        next.hidden = false;
        next.revision += 1;
        Ok(Answer::Volume(self.put(self.update(next))))
    }

    /// D3, on request.
    pub(super) fn purge_volume(&mut self, id: VolumeId) -> Response {
        self.require_trashed(id)?;
        self.purge(id);
        Ok(Answer::Done)
    }

    /// D3, on expiry. A volume may have been restored and deleted again since the leader listed it.
    pub(super) fn expire_trash(&mut self, volumes: &[VolumeId], now_unix_ms: u64) -> Answer {
        for id in volumes.iter().take(validate::BATCH_MAX) {
            let entry = self.trash_entry(*id);
            if entry.is_some_and(|entry| entry.expires_unix_ms <= now_unix_ms) {
                self.purge(*id);
            }
        }
        Answer::Done
    }

    fn purge(&mut self, id: VolumeId) {
        self.records.update(id, |r| r.trash = None);
        let volume = self.volumes.get(&id).filter(|v| self.is_unreferenced(v));
        if let Some(volume) = volume.cloned() {
            self.uninstall(&volume);
        }
    }

    fn require_trashed(&self, id: VolumeId) -> Result<&Arc<Volume>, Refusal> {
        let volume = self.trash_entry(id).and_then(|_| self.volumes.get(&id));
        volume.ok_or_else(|| {
            Refusal::not_found(format!(
                "volume {id} is not in the trash; see `ashlar trash list`"
            ))
        })
    }
}

/// Checks the trash against the pools and volumes.
pub(super) fn check_trash(state: &State) -> Result<(), String> {
    if state.volumes.values().any(|v| state.is_unreferenced(v)) {
        return Err("a deleted volume has no snapshots and is not in the trash".to_owned());
    }
    let mut retentions = state.trash_retentions.iter();
    match retentions
        .all(|(pool, seconds)| state.topology.pools().contains_key(pool) && *seconds > 0)
    {
        true => Ok(()),
        false => Err("a trash retention is zero or refers to a missing pool".to_owned()),
    }
}

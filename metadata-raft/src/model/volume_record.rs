//! The replicated state of a volume that the frozen `Volume` has no field for.
//!
//! Invariants:
//! - A record exists only for an existing volume, and only while it differs from the default.
//! - Only [`VolumeRecords::update`] changes one, so the indexes follow.
//! - A new field needs a feature level, and is omitted from JSON while it has its default
//!   (docs/internals/metadata.md, "Extensions").

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, LazyLock};

use ashlar_platform::level;
use ashlar_proto::ids::{DiskId, VolumeId};
use ashlar_proto::limits::Limits;
use ashlar_proto::scrub::ScrubCheckpoint;
use serde::{Deserialize, Serialize};

use super::attachment::Clients;
use super::lock::Lock;
use super::{
    Feature, FirstSplit, Migration, Promotion, Refusal, Scrub, State, TrashEntry, validate,
};

/// What a user chooses for a volume. A metadata restore keeps it.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    pub limits: Limits,
}

impl From<Limits> for Settings {
    fn from(limits: Limits) -> Self {
        Self { limits }
    }
}

impl Settings {
    pub(super) fn check(&self) -> Result<(), Refusal> {
        validate::limits(&self.limits)
    }

    /// As [`VolumeRecord::level`].
    pub(super) fn level(&self) -> u32 {
        let Self { limits: _ } = self;
        level::FIRST
    }
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct VolumeRecord {
    pub settings: Settings,
    pub clients: Clients,
    pub migration: Option<Migration>,
    /// When the leader first saw the volume unused.
    pub idle_since: Option<u64>,
    /// The latest forced promotions.
    pub promotions: Vec<Promotion>,
    pub scrub: Option<Scrub>,
    pub scrub_checkpoint: Option<Box<ScrubCheckpoint>>,
    /// The disks whose replicas were rebuilt since the last complete scrub.
    pub rebuilt: BTreeSet<DiskId>,
    pub first_split: Option<FirstSplit>,
    pub trash: Option<TrashEntry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock: Option<Lock>,
}

static EMPTY: LazyLock<VolumeRecord> = LazyLock::new(VolumeRecord::default);

impl VolumeRecord {
    /// The highest feature level among the fields that are set and have no `Record` of their own.
    /// The pattern names every field, so that a new one gets its level here.
    pub fn level(&self) -> u32 {
        let Self {
            settings,
            clients: _,
            migration: _,
            idle_since: _,
            promotions: _,
            scrub: _,
            scrub_checkpoint: _,
            rebuilt: _,
            first_split: _,
            trash: _,
            lock,
        } = self;
        let of_lock = lock.as_ref().map(|_| Feature::LockOwners.level());
        settings.level().max(of_lock.unwrap_or(level::FIRST))
    }

    pub fn is_scrubbing(&self) -> bool {
        self.scrub.is_some_and(|scrub| scrub.running.is_some())
    }
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct VolumeRecords {
    /// Shared with the copy from which a snapshot is written.
    by_volume: BTreeMap<VolumeId, Arc<VolumeRecord>>,
    scrubbing: BTreeSet<VolumeId>,
    migrating: BTreeSet<VolumeId>,
    trashed: BTreeSet<VolumeId>,
}

impl VolumeRecords {
    pub fn of(&self, id: VolumeId) -> &VolumeRecord {
        self.by_volume.get(&id).map_or(&EMPTY, Arc::as_ref)
    }

    pub fn iter(&self) -> impl Iterator<Item = (VolumeId, &VolumeRecord)> {
        self.by_volume.iter().map(|(id, record)| (*id, &**record))
    }

    pub fn scrubbing(&self) -> impl Iterator<Item = VolumeId> {
        self.scrubbing.iter().copied()
    }

    pub fn migrating(&self) -> impl Iterator<Item = VolumeId> {
        self.migrating.iter().copied()
    }

    pub fn trashed_after(&self, id: VolumeId) -> impl Iterator<Item = VolumeId> {
        self.trashed.range((Excluded(id), Unbounded)).copied()
    }

    pub fn update(&mut self, id: VolumeId, change: impl FnOnce(&mut VolumeRecord)) {
        let mut record = self.by_volume.remove(&id).unwrap_or_default();
        change(Arc::make_mut(&mut record));
        self.insert(id, record);
    }

    /// Replaces every record by the part of it that `keep` returns.
    pub fn reduce(&mut self, keep: impl Fn(VolumeId, VolumeRecord) -> VolumeRecord) {
        for (id, record) in std::mem::take(self).by_volume {
            self.update(id, |new| *new = keep(id, Arc::unwrap_or_clone(record)));
        }
    }

    fn insert(&mut self, id: VolumeId, record: Arc<VolumeRecord>) {
        for (index, is_listed) in [
            (&mut self.scrubbing, record.is_scrubbing()),
            (&mut self.migrating, record.migration.is_some()),
            (&mut self.trashed, record.trash.is_some()),
        ] {
            match is_listed {
                true => index.insert(id),
                false => index.remove(&id),
            };
        }
        if *record != *EMPTY {
            self.by_volume.insert(id, record);
        }
    }
}

impl State {
    pub(crate) fn settings(&self, volume: VolumeId) -> &Settings {
        &self.records.of(volume).settings
    }

    pub(super) fn put_settings(&mut self, volume: VolumeId, mut settings: Settings) {
        if settings.limits.is_none() {
            settings.limits = Limits::default();
        }
        self.records.update(volume, |r| r.settings = settings);
    }
}

/// Checks each record against its volume.
pub(super) fn check_records(state: &State) -> Result<(), String> {
    for (id, record) in state.records.iter() {
        let volume = state.volume(id).ok_or("a record without its volume")?;
        let has_no_group = |p: &Promotion| p.group.0 as usize >= volume.groups.len();
        let faults = [
            (
                record.migration.is_some_and(|m| state.pool(m.to).is_none()),
                "a migration to a missing pool",
            ),
            (
                record.idle_since.is_some() && !state.is_idle(volume),
                "an idle time while it is in use",
            ),
            (
                record.promotions.iter().any(has_no_group),
                "a promotion of a missing group",
            ),
            (
                record.scrub_checkpoint.is_some() && !record.is_scrubbing(),
                "a scrub checkpoint without a running scrub",
            ),
            (
                record.trash.is_some() && !volume.hidden,
                "a trash entry although it is not deleted",
            ),
            (
                !state.is_lock_valid(volume),
                "an owner without a lock, or without its undo snapshot",
            ),
            (
                !record.clients.fit(volume),
                "clients that exclude each other",
            ),
        ];
        if let Some((_, fault)) = faults.iter().find(|(is_present, _)| *is_present) {
            return Err(format!("volume {} has {fault}: {record:?}", volume.name));
        }
    }
    Ok(())
}

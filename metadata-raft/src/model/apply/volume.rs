//! Volume commands: create, resize, format and delete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_proto::ids::{CHUNK_SIZE, DiskId, Epoch, SnapshotId, SnapshotNumber, VolumeId};
use ashlar_proto::layers::LayerList;
use ashlar_proto::limits::Limits;
use ashlar_proto::unstable::upgrade::FINISH_UPGRADE;

use super::snapshots::busy;
use crate::model::attachment::detach_text;
use crate::model::cluster::{Disk, PoolSpec, Service};
use crate::model::command::{Answer, CreateVolume, Response};
use crate::model::refusal::Refusal;
use crate::model::volume::{Format, FormatState, Replica, Volume, share_bytes};
use crate::model::{Feature, Settings, State, validate};

impl State {
    pub(crate) fn require_volume(&self, id: VolumeId) -> Result<&Arc<Volume>, Refusal> {
        let volume = self.volumes.get(&id).ok_or_else(|| {
            Refusal::not_found(format!(
                "volume {id} does not exist; see `ashlar volume list`"
            ))
        })?;
        if self.trash_entry(id).is_some() {
            return Err(Refusal::not_found(format!(
                "volume {id} ({}) is in the trash; see `ashlar trash restore`",
                volume.name
            )));
        }
        if volume.hidden {
            return Err(Refusal::not_found(format!(
                "volume {id} ({}) was deleted; only its snapshots are left, see `ashlar snapshot \
                 list`",
                volume.name
            )));
        }
        Ok(volume)
    }

    /// The same for what is done with replicas: those of a hidden volume are cared for, too.
    pub(in crate::model) fn require_replicas(&self, id: VolumeId) -> Result<&Arc<Volume>, Refusal> {
        match self.volumes.get(&id).filter(|v| v.hidden) {
            Some(hidden) => Ok(hidden),
            None => self.require_volume(id),
        }
    }

    /// The volume that a retried creation would get, or the refusal because the name is taken.
    pub fn existing_volume(&self, create: &CreateVolume, limits: Limits) -> Option<Response> {
        self.equal_volume(create, &limits.into())
    }

    /// The same, comparing all settings.
    pub(crate) fn equal_volume(
        &self,
        create: &CreateVolume,
        settings: &Settings,
    ) -> Option<Response> {
        let existing = self.volume_by_name(&create.name)?;
        let same = existing.size_bytes == create.size_bytes
            && existing.pool == create.pool
            && existing.replicas == create.replicas
            && existing.min_replicas == create.min_replicas
            && existing.labels == create.labels
            && existing.source.is_none()
            && self.settings(existing.id) == settings;
        Some(if same {
            Ok(Answer::Volume(existing.clone()))
        } else if existing.is_restoring() {
            Err(Refusal::exists(self.unfinished(existing)))
        } else {
            Err(Refusal::exists(format!(
                "volume {} exists with another size, pool, replica count, limits, labels or \
                 source; choose another name",
                create.name
            )))
        })
    }

    /// Whether a volume can have a name, for who wants a new one and no other.
    ///
    /// # Errors
    /// The refusal.
    pub fn check_name_is_free(&self, name: &str) -> Result<(), Refusal> {
        match self.volume_by_name(name) {
            None => Ok(()),
            Some(existing) if existing.is_restoring() => {
                Err(Refusal::exists(self.unfinished(existing)))
            }
            Some(_) => Err(Refusal::exists(format!(
                "volume {name} already exists and may contain data; choose another name"
            ))),
        }
    }

    pub(in crate::model) fn create_volume(
        &mut self,
        create: &CreateVolume,
        settings: &Settings,
        reverting: Option<SnapshotId>,
    ) -> Response {
        validate::name("name", &create.name)?;
        validate::size("size_bytes", create.size_bytes)?;
        validate::replica_counts(create.replicas, create.min_replicas)?;
        validate::labels("labels", &create.labels)?;
        settings.check()?;
        if create.groups.is_empty() || create.groups.len() > validate::GROUPS_MAX {
            return Err(Refusal::invalid(format!(
                "groups: must be between 1 and {}",
                validate::GROUPS_MAX
            )));
        }
        if let Some(response) = self.equal_volume(create, settings) {
            return response;
        }
        // The epochs of a reused identity would start again, below the fences of its former replicas.
        let remains = |disk: &DiskId| self.garbage.contains_key(&(*disk, create.volume));
        if create.volume.is_nil()
            || self.volumes.contains_key(&create.volume)
            || create.groups.iter().flatten().any(remains)
        {
            return Err(Refusal::internal("volume_id: must be a new id"));
        }
        let pool = self.pool(create.pool).ok_or_else(|| {
            Refusal::not_found("pool: the pool does not exist; see `ashlar pool list`")
        })?;
        self.check_placement(&pool.spec, create)?;
        let groups = create
            .groups
            .iter()
            .map(|group| group.iter().copied().map(Replica::new_in_sync).collect())
            .collect();
        let volume = self.install(Volume {
            id: create.volume,
            name: create.name.clone(),
            size_bytes: create.size_bytes,
            pool: create.pool,
            replicas: create.replicas,
            min_replicas: create.min_replicas,
            groups,
            epoch: Epoch(0),
            holder: None,
            clean: true,
            opened_once: false,
            snapshot: SnapshotNumber(0),
            revision: 0,
            created_unix_ms: create.created_unix_ms,
            labels: create.labels.clone(),
            publications: BTreeMap::new(),
            format: None,
            readers: Vec::new(),
            reader_revoked: false,
            layers: LayerList::default(),
            hidden: false,
            parent: None,
            flatten: false,
            reverting,
            source: None,
        })?;
        self.put_settings(volume.id, settings.clone());
        Ok(Answer::Volume(volume))
    }

    /// The leader's placement against the state that it is applied to.
    fn check_placement(&self, spec: &PoolSpec, create: &CreateVolume) -> Result<(), Refusal> {
        for group in &create.groups {
            if group.len() != usize::from(create.replicas) {
                return Err(Refusal::internal("placement: wrong number of replicas"));
            }
            let mut domains = BTreeSet::new();
            for &disk in group {
                self.check_disk(spec, disk)?;
                let domain = self.domain_of(spec.failure_domain, disk);
                if !domain.is_some_and(|d| domains.insert(d)) {
                    return Err(Refusal::precondition(
                        "placement: two replicas would share a failure domain, because the \
                         cluster changed concurrently; try again",
                    ));
                }
            }
        }
        let share = share_bytes(create.size_bytes, create.groups.len());
        let additions = create.groups.iter().flatten().map(|d| (*d, share));
        self.check_room(spec, additions)
    }

    /// Whether a disk exists and belongs to the pool.
    pub(in crate::model) fn check_disk(&self, spec: &PoolSpec, id: DiskId) -> Result<(), Refusal> {
        let Some(disk) = self.disk(id) else {
            return Err(Refusal::not_found(format!(
                "disk {id} does not exist; see `ashlar disk list`"
            )));
        };
        if !self
            .node(disk.node)
            .is_some_and(|node| spec.selects(disk, node))
        {
            return Err(Refusal::precondition(format!(
                "disk {id} does not belong to the volume's pool"
            )));
        }
        if self.disk_service(id) != Service::InUse {
            return Err(Refusal::precondition(format!(
                "disk {id} or its node is cordoned or draining and accepts no new replicas; \
                 choose another disk, or run `ashlar disk uncordon` or `ashlar node uncordon`"
            )));
        }
        Ok(())
    }

    /// Whether the disks may be given more provisioned bytes under the pool's limit.
    pub(in crate::model) fn check_room(
        &self,
        spec: &PoolSpec,
        additions: impl Iterator<Item = (DiskId, u64)>,
    ) -> Result<(), Refusal> {
        let mut sums = std::collections::BTreeMap::<DiskId, u64>::new();
        for (disk, bytes) in additions {
            let sum = sums.entry(disk).or_default();
            *sum = sum.saturating_add(bytes);
        }
        for (disk, bytes) in sums {
            let Some(capacity) = self.disk(disk).map(|d| d.capacity_bytes) else {
                continue;
            };
            let provisioned = self.disk_use(disk).provisioned_bytes;
            let limit = spec.provision_limit(capacity);
            if provisioned.saturating_add(bytes) > limit {
                return Err(Refusal::exhausted(format!(
                    "disk {disk} has {provisioned} of at most {limit} bytes provisioned, and \
                     {bytes} more do not fit; add disks to the pool, request a smaller size, or \
                     raise the pool's over-provisioning"
                )));
            }
        }
        Ok(())
    }

    /// Whether a volume, or a clone of it, may grow to a size without a split: each group has to fit on a disk of its pool. The leader
    /// asks this before a command is in the log. What is there was granted: members read it again when they start, perhaps with another release.
    ///
    /// # Errors
    /// The refusal, which says how far it may.
    pub fn check_growth(&self, id: VolumeId, size_bytes: u64) -> Result<(), Refusal> {
        let Some(volume) = self.volume(id).filter(|v| size_bytes > v.size_bytes) else {
            return Ok(());
        };
        self.check_groups_fit(volume, size_bytes, volume.groups.len())
    }

    /// Checks that a volume's disks stay within their provisioning limits if it grows in place.
    pub(crate) fn check_room_to_grow(
        &self,
        volume: &Volume,
        size_bytes: u64,
    ) -> Result<(), Refusal> {
        let Some(pool) = self.pool(volume.pool) else {
            return Ok(());
        };
        let more =
            share_bytes(size_bytes, volume.groups.len()).saturating_sub(volume.share_bytes());
        self.check_room(
            &pool.spec,
            volume.all_replicas().map(|(_, r)| (r.disk, more)),
        )
    }

    /// [`Self::check_growth`] with a given group count.
    pub(crate) fn check_groups_fit(
        &self,
        volume: &Volume,
        size_bytes: u64,
        groups: usize,
    ) -> Result<(), Refusal> {
        let Some(pool) = self.pool(volume.pool) else {
            return Ok(());
        };
        let spec = &pool.spec;
        let belongs = |disk: &&Disk| (self.node(disk.node)).is_some_and(|n| spec.selects(disk, n));
        let largest = self.disks().filter(belongs).map(|d| d.capacity_bytes).max();
        let share_max = largest.map_or(u64::MAX, |bytes| bytes / CHUNK_SIZE * CHUNK_SIZE);
        if share_bytes(size_bytes, groups) <= share_max {
            return Ok(());
        }
        let advice = if groups * 2 > validate::GROUPS_MAX {
            "add larger disks"
        } else if !self.supports(Feature::Splits) {
            &format!("{FINISH_UPGRADE}; a resize then adds groups")
        } else {
            "create the clone at that size or less, then resize it, which adds groups"
        };
        Err(Refusal::exhausted(format!(
            "size_bytes: each of the volume's replica groups ({groups}) must fit on one disk of \
             its pool, so it can grow to {} bytes; {advice}",
            share_max.saturating_mul(groups as u64)
        )))
    }

    pub(in crate::model) fn resize_volume(&mut self, id: VolumeId, size_bytes: u64) -> Response {
        validate::size("size_bytes", size_bytes)?;
        let volume = self.require_volume(id)?.clone();
        if size_bytes < volume.size_bytes {
            return Err(Refusal::invalid(format!(
                "size_bytes: volume {} has {} bytes and cannot shrink",
                volume.name, volume.size_bytes
            )));
        }
        if size_bytes == volume.size_bytes {
            return Ok(Answer::Volume(volume));
        }
        self.check_room_to_grow(&volume, size_bytes)?;
        let mut next = Volume::clone(&volume);
        next.size_bytes = size_bytes;
        Ok(Answer::Volume(self.install(next)?))
    }

    pub(in crate::model) fn delete_volume(&mut self, id: VolumeId) -> Response {
        match self.deletable(id)? {
            Some(volume) => self.remove_or_hide(&volume),
            None => Ok(Answer::Done),
        }
    }

    /// The volume, if nothing prevents its deletion; `None` if it is deleted already.
    pub(in crate::model) fn deletable(&self, id: VolumeId) -> Result<Option<Arc<Volume>>, Refusal> {
        let Some(volume) = self.volumes.get(&id).filter(|v| !v.hidden).cloned() else {
            return Ok(None);
        };
        self.check_not_mirrored(&volume)?;
        if let Some(user) = self.in_the_way(&volume) {
            return Err(Refusal::precondition(format!(
                "volume {} is attached by {}; {}",
                volume.name,
                user.client_name,
                detach_text(&volume)
            )));
        }
        self.check_not_shared(&volume, "delete it")?;
        if !volume.publications.is_empty() {
            return Err(Refusal::precondition(format!(
                "volume {} is still published to {}; unpublish it first (`ashlar volume \
                 unpublish`)",
                volume.name,
                volume.published_to()
            )));
        }
        if volume.is_snapshot_pending() {
            return Err(busy(&volume.name));
        }
        Ok(Some(volume))
    }

    pub(in crate::model) fn set_volume_format(
        &mut self,
        id: VolumeId,
        format: &Format,
    ) -> Response {
        validate::name("format.fs_type", &format.fs_type)?;
        let volume = self.require_volume(id)?.clone();
        match &volume.format {
            Some(known) if known == format => return Ok(Answer::Volume(volume)),
            Some(known) if known.state == FormatState::Formatted => {
                return Err(Refusal::precondition(format!(
                    "volume {} is already formatted with {} and cannot be reformatted; delete it \
                     and create a new volume",
                    volume.name, known.fs_type
                )));
            }
            _ => {}
        }
        let mut next = Volume::clone(&volume);
        next.format = Some(format.clone());
        Ok(Answer::Volume(self.install(next)?))
    }
}

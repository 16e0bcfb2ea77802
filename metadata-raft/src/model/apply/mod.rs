//! Command dispatch, and the commands for the cluster, nodes, disks and pools.

pub(super) mod attachers;
pub(super) mod clones;
pub(super) mod disks;
pub(super) mod force_promote;
pub(super) mod groups;
pub(super) mod labels;
pub(super) mod migration;
pub(super) mod modify;
pub(super) mod replicas;
pub(super) mod reverts;
pub(super) mod snapshots;
pub(super) mod volume;

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{ClusterId, DiskId, NodeId, VolumeId};

use super::attachment::Purpose;
use super::cluster::{Disk, Node, Pool, PoolSpec};
use super::command::{Answer, Command, Operation, Response};
use super::dedup::Remembered;
use super::drain::no_such_node;
use super::mirror::MirrorChange;
use super::refusal::Refusal;
use super::{Action, Change, Feature, Mutation, Proposal, State, validate};

/// Volumes up to which debug builds check the whole state after each apply.
#[cfg(debug_assertions)]
const FULL_CHECK_VOLUMES_MAX: usize = 64;

/// Applies a command. A refusal changes nothing. A request that was already answered is not executed
/// again.
///
/// A command that this release cannot decode is refused. A member must stop at it instead (X2).
pub fn apply(state: &mut State, command: &Command) -> Response {
    let proposal = Proposal::decode(command.clone())
        .map_err(|error| Refusal::invalid(format!("cannot decode the command: {error}")))?;
    proposal.apply(state)
}

impl Proposal {
    /// [`apply`] of a decoded command.
    pub fn apply(&self, state: &mut State) -> Response {
        let (request, kind) = (self.request, self.mutation.kind());
        let again = planted(PlantedBug::RetriesRunAgain);
        if let Some(known) = state.answers.get(&request).filter(|_| !again) {
            if known.kind != kind {
                return Err(Refusal::invalid(
                    "request_id: already used for another kind of request; generate a new id for \
                     every request",
                ));
            }
            return Ok(known.answer.clone());
        }
        let answer = match &self.mutation {
            Mutation::Released(operation) => execute(state, operation)?,
            Mutation::Action(action) => action.apply(state)?,
        };
        if !matches!(answer, Answer::Changed { applied: false, .. })
            && self.mutation.is_remembered()
        {
            state.answers.insert(Remembered {
                request,
                kind,
                answer: answer.clone(),
            });
        }
        #[cfg(debug_assertions)]
        if state.volumes.len() <= FULL_CHECK_VOLUMES_MAX
            && let Err(broken) = super::check_state(state)
        {
            panic!("invariant broken by {self:?}: {broken}");
        }
        Ok(answer)
    }
}

impl Operation {
    /// A number per kind of request. A retry must have the kind of its first attempt.
    pub fn kind(&self) -> u8 {
        match self {
            Self::InitializeCluster(_) => 0,
            Self::RegisterNode(_) => 1,
            Self::ReplaceNode { .. } => 175,
            Self::SetDeparture { .. } => 176,
            Self::RegisterDisk(_) => 2,
            Self::RemoveDisk(_) => 3,
            Self::CreatePool(_) => 4,
            Self::UpdatePool { .. } => 5,
            Self::DeletePool(_) => 6,
            Self::CreateVolume(_) => 7,
            Self::ResizeVolume { .. } => 8,
            Self::DeleteVolume(_) | Self::TrashVolume { .. } => 9,
            Self::OpenVolume(_) => 10,
            Self::CloseVolume { .. } | Self::CloseToReturn { .. } => 11,
            Self::ChangeReplicas(_) => 12,
            Self::BeginRebuild { .. } => 13,
            Self::MoveReplica { .. } => 14,
            Self::ForgetGarbage(_) => 15,
            Self::RegisterAttacher(_) => 16,
            Self::PublishVolume { .. } => 17,
            Self::UnpublishVolume { .. } => 18,
            Self::SetVolumeFormat { .. } => 19,
            Self::JoinVolume(_) => 20,
            Self::ReserveSnapshots(_) => 21,
            Self::CommitSnapshots(_) => 22,
            Self::CancelSnapshots(_) => 23,
            Self::DeleteSnapshots(_) => 24,
            Self::ForgetSnapshots(_) => 25,
            Self::BeginRevert { .. } => 26,
            Self::OpenToRevert(_) => 27,
            Self::EndRevert { .. } => 28,
            Self::CloneVolume(_) => 29,
            Self::ReserveForClone(_) => 30,
            Self::FlattenVolume(_) => 31,
            Self::CutParent { .. } => 32,
            Self::SetFlattenPolicy { .. } => 33,
            Self::CreateSchedule(_) => 34,
            Self::PauseSchedule { .. } => 35,
            Self::DeleteSchedule(_) => 36,
            Self::RecordRun { .. } => 37,
            Self::OpenToCare(_) => 38,
            Self::SetService { .. } => 39,
            Self::PromoteReplica(_) => 40,
            Self::BeginScrubs { .. } => 41,
            Self::EndScrub(_) => 42,
            Self::StopScrubs { .. } => 43,
            Self::SaveScrub(_) => 125,
            Self::InitializeTickets { .. } => 44,
            Self::AddTicketKey { .. } => 45,
            Self::UseTicketKey { .. } => 46,
            Self::SetTicketPolicy(_) => 47,
            Self::Restore(step) => step.kind(),
            Self::RaiseLevel { .. } => 49,
            Self::ModifyVolume(_) => 50,
            Self::CreateLimited(..) => 51,
            Self::CloneLimited(..) => 52,
            Self::ModifyPlaced(..) => 53,
            Self::ModifyWeighted(..) => 54,
            Self::LabelVolume(_) => 95,
            Self::MigrateVolume { .. } => 75,
            Self::EndMigration { .. } => 76,
            Self::NoteIdle { .. } => 77,
            Self::ShareVolume(_) => 60,
            Self::LeaveSharing(_) => 61,
            Self::HandOver { .. } => 62,
            Self::CreateToRestore(..) => 78,
            Self::RemoveNode(_) => 79,
            Self::OpenToLast(..) => 80,
            Self::SetAside { .. } => 81,
            Self::CreateNew(..) => 90,
            Self::CloneNew(..) => 91,
            Self::DetachClient { .. } => 92,
            Self::UpdateSchedule(_) => 82,
            Self::AdmitDisk { .. } => 96,
            Self::RaiseFloor { .. } => 120,
            Self::SplitVolume { .. } => 140,
            Self::MoveGroups(_) => 141,
            Self::CancelMove { .. } => 142,
            Self::SetTrashRetention { .. } => 150,
            Self::RestoreVolume { .. } => 151,
            Self::PurgeVolume(_) => 152,
            Self::ExpireTrash { .. } => 153,
            Self::ChangeMirror(..) => 160,
            Self::ReservePoint(..) => 161,
            Self::RetakePoint(..) => 162,
            Self::RecordVerification(..) => 163,
        }
    }

    /// Whether answers are kept: not for what is idempotent by itself.
    pub(super) fn is_remembered(&self) -> bool {
        !matches!(
            self,
            Self::InitializeCluster(_)
                | Self::RegisterNode(_)
                | Self::ReplaceNode { .. }
                | Self::RegisterDisk(_)
                | Self::AdmitDisk { .. }
                | Self::RaiseFloor { .. }
                | Self::RegisterAttacher(_)
                | Self::ForgetGarbage(_)
                | Self::ReserveSnapshots(_)
                | Self::CancelSnapshots(_)
                | Self::ForgetSnapshots(_)
                | Self::ReserveForClone(_)
                | Self::CutParent { .. }
                | Self::SetFlattenPolicy { .. }
                | Self::CreateSchedule(_)
                | Self::PauseSchedule { .. }
                | Self::UpdateSchedule(_)
                | Self::SetService { .. }
                | Self::SetDeparture { .. }
                | Self::BeginScrubs { .. }
                | Self::EndScrub(_)
                | Self::SaveScrub(_)
                | Self::StopScrubs { .. }
                | Self::InitializeTickets { .. }
                | Self::AddTicketKey { .. }
                | Self::UseTicketKey { .. }
                | Self::SetTicketPolicy(_)
                | Self::Restore(_)
                | Self::RaiseLevel { .. }
                | Self::EndMigration { .. }
                | Self::NoteIdle { .. }
                | Self::ExpireTrash { .. }
                | Self::ChangeMirror(
                    _,
                    MirrorChange::Observe(_)
                        | MirrorChange::Follow(..)
                        | MirrorChange::Rewind { .. }
                        | MirrorChange::Begin { .. }
                        | MirrorChange::Checkpoint { .. }
                )
                | Self::ReservePoint(..)
                | Self::RetakePoint(..)
                | Self::RecordVerification(..)
                | Self::LeaveSharing(_)
                | Self::HandOver { .. }
        )
    }
}

fn execute(state: &mut State, operation: &Operation) -> Response {
    match operation {
        Operation::InitializeCluster(id) => Ok(state.initialize(*id)),
        Operation::RegisterNode(node) => state.register_node(node, None),
        Operation::ReplaceNode { old, node } => state.register_node(node, Some(*old)),
        Operation::RegisterDisk(disk) => state.register_disk(disk),
        Operation::RemoveDisk(disk) => state.remove_disk(*disk),
        Operation::CreatePool(pool) => state.create_pool(pool),
        Operation::UpdatePool { name, spec } => state.update_pool(name, spec),
        Operation::DeletePool(name) => state.delete_pool(name),
        Operation::ResizeVolume { volume, size_bytes } => state.resize_volume(*volume, *size_bytes),
        Operation::DeleteVolume(volume) => state.delete_volume(*volume),
        Operation::OpenVolume(open) => state.open_volume(open, Purpose::Use),
        Operation::OpenToRevert(open) => state.open_volume(open, Purpose::Revert),
        Operation::OpenToCare(open) => state.open_to_maintain(open),
        Operation::CloseVolume {
            volume,
            client,
            epoch,
            clean,
        } => state.close_volume(*volume, *client, *epoch, *clean),
        Operation::CloseToReturn {
            volume,
            client,
            epoch,
            clean,
        } => state.close_to_return(*volume, *client, *epoch, *clean),
        Operation::ChangeReplicas(change) => state.change_replicas(change),
        Operation::BeginRebuild {
            volume,
            epoch,
            replicas,
        } => state.begin_rebuild(*volume, *epoch, replicas),
        Operation::MoveReplica { volume, from, to } => state.move_replica(*volume, *from, *to),
        Operation::SplitVolume {
            volume,
            revision,
            size_bytes,
            groups,
        } => state.split_volume(*volume, *revision, *size_bytes, *groups as usize),
        Operation::MoveGroups(command) => state.move_groups(command),
        Operation::CancelMove { volume, to } => state.cancel_move(*volume, *to),
        Operation::ForgetGarbage(gone) => Ok(state.forget_garbage(gone)),
        Operation::RegisterAttacher(attacher) => state.register_attacher(attacher),
        Operation::PublishVolume { volume, node, mode } => {
            state.publish_volume(*volume, node, *mode)
        }
        Operation::UnpublishVolume { volume, node } => state.unpublish_volume(*volume, node),
        Operation::SetVolumeFormat { volume, format } => state.set_volume_format(*volume, format),
        Operation::JoinVolume(open) => state.join_volume(open),
        Operation::ReserveSnapshots(reserve) => state.reserve_snapshots(reserve, false),
        Operation::ReserveForClone(reserve) => state.reserve_snapshots(reserve, true),
        Operation::CommitSnapshots(commits) => state.commit_snapshots(commits),
        Operation::CancelSnapshots(ids) => state.cancel_snapshots(ids),
        Operation::DeleteSnapshots(ids) => {
            state.check_no_points(ids)?;
            state.delete_snapshots(ids)
        }
        Operation::ForgetSnapshots(ids) => Ok(state.forget_snapshots(ids)),
        Operation::BeginRevert { volume, snapshot } => state.begin_revert(*volume, *snapshot),
        Operation::EndRevert {
            volume,
            snapshot,
            client,
            epoch,
        } => state.end_revert(*volume, *snapshot, *client, *epoch),
        Operation::FlattenVolume(volume) => state.flatten_volume(*volume),
        Operation::CutParent { volume, parent } => state.cut_parent(*volume, *parent),
        Operation::SetFlattenPolicy { pool, policy } => state.set_flatten_policy(pool, *policy),
        Operation::CreateSchedule(schedule) => state.create_schedule(schedule, Default::default()),
        Operation::PauseSchedule {
            name,
            paused,
            now_unix_ms,
        } => state.pause_schedule(name, *paused, *now_unix_ms),
        Operation::DeleteSchedule(name) => state.delete_schedule(name),
        Operation::RecordRun { schedule, run } => state.record_run(*schedule, run),
        Operation::SetService { part, service } => state.set_service(*part, *service),
        Operation::SetDeparture {
            node,
            departure,
            approved,
        } => state.set_departure(node, *departure, approved),
        Operation::PromoteReplica(promote) => state.promote_replica(promote),
        Operation::BeginScrubs {
            volumes,
            now_unix_ms,
        } => state.begin_scrubs(volumes, *now_unix_ms),
        Operation::EndScrub(end) => state.end_scrub(end),
        Operation::SaveScrub(save) => state.save_scrub(save),
        Operation::StopScrubs {
            volumes,
            now_unix_ms,
        } => state.stop_scrubs(volumes, *now_unix_ms),
        Operation::InitializeTickets { seed, now_unix_ms } => {
            Ok(state.initialize_tickets(seed, *now_unix_ms))
        }
        Operation::AddTicketKey { seed, now_unix_ms } => state.add_ticket_key(seed, *now_unix_ms),
        Operation::UseTicketKey {
            key,
            now_unix_ms,
            accepted_until_unix_ms,
        } => Ok(state.use_ticket_key(*key, *now_unix_ms, *accepted_until_unix_ms)),
        Operation::SetTicketPolicy(policy) => state.set_ticket_policy(*policy),
        Operation::Restore(step) => state.restore_step(step),
        Operation::CreateVolume(..)
        | Operation::CreateLimited(..)
        | Operation::CreateNew(..)
        | Operation::CreateToRestore(..)
        | Operation::CloneVolume(..)
        | Operation::CloneLimited(..)
        | Operation::CloneNew(..)
        | Operation::ModifyVolume(..)
        | Operation::ModifyPlaced(..)
        | Operation::ModifyWeighted(..)
        | Operation::DetachClient { .. } => Action::of(operation)
            .ok_or_else(|| Refusal::internal("the command is no action"))?
            .apply(state),
        Operation::RaiseLevel { level, release } => Ok(state.raise_level(*level, release)),
        Operation::LabelVolume(change) => state.label_volume(change),
        Operation::MigrateVolume {
            volume,
            to,
            now_unix_ms,
        } => state.migrate_volume(*volume, *to, *now_unix_ms),
        Operation::EndMigration { volume, to } => state.end_migration(*volume, *to),
        Operation::NoteIdle {
            volumes,
            now_unix_ms,
        } => Ok(state.note_idle(volumes, *now_unix_ms)),
        Operation::ShareVolume(share) => state.share_volume(share),
        Operation::LeaveSharing(leave) => state.leave_sharing(leave),
        Operation::HandOver { volume, to } => state.hand_over(*volume, *to),
        Operation::RemoveNode(node) => state.remove_node(*node),
        Operation::OpenToLast(open, since) => state.open_to_last(open, *since),
        Operation::SetAside {
            volume,
            client,
            epoch,
        } => state.set_aside(*volume, *client, *epoch),
        Operation::UpdateSchedule(update) => state.update_schedule(update, None),
        Operation::AdmitDisk {
            disk,
            generation,
            from,
        } => state.admit_disk(disk, *generation, *from),
        Operation::RaiseFloor {
            volume,
            client,
            epoch,
            floor,
        } => state.raise_floor(*volume, *client, *epoch, floor),
        Operation::SetTrashRetention { pool, seconds } => state.set_trash_retention(pool, *seconds),
        Operation::TrashVolume {
            volume,
            now_unix_ms,
        } => state.trash_volume(*volume, *now_unix_ms),
        Operation::RestoreVolume { volume, name } => state.restore_volume(*volume, name),
        Operation::PurgeVolume(volume) => state.purge_volume(*volume),
        Operation::ExpireTrash {
            volumes,
            now_unix_ms,
        } => Ok(state.expire_trash(volumes, *now_unix_ms)),
        Operation::ChangeMirror(id, change) => state.change_mirror(*id, change),
        Operation::RetakePoint(id, owner, reserve) => state.retake_point(*id, *owner, reserve),
        Operation::RecordVerification(id, found) => state.record_verification(*id, found),
        Operation::ReservePoint(id, point, reserve) => state.reserve_point(*id, *point, reserve),
    }
}

impl State {
    fn initialize(&mut self, id: ClusterId) -> Answer {
        if self.cluster.is_nil() {
            self.cluster = id;
        }
        Answer::Done
    }

    /// Never lowers it.
    fn raise_level(&mut self, level: u32, release: &str) -> Answer {
        if level > self.level().0 {
            self.keep_pool_behavior(level);
            self.level = Some((
                level,
                release.chars().take(validate::NAME_BYTES_MAX).collect(),
            ));
        }
        Answer::Done
    }

    /// A new node inherits the disk records of the node that it `replaces`. Their replicas stay in
    /// their groups, so the disks can still return.
    fn register_node(&mut self, node: &Node, replaces: Option<NodeId>) -> Response {
        if node.id.is_nil() {
            return Err(Refusal::invalid("node_id: must not be zero"));
        }
        validate::name("name", &node.name)?;
        validate::labels("labels", &node.labels)?;
        validate::text("admin_address", &node.admin_address)?;
        let mut node = node.clone();
        if let Some(told) = self.topology.attacher_labels().get(&node.name) {
            for (key, value) in told {
                // What a node that attaches told never keeps a storage daemon out.
                if node.labels.len() < validate::LABELS_MAX {
                    let label = node.labels.entry(key.clone());
                    label.or_insert_with(|| value.clone());
                }
            }
        }
        if let Some(other) = self
            .node_by_name(&node.name)
            .filter(|n| n.id != node.id)
            .cloned()
        {
            let count = self.disks_of(other.id).count();
            let inherits = replaces == Some(other.id) && self.node(node.id).is_none();
            if count > 0 && !inherits {
                return Err(Refusal::exists(format!(
                    "name: {} is the name of node {}, which still has {count} disks; start the \
                     daemon with that node's data directory, or under another name, or remove \
                     those disks first",
                    node.name, other.id
                )));
            }
            self.move_users(&other, node.id)?;
            for disk in self.topology.move_disks(other.id, node.id) {
                self.departures.orphaned.insert(disk);
                self.note(Change::Disk(disk));
            }
            self.topology.remove_node(other.id);
        }
        self.topology.insert_node(node.clone());
        Ok(Answer::Node(node))
    }

    fn remove_node(&mut self, id: NodeId) -> Response {
        let node = self
            .topology
            .nodes()
            .get(&id)
            .ok_or_else(|| no_such_node(id))?
            .clone();
        if self.has_disks(id) {
            return Err(Refusal::precondition(format!(
                "node {} still has disks; remove them with `ashlar disk remove` first",
                node.name
            )));
        }
        if self.has_volumes(&node) {
            return Err(Refusal::precondition(format!(
                "volumes are published or attached to node {} (`ashlar volume list`); detach and \
                 unpublish them first, with `ashlar volume unpublish` if the node is gone",
                node.name
            )));
        }
        self.topology.remove_node(id);
        self.topology.remove_attacher_labels(&node.name);
        self.departures.nodes.remove(&node.name);
        Ok(Answer::Done)
    }

    pub(super) fn register_disk(&mut self, disk: &Disk) -> Response {
        if disk.id.is_nil() {
            return Err(Refusal::invalid("disk_id: must not be zero"));
        }
        if !self.topology.nodes().contains_key(&disk.node) {
            return Err(Refusal::precondition(format!(
                "node_id: node {} is not registered; register the node first",
                disk.node
            )));
        }
        validate::text("path", &disk.path)?;
        validate::text("data_address", &disk.data_address)?;
        validate::labels("labels", &disk.labels)?;
        self.departures.orphaned.remove(&disk.id);
        if self.topology.disks().get(&disk.id) == Some(disk) {
            return Ok(Answer::Disk(disk.clone()));
        }
        self.topology.insert_disk(disk.clone());
        self.note(Change::Disk(disk.id));
        Ok(Answer::Disk(disk.clone()))
    }

    fn remove_disk(&mut self, id: DiskId) -> Response {
        if self.disk(id).is_none() {
            return Err(Refusal::not_found(format!(
                "disk {id} does not exist; see `ashlar disk list`"
            )));
        }
        let replicas = self.disk_use(id).replicas;
        if replicas > 0 {
            return Err(Refusal::precondition(format!(
                "disk {id} still holds {replicas} replicas; move them away with `ashlar disk \
                 evacuate` first"
            )));
        }
        // Nobody has rejected an abandoned disk, so it is welcome if it returns.
        let is_rejected = !self.is_abandoned(id);
        self.topology.remove_disk(id);
        self.departures.orphaned.remove(&id);
        if self.supports(Feature::DiskHistory) && is_rejected {
            self.topology.cordon_removed(id);
        }
        // What it still has to drop stays known: removed disks return, and only this tells what they had from volumes that metadata lost.
        self.bound_remains();
        Ok(Answer::Done)
    }

    /// Most removed disks never return: beyond a number of replicas what the oldest of them had is forgotten.
    fn bound_remains(&mut self) {
        let all = self.garbage.keys();
        let removed = all.filter(|(disk, _)| !self.topology.disks().contains_key(disk));
        let removed: Vec<_> = removed.copied().collect();
        let surplus = removed.len().saturating_sub(validate::REMAINS_MAX);
        for key in &removed[..surplus] {
            self.garbage.remove(key);
        }
    }

    fn create_pool(&mut self, pool: &Pool) -> Response {
        validate::name("name", &pool.name)?;
        validate::pool_spec(&pool.spec)?;
        if let Some(existing) = self.pool_by_name(&pool.name) {
            if existing.spec == pool.spec {
                return Ok(Answer::Pool(existing.clone()));
            }
            return Err(Refusal::exists(format!(
                "pool {} exists with another specification; change it with `ashlar pool update`",
                pool.name
            )));
        }
        if pool.id.is_nil() || self.topology.pools().contains_key(&pool.id) {
            return Err(Refusal::internal("pool_id: must be a new id"));
        }
        self.topology.insert_pool(pool.clone());
        Ok(Answer::Pool(pool.clone()))
    }

    fn update_pool(&mut self, name: &str, spec: &PoolSpec) -> Response {
        validate::pool_spec(spec)?;
        let pool = self.pool_by_name(name).ok_or_else(|| no_such_pool(name))?;
        let pool = Pool {
            spec: spec.clone(),
            ..pool.clone()
        };
        self.topology.insert_pool(pool.clone());
        Ok(Answer::Pool(pool))
    }

    fn delete_pool(&mut self, name: &str) -> Response {
        let id = self
            .pool_by_name(name)
            .ok_or_else(|| no_such_pool(name))?
            .id;
        let volumes = self.pool_use(id).volumes;
        if volumes > 0 {
            return Err(Refusal::precondition(format!(
                "pool {name} still has {volumes} volumes, including deleted volumes that have \
                 snapshots or are in the trash; delete and purge the volumes and their snapshots \
                 first"
            )));
        }
        let coming = self.migrations().filter(|(_, m)| m.to == id).count();
        if coming > 0 {
            return Err(Refusal::precondition(format!(
                "{coming} volumes are migrating to pool {name}; migrate them to another pool \
                 first (`ashlar volume migrate`)"
            )));
        }
        self.topology.remove_pool(id);
        self.trash_retentions.remove(&id);
        self.pool_settings.remove(&id);
        Ok(Answer::Done)
    }

    fn forget_garbage(&mut self, gone: &[(DiskId, VolumeId)]) -> Answer {
        for key in gone.iter().take(validate::BATCH_MAX) {
            self.garbage.remove(key);
        }
        Answer::Done
    }
}

/// The refusal for an unknown pool.
pub(crate) fn no_such_pool(name: &str) -> Refusal {
    let shown: String = name.chars().take(validate::NAME_BYTES_MAX).collect();
    Refusal::not_found(format!(
        "pool {shown:?} does not exist; see `ashlar pool list`"
    ))
}

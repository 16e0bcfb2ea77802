//! The commands that appear in the event log as the cluster's actions, and their wording.

use std::collections::BTreeSet;

use ashlar_proto::ids::{DiskId, ReplicaState, VolumeId};

use super::events::{About, Kind, Observation};
use super::{Action, ChangeReplicas, Mutation, Operation, Outcome, State};

/// Describes a command that is about to be applied to `state`. Most commands need no entry.
pub(crate) fn describe(state: &State, mutation: &Mutation, unix_ms: u64) -> Vec<Observation> {
    let words = Words { state, unix_ms };
    match mutation {
        Mutation::Released(operation) => describe_released(&words, operation),
        Mutation::Action(Action::CutParent { volume, .. }) => {
            vec![words.volume("CloneFlattened", *volume)]
        }
        Mutation::Action(Action::Detach {
            volume,
            evicted_grant: Some(_),
            ..
        }) => vec![words.volume("ClientDetached", *volume)],
        Mutation::Action(Action::DiscardLocked { volume, .. }) => {
            vec![words.volume("IncompleteVolumeDeleted", *volume)]
        }
        Mutation::Action(_) => Vec::new(),
    }
}

fn describe_released(words: &Words<'_>, operation: &Operation) -> Vec<Observation> {
    let state = words.state;
    match operation {
        Operation::ChangeReplicas(change) => words.replica_changes(change),
        Operation::BeginRebuild {
            volume, replicas, ..
        } => {
            let disks: BTreeSet<_> = replicas.iter().map(|(_, disk)| *disk).collect();
            let started = |disk| words.replica("RebuildStarted", *volume, disk);
            disks.into_iter().map(started).collect()
        }
        Operation::MoveReplica { volume, from, to } => vec![words.moved(*volume, *from, *to)],
        Operation::MoveGroups(moved) => vec![words.moved(moved.volume, moved.from, moved.to)],
        Operation::CancelMove { volume, to } => vec![words.replica("MoveCanceled", *volume, *to)],
        Operation::EndMigration { volume, .. } => vec![words.volume("MigrationEnded", *volume)],
        Operation::SetAside { volume, .. } => vec![words.volume("ClientEvicted", *volume)],
        Operation::CutParent { volume, .. } => vec![words.volume("CloneFlattened", *volume)],
        Operation::EndRevert {
            volume, snapshot, ..
        } if state.is_undo_of_lock(*volume, *snapshot) => {
            vec![words.volume("VolumeRolledBack", *volume)]
        }
        Operation::EndScrub(end) => vec![Observation {
            detail: format!("{} unrecoverable blocks", end.counts.unmended_blocks),
            ..words.volume("ScrubEnded", end.volume)
        }],
        Operation::ExpireTrash { volumes, .. } => {
            let expired = |volume: &VolumeId| words.volume("TrashExpired", *volume);
            volumes.iter().map(expired).collect()
        }
        Operation::RemoveDisk(disk) => {
            let about = About::default().disk(state, *disk);
            vec![words.action("DiskRemoved", words.disk_name(*disk), about)]
        }
        Operation::RemoveNode(node) => {
            let about = About::default().node(state, *node);
            vec![words.action("NodeRemoved", about.nodes.concat(), about)]
        }
        Operation::RaiseLevel { level, .. } => {
            let object = format!("level {level}");
            vec![words.action("FeatureLevelRaised", object, About::default())]
        }
        Operation::RecordRun { schedule, run } => {
            let (name, detail) = match &run.outcome {
                Outcome::Done => ("ScheduleRunDone", ""),
                Outcome::Failed(why) => ("ScheduleRunFailed", why.as_str()),
                Outcome::Skipped(why) => ("ScheduleRunSkipped", why.as_str()),
                Outcome::Running | Outcome::Waiting => return Vec::new(),
            };
            let found = state.schedules().iter().filter(|s| s.id == *schedule);
            let seen = found.map(|found| Observation {
                detail: detail.to_owned(),
                ..words.action(name, format!("schedule {}", found.name), About::default())
            });
            seen.collect()
        }
        _ => Vec::new(),
    }
}

struct Words<'a> {
    state: &'a State,
    unix_ms: u64,
}

impl Words<'_> {
    fn action(&self, name: &str, object: String, about: About) -> Observation {
        Observation::new(Kind::Action, name, object, about, self.unix_ms)
    }

    fn disk_name(&self, id: DiskId) -> String {
        let disk = self.state.disk(id);
        let named = disk.and_then(|disk| Some((disk, self.state.node(disk.node)?)));
        named.map_or_else(
            || format!("disk {id}"),
            |(disk, node)| format!("{} of {}", disk.path, node.name),
        )
    }

    fn volume(&self, name: &str, id: VolumeId) -> Observation {
        let volume = self.state.volume(id);
        let object = volume.map_or_else(|| id.to_string(), |volume| volume.name.clone());
        let about = About::default().volume(self.state, id);
        self.action(name, format!("volume {object}"), about)
    }

    fn replica(&self, name: &str, volume: VolumeId, disk: DiskId) -> Observation {
        let mut seen = self.volume(name, volume);
        seen.topic.object += &format!(" on {}", self.disk_name(disk));
        seen.topic.about = seen.topic.about.disk(self.state, disk);
        seen
    }

    fn moved(&self, volume: VolumeId, from: DiskId, to: DiskId) -> Observation {
        let mut seen = self.replica("MoveStarted", volume, from);
        seen.topic.object += &format!(" to {}", self.disk_name(to));
        seen.topic.about = seen.topic.about.disk(self.state, to);
        seen
    }

    /// One entry per disk whose replicas change their state.
    fn replica_changes(&self, command: &ChangeReplicas) -> Vec<Observation> {
        let volume = self.state.volume(command.volume);
        let changed = command.changes.iter().filter_map(|change| {
            let group = volume?.groups.get(change.group.0 as usize)?;
            let before = group.iter().find(|r| r.disk == change.disk)?.state;
            let name = match change.state {
                state if state == before => return None,
                ReplicaState::Stale => "ReplicaExcluded",
                ReplicaState::Rebuilding => "RebuildStarted",
                ReplicaState::InSync => "ReplicaInSync",
            };
            Some((name, change.disk))
        });
        let changed = changed.collect::<BTreeSet<_>>().into_iter();
        let seen = changed.map(|(name, disk)| self.replica(name, command.volume, disk));
        seen.collect()
    }
}

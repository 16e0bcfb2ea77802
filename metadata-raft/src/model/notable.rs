//! The commands that appear in the event log as the cluster's actions, and their wording.

use std::collections::BTreeSet;

use ashlar_proto::ids::{DiskId, ReplicaState, SnapshotId, VolumeId};

use super::events::{About, Kind, Observation, abridged};
use super::{Action, ChangeReplicas, Mutation, Operation, Outcome, Schedule, State};

/// An action's name, and the words before `of VOLUME on DISK`.
type ReplicaAction = (&'static str, &'static str);

/// The leader may not know yet that the replica's node has died.
const REBUILD_STARTED: ReplicaAction = ("RebuildStarted", "ordered a rebuild of the replica");

/// Volumes by which one event of expired snapshots is found.
const EXPIRED_VOLUMES_MAX: usize = 64;

/// Describes a command that is about to be applied to `state`. Most commands need no entry.
pub(crate) fn describe(state: &State, mutation: &Mutation, unix_ms: u64) -> Vec<Observation> {
    let words = Words { state, unix_ms };
    match mutation {
        Mutation::Released(operation) => describe_released(&words, operation),
        Mutation::Action(Action::CutParent { volume, .. }) => {
            vec![words.flattened(*volume)]
        }
        Mutation::Action(Action::Detach {
            volume,
            evicted_grant: Some(_),
            ..
        }) => vec![words.volume("ClientDetached", *volume, |v| {
            format!("detached an evicted client from {v}")
        })],
        Mutation::Action(Action::DiscardLocked { volume, .. }) => {
            vec![words.volume("IncompleteVolumeDeleted", *volume, |v| {
                format!("deleted the incomplete volume {v}")
            })]
        }
        Mutation::Action(_) => Vec::new(),
    }
}

/// Describes a deletion by retention, which the command does not tell from a user's.
pub(crate) fn expired(
    state: &State,
    schedule: &Schedule,
    ids: &[SnapshotId],
    unix_ms: u64,
) -> Observation {
    let found = Vec::from_iter(ids.iter().filter_map(|id| state.snapshots().get(*id)));
    let volumes = BTreeSet::from_iter(found.iter().map(|snapshot| snapshot.volume));
    let about = (volumes.into_iter().take(EXPIRED_VOLUMES_MAX))
        .fold(About::default(), |about, id| about.volume(state, id));
    let names = Vec::from_iter(found.iter().map(|s| s.name.as_str())).join(", ");
    let sentence = match found.len() {
        1 => format!("deleted the expired snapshot {names}"),
        count => format!("deleted {count} expired snapshots: {names}"),
    };
    let object = format!("schedule {}", schedule.name);
    let mut seen = Words { state, unix_ms }.action("SnapshotsExpired", object, about);
    seen.topic.set_fingerprint(crc32c::crc32c(names.as_bytes()));
    seen.saying(&abridged(&sentence))
}

fn describe_released(words: &Words<'_>, operation: &Operation) -> Vec<Observation> {
    let state = words.state;
    match operation {
        Operation::ChangeReplicas(change) => words.replica_changes(change),
        Operation::BeginRebuild {
            volume, replicas, ..
        } => {
            let disks: BTreeSet<_> = replicas.iter().map(|(_, disk)| *disk).collect();
            let started = |disk| words.replica(REBUILD_STARTED, *volume, disk);
            disks.into_iter().map(started).collect()
        }
        Operation::MoveReplica { volume, from, to } => vec![words.moved(*volume, *from, *to)],
        Operation::MoveGroups(moved) => vec![words.moved(moved.volume, moved.from, moved.to)],
        Operation::CancelMove { volume, to } => vec![words.replica(
            ("MoveCanceled", "canceled a move to the new replica"),
            *volume,
            *to,
        )],
        Operation::EndMigration { volume, .. } => {
            vec![words.volume("MigrationEnded", *volume, |v| {
                format!("ended the migration of {v}")
            })]
        }
        Operation::SetAside { volume, .. } => vec![words.volume("ClientEvicted", *volume, |v| {
            format!("evicted the unreachable client of {v}")
        })],
        Operation::CutParent { volume, .. } => vec![words.flattened(*volume)],
        Operation::EndRevert {
            volume, snapshot, ..
        } if state.is_undo_of_lock(*volume, *snapshot) => {
            vec![words.volume("VolumeRolledBack", *volume, |v| {
                format!("rolled back an interrupted revert or restore of {v}")
            })]
        }
        Operation::EndScrub(end) => {
            let lost = format!("{} unrecoverable blocks", end.counts.unmended_blocks);
            let sentence = |v: &str| format!("finished scrubbing {v}, with {lost}");
            let mut seen = words.volume("ScrubEnded", end.volume, sentence);
            // A clean scrub must not hide one that found a loss.
            seen.topic.set_fingerprint(crc32c::crc32c(lost.as_bytes()));
            vec![seen.detailed(&lost)]
        }
        Operation::ExpireTrash { volumes, .. } => {
            let expired = |volume: &VolumeId| {
                words.volume("TrashExpired", *volume, |v| {
                    format!("purged {v} from the trash after its retention")
                })
            };
            volumes.iter().map(expired).collect()
        }
        Operation::RemoveDisk(disk) => {
            let about = About::default().disk(state, *disk);
            let disk = words.disk_name(*disk);
            let sentence = format!("removed disk {disk}");
            vec![words.action("DiskRemoved", disk, about).saying(&sentence)]
        }
        Operation::RemoveNode(node) => {
            let about = About::default().node(state, *node);
            let node = about.nodes.concat();
            let sentence = format!("removed node {node}");
            vec![words.action("NodeRemoved", node, about).saying(&sentence)]
        }
        Operation::RaiseLevel { level, .. } => {
            let object = format!("level {level}");
            let seen = words.action("FeatureLevelRaised", object, About::default());
            vec![seen.saying(&format!("raised the feature level to {level}"))]
        }
        Operation::RecordRun { schedule, run } => {
            let (name, verb, why) = match &run.outcome {
                Outcome::Done => ("ScheduleRunDone", "ran", ""),
                Outcome::Failed(why) => ("ScheduleRunFailed", "could not run", why.as_str()),
                Outcome::Skipped(why) => ("ScheduleRunSkipped", "skipped a run of", why.as_str()),
                Outcome::Running | Outcome::Waiting => return Vec::new(),
            };
            let found = state.schedules().iter().filter(|s| s.id == *schedule);
            let seen = found.map(|found| {
                let object = format!("schedule {}", found.name);
                let colon = if why.is_empty() { "" } else { ": " };
                let sentence = format!("{verb} {object}{colon}{why}");
                let seen = words.action(name, object, About::default());
                seen.detailed(why).saying(&sentence)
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

    fn volume_name(&self, id: VolumeId) -> String {
        let volume = self.state.volume(id);
        volume.map_or_else(|| id.to_string(), |volume| volume.name.clone())
    }

    /// `sentence` gets the volume's name.
    fn volume(&self, name: &str, id: VolumeId, sentence: impl Fn(&str) -> String) -> Observation {
        let (volume, about) = (
            self.volume_name(id),
            About::default().volume(self.state, id),
        );
        let seen = self.action(name, format!("volume {volume}"), about);
        seen.saying(&sentence(&volume))
    }

    fn flattened(&self, id: VolumeId) -> Observation {
        self.volume("CloneFlattened", id, |v| format!("finished flattening {v}"))
    }

    fn replica(&self, (name, words): ReplicaAction, id: VolumeId, disk: DiskId) -> Observation {
        let about = About::default()
            .volume(self.state, id)
            .disk(self.state, disk);
        let replica = format!("{} on {}", self.volume_name(id), self.disk_name(disk));
        let seen = self.action(name, format!("volume {replica}"), about);
        seen.saying(&format!("{words} of {replica}"))
    }

    fn moved(&self, id: VolumeId, from: DiskId, to: DiskId) -> Observation {
        let about = About::default().volume(self.state, id);
        let about = about.disk(self.state, from).disk(self.state, to);
        let (volume, from, to) = (
            self.volume_name(id),
            self.disk_name(from),
            self.disk_name(to),
        );
        let seen = self.action(
            "MoveStarted",
            format!("volume {volume} on {from} to {to}"),
            about,
        );
        seen.saying(&format!(
            "started moving the replica of {volume} from {from} to {to}"
        ))
    }

    /// One entry per disk whose replicas change their state.
    fn replica_changes(&self, command: &ChangeReplicas) -> Vec<Observation> {
        let volume = self.state.volume(command.volume);
        let changed = command.changes.iter().filter_map(|change| {
            let group = volume?.groups.get(change.group.0 as usize)?;
            let before = group.iter().find(|r| r.disk == change.disk)?.state;
            let name = match change.state {
                state if state == before => return None,
                ReplicaState::Stale => ("ReplicaExcluded", "excluded the replica"),
                ReplicaState::Rebuilding => REBUILD_STARTED,
                ReplicaState::InSync => ("ReplicaInSync", "finished rebuilding the replica"),
            };
            Some((name, change.disk))
        });
        let changed = changed.collect::<BTreeSet<_>>().into_iter();
        let seen = changed.map(|(name, disk)| self.replica(name, command.volume, disk));
        seen.collect()
    }
}

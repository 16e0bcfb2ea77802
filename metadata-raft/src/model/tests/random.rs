//! Random commands: every invariant holds after each, and an image is as good as the state.

use ashlar_proto::ids::SnapshotId;
use ashlar_proto::limits::Limits;
use ashlar_proto::placement::Placement;
use proptest::prelude::*;

use super::attachments::{eviction, maintenance, publications, readers};
use super::volumes::{clones, snapshots, trash};
use super::*;

const FLASH: PoolId = PoolId([8; 16]);

/// Labels of a flash disk, or none.
fn flash(is: bool) -> Labels {
    let label = is.then(|| ("media".to_owned(), "ssd".to_owned()));
    label.into_iter().collect()
}

#[derive(Clone, Debug)]
enum Step {
    Open(u8, bool),
    /// By a client that can come back: anew, or to what it has.
    Last(u8, bool),
    SetAside,
    Detach(u8),
    Close(u8, bool, bool),
    Change(u8, bool, u8, u8),
    Begin(bool, u8),
    Move(u8, u8),
    Delete,
    Create,
    Resize(u8),
    Register(u8, u64),
    Join(u8, u8),
    Publish(u8, bool),
    Unpublish(u8),
    Reserve(u8),
    /// Commit or cancel; as the state says or not.
    Settle(bool, bool),
    DropSnapshot(u8),
    Forget,
    /// A clone of a snapshot, of the volume or of a clone.
    Clone(u8, u8),
    /// A snapshot of a clone; and its commit.
    OfClone(u8, u8),
    DropClone(u8),
    Cut(u8),
    Flatten(u8),
    Care(u8),
    Serve(bool, u8, u8),
    /// On a disk; of the volume or of a clone; also from who has it.
    Promote(u8, u8, bool),
    Revert(u8),
    EndRevert,
    /// Begin, end or stop a scrub.
    Scrub(u8),
    /// A replica on a disk more or less, or none; a limit; and a placement, or none.
    Modify(u8, u8),
    /// To the pool of flash disks or back, the end of that, or a note that nobody uses it.
    Migrate(u8),
    /// Trash, restore, purge or expire the volume or a clone.
    Trash(u8, usize),
    Retry,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1..4_u8, any::<bool>()).prop_map(|(c, f)| Step::Open(c, f)),
        3 => (1..4_u8, any::<bool>()).prop_map(|(c, r)| Step::Last(c, r)),
        3 => Just(Step::SetAside),
        1 => (1..6_u8).prop_map(Step::Detach),
        1 => (1..4_u8, any::<bool>(), any::<bool>()).prop_map(|(c, e, k)| Step::Close(c, e, k)),
        12 => (1..4_u8, prop::bool::weighted(0.9), 1..7_u8, 0..3_u8).prop_map(|(c, e, d, s)| Step::Change(c, e, d, s)),
        6 => (prop::bool::weighted(0.9), 1..7_u8).prop_map(|(e, d)| Step::Begin(e, d)),
        3 => (1..7_u8, 1..7_u8).prop_map(|(a, b)| Step::Move(a, b)),
        1 => Just(Step::Delete),
        2 => Just(Step::Create),
        1 => (0..4_u8).prop_map(Step::Resize),
        1 => (1..7_u8, 1..4_u64).prop_map(|(d, i)| Step::Register(d, i)),
        3 => (1..6_u8, 0..4_u8).prop_map(|(c, n)| Step::Join(c, n)),
        1 => (1..4_u8, any::<bool>()).prop_map(|(n, r)| Step::Publish(n, r)),
        1 => (0..4_u8).prop_map(Step::Unpublish),
        4 => (0..6_u8).prop_map(Step::Reserve),
        4 => (prop::bool::weighted(0.8), prop::bool::weighted(0.9)).prop_map(|(c, r)| Step::Settle(c, r)),
        2 => (0..6_u8).prop_map(Step::DropSnapshot),
        1 => Just(Step::Forget),
        3 => (0..4_u8, 0..6_u8).prop_map(|(c, s)| Step::Clone(c, s)),
        2 => (0..4_u8, 0..6_u8).prop_map(|(c, s)| Step::OfClone(c, s)),
        2 => (0..4_u8).prop_map(Step::DropClone),
        1 => (0..4_u8).prop_map(Step::Cut),
        1 => (0..4_u8).prop_map(Step::Flatten),
        2 => (1..4_u8).prop_map(Step::Care),
        1 => (any::<bool>(), 1..7_u8, 0..5_u8).prop_map(|(n, i, s)| Step::Serve(n, i, s)),
        2 => (1..7_u8, 0..5_u8, any::<bool>()).prop_map(|(d, c, e)| Step::Promote(d, c, e)),
        1 => (0..6_u8).prop_map(Step::Revert),
        1 => Just(Step::EndRevert),
        2 => (0..3_u8).prop_map(Step::Scrub),
        3 => (0..7_u8, 0..3_u8).prop_map(|(d, n)| Step::Modify(d, n)),
        3 => (0..6_u8).prop_map(Step::Migrate),
        4 => (0..6_u8, 0..4_usize).prop_map(|(a, v)| Step::Trash(a, v)),
        2 => Just(Step::Retry),
    ]
}

fn operation(m: &Machine, step: &Step) -> Option<Operation> {
    let current = m.state.volume(VOLUME).map_or(0, |v| v.epoch.0);
    let epoch = |now: &bool| {
        if *now {
            current
        } else {
            current.saturating_sub(1)
        }
    };
    Some(match step {
        Step::Open(c, force) => {
            let open = publications::open_on(*c, NodeId(id16(*c)), *force);
            let reverting = m.state.volume(VOLUME).and_then(|v| v.reverting);
            match open {
                Operation::OpenVolume(open) if reverting.is_some() => Operation::OpenToRevert(open),
                open => open,
            }
        }
        Step::Last(c, returns) => {
            let volume = m.state.volume(VOLUME)?;
            let since = m.state.writer(volume);
            let since = since.filter(|a| *returns && a.client == client(*c));
            eviction::last(*c, *c, since.map_or(0, |a| a.epoch.0))
        }
        // Members of the first release know no such command.
        Step::SetAside | Step::Detach(_) if m.state.level().0 < 2 => return None,
        Step::SetAside => {
            let holder = m.state.volume(VOLUME)?.holder.as_ref()?;
            eviction::set_aside(holder.client.0[0], current)
        }
        Step::Detach(c) => publications::detach(*c),
        Step::Care(n) => match publications::open_on(10 + *n, NodeId(id16(*n)), false) {
            Operation::OpenVolume(open) => Operation::OpenToCare(open),
            other => other,
        },
        Step::Serve(node, i, s) => Operation::SetService {
            part: if *node {
                Part::Node(NodeId(id16(*i)))
            } else {
                Part::Disk(disk_id(*i))
            },
            service: match s {
                0 | 1 => Service::InUse,
                2 => Service::Cordoned,
                3 => Service::Draining { to: None },
                _ => Service::Draining {
                    to: Some(disk_id(*i % 6 + 1)),
                },
            },
        },
        Step::Scrub(0) => Operation::BeginScrubs {
            volumes: vec![VOLUME],
            now_unix_ms: 1,
        },
        Step::Scrub(1) => Operation::StopScrubs {
            volumes: vec![VOLUME],
            now_unix_ms: 1,
        },
        Step::Scrub(_) => Operation::EndScrub(EndScrub {
            volume: VOLUME,
            client: m.state.volume(VOLUME)?.holder.as_ref()?.client,
            epoch: Epoch(current),
            number: m.state.running_scrub(VOLUME),
            now_unix_ms: 1,
            counts: ScrubCounts::default(),
        }),
        Step::Modify(d, n) => {
            let group = &m.state.volume(VOLUME)?.groups[0];
            let (with, mut disks): (Vec<_>, Vec<_>) =
                (group.iter().map(|r| r.disk)).partition(|k| *k == disk_id(*d));
            if with.is_empty() {
                disks.push(disk_id(*d));
            }
            let modify = ModifyVolume {
                volume: VOLUME,
                limits: LimitsChange {
                    read_iops: Some(u64::from(*n)),
                    ..LimitsChange::default()
                },
                groups: (*d > 0).then(|| vec![disks]),
                min_replicas: (*n > 0).then_some(*n),
                held: (m.state.volume(VOLUME)?.holder.as_ref()).map(|h| (h.client, Epoch(current))),
            };
            match n {
                0 => Operation::ModifyVolume(modify),
                1 => Operation::ModifyPlaced(modify, Placement::Spread),
                _ => Operation::ModifyPlaced(modify, Placement::Local),
            }
        }
        Step::Migrate(n @ 0..=1) => Operation::MigrateVolume {
            volume: VOLUME,
            to: [POOL, FLASH][usize::from(*n)],
            now_unix_ms: 1,
        },
        Step::Migrate(n @ 2..=3) => Operation::EndMigration {
            volume: VOLUME,
            to: [POOL, FLASH][usize::from(*n - 2)],
        },
        Step::Migrate(_) => Operation::NoteIdle {
            volumes: m.state.newly_idle().collect(),
            now_unix_ms: 1,
        },
        Step::Clone(c, s) => {
            let source = m.state.snapshots().by_name(&format!("s{s}"))?;
            // An identity is not used twice.
            let fresh = CloneVolume {
                volume: VolumeId(m.next.to_be_bytes()),
                ..clones::clone_as(*c, source.id)
            };
            Operation::CloneVolume(CloneVolume {
                size_bytes: source.size_bytes,
                ..fresh
            })
        }
        Step::OfClone(c, s) => {
            let clone = m.state.volume_by_name(&format!("c{c}"))?;
            match snapshots::reserve_as(snapshot_id(m.next), &format!("s{s}")) {
                Operation::ReserveSnapshots(mut reserve) => {
                    reserve.snapshots[0].volume = clone.id;
                    if *c == 0 {
                        Operation::ReserveForClone(reserve)
                    } else {
                        Operation::ReserveSnapshots(reserve)
                    }
                }
                other => other,
            }
        }
        Step::DropClone(c) => Operation::DeleteVolume(m.state.volume_by_name(&format!("c{c}"))?.id),
        Step::Cut(n) => {
            let clone = m.state.clones().nth(usize::from(*n))?;
            let parent = m.state.volume(clone)?.parent?;
            Operation::CutParent {
                volume: clone,
                parent,
            }
        }
        Step::Flatten(c) => Operation::FlattenVolume(m.state.volume_by_name(&format!("c{c}"))?.id),
        Step::Promote(d, c, end_holders) => {
            let clone = m.state.volume_by_name(&format!("c{c}"));
            let volume = clone.map_or(VOLUME, |v| v.id);
            let groups = [GroupIndex(0)];
            let parts = m.state.promotion_parts(volume, disk_id(*d), &groups);
            Operation::PromoteReplica(PromoteReplica {
                disk: disk_id(*d),
                parts: parts.ok()?,
                end_holders: *end_holders,
                by: String::new(),
                now_unix_ms: 1,
            })
        }
        Step::Revert(n) => Operation::BeginRevert {
            volume: VOLUME,
            snapshot: m.state.snapshots().by_name(&format!("s{n}"))?.id,
        },
        Step::EndRevert => {
            let volume = m.state.volume(VOLUME)?;
            Operation::EndRevert {
                volume: VOLUME,
                snapshot: volume.reverting?,
                client: volume.holder.as_ref().map_or(client(1), |h| h.client),
                epoch: volume.epoch,
            }
        }
        Step::Join(c, n) => readers::join(*c, *n),
        Step::Publish(n, true) => publications::publish(&format!("node-{n}"), AttachMode::ReadOnly),
        Step::Publish(n, false) => {
            publications::publish(&format!("node-{n}"), AttachMode::Exclusive)
        }
        Step::Unpublish(0) => publications::unpublish(""),
        Step::Unpublish(n) => publications::unpublish(&format!("node-{n}")),
        Step::Close(c, now, clean) => close(*c, epoch(now), *clean),
        Step::Change(c, now, d, s) => {
            // Mostly by the holder, or little would ever be applied.
            let holder = m
                .state
                .volume(VOLUME)
                .and_then(|v| v.holder.as_ref())
                .map(|h| h.client.0[0]);
            let by = if *c == 1 { 1 } else { holder.unwrap_or(*c) };
            change(by, epoch(now), *d, ReplicaState::from_u8(*s)?)
        }
        Step::Begin(now, d) => begin(epoch(now), *d),
        Step::Move(a, b) => move_replica(*a, *b),
        Step::Delete => Operation::DeleteVolume(VOLUME),
        Step::Reserve(n) => snapshots::reserve_as(snapshot_id(m.next), &format!("s{n}")),
        Step::Settle(commits, right) => {
            let pending = m.state.snapshots().pending().next()?;
            if *commits {
                let of = m.state.snapshots().get(pending)?.volume;
                let volume = m.state.volume(of)?;
                let holder = volume.holder.as_ref().map(|h| (h.client, volume.epoch));
                Operation::CommitSnapshots(vec![CommitSnapshot {
                    snapshot: pending,
                    holder: holder.filter(|_| *right),
                }])
            } else {
                Operation::CancelSnapshots(vec![pending])
            }
        }
        Step::DropSnapshot(n) => {
            let named = m.state.snapshots().by_name(&format!("s{n}"))?;
            Operation::DeleteSnapshots(vec![named.id])
        }
        Step::Forget => {
            Operation::ForgetSnapshots(m.state.snapshots().iter().map(|s| s.id).collect())
        }
        // One that was deleted lives on for its snapshots.
        Step::Create if m.state.volume(VOLUME).is_some_and(|v| v.hidden) => {
            Operation::DeleteSnapshots(m.state.snapshots().iter().map(|s| s.id).collect())
        }
        // An identity is not reused while a disk may still hold the former volume.
        Step::Create if m.state.garbage.is_empty() && m.next.is_multiple_of(4) => {
            Operation::CreateToRestore(create("one", VOLUME, 3), Limits::default())
        }
        Step::Create if m.state.garbage.is_empty() => {
            Operation::CreateVolume(create("one", VOLUME, 3))
        }
        Step::Create => Operation::ForgetGarbage((1..7).map(|d| (disk_id(d), VOLUME)).collect()),
        Step::Resize(n) => Operation::ResizeVolume {
            volume: VOLUME,
            size_bytes: u64::from(*n) * (32 << 20),
        },
        Step::Register(d, i) => Operation::RegisterDisk(Disk {
            incarnation: Incarnation(*i),
            labels: flash(*d > 2 && *i > 1),
            ..disk(*d)
        }),
        Step::Trash(action, n) => {
            let volume = m.state.volumes().nth(*n)?.id;
            match action {
                0 | 1 => trash::trash(volume, 0),
                2 | 3 => Operation::RestoreVolume {
                    volume,
                    name: String::new(),
                },
                4 => Operation::PurgeVolume(volume),
                _ => Operation::ExpireTrash {
                    volumes: m.state.volumes().map(|v| v.id).collect(),
                    now_unix_ms: 1000,
                },
            }
        }
        Step::Retry => return None,
    })
}

fn snapshot_id(n: u128) -> SnapshotId {
    SnapshotId(n.to_be_bytes())
}

/// Two replicas of a group never share a failure domain.
fn domains_differ(state: &State, volume: &Volume) -> bool {
    volume.groups.iter().all(|group| {
        let staying = group.iter().filter(|r| r.leaving_for.is_none());
        let domains: std::collections::BTreeSet<_> = staying
            .clone()
            .map(|r| state.domain_of(FailureDomain::Node, r.disk))
            .collect();
        domains.len() == staying.count()
    })
}

/// Clients and nodes have the same numbers here; those that care for volumes have ten more, and may do without beside readers.
fn holder_is_published(volume: &Volume) -> bool {
    volume.publications.is_empty()
        || volume.holder.as_ref().is_none_or(|h| {
            let node = format!("node-{}", h.client.0[0] % 10);
            volume.publications.contains_key(&node)
        })
}

/// What is done with volumes that nobody uses, by whoever may: where everything is drawn, hardly any of it succeeds.
#[derive(Clone, Debug)]
enum Quiet {
    /// A daemon opens one.
    Care(u8),
    /// It closes it.
    Leave(u8, bool),
    /// A replica of it is rebuilt, or moved.
    Begin(u8, u8),
    Move(u8, u8, u8),
    /// The daemon says that a replica is in sync, or behind.
    Change(u8, u8, bool),
    /// A clone is made, cut off, or deleted.
    Clone(u8),
    Cut(u8),
    Delete(u8),
}

fn quiet() -> impl Strategy<Value = Quiet> {
    let which = 0..3_u8;
    let disk = 1..5_u8;
    prop_oneof![
        4 => which.clone().prop_map(Quiet::Care),
        2 => (which.clone(), any::<bool>()).prop_map(|(v, c)| Quiet::Leave(v, c)),
        4 => (which.clone(), disk.clone()).prop_map(|(v, d)| Quiet::Begin(v, d)),
        3 => (which.clone(), disk.clone(), disk.clone()).prop_map(|(v, a, b)| Quiet::Move(v, a, b)),
        9 => (which.clone(), disk, prop::bool::weighted(0.8)).prop_map(|(v, d, s)| Quiet::Change(v, d, s)),
        2 => (1..3_u8).prop_map(Quiet::Clone),
        1 => (1..3_u8).prop_map(Quiet::Cut),
        1 => which.prop_map(Quiet::Delete),
    ]
}

fn quiet_operation(m: &Machine, step: &Quiet) -> Option<Operation> {
    // The first is the volume, the others are its clones.
    let volume = |n: &u8| match n {
        0 => m.state.volume(VOLUME),
        n => m.state.volume_by_name(&format!("c{n}")),
    };
    let held = |n: &u8| volume(n).and_then(|v| Some((v.id, v.epoch, v.holder.as_ref()?.client)));
    Some(match step {
        Quiet::Care(n) => match open(11, false) {
            Operation::OpenVolume(open) => Operation::OpenToCare(OpenVolume {
                volume: volume(n)?.id,
                ..open
            }),
            other => other,
        },
        Quiet::Leave(n, clean) => {
            let (volume, epoch, client) = held(n)?;
            Operation::CloseVolume {
                volume,
                client,
                epoch,
                clean: *clean,
            }
        }
        Quiet::Begin(n, d) => Operation::BeginRebuild {
            volume: volume(n)?.id,
            epoch: volume(n)?.epoch,
            replicas: vec![(GroupIndex(0), disk_id(*d))],
        },
        Quiet::Move(n, from, to) => Operation::MoveReplica {
            volume: volume(n)?.id,
            from: disk_id(*from),
            to: disk_id(*to),
        },
        Quiet::Change(n, d, in_sync) => {
            let (volume, epoch, client) = held(n)?;
            let change = ReplicaChange {
                group: GroupIndex(0),
                disk: disk_id(*d),
                state: if *in_sync { InSync } else { Stale },
                incarnation: Incarnation(5),
            };
            Operation::ChangeReplicas(ChangeReplicas {
                volume,
                client,
                epoch,
                changes: vec![change],
            })
        }
        Quiet::Clone(n) => Operation::CloneVolume(CloneVolume {
            volume: VolumeId(m.next.to_be_bytes()),
            ..clones::clone_as(*n, snapshots::snapshot_id(1))
        }),
        Quiet::Cut(n) => Operation::CutParent {
            volume: volume(n)?.id,
            parent: volume(n)?.parent?,
        },
        Quiet::Delete(n) => Operation::DeleteVolume(volume(n)?.id),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// A parent never leaves a disk where a clone inherits from it, whoever moves what while daemons hold them.
    #[test]
    fn daemons_that_care_for_volumes_and_their_clones_keep_the_invariants(steps in prop::collection::vec(quiet(), 1..100)) {
        let mut m = clones::used();
        for step in &steps {
            let Some(operation) = quiet_operation(&m, step) else {
                continue;
            };
            // Debug builds check the whole state inside.
            if let Err(refusal) = m.run(operation) {
                prop_assert_ne!(refusal.code, RefusalCode::Internal, "{}", refusal.message);
            }
        }
    }

    #[test]
    fn random_commands_keep_the_invariants(second_level in any::<bool>(), fifth_level in any::<bool>(), steps in prop::collection::vec(step(), 1..120)) {
        let mut m = Machine::with_volume(6, 3);
        if second_level && fifth_level {
            m.ok(maintenance::fifth_level());
        }
        if second_level {
            m.ok(maintenance::second_level());
        }
        for n in 4..=6 {
            let labels = flash(true);
            m.ok(Operation::RegisterDisk(Disk { labels, ..disk(n) }));
        }
        m.ok(Operation::CreatePool(Pool {
            id: FLASH,
            name: "flash".into(),
            spec: PoolSpec { selector: flash(true), ..PoolSpec::default() },
        }));
        m.ok(trash::retain(1));
        let mut answered = BTreeMap::<RequestKey, (Command, Response)>::new();
        for step in &steps {
            let before = m.state.volume(VOLUME).cloned();
            let Some(operation) = operation(&m, step) else {
                for (command, response) in answered.values() {
                    if m.state.remembered(&command.request).is_some() {
                        prop_assert_eq!(&apply(&mut m.state, command), response);
                    }
                }
                continue;
            };
            m.next += 1;
            let command = Command { request: key(m.next), operation };
            // Debug builds check the whole state inside.
            let response = apply(&mut m.state, &command);
            if let Err(refusal) = &response {
                prop_assert_ne!(refusal.code, RefusalCode::Internal, "{}", refusal.message);
            }
            if let Some(after) = m.state.volume(VOLUME) {
                prop_assert!(domains_differ(&m.state, after));
                let cares = second_level && after.is_in_care();
                prop_assert!(cares || holder_is_published(after));
                if let Some(before) = &before {
                    prop_assert!(after.epoch >= before.epoch);
                    prop_assert!(after.snapshot >= before.snapshot);
                }
            }
            answered.insert(command.request, (command, response));
        }
        let mut image = Vec::new();
        m.state.write_image(&mut image).unwrap();
        let restored = State::read_image(&mut image.as_slice()).unwrap();
        prop_assert_eq!(&restored.indexes, &m.state.indexes);
        prop_assert_eq!(restored.snapshots, m.state.snapshots);
        prop_assert_eq!(restored.topology.services(), m.state.topology.services());
        prop_assert_eq!(restored.records, m.state.records);
        prop_assert_eq!(restored.trash_retentions, m.state.trash_retentions);
    }
}

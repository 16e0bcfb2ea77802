//! Clones that move with their parent (C8).

use std::time::{Duration, Instant};

use super::*;
use crate::model::{Action, Part, Service};
use crate::planner::placement::migration_space;
use crate::planner::relocation::family::{self, Parents};
use crate::planner::tests::rebuilding::open_only::{CLONE, clone_of};
use crate::planner::tests::rebuilding::stalls::change;

const CLIENT: ClientId = ClientId([1; 16]);

/// An attached parent of 60 GiB and its clone on nodes 1 to 3, and empty disks of 100 GiB.
struct Family {
    state: State,
    view: Fake,
    parents: Parents,
    now: Instant,
    /// A volume that must not change.
    kept: Option<VolumeId>,
    /// A dead disk whose replacement time has not passed.
    offline: Option<DiskId>,
}

impl Family {
    fn new(nodes: u8) -> Self {
        let (mut state, snapshot) = clones::used(nodes, 60 * GIB);
        raise_to_seventh_level(&mut state);
        clone_of(&mut state, CLONE, snapshot);
        open(&mut state, CLONE, CLIENT);
        for n in 1..=3 {
            change(&mut state, CLONE, n, ReplicaState::InSync, 1);
        }
        let mut view = Fake::default();
        view.replicas.insert(VOLUME, 60 * GIB);
        Self {
            state,
            view,
            parents: Parents::default(),
            now: Instant::now(),
            kept: None,
            offline: None,
        }
    }

    /// Runs a round, and returns the moved volumes with the nodes of their targets.
    fn round(&mut self) -> Vec<(VolumeId, u8)> {
        let (state, view) = (&self.state, &self.view);
        self.parents.update(state, view, self.now);
        let lost = |disk| view.dead.contains(&disk) && self.offline != Some(disk);
        let plan = relocation::plan_families(
            state,
            view,
            Default::default(),
            lost,
            |id| self.kept == Some(id),
            None,
            Some(&mut self.parents),
        );
        assert_eq!(plan.unplaced, []);
        for one in &plan.moves {
            run(&mut self.state, one.operation());
        }
        plan.moves.iter().map(|m| (m.volume, m.to.0[0])).collect()
    }

    fn parent_arrives(&mut self) {
        assert_eq!(self.round(), [(VOLUME, 4)]);
        assert_eq!(self.round(), []);
        change(&mut self.state, VOLUME, 4, ReplicaState::InSync, 1);
        self.view.used.insert(disk_id(4, 1), 60 * GIB);
    }

    fn inherits_on(&self, node: u8) -> bool {
        self.state
            .volume(CLONE)
            .unwrap()
            .inherits_on(disk_id(node, 1))
    }
}

#[test]
fn a_clone_follows_its_parent_to_a_disk_without_space_for_a_second_copy() {
    for nodes in [4, 5] {
        let mut f = Family::new(nodes);
        f.view.dead.insert(disk_id(1, 1));
        f.parent_arrives();
        let before = f.state.volume(CLONE).unwrap().clone();
        assert_eq!(f.round(), [(CLONE, 4)]);
        // It was planned before the new link existed.
        let cut = Action::CutParent {
            volume: CLONE,
            parent: before.parent.unwrap(),
            epoch: before.epoch,
        };
        run(&mut f.state, cut.operation());
        assert!(f.inherits_on(4));
    }
}

#[test]
fn a_clone_gets_a_full_copy_if_the_rebuild_of_its_parent_stalls() {
    let mut f = Family::new(5);
    f.view.dead.insert(disk_id(1, 1));
    assert_eq!(f.round(), [(VOLUME, 4)]);
    assert_eq!(f.round(), []);
    f.now += Duration::from_secs(180);
    assert_eq!(f.round(), [(CLONE, 5)]);
    assert!(!f.inherits_on(5));
}

#[test]
fn a_clone_waits_for_a_parent_whose_target_reboots_but_not_for_ever() {
    for returns in [true, false] {
        let mut f = Family::new(5);
        f.view.dead.insert(disk_id(1, 1));
        assert_eq!(f.round(), [(VOLUME, 4)]);
        f.offline = Some(disk_id(4, 1));
        f.view.dead.insert(disk_id(4, 1));
        assert_eq!(f.round(), []);
        f.now += Duration::from_secs(180);
        if returns {
            f.view.dead.remove(&disk_id(4, 1));
            change(&mut f.state, VOLUME, 4, ReplicaState::InSync, 1);
        }
        assert_eq!(f.round(), [(CLONE, if returns { 4 } else { 5 })]);
        assert_eq!(f.inherits_on(4), returns);
    }
}

#[test]
fn a_drain_ends_although_the_parent_stays_attached() {
    let mut f = Family::new(4);
    let (part, service) = (Part::Disk(disk_id(1, 1)), Service::Draining { to: None });
    run(&mut f.state, Operation::SetService { part, service });
    f.parent_arrives();
    assert_eq!(f.round(), [(CLONE, 4)]);
    assert_eq!(family::to_release(&f.state, &f.view).next(), None);
    change(&mut f.state, CLONE, 4, ReplicaState::InSync, 1);
    assert_eq!(family::to_release(&f.state, &f.view).next(), Some(VOLUME));
    // Only the leader removes it, after a scrub.
    change(&mut f.state, VOLUME, 2, ReplicaState::InSync, 2);
    assert_eq!(f.state.volumes_on(disk_id(1, 1)).count(), 1);
    let end = |held| {
        Action::EndMoves {
            volume: VOLUME,
            held,
        }
        .operation()
    };
    let unflushed = Command {
        request: RequestKey::generate(),
        operation: end(None),
    };
    apply(&mut f.state, &unflushed).unwrap_err();
    let epoch = f.state.volume(VOLUME).unwrap().epoch;
    run(&mut f.state, end(Some((CLIENT, epoch))));
    assert_eq!(f.state.volumes_on(disk_id(1, 1)).count(), 0);
}

#[test]
fn a_split_clone_inherits_no_more_than_its_parent_has() {
    let mut f = Family::new(4);
    let revision = f.state.volume(CLONE).unwrap().revision;
    run(
        &mut f.state,
        Operation::SplitVolume {
            volume: CLONE,
            revision,
            size_bytes: 400 * GIB,
            groups: 4,
        },
    );
    let placer = crate::planner::placement::replacement::Placer::new(&f.state, &f.view, 1);
    assert_eq!(
        placer.whole_bytes(f.state.volume(CLONE).unwrap(), disk_id(1, 1)),
        60 * GIB
    );
}

#[test]
fn a_clone_takes_an_idle_disk_if_its_parent_stays_queued_or_postponed() {
    for kept in [None, Some(VOLUME)] {
        let mut f = Family::new(5);
        f.kept = kept;
        f.view.dead.insert(disk_id(1, 1));
        f.view.empty.insert(disk_id(4, 1));
        f.view.cut_off.insert(disk_id(5, 1));
        f.round();
        for _ in 0..2 {
            assert_eq!(f.round(), []);
            assert_eq!(f.parents.followers(), [(CLONE, disk_id(1, 1))].into());
            f.now += Duration::from_secs(300);
        }
        let idle = std::mem::take(&mut f.view.cut_off);
        assert_eq!(f.round(), [], "a full copy would be queued too");
        f.view.cut_off = idle;
        assert_eq!(f.round(), [(CLONE, 5)]);
        assert!(f.parents.followers().is_empty());
    }
}

/// A family, and a pool of three other nodes.
fn with_another_pool() -> (Family, Pool) {
    let mut f = Family::new(6);
    let selector = Labels::from([("tier".to_owned(), "b".to_owned())]);
    for n in 4..=6 {
        let (disk, labels) = (
            f.state.disk(disk_id(n, 1)).unwrap().clone(),
            selector.clone(),
        );
        run(
            &mut f.state,
            Operation::RegisterDisk(Disk { labels, ..disk }),
        );
        f.view.used.insert(disk_id(n - 3, 1), 60 * GIB);
    }
    let pool = Pool {
        id: PoolId([8; 16]),
        name: "b".into(),
        spec: PoolSpec {
            selector,
            ..PoolSpec::default()
        },
    };
    run(&mut f.state, Operation::CreatePool(pool.clone()));
    (f, pool)
}

#[test]
fn a_family_migrates_to_a_pool_without_space_for_a_second_copy() {
    for is_one_request in [true, false] {
        let (mut f, pool) = with_another_pool();
        let (to, now_unix_ms) = (pool.id, 1);
        if is_one_request {
            run(
                &mut f.state,
                Action::MigrateFamily {
                    volume: CLONE,
                    to,
                    now_unix_ms,
                }
                .operation(),
            );
        } else {
            for volume in [VOLUME, CLONE] {
                run(
                    &mut f.state,
                    Operation::MigrateVolume {
                        volume,
                        to,
                        now_unix_ms,
                    },
                );
            }
        }
        for node in 4..=6 {
            for volume in [VOLUME, CLONE] {
                assert_eq!(f.round(), [(volume, node)]);
                assert_eq!(f.round(), []);
                change(&mut f.state, volume, node, ReplicaState::InSync, 1);
                f.view.used.insert(disk_id(node, 1), 60 * GIB);
            }
            assert!(f.inherits_on(node) && !f.state.is_to_flatten(f.state.volume(CLONE).unwrap()));
            let held = Some((CLIENT, f.state.volume(VOLUME).unwrap().epoch));
            run(
                &mut f.state,
                Action::EndMoves {
                    volume: VOLUME,
                    held,
                }
                .operation(),
            );
        }
        for volume in [VOLUME, CLONE] {
            run(&mut f.state, Operation::EndMigration { volume, to });
        }
    }
}

#[test]
fn a_migration_counts_full_copies_before_it_starts() {
    let (mut f, pool) = with_another_pool();
    let fits = |f: &Family, members: &[VolumeId]| {
        migration_space::check(&f.state, &f.view, &members.iter().copied().collect(), &pool).is_ok()
    };
    assert!(fits(&f, &[VOLUME, CLONE]) && fits(&f, &[CLONE]));
    assert!(!fits(&f, &[VOLUME]), "the clone cannot be flattened");
    f.view.used.insert(disk_id(4, 1), 40 * GIB);
    assert!(!fits(&f, &[CLONE]));
    f.view.used.clear();
    let earlier = Operation::MigrateVolume {
        volume: CLONE,
        to: pool.id,
        now_unix_ms: 1,
    };
    run(&mut f.state, earlier);
    assert!(!fits(&f, &[VOLUME]), "the clone's full copy comes first");
}

//! What the source of a rebuild has lost.

use std::time::Duration;

use super::*;

/// Source and target have two blocks; the second is rotten at the source, where it has this version.
fn rotten(version: Version) -> Pair {
    let mut pair = Pair::new();
    for store in [pair.source.store(), pair.target.store()] {
        store.put(VOLUME, at(0, 0, 0), Version::new(4, 1), 1);
        store.put(VOLUME, at(0, 0, 1), Version::new(4, 1), 1);
    }
    let blocks = &mut pair.source.store().blocks;
    let bad = blocks.get_mut(&(VOLUME, at(0, 0, 1))).unwrap();
    (bad.state, bad.version, bad.data) = (BlockState::Bad, version, Bytes::new());
    pair
}

/// How the pull ended, and what the second block is at the target then.
fn outcome(pair: &mut Pair) -> (PullState, BlockState) {
    pair.start();
    let state = pair.target.store().blocks[&(VOLUME, at(0, 0, 1))].state;
    (pair.progress().state, state)
}

#[test]
fn an_intact_local_block_of_the_same_version_is_kept() {
    let mut pair = rotten(Version::new(4, 1));
    assert_eq!(outcome(&mut pair), (PullState::Complete, BlockState::Data));
}

/// Otherwise a volume with one replica left would never get another.
#[test]
fn a_block_that_the_only_source_cannot_read_for_a_minute_is_lost() {
    for version in [Version::ZERO, Version::new(4, 2)] {
        let mut pair = rotten(version);
        for seconds in [0, 30, 29] {
            pair.pass(Duration::from_secs(seconds));
            assert_eq!(outcome(&mut pair), (PullState::Failed, BlockState::Data));
        }
        pair.pass(Duration::from_secs(1));
        assert_eq!(outcome(&mut pair), (PullState::Complete, BlockState::Bad));
        assert_eq!(Pair::contents(&pair.target).len(), 2);
    }
}

#[test]
fn a_pull_that_skips_a_block_copies_the_rest() {
    let mut pair = rotten(Version::new(4, 2));
    pair.source
        .store()
        .put(VOLUME, at(50, 0, 0), Version::new(4, 3), 2);
    assert_eq!(outcome(&mut pair), (PullState::Failed, BlockState::Data));
    assert_eq!(Pair::contents(&pair.target).len(), 3);
}

#[test]
fn no_block_is_lost_while_another_source_fails_to_answer() {
    let mut pair = rotten(Version::new(4, 2));
    for _ in 0..3 {
        assert_eq!(outcome(&mut pair), (PullState::Failed, BlockState::Data));
        pair.start_by(PullStart {
            source: DiskId([9; 16]),
            ..pair.order()
        });
        assert_eq!(pair.progress().state, PullState::Failed);
        pair.pass(Duration::from_secs(60));
    }
    // The other source was excluded. The minute does not start again.
    assert_eq!(outcome(&mut pair), (PullState::Failed, BlockState::Data));
    assert_eq!(outcome(&mut pair), (PullState::Complete, BlockState::Bad));
}

#[test]
fn a_better_source_that_has_left_does_not_stop_the_rebuild() {
    let mut pair = rotten(Version::new(4, 2));
    assert_eq!(outcome(&mut pair), (PullState::Failed, BlockState::Data));
    // The remaining source has a second corrupt block.
    let mut worse = FakeStore::new(9);
    worse.replicas = pair.source.store().replicas.clone();
    worse.blocks = pair.source.store().blocks.clone();
    let corrupt = worse.blocks[&(VOLUME, at(0, 0, 1))].clone();
    worse.blocks.insert((VOLUME, at(0, 0, 2)), corrupt);
    pair.source = Rig::with(worse);
    pair.pass(Duration::from_secs(60));
    for state in [PullState::Failed, PullState::Complete] {
        pair.start_by(PullStart {
            source: DiskId([9; 16]),
            source_incarnation: Incarnation(900),
            ..pair.order()
        });
        assert_eq!(pair.progress().state, state);
    }
}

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
    let (blocks, bad) = (pair.source.store().blocks_of(VOLUME), BlockState::Bad);
    blocks.insert(at(0, 0, 1), Block::empty(bad, version));
    pair
}

/// How the pull ended, and what the second block is at the target then.
fn outcome(pair: &mut Pair) -> (PullState, BlockState) {
    pair.start();
    let state = pair.target.store().blocks[&VOLUME][&at(0, 0, 1)].state;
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
    let corrupt = worse.blocks[&VOLUME][&at(0, 0, 1)].clone();
    worse.blocks_of(VOLUME).insert(at(0, 0, 2), corrupt);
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

/// The source has lost the second block's version, and its place holds this data.
fn without_metadata(byte: u8) -> Pair {
    let mut pair = rotten(Version::ZERO);
    let blocks = pair.source.store().blocks_of(VOLUME);
    blocks.get_mut(&at(0, 0, 1)).unwrap().data = Some(vec![byte; BLOCK_SIZE].into());
    pair
}

/// The result of the second pull after so long. Pulls run every five minutes until then.
fn outcome_after(pair: &mut Pair, minutes: u64) -> (PullState, BlockState) {
    for _ in 0..minutes / 5 {
        assert_eq!(outcome(pair).0, PullState::Failed);
        pair.pass(Duration::from_secs(300));
    }
    outcome(pair)
}

#[test]
fn a_local_block_that_equals_the_data_under_lost_metadata_is_kept() {
    let mut pair = without_metadata(1);
    assert_eq!(outcome(&mut pair), (PullState::Complete, BlockState::Data));
}

#[test]
fn a_local_block_that_differs_from_the_data_under_lost_metadata_is_outdated() {
    let mut pair = without_metadata(2);
    let end = outcome_after(&mut pair, 5);
    assert_eq!(end, (PullState::Complete, BlockState::Bad));
}

#[test]
fn a_local_block_that_may_be_current_outlasts_any_read_errors() {
    let mut pair = without_metadata(1);
    pair.source.store().unreadable.insert(at(0, 0, 1));
    let waiting = outcome_after(&mut pair, 180);
    assert_eq!(waiting, (PullState::Failed, BlockState::Data));
    pair.source.store().unreadable.clear();
    assert_eq!(outcome(&mut pair), (PullState::Complete, BlockState::Data));
}

#[test]
fn an_unreadable_block_is_awaited_for_an_hour() {
    let mut pair = rotten(Version::new(4, 2));
    pair.source.store().unreadable.insert(at(0, 0, 1));
    let end = outcome_after(&mut pair, 60);
    assert_eq!(end, (PullState::Complete, BlockState::Bad));
}

#[test]
fn a_block_from_one_source_survives_another_that_has_lost_its_version() {
    // Each source lacks the block that the other has.
    let mut pair = rotten(Version::ZERO);
    pair.target.store().blocks.clear();
    let mut other = FakeStore::new(9);
    other.replicas = pair.source.store().replicas.clone();
    other.put(VOLUME, at(0, 0, 1), Version::new(4, 1), 1);
    let lost = pair.source.store().blocks[&VOLUME][&at(0, 0, 1)].clone();
    other.blocks_of(VOLUME).insert(at(0, 0, 0), lost);
    pair.start();
    assert_eq!(pair.progress().state, PullState::Failed);
    pair.source = Rig::with(other);
    pair.start_by(PullStart {
        source: DiskId([9; 16]),
        source_incarnation: Incarnation(900),
        ..pair.order()
    });
    assert_eq!(pair.progress().state, PullState::Complete);
    let states = Pair::contents(&pair.target)
        .into_iter()
        .map(|(_, s)| s.state);
    assert_eq!(states.collect::<Vec<_>>(), [BlockState::Data; 2]);
}

#[test]
fn a_promoted_replica_asks_for_a_scrub_until_one_reaches_it() {
    let mut pair = without_metadata(1);
    pair.start();
    let now = pair.target.now;
    assert_eq!(pair.target.engine.volumes_to_scrub(now), []);
    let replica = pair.target.engine.replicas.get_mut(&VOLUME).unwrap();
    replica.rebuild_epoch = Epoch(0);
    assert_eq!(pair.target.engine.volumes_to_scrub(now), [VOLUME]);
    let read = Read {
        range: BlockRange::new(ChunkIndex(0), 0, 1).unwrap(),
        snapshot: SnapshotNumber(0),
        exact_layer: true,
    };
    pair.target.ask(1, E, RequestBody::Verify(read));
    assert_eq!(pair.target.engine.volumes_to_scrub(now), []);
}

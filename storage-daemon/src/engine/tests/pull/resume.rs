//! Pulls that continue under a new epoch, as after the promotion of another group.

use super::*;

impl Pair {
    fn resume(&mut self, epoch: u64) -> Result<ReplyBody, Status> {
        let order = PullStart {
            source_incarnation: Incarnation(0),
            ..self.order()
        };
        self.target.ask(1, epoch, RequestBody::PullStart(order));
        self.target.answer()
    }

    fn fence_source(&mut self, epoch: u64) {
        self.source.greet(77);
        self.source.ask(77, epoch, fence());
        self.source.answer().unwrap();
    }
}

#[test]
fn a_resumed_pull_keeps_its_progress_wherever_it_was_interrupted() {
    let mut spared = false;
    for messages in 1..110 {
        let mut pair = Pair::new();
        pair.fill_source();
        pair.budget = messages;
        pair.start();
        let is_first_done = pair.target.engine.pulls[&(VOLUME, GroupIndex(0))]
            .pull()
            .progress()
            .chunks_done
            > 0;
        pair.fence_source(E + 1);
        if messages % 2 == 0 {
            pair.target.ask(1, E + 1, fence());
            pair.target.answer().unwrap();
        }
        pair.budget = usize::MAX;
        assert_eq!(pair.resume(E + 1), Ok(ReplyBody::PullStart));
        pair.source.store().seen.clear();
        pair.run();
        assert_eq!(pair.progress().state, PullState::Complete, "{messages}");
        pair.assert_equal();
        let counters = pair.target.engine.counters();
        assert_eq!((counters.pulls, counters.pulls_failed), (1, 0));
        assert_eq!(counters.pull_blocks, 9 * 14 + 1);
        // Nine chunks take three pages of digests.
        let seen = pair.source.store().seen.iter();
        let pages = seen.filter(|kind| **kind == "chunk digests").count();
        spared |= is_first_done && (1..3).contains(&pages);
    }
    assert!(spared, "every resumed pull started at the first chunk");
}

#[test]
fn a_pull_resumes_after_a_fence_dropped_its_queued_merges() {
    let mut pair = Pair::new();
    let source = pair.source.store();
    source.page = 1024;
    for (chunk, block) in (0..3).flat_map(|chunk| (0..1024).map(move |block| (chunk, block))) {
        source.put(VOLUME, at(chunk, 0, block), Version::new(4, 1), 1);
    }
    // Beside a client, one merge runs at a time.
    let read = Read {
        range: BlockRange::new(ChunkIndex(9), 0, 1).unwrap(),
        snapshot: SnapshotNumber(0),
        exact_layer: false,
    };
    pair.target.ask(1, E, RequestBody::Read(read));
    pair.target.answer().unwrap();
    pair.target.store().hold = true;
    pair.start();
    assert!(pair.target.engine.scheduler.has_backlog());
    pair.target.ask(1, E + 1, fence());
    pair.target.store().hold = false;
    let held = pair.target.store().held.len();
    pair.target.release(held);
    pair.pass(std::time::Duration::from_secs(1));
    pair.target.answer().unwrap();
    assert!(!pair.target.engine.scheduler.has_backlog());
    assert_eq!(pair.resume(E + 1), Ok(ReplyBody::PullStart));
    pair.run();
    assert_eq!(pair.progress().state, PullState::Complete);
    pair.assert_equal();
}

#[test]
fn only_an_interrupted_pull_of_that_source_resumes() {
    let mut pair = Pair::new();
    pair.fill_source();
    assert_eq!(pair.resume(E), Err(Status::WrongState));
    pair.source.engine.identity.as_mut().unwrap().incarnation = Incarnation(101);
    pair.start();
    assert_eq!(pair.resume(E + 1), Ok(ReplyBody::PullStart));
    pair.run();
    assert_eq!(pair.progress().state, PullState::Failed);
    let other = PullStart {
        source: DiskId([9; 16]),
        source_incarnation: Incarnation(0),
        ..pair.order()
    };
    pair.target.ask(1, E + 1, RequestBody::PullStart(other));
    assert_eq!(pair.target.answer(), Err(Status::WrongState));
}

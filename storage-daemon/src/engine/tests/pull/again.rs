//! Orders that the holder gives once more.

use super::*;

#[test]
fn after_a_failure_it_begins_anew() {
    let mut pair = Pair::new();
    pair.fill_source();
    pair.source.engine.identity.as_mut().unwrap().incarnation = Incarnation(101);
    pair.start();
    assert_eq!(pair.progress().state, PullState::Failed);
    pair.source.engine.identity.as_mut().unwrap().incarnation = Incarnation(100);
    pair.start();
    assert_eq!(pair.progress().state, PullState::Complete);
    pair.assert_equal();
}

/// A scrub has put it back there. The target would be promoted without it.
#[test]
fn what_the_source_lacked_is_pulled_by_an_order_like_the_last() {
    // The pull before is complete, or still under way.
    for messages in [usize::MAX, 20] {
        let mut pair = Pair::new();
        pair.fill_source();
        let place = at(0, 1, 7);
        let lost = pair
            .source
            .store()
            .blocks_of(VOLUME)
            .remove(&place)
            .unwrap();
        pair.budget = messages;
        pair.start();
        let complete = pair.progress().state == PullState::Complete;
        assert_eq!(complete, messages == usize::MAX);
        pair.source.store().blocks_of(VOLUME).insert(place, lost);
        pair.budget = usize::MAX;
        pair.start();
        assert_eq!(pair.progress().state, PullState::Complete);
        pair.assert_equal();
    }
}

/// It would take away what the next one has compared.
#[test]
fn it_waits_until_nothing_of_the_pull_before_is_merged() {
    let mut pair = Pair::new();
    pair.fill_source();
    pair.target.store().blocks = pair.source.store().blocks.clone();
    let place = at(3, 1, 7);
    let lost = pair
        .source
        .store()
        .blocks_of(VOLUME)
        .remove(&place)
        .unwrap();
    pair.target.store().hold = true;
    pair.start();
    let merges = pair.target.store().held.len();
    assert!(merges > 0);
    pair.source.store().blocks_of(VOLUME).insert(place, lost);
    let order = pair.order();
    pair.target.ask(1, E, RequestBody::PullStart(order));
    assert_eq!(pair.target.answer(), Err(Status::Busy));
    pair.target.store().hold = false;
    pair.target.release(merges);
    pair.start();
    assert_eq!(pair.progress().state, PullState::Complete);
    pair.assert_equal();
}

//! Sources of which too little comes: the holder names another one when the pull has failed.

use super::*;

/// Starts a pull, which has to fail within so much time.
fn start_in_vain(pair: &mut Pair, time: std::time::Duration) {
    pair.start();
    let end = pair.target.now.after(time);
    while pair.progress().state == PullState::Running {
        pair.pass_to_deadline();
        assert!(pair.target.now < end);
    }
    assert_eq!(pair.progress().state, PullState::Failed);
}

#[test]
fn an_unreachable_source_fails_the_pull_soon() {
    // It refuses to be connected to, or nothing comes back from there.
    for silent in [false, true] {
        let mut pair = Pair::new();
        (pair.source_up, pair.budget) = (silent, 0);
        start_in_vain(&mut pair, 4 * PULL_ANSWER_TIMEOUT);
        assert_eq!(pair.target.engine.next_deadline(), None);
    }
}

/// As behind a link that loses large packets, or where the disk hangs at some places.
#[test]
fn a_source_that_answers_and_sends_no_data_is_given_up() {
    let mut pair = Pair::new();
    pair.fill_source();
    pair.source.store().hold_reads = true;
    start_in_vain(&mut pair, 8 * PULL_ANSWER_TIMEOUT);
}

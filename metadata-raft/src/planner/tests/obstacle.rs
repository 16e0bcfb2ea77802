//! Reasons why a replica is neither rebuilt nor moved.

use super::*;
use crate::planner::obstacle::{Obstacle, of};

const REPLACE_AFTER: Duration = Duration::from_secs(600);

/// The obstacle for the stale replica of [`degraded`].
fn obstacle(dead: &[u8], full: &[u8], offline_seconds: u64) -> Option<Obstacle> {
    let view = Fake {
        dead: dead.iter().map(|n| disk_id(*n, 1)).collect(),
        used: full.iter().map(|n| (disk_id(*n, 1), 100 * GIB)).collect(),
        offline_for: Duration::from_secs(offline_seconds),
        ..Fake::default()
    };
    let mut state = degraded();
    for node in [2, 3] {
        rebuilding::stalls::change(&mut state, VOLUME, node, ReplicaState::InSync, 1);
    }
    let volume = state.volume(VOLUME).unwrap();
    of(&state, &view, volume, disk_id(1, 1), REPLACE_AFTER)
}

#[test]
fn each_reason_is_named() {
    let waits = |seconds| {
        let remaining = Duration::from_secs(seconds);
        Some(Obstacle::ReplaceAfter { remaining })
    };
    assert_eq!(obstacle(&[], &[], 0), None);
    assert_eq!(obstacle(&[1], &[], 10), waits(590));
    assert_eq!(obstacle(&[1, 2], &[], 10), waits(20));
    assert_eq!(obstacle(&[1], &[], 600), None);
    assert_eq!(obstacle(&[2, 3], &[], 0), Some(Obstacle::NoSource));
    assert_eq!(obstacle(&[1, 4, 5], &[], 0), Some(Obstacle::NoEligibleDisk));
    assert_eq!(obstacle(&[1, 4], &[5], 0), Some(Obstacle::NoSpace));
    assert_eq!(obstacle(&[], &[1, 4, 5], 0), Some(Obstacle::NoSpace));
}

#[test]
fn a_rebuild_waits_for_an_unreachable_primary() {
    let (state, mut view) = (degraded(), Fake::default());
    view.gone.insert(ClientId([1; 16]));
    let volume = state.volume(VOLUME).unwrap();
    let found = |node| of(&state, &view, volume, disk_id(node, 1), REPLACE_AFTER);
    assert_eq!(
        [1, 2].map(found),
        [Some(Obstacle::PrimaryUnreachable), None]
    );
}

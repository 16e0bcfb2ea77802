//! Members of different releases apply one log, so the rules of a released feature level are fixed.
//!
//! The checksums come from release 0.3.0. After a change to `histories` or `exploration`, run them
//! in that release for new ones.

use crc32c::crc32c_append;

use super::histories::History;
use crate::model::tests::attachments::exploration::explore;
use crate::model::{Response, State};
use crate::raft::codec::encode;

/// Adds a response, without the wording of a refusal, and each volume's clients and maintenance.
fn add_outcome(sum: u32, response: &Response, state: &State) -> u32 {
    let volumes = state.volumes().map(|volume| {
        let maintenance = [
            state.may_be_cared_for(volume),
            state.needs_care(volume),
            state.is_to_be_cared_for(volume),
            state.is_to_be_held(volume),
            state.is_to_be_opened(volume),
            state.is_left_open(volume),
        ];
        (
            maintenance,
            state.absent(volume.id),
            state.sharing(volume.id),
        )
    });
    let response = response.as_ref().map_err(|refusal| refusal.code);
    crc32c_append(sum, &encode(&(response, Vec::from_iter(volumes))).unwrap())
}

pub(super) fn checksum(level: u32, seed: u64) -> u32 {
    let (mut history, mut sum) = (History::new(level, seed), 0);
    for step in 1..=300 {
        let (operation, response) = history.step();
        let state = &mut history.machine.state;
        sum = add_outcome(sum ^ operation.level(), &response, state);
        if step % 50 == 0 {
            let mut image = Vec::new();
            state.write_image(&mut image).unwrap();
            sum = crc32c_append(sum, &image);
            *state = State::read_image(&mut &image[..]).unwrap();
        }
    }
    sum
}

#[test]
fn random_histories_keep_their_outcomes() {
    let of_level = |level| (0..12).fold(0, |sum, seed| sum ^ checksum(level, seed));
    let expected = [284287950, 2283964296, 3218846664, 1702953366, 2166153913];
    assert_eq!([1, 2, 3, 4, 5].map(of_level), expected);
}

#[test]
fn every_attachment_transition_keeps_its_outcome() {
    let of_level = |level| {
        let mut sum = 0;
        let states = explore(level, |response, state| {
            sum = add_outcome(sum, response, state)
        });
        (states.len(), sum)
    };
    let expected = [(33, 3728563973), (205, 3928288587), (226, 2460669690)];
    assert_eq!([1, 2, 5].map(of_level), expected);
}

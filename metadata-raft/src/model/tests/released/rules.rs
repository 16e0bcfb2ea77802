//! Members of different releases apply one log, so the rules of a released feature level are fixed.
//!
//! The checksums come from release 0.3.0, and from 0.4.0 for levels 6 to 8. After a change to
//! `histories` or `exploration`, run them in the previous release for new ones.

use std::collections::BTreeSet;

use crc32c::crc32c_append;

use super::histories::History;
use crate::model::tests::attachments::exploration::explore;
use crate::model::{Operation, Response, State};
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

/// `visit` gets each command with the states before and after it.
fn checksum(level: u32, seed: u64, mut visit: impl FnMut(&Operation, &State, &State)) -> u32 {
    let (mut history, mut sum) = (History::new(level, seed), 0);
    for step in 1..=300 {
        let before = history.machine.state.clone();
        let (operation, response) = history.step();
        let state = &mut history.machine.state;
        visit(&operation, &before, state);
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
    let of_level = |level| (0..12).fold(0, |sum, seed| sum ^ checksum(level, seed, |_, _, _| {}));
    let expected = [284287950, 2283964296, 3218846664, 1702953366, 2166153913];
    assert_eq!([1, 2, 3, 4, 5].map(of_level), expected);
}

/// The rule of levels 6 to 8 that took effect in a step, if any.
fn effect(operation: &Operation, before: &State, after: &State) -> Option<&'static str> {
    let changed = !before.volumes().eq(after.volumes())
        || before.pool_settings != after.pool_settings
        || before.events.revision() != after.events.revision();
    let rule = match operation {
        Operation::MoveReplica { volume, to, .. } => {
            let (old, new) = (before.volume(*volume)?, after.volume(*volume)?);
            let links = !old.is_unmade() && !old.inherits_on(*to) && new.inherits_on(*to);
            links.then_some("a clone's new replica inherits")?
        }
        Operation::ChangeReplicas(change) => {
            let has_moves_to_end = |s: &State| Some(s.has_moves_to_end(s.volume(change.volume)?));
            let waits = has_moves_to_end(before)? && has_moves_to_end(after)?;
            (waits && after.level().0 >= 7).then_some("a replaced replica awaits a scrub")?
        }
        Operation::RaiseLevel { .. } => "pools keep their placement",
        _ => match operation.kind() {
            200 => "Create",
            202 => "Detach",
            203 => "CutParent",
            204 => "EndMoves",
            205 => "SpreadZones",
            206 => "MigrateFamily",
            207 => "RecordEvents",
            _ => return None,
        },
    };
    changed.then_some(rule)
}

#[test]
fn random_histories_with_actions_keep_their_outcomes() {
    let of_level = |level| {
        let (mut sum, mut effects) = (0, BTreeSet::new());
        for seed in 0..12 {
            sum ^= checksum(level, seed, |operation, before, after| {
                effects.extend(effect(operation, before, after));
            });
        }
        (sum, Vec::from_iter(effects))
    };
    let [sixth, seventh, eighth] = [6, 7, 8].map(of_level);
    assert_eq!(sixth.1, ["Create", "Detach"]);
    let mut effects = vec![
        "Create",
        "CutParent",
        "Detach",
        "EndMoves",
        "MigrateFamily",
        "SpreadZones",
        "a clone's new replica inherits",
        "a replaced replica awaits a scrub",
        "pools keep their placement",
    ];
    assert_eq!(seventh.1, effects);
    effects.pop();
    effects.insert(5, "RecordEvents");
    assert_eq!(eighth.1, effects);
    let expected = [2324903723, 1604437276, 57544302];
    assert_eq!([sixth.0, seventh.0, eighth.0], expected);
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
    let expected = [
        (33, 3728563973),
        (205, 3928288587),
        (226, 2460669690),
        (226, 1184682772),
    ];
    assert_eq!([1, 2, 5, 8].map(of_level), expected);
}

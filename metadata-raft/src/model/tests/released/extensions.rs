//! Actions and whole volume records, which are stored as JSON.

use ashlar_proto::limits::Limits;

use super::histories::History;
use crate::model::image::Record;
use crate::model::recovery::RestoreStep;
use crate::model::tests::*;
use crate::raft::codec::{decode, encode};

fn exclusive_restore() -> Operation {
    let limits = Limits {
        read_iops: 7,
        ..Limits::default()
    };
    let content = Content::Restore(create("one", VOLUME, 3));
    Action::Create {
        content,
        settings: limits.normal().into(),
        must_be_new: true,
    }
    .operation()
}

/// A new field fails this unless its default is omitted.
#[test]
fn the_json_of_earlier_levels_stays_the_same() {
    for line in include_str!("../../../../testdata/pinned/actions.jsonl").lines() {
        let action: Action = serde_json::from_str(line).unwrap();
        assert_eq!(serde_json::to_string(&action).unwrap(), line);
    }
    for line in include_str!("../../../../testdata/pinned/volume-records.jsonl").lines() {
        let record: VolumeRecord = serde_json::from_str(line).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), line);
    }
}

#[test]
fn a_released_command_needs_no_higher_level_as_an_action() {
    let (mut history, mut kinds) = (History::new(5, 1), std::collections::BTreeSet::new());
    for _ in 0..3000 {
        let (released, _) = history.step();
        if let Some(action) = Action::of(&released) {
            let logged = action.clone().operation();
            assert!(logged.level() <= released.level(), "{released:?}");
            assert_eq!(Action::of(&logged), Some(action));
            kinds.insert(released.kind());
        }
    }
    assert_eq!(kinds.len(), 11);
}

#[test]
fn an_action_without_a_released_form_is_applied_once_from_its_envelope() {
    let mut m = Machine::new(3);
    let (request, operation) = (key(1000), exclusive_restore());
    assert_eq!(operation.level(), 6);
    let command = Command { request, operation };
    let first = apply(&mut m.state, &command).unwrap();
    assert!(m.volume().is_restoring());
    assert_eq!(m.state.limits(VOLUME).read_iops, 7);
    assert_eq!(apply(&mut m.state, &command), Ok(first));
    assert_eq!(m.refused(exclusive_restore()), RefusalCode::AlreadyExists);
}

#[test]
fn a_proposal_keeps_its_level_and_kind_in_the_log() {
    for line in include_str!("../../../../testdata/pinned/actions.jsonl").lines() {
        let proposal = Proposal::new(key(1), serde_json::from_str::<Action>(line).unwrap());
        let logged: Command = decode(&encode(&proposal.encode().unwrap()).unwrap()).unwrap();
        let (operation, mutation) = (&logged.operation, &proposal.mutation);
        assert_eq!(operation.level(), mutation.level(), "{line}");
        assert_eq!(operation.kind(), mutation.kind(), "{line}");
        assert_eq!(Proposal::decode(logged).unwrap(), proposal);
    }
}

#[test]
fn earlier_releases_decode_a_restore_but_no_envelope() {
    let as_released = |operation: &Operation| {
        let bytes = encode(operation).unwrap();
        assert_eq!(decode::<Operation>(&bytes).unwrap(), *operation);
        decode::<(u32, RestoreStep)>(&bytes)
            .ok()
            .map(|(_, step)| step)
    };
    assert_eq!(as_released(&exclusive_restore()), None);
    for first in [false, true] {
        let step = RestoreStep {
            first,
            version: IMAGE_VERSION,
            records: vec![1, 255],
            opening: None,
        };
        assert_eq!(as_released(&Operation::Restore(step.clone())), Some(step));
    }
}

#[test]
fn an_unknown_field_is_refused() {
    let Operation::Restore(mut step) = exclusive_restore() else {
        panic!("no envelope");
    };
    let json = String::from_utf8(step.records).unwrap();
    step.records = json.replace(r#""limits""#, r#""color":1,"limits""#).into();
    let refusal = Machine::new(3).run(Operation::Restore(step)).unwrap_err();
    assert!(refusal.message.contains("color"), "{refusal}");
}

#[test]
fn a_whole_record_restores_every_field_and_index() {
    let mut history = History::new(5, 2);
    for _ in 0..1000 {
        drop(history.step());
        let state = &history.machine.state;
        let mut copy = state.clone();
        for (id, record) in state.records.iter() {
            copy.put_record(id, VolumeRecord::default());
            copy.restore(Record::whole(id, record).unwrap()).unwrap();
        }
        assert_eq!(
            (&copy.records, &copy.indexes),
            (&state.records, &state.indexes)
        );
    }
}

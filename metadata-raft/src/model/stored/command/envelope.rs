//! The bytes of `Operation::Restore`, which is also the envelope of an `Action`.
//!
//! Invariant: an envelope has a 2 where a step has its `first` flag. A release without actions then
//! stops at it, as at any unknown command. It would otherwise refuse the step, and diverge.

use std::borrow::Cow;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::stored::record::{Opening, RestoreStep};

#[derive(PartialEq, Serialize, Deserialize)]
enum Tag {
    Next,
    First,
    Envelope,
}

#[derive(Serialize, Deserialize)]
struct Tagged<'a>(Tag, u32, Cow<'a, [u8]>, Option<Opening>);

pub fn serialize<S: Serializer>(step: &RestoreStep, serializer: S) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        return step.serialize(serializer);
    }
    let tag = match (step.first, step.is_envelope()) {
        (true, _) => Tag::First,
        (false, false) => Tag::Next,
        (false, true) => Tag::Envelope,
    };
    Tagged(tag, step.version, Cow::from(&step.records), step.opening).serialize(serializer)
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<RestoreStep, D::Error> {
    if deserializer.is_human_readable() {
        return RestoreStep::deserialize(deserializer);
    }
    let Tagged(tag, version, records, opening) = Tagged::deserialize(deserializer)?;
    Ok(RestoreStep {
        first: tag == Tag::First,
        version,
        records: records.into_owned(),
        opening,
    })
}

//! The bytes of `Operation::Restore`, which is also the envelope of an `Action`.
//!
//! Invariants:
//! - An envelope has a 2 where a step has its `first` flag. A release without actions then stops at
//!   it, as at any unknown command. It would otherwise refuse the step, and diverge.
//! - Whatever [`Proposal::encode`] returns decodes to the same proposal (X1).

use std::borrow::Cow;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Command, Operation};
use crate::model::stored::record::{Opening, RestoreStep};
use crate::model::{Action, Mutation, Proposal, Refusal};

/// `Operation` cannot gain a variant, so the envelope is a `Restore`. Its `version` is this number
/// plus the action's feature level.
const ENVELOPE: u32 = 1 << 31;

/// `Operation::kind` of a step of a restore.
const RESTORE_KIND: u8 = 48;

impl Proposal {
    /// The form in which it is logged. Refuses what would stop every member (X2).
    pub fn encode(&self) -> Result<Command, Refusal> {
        let operation = match &self.mutation {
            Mutation::Released(Operation::Restore(step)) if step.envelope_level().is_some() => {
                return Err(Refusal::invalid("version: is not that of an image"));
            }
            Mutation::Released(operation) => operation.clone(),
            Mutation::Action(action) => {
                let envelope = RestoreStep::envelope(action).ok_or_else(|| {
                    Refusal::internal("cannot encode the command; please report this as a bug")
                })?;
                Operation::Restore(envelope)
            }
        };
        let request = self.request;
        Ok(Command { request, operation })
    }

    /// Reads a logged command. Fails on an action or a field that this release does not know.
    pub fn decode(command: Command) -> serde_json::Result<Self> {
        let action = match &command.operation {
            Operation::Restore(step) => step.action()?,
            _ => None,
        };
        let mutation = action.map_or(Mutation::Released(command.operation), Mutation::Action);
        Ok(Self::new(command.request, mutation))
    }
}

#[cfg(test)]
impl Action {
    /// The form in which it is logged.
    pub fn operation(self) -> Operation {
        let proposal = Proposal::new(super::RequestKey([0; 16]), self);
        proposal.encode().unwrap().operation
    }
}

impl RestoreStep {
    /// `None` if the action would not be read back as it is.
    fn envelope(action: &Action) -> Option<Self> {
        let envelope = Self {
            first: false,
            version: ENVELOPE + action.level(),
            records: serde_json::to_vec(action).ok()?,
            opening: None,
        };
        (envelope.action().ok()?? == *action).then_some(envelope)
    }

    /// The feature level of the action that it carries, if it is an envelope.
    pub(super) fn envelope_level(&self) -> Option<u32> {
        self.version.checked_sub(ENVELOPE)
    }

    /// The action that it carries, if it is an envelope.
    fn action(&self) -> serde_json::Result<Option<Action>> {
        let json = self.envelope_level().map(|_| &self.records);
        json.map(|json| serde_json::from_slice(json)).transpose()
    }

    /// `Operation::kind`, whose callers may pass an envelope.
    pub(in crate::model) fn kind(&self) -> u8 {
        let action = self.action().ok().flatten();
        action.map_or(RESTORE_KIND, |action| action.kind())
    }
}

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
    let tag = match (step.first, step.envelope_level().is_some()) {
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

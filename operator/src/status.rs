//! Conditions, and writes that happen only on change.

use ashlar_kube::Objects;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use crate::resources::{Custom, Spec, StoredCondition};

/// A condition without its time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Condition {
    pub type_: &'static str,
    /// `None` is unknown.
    pub holds: Option<bool>,
    pub reason: &'static str,
    pub message: String,
}

impl Condition {
    pub fn new(
        type_: &'static str,
        holds: bool,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            type_,
            holds: Some(holds),
            reason,
            message: message.into(),
        }
    }

    /// `Applied`: whether a resource's spec has taken effect.
    pub fn applied(outcome: &anyhow::Result<()>) -> Self {
        match outcome {
            Ok(()) => Self::new("Applied", true, "Applied", ""),
            Err(error) => Self::new("Applied", false, "Rejected", format!("{error:#}")),
        }
    }
}

pub fn find<'a>(all: &'a [StoredCondition], type_: &str) -> Option<&'a StoredCondition> {
    all.iter().find(|condition| condition.type_ == type_)
}

/// Conditions for a status. Each keeps its time in `before` unless its truth has changed.
pub fn conditions(before: &[StoredCondition], all: &[Condition]) -> Vec<StoredCondition> {
    let one = |condition: &Condition| {
        let status = match condition.holds {
            Some(true) => "True",
            Some(false) => "False",
            None => "Unknown",
        };
        let old = find(before, condition.type_).filter(|old| old.status == status);
        let time = old.and_then(|old| old.last_transition_time.clone());
        StoredCondition {
            type_: condition.type_.to_owned(),
            status: status.to_owned(),
            reason: condition.reason.to_owned(),
            message: condition.message.clone(),
            last_transition_time: time.or_else(|| Some(Time(Timestamp::now()))),
        }
    };
    all.iter().map(one).collect()
}

/// The merge patch (RFC 7386) that turns `before` into `after`; `None` if they are equal. A `null`
/// field equals an absent one.
pub fn difference(before: &Value, after: &Value) -> Option<Value> {
    let (Value::Object(old), Value::Object(new)) = (before, after) else {
        return (before != after).then(|| after.clone());
    };
    let changed = |key: &String| Some((key.clone(), difference(&before[key], &after[key])?));
    let patch: serde_json::Map<_, _> = old.keys().chain(new.keys()).filter_map(changed).collect();
    (!patch.is_empty()).then_some(Value::Object(patch))
}

/// Writes the status subresource if it differs, and returns whether it did.
pub async fn write<S: Spec>(
    objects: &Objects<Custom<S>>,
    object: &Custom<S>,
    status: &S::Status,
) -> anyhow::Result<bool> {
    let Some(patch) = difference(&json!(object.status), &json!(status)) else {
        return Ok(false);
    };
    objects
        .patch_subresource("status", object, json!({ "status": patch }))
        .await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_status_needs_no_patch() {
        let ready = [Condition::new("Ready", true, "Ready", "")];
        let mut stored = conditions(&[], &ready);
        let long_ago = Some(Time(Timestamp::UNIX_EPOCH));
        stored[0].last_transition_time = long_ago.clone();
        let again = json!({ "claim": null, "conditions": conditions(&stored, &ready) });
        assert_eq!(difference(&json!({ "conditions": stored }), &again), None);

        let failed = conditions(&stored, &[Condition::new("Ready", false, "Failed", "")]);
        assert_ne!(failed[0].last_transition_time, long_ago);
    }

    #[test]
    fn a_patch_removes_what_is_gone() {
        let before = json!({ "same": 1, "selector": { "a": "1", "b": "2" } });
        let after = json!({ "same": 1, "selector": { "b": "3" } });
        let patch = json!({ "selector": { "a": null, "b": "3" } });
        assert_eq!(difference(&before, &after), Some(patch));
    }
}

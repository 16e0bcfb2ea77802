//! Conditions, and writes that happen only on change.

use ashlar_kube::Objects;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use crate::resources::Custom;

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

/// The condition of a type in a status, or `null`.
pub fn find<'a>(status: &'a Value, type_: &str) -> &'a Value {
    let mut all = status["conditions"].as_array().into_iter().flatten();
    all.find(|condition| condition["type"] == type_)
        .unwrap_or(&Value::Null)
}

/// Conditions as JSON. Each keeps its time in `before` unless its truth has changed.
pub fn conditions(before: &Value, all: &[Condition]) -> Value {
    let one = |condition: &Condition| {
        let status = match condition.holds {
            Some(true) => "True",
            Some(false) => "False",
            None => "Unknown",
        };
        let old = find(before, condition.type_);
        let time = match old["status"] == status {
            true => old["lastTransitionTime"].clone(),
            false => json!(Time(Timestamp::now())),
        };
        json!({
            "type": condition.type_,
            "status": status,
            "reason": condition.reason,
            "message": condition.message,
            "lastTransitionTime": time,
        })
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
pub async fn write<K: Custom>(
    objects: &Objects<K>,
    object: &K,
    status: &Value,
) -> anyhow::Result<bool> {
    let Some(patch) = difference(object.status(), status) else {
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
        let mut stored = json!({ "conditions": conditions(&Value::Null, &ready) });
        stored["conditions"][0]["lastTransitionTime"] = json!("2020-01-01T00:00:00Z");
        let again = json!({ "claim": null, "conditions": conditions(&stored, &ready) });
        assert_eq!(difference(&stored, &again), None);

        let failed = conditions(&stored, &[Condition::new("Ready", false, "Failed", "")]);
        assert_ne!(failed[0]["lastTransitionTime"], "2020-01-01T00:00:00Z");
    }

    #[test]
    fn a_patch_removes_what_is_gone() {
        let before = json!({ "same": 1, "selector": { "a": "1", "b": "2" } });
        let after = json!({ "same": 1, "selector": { "b": "3" } });
        let patch = json!({ "selector": { "a": null, "b": "3" } });
        assert_eq!(difference(&before, &after), Some(patch));
    }
}

//! What a move stores in annotations, from which any later command continues it (Z1).

use ashlar_cli::unstable::error::{Context as _, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::json::{annotation, class, key, name, namespace, text};

/// On the old PersistentVolume during a move: the [`Record`].
pub const RECORD: &str = "ashlar.io/move";
/// On a PersistentVolume that is set to `Retain`: its [`Settings`].
pub const HELD: &str = "ashlar.io/move-settings";
/// On the PersistentVolume of a moved claim: the one that `--undo` returns to. It is empty after an undo.
pub const PREVIOUS: &str = "ashlar.io/moved-from";
/// On a claim, so that nobody creates another of its name before a volume waits for that.
pub const FINALIZER: &str = "ashlar.io/move";

/// The volume that gets the claim.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// With the name of the PersistentVolume.
    New(String),
    /// With the reason.
    Old(String),
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    /// A copy in a new volume. Its temporary claim and the mover are both called `name`.
    Copy {
        name: String,
        class: String,
        size_bytes: u64,
        /// Where the mover runs unless a pod uses the claim.
        node: Option<String>,
    },
    /// The PersistentVolume from before the last move.
    Kept(String),
}

#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct Record {
    /// The claim as it was last seen.
    pub claim: Value,
    pub target: Target,
    /// Written once. This is the commit point.
    pub outcome: Option<Outcome>,
    /// Whether the mover was known at that point to have accepted the new volume.
    #[serde(default)]
    pub is_accepted: bool,
}

impl Record {
    pub fn of(volume: &Value) -> Result<Option<Self>> {
        let parsed = annotation(volume, RECORD).map(serde_json::from_str);
        let doing = || format!("read the annotation {RECORD} of {}", name(volume));
        parsed.transpose().context(doing)
    }

    /// The merge patch that stores it.
    pub fn patch(&self) -> Value {
        json!({ "metadata": { "annotations": { RECORD: json!(self).to_string() } } })
    }

    /// `NAMESPACE/NAME` of the claim.
    pub fn key(&self) -> String {
        key(&self.claim)
    }

    /// `NAMESPACE/NAME` of the temporary claim and the mover.
    pub fn temporary(&self) -> Option<String> {
        match &self.target {
            Target::Copy { name, .. } => Some(format!("{}/{name}", namespace(&self.claim))),
            Target::Kept(_) => None,
        }
    }
}

/// The fields of a PersistentVolume that a move changes for a while.
#[derive(Serialize, Deserialize)]
pub struct Settings {
    pub policy: String,
    pub class: String,
}

impl Settings {
    /// What the volume had before any move.
    pub fn of(volume: &Value) -> Self {
        let held = annotation(volume, HELD).and_then(|text| serde_json::from_str(text).ok());
        held.unwrap_or_else(|| Self {
            policy: text(&volume["spec"]["persistentVolumeReclaimPolicy"]).to_owned(),
            class: class(volume).to_owned(),
        })
    }

    /// The merge patch after which a volume outlives its claim.
    pub fn hold(&self) -> Value {
        json!({
            "metadata": { "annotations": { HELD: json!(self).to_string() } },
            "spec": { "persistentVolumeReclaimPolicy": "Retain" },
        })
    }

    /// The merge patch that reverses [`Self::hold`].
    pub fn release(&self) -> Value {
        json!({
            "metadata": { "annotations": { HELD: null } },
            "spec": { "persistentVolumeReclaimPolicy": self.policy, "storageClassName": self.class },
        })
    }
}

//! One reading of the objects that a move depends on.
//!
//! Invariant: pods are listed after claims. So a view with a fenced claim has every pod that could
//! still mount it (Z2).

use std::collections::BTreeSet;

use ashlar_cli::unstable::error::Result;
use serde_json::Value;

use super::json::{claim_names, has_ended, key, name, namespace, text};
use crate::cluster::Cluster;

#[derive(Default, Clone)]
pub struct View {
    pub volumes: Vec<Value>,
    pub claims: Vec<Value>,
    pub pods: Vec<Value>,
}

impl View {
    /// Reads the claims and pods of some namespaces, or of all if none is given.
    pub fn read(cluster: &Cluster<'_>, namespaces: &BTreeSet<&str>) -> Result<Self> {
        let read = |kind: &[&str]| -> Result<Vec<Value>> {
            match namespaces.first().filter(|_| namespaces.len() == 1) {
                Some(only) => cluster.list_in(only, kind),
                None => cluster.list(kind),
            }
        };
        Ok(Self {
            volumes: cluster.list(&["persistentvolumes"])?,
            claims: read(&["persistentvolumeclaims", "--show-managed-fields"])?,
            pods: read(&["pods"])?,
        })
    }

    pub fn volume(&self, wanted: &str) -> Option<&Value> {
        self.volumes.iter().find(|volume| name(volume) == wanted)
    }

    /// `wanted` is `NAMESPACE/NAME`.
    pub fn claim(&self, wanted: &str) -> Option<&Value> {
        self.claims.iter().find(|claim| key(claim) == wanted)
    }

    pub fn pod(&self, wanted: &str) -> Option<&Value> {
        self.pods.iter().find(|pod| key(pod) == wanted)
    }

    pub fn volume_of(&self, claim: &Value) -> Option<&Value> {
        self.volume(text(&claim["spec"]["volumeName"]))
    }

    /// The pods that name a claim.
    pub fn consumers(&self, claim: &Value) -> Vec<&Value> {
        let names_it = |pod: &&Value| {
            namespace(pod) == namespace(claim) && claim_names(pod).any(|c| c == name(claim))
        };
        self.pods.iter().filter(names_it).collect()
    }

    /// The consumers that keep a claim from being deleted: those that have a node.
    pub fn holders(&self, claim: &Value) -> Vec<&Value> {
        let mut pods = self.consumers(claim);
        pods.retain(|pod| !text(&pod["spec"]["nodeName"]).is_empty());
        pods
    }

    /// The holders that may write to a claim.
    pub fn users(&self, claim: &Value) -> Vec<&Value> {
        let mut pods = self.holders(claim);
        pods.retain(|pod| !has_ended(pod) && !super::mover::is_mover(pod));
        pods
    }
}

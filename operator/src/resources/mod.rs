//! The custom resources that the operator reads.
//!
//! kube's `CustomResource` derive requires a spec in every object, and most of the CRDs do not.

mod kinds;
mod requests;
mod snapshots;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt::Debug;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::kinds::*;
pub use self::requests::*;
pub use self::snapshots::{VolumeSnapshot, VolumeSnapshotContent};

pub const API_VERSION: &str = "ashlar.io/v1alpha1";

/// A spec or a status.
pub trait Part:
    Serialize + DeserializeOwned + Clone + Default + Debug + Send + Sync + 'static
{
}

impl<T: Serialize + DeserializeOwned + Clone + Default + Debug + Send + Sync + 'static> Part for T {}

/// A spec, which also names its kind.
pub trait Spec: Part {
    const GROUP: &str = "ashlar.io";
    const VERSION: &str = "v1alpha1";
    const KIND: &str;
    const PLURAL: &str;
    type Scope;
    type Status: Part;
}

#[derive(Deserialize, Clone, Debug)]
#[serde(bound = "")]
pub struct Custom<S: Spec> {
    pub metadata: ObjectMeta,
    #[serde(default)]
    pub spec: S,
    pub status: Option<S::Status>,
}

impl<S: Spec> Custom<S> {
    /// The status, or an empty one.
    pub fn status(&self) -> Cow<'_, S::Status> {
        self.status.as_ref().map(Cow::Borrowed).unwrap_or_default()
    }
}

/// A status that names the generation of the spec that was carried out.
pub trait Observed {
    fn observed_generation(&self) -> Option<i64>;
}

impl<S: Spec<Status: Observed>> Custom<S> {
    /// Whether its spec has changed since the operator last carried it out.
    pub fn is_edited(&self) -> bool {
        self.status().observed_generation() != self.metadata.generation
    }
}

impl<S: Spec> kube::Resource for Custom<S> {
    type DynamicType = ();
    type Scope = S::Scope;

    fn kind((): &()) -> Cow<'_, str> {
        S::KIND.into()
    }
    fn group((): &()) -> Cow<'_, str> {
        S::GROUP.into()
    }
    fn version((): &()) -> Cow<'_, str> {
        S::VERSION.into()
    }
    fn plural((): &()) -> Cow<'_, str> {
        S::PLURAL.into()
    }
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// Whether Kubernetes accepts a name for an object (a DNS subdomain).
pub fn is_object_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        !label.is_empty() && label.bytes().all(is_plain) && label.trim_matches('-') == label
    };
    name.split('.').all(is_label)
}

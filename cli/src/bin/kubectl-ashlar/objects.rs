//! The optional fields of Kubernetes objects that the plugin reads. An absent name is empty.

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub fn name(object: &impl Metadata<Ty = ObjectMeta>) -> &str {
    object.metadata().name.as_deref().unwrap_or_default()
}

pub fn annotation<'a>(object: &'a impl Metadata<Ty = ObjectMeta>, key: &str) -> Option<&'a str> {
    Some(object.metadata().annotations.as_ref()?.get(key)?)
}

pub fn parameter<'a>(class: &'a StorageClass, key: &str) -> Option<&'a str> {
    Some(class.parameters.as_ref()?.get(key)?)
}

pub fn namespace(claim: &PersistentVolumeClaim) -> &str {
    claim.metadata.namespace.as_deref().unwrap_or_default()
}

pub fn class_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.storage_class_name.as_deref()
}

/// The name of the object that a claim is provisioned from.
pub fn source_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    Some(&claim.spec.as_ref()?.data_source.as_ref()?.name)
}

pub fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    let status = claim.status.as_ref();
    status.and_then(|status| status.phase.as_deref()) == Some("Bound")
}

/// Whether `claim`, a `NAMESPACE/NAME`, is `name` or in the namespace `name`.
pub fn is_named(claim: &str, name: &str) -> bool {
    claim == name || claim.split_once('/').is_some_and(|(of, _)| of == name)
}

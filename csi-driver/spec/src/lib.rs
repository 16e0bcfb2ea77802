//! Messages, clients and servers of CSI 1.13 and of csi-addons.
//!
//! This is a separate crate so that CSI clients need not compile the driver and its Kubernetes
//! dependencies.

pub mod addons;
mod generated;
mod redact;

use std::collections::HashSet;
use std::sync::LazyLock;

pub use generated::*;
use prost::Message as _;

/// The encoded `FileDescriptorSet` of csi.proto.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/csi-descriptors.bin"));

/// Whether any CSI or csi-addons service has a method of this name.
pub fn is_method(name: &str) -> bool {
    static METHODS: LazyLock<HashSet<String>> = LazyLock::new(|| {
        let addons: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/addons-descriptors.bin"));
        let sets = [DESCRIPTORS, addons]
            .map(|bytes| prost_types::FileDescriptorSet::decode(bytes).unwrap_or_default());
        let services = sets
            .into_iter()
            .flat_map(|set| set.file)
            .flat_map(|f| f.service);
        let methods = services.flat_map(|s| s.method);
        methods.filter_map(|m| m.name).collect()
    });
    METHODS.contains(name)
}

//! The controller's caches of Kubernetes objects. Each starts at its first use.

use std::fmt;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::VolumeAttachment;

use crate::kubernetes::{Cache, Kubernetes};

/// Clones share the caches.
#[derive(Clone, Default)]
pub(super) struct Caches {
    attachments: Arc<OnceLock<Cache<VolumeAttachment>>>,
    volumes: Arc<OnceLock<Cache<PersistentVolume>>>,
}

impl Caches {
    pub fn attachments(&self, kubernetes: &Kubernetes) -> &Cache<VolumeAttachment> {
        (self.attachments).get_or_init(|| Cache::watch(kubernetes.api.all(), "", |_| (), None))
    }

    pub fn volumes(&self, kubernetes: &Kubernetes) -> &Cache<PersistentVolume> {
        let trim = |volume: &mut PersistentVolume| volume.metadata.annotations = None;
        (self.volumes).get_or_init(|| Cache::watch(kubernetes.api.all(), "", trim, None))
    }
}

impl fmt::Debug for Caches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Caches")
    }
}

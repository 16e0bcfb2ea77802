//! DeleteVolume.
//!
//! Invariant: a volume stays while any PersistentVolume keeps it. A restore of Kubernetes objects
//! can give a volume a second one, and the request does not say which one it is for.

use ashlar_proto::ids::VolumeId;
use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::sync::Mutex;

use super::ControllerService;
use super::create::delete;
use super::stale::{handle, is_to_delete};
use crate::error::{Error, Result};
use crate::kubernetes::When as _;
use crate::kubernetes::objects::name_of;
use crate::params::{validate, volume_id};
use crate::rpc;

/// Lists of all objects of a kind take turns, because each can be large.
pub(super) static LISTING: Mutex<()> = Mutex::const_new(());

impl ControllerService {
    pub(super) async fn delete(
        &self,
        request: rpc::DeleteVolumeRequest,
    ) -> Result<rpc::DeleteVolumeResponse> {
        let id = validate::volume_id(&request.volume_id)?;
        // No volume has an id of another form.
        let Some(volume) = volume_id::parse(id) else {
            return Ok(rpc::DeleteVolumeResponse {});
        };
        let persistent = Box::pin(self.persistent_volumes(volume)).await?;
        if let Some(keeper) = persistent.iter().find(|other| !is_to_delete(other)) {
            let keeper = name_of(keeper);
            // The provisioner may repeat a request after its PersistentVolume is gone.
            if !persistent.iter().any(is_to_delete) {
                return Err(Error::Precondition(format!(
                    "volume {id} is kept, because the PersistentVolume {keeper} has it"
                )));
            }
            tracing::warn!(%volume, keeper, "kept a volume that has another PersistentVolume");
            return Ok(rpc::DeleteVolumeResponse {});
        }
        let metadata = self.metadata.clone();
        let doing = format!("delete volume {id}");
        let deletion = async move {
            delete(&metadata, &doing, volume.to_vec()).await?;
            tracing::info!(%volume, "volume deleted");
            Ok(rpc::DeleteVolumeResponse {})
        };
        self.locks.run(id, deletion).await
    }

    /// The PersistentVolumes of a volume, freshly read. There are none without a Kubernetes API.
    async fn persistent_volumes(&self, volume: VolumeId) -> Result<Vec<PersistentVolume>> {
        let Some(kubernetes) = &self.kubernetes else {
            return Ok(Vec::new());
        };
        let is_its =
            |other: &PersistentVolume| handle(other, &kubernetes.driver_name) == Some(volume);
        let api = kubernetes.api.all::<PersistentVolume>();
        let mut cached = self.caches.volumes(kubernetes).objects();
        cached.retain(|other| is_its(other));
        let mut found = Vec::new();
        // A cache that has seen the release knows every PersistentVolume from before it.
        if cached.iter().any(|other| is_to_delete(other)) {
            for name in cached.iter().map(|other| name_of(&**other)) {
                let fresh = api.get(name).await;
                found.extend(fresh.map_err(|e| e.when(format!("read PersistentVolume {name}")))?);
            }
        } else if self.metadata.volume(volume).await?.is_some() {
            let _turn = LISTING.lock().await;
            let all = api.with_labels("").await;
            found = all.map_err(|e| e.when("list the PersistentVolumes"))?;
        }
        found.retain(is_its);
        Ok(found)
    }
}

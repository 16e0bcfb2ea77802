//! NodePublishVolume and NodeUnpublishVolume: a pod's path to a staged volume.

use std::path::{Path, PathBuf};

use super::stage::{is_device_file, mounted_at};
use super::{Device, NodeService, Staging};
use crate::error::{Error, Result};
use crate::mounter::loop_device::{self, View};
use crate::mounter::share_layout;
use crate::mounter::{self, DeviceNumber, Mount, blocking};
use crate::params::validate;
use crate::params::validate::Mode;
use crate::rpc;

/// What a pod is given.
struct Publishing {
    staging: Staging,
    target: PathBuf,
    read_only: bool,
}

impl NodeService {
    pub(super) async fn publish(
        &self,
        request: rpc::NodePublishVolumeRequest,
    ) -> Result<rpc::NodePublishVolumeResponse> {
        validate::volume_id(&request.volume_id)?;
        let target = validate::path("target_path", &request.target_path)?.to_owned();
        let capability = request.volume_capability.as_ref();
        validate::capability("volume_capability", capability)?;
        if request.staging_target_path.is_empty() {
            return Err(Error::Precondition(
                "staging_target_path is missing: the volume must be staged first".to_owned(),
            ));
        }
        let path = validate::path("staging_target_path", &request.staging_target_path)?;
        let staging = Staging::parse(
            &request.volume_id,
            path,
            capability,
            &request.publish_context,
            &request.volume_context,
            request.secrets,
        )?;
        let publishing = Publishing {
            read_only: request.readonly || staging.read_only,
            staging,
            target,
        };
        let this = self.clone();
        let publish = async move {
            // Both also bring a staging mount back that vanished, or is from somewhere else.
            if let Some(address) = publishing.staging.share {
                let share = this.ensure_share(&publishing.staging, address).await?;
                blocking(move || publishing.mount(share.device, Path::new(""))).await?;
                return Ok(rpc::NodePublishVolumeResponse {});
            }
            let device = this.ensure_staged(&publishing.staging).await?;
            if publishing.staging.capability.is_block() {
                publishing.block(&device).await?;
                return Ok(rpc::NodePublishVolumeResponse {});
            }
            blocking(move || {
                let files = share_layout::files_below(&publishing.staging.path)?;
                publishing.mount(device.number, files)
            })
            .await?;
            Ok(rpc::NodePublishVolumeResponse {})
        };
        self.locks.run(&request.volume_id, publish).await
    }

    pub(super) async fn unpublish(
        &self,
        request: rpc::NodeUnpublishVolumeRequest,
    ) -> Result<rpc::NodeUnpublishVolumeResponse> {
        validate::volume_id(&request.volume_id)?;
        let target = validate::path("target_path", &request.target_path)?.to_owned();
        let unpublish = async move {
            unmount(&target).await?;
            blocking(move || mounter::remove_mount_point(&target)).await?;
            Ok(rpc::NodeUnpublishVolumeResponse {})
        };
        self.locks.run(&request.volume_id, unpublish).await
    }
}

/// Unmounts a target, and removes the read-only view that was published there. If the driver exits
/// in between, unstaging removes the view.
async fn unmount(target: &Path) -> Result<()> {
    let target = target.to_owned();
    let view = blocking(move || {
        // The path itself is not examined: that would block on an NFS server that is down.
        let mounts = mounter::mounts()?;
        let mut views = View::all()?.into_iter();
        let view = mounter::at(&mounts, &target)
            .and_then(|mount| views.find(|view| is_device_file(mount, &view.path)));
        mounter::unmount(&target)?;
        Ok(view)
    })
    .await?;
    match view {
        Some(view) if mounted_at(view.path.clone(), None).await?.is_none() => {
            loop_device::detach(&view.path).await
        }
        _ => Ok(()),
    }
}

impl Publishing {
    /// ReadWriteOncePod: one target per node, and the volume is on one node.
    fn check_single(&self, mounts: &[Mount], uses: impl Fn(&Mount) -> bool) -> Result<()> {
        if self.staging.capability.mode != Mode::PodWriter {
            return Ok(());
        }
        let other = mounts
            .iter()
            .find(|m| uses(m) && m.target != self.staging.path && m.target != self.target);
        match other {
            None => Ok(()),
            Some(mount) => Err(Error::Precondition(format!(
                "volume {} may be used by one pod only (SINGLE_NODE_SINGLE_WRITER), and is \
                 already published at {}",
                self.staging.id,
                mount.target.display()
            ))),
        }
    }

    /// Binds what lies below the staging path: all of it, or a directory of it.
    fn mount(&self, device: DeviceNumber, below: &Path) -> Result<()> {
        let mounts = mounter::mounts()?;
        let root = Path::new("/").join(below);
        let whole = |m: &Mount| m.device == device && m.root == root;
        self.check_single(&mounts, whole)?;
        if let Some(there) = mounter::at(&mounts, &self.target) {
            if there.device == device {
                return match (there.read_only, self.read_only_in_the_end(&mounts)) {
                    (true, false) => Err(Error::Exists(format!(
                        "volume {} is published at {} read-only; unpublish it there first",
                        self.staging.id,
                        self.target.display()
                    ))),
                    // An attempt before ended between the two steps of a read-only mount, and kubelet unpublishes nothing of it.
                    (false, true) => mounter::make_read_only(&self.target),
                    _ => Ok(()),
                };
            }
            // From a device that the volume had before.
            mounter::unmount(&self.target)?;
        }
        mounter::make_directory(&self.target)?;
        mounter::bind(&self.staging.path.join(below), &self.target, self.read_only)?;
        let verified = self.verify(&mounter::mounts()?, whole);
        if verified.is_err() {
            // Another pod of the volume may have put a link there at this moment: where it leads must not stay in sight.
            mounter::unmount(&self.target)?;
        }
        verified
    }

    /// Read-only also if the staging mount is.
    fn read_only_in_the_end(&self, mounts: &[Mount]) -> bool {
        let staged = mounter::at(mounts, &self.staging.path);
        self.read_only || staged.is_some_and(|m| m.read_only)
    }

    /// Binds the device's node, or that of a new read-only view if the pod must not write.
    async fn block(&self, device: &Device) -> Result<()> {
        // Kubelet then locks the device with a loop device of its own.
        loop_device::provide_nodes().await?;
        let needs_view = self.read_only && !device.attachment.read_only;
        let views = View::of(&device.path).await?;
        let mounts = blocking(mounter::mounts).await?;
        let is_view = |m: &Mount| views.iter().any(|view| is_device_file(m, &view.path));
        let is_ours = |m: &Mount| is_device_file(m, &device.path) || is_view(m);
        let kubelets = mapped_by_kubelet(&self.target);
        self.check_single(&mounts, |m| {
            is_ours(m) && kubelets.as_ref() != Some(&m.target)
        })?;
        match mounter::at(&mounts, &self.target) {
            Some(there) if is_ours(there) && is_view(there) == needs_view => return Ok(()),
            Some(there) if is_ours(there) => {
                return Err(Error::Exists(format!(
                    "volume {} is published at {} {}; unpublish it there first",
                    self.staging.id,
                    self.target.display(),
                    if needs_view {
                        "read-write"
                    } else {
                        "read-only"
                    },
                )));
            }
            Some(_) => unmount(&self.target).await?,
            None => {}
        }
        let target = self.target.clone();
        blocking(move || mounter::make_file(&target)).await?;
        // Each pod gets its own view, so that it never reads what an earlier pod left in the cache.
        let (source, number) = match needs_view {
            true => View::create(&device.path)
                .await
                .map(|v| (v.path, v.number))?,
            false => (device.path.clone(), device.number),
        };
        let target = self.target.clone();
        blocking(move || {
            mounter::bind(&source, &target, false)?;
            match mounter::device_number(&target)? == number {
                true => Ok(()),
                false => Err(Error::Internal(
                    "another device appeared at the target path",
                )),
            }
        })
        .await
    }

    /// Asks the kernel whether the target is what it is to be.
    fn verify(&self, mounts: &[Mount], is_ours: impl Fn(&Mount) -> bool) -> Result<()> {
        match mounter::at(mounts, &self.target) {
            Some(mount) if is_ours(mount) && (mount.read_only || !self.read_only) => Ok(()),
            _ => Err(Error::Internal(
                "the target path is not mounted as requested",
            )),
        }
    }
}

/// Where kubelet mounts the device file once more that it was given at `target`, for the same pod: `volumeDevices/VOLUME/dev/POD` beside
/// `volumeDevices/publish/VOLUME/POD`. It is there when kubelet was started again and repeats its request.
fn mapped_by_kubelet(target: &Path) -> Option<PathBuf> {
    let of_volume = target.parent()?;
    let published = of_volume.parent().filter(|p| p.ends_with("publish"))?;
    let mapped = published.parent()?.join(of_volume.file_name()?);
    Some(mapped.join("dev").join(target.file_name()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_pod_s_device_file_is_kubelet_s_own_mount() {
        let below = Path::new("/var/lib/kubelet/plugins/kubernetes.io/csi/volumeDevices");
        let mapped = mapped_by_kubelet(&below.join("publish/pvc-1/pod-1"));
        assert_eq!(mapped, Some(below.join("pvc-1/dev/pod-1")));
        assert_eq!(mapped_by_kubelet(Path::new("/pods/1/device")), None);
        assert_eq!(mapped_by_kubelet(Path::new("/device")), None);
    }
}

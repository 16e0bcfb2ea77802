//! Devices stacked on a volume for read-only use: views for raw block pods, and overlays for
//! journal replay.
//!
//! Invariants:
//! - They are found in sysfs in every call, and are removed before the device below them.
//! - None is removed while it is mounted: its number could be reused for another volume.

use std::path::{Path, PathBuf};

use ashlar_proto::ids::VolumeId;

use super::stage::mounted_at;
use super::{Device, NodeService, Staging};
use crate::error::{Error, Result};
use crate::luks::mapper;
use crate::mounter::loop_device::{self, View};
use crate::mounter::{self, overlay};

impl Device {
    /// The replay overlay of this device if there is one, else this device.
    pub(super) fn or_overlay(self) -> Result<(Self, bool)> {
        Ok(match mapper::find(&overlay_name(self.id, &self.path))? {
            None => (self, false),
            Some(overlay) => {
                let device = Self {
                    path: overlay.path,
                    number: overlay.number,
                    ..self
                };
                (device, true)
            }
        })
    }

    /// Creates the replay overlay of this device and returns it.
    pub(super) async fn add_overlay(self, staging: &Staging) -> Result<Self> {
        tracing::info!(volume = %staging.id, "replaying the journal into a temporary overlay");
        let name = overlay_name(self.id, &self.path);
        overlay::create(&name, &self.path, self.size_bytes, &staging.path).await?;
        match self.or_overlay()? {
            (overlay, true) => Ok(overlay),
            (_, false) => Err(Error::Internal(
                "the new overlay is missing; see the kernel's log",
            )),
        }
    }

    /// Whether `path` is a node of this device or of a read-only view of it. Blocks.
    pub(super) fn is_at(&self, path: &Path) -> Result<bool> {
        let Ok(number) = mounter::device_number(path) else {
            return Ok(false);
        };
        let is_view = |view: &View| view.number == number && view.is_of(&self.path);
        Ok(number == self.number || View::all()?.iter().any(is_view))
    }
}

impl NodeService {
    /// Removes the views and overlays of a volume. Fails if one is still mounted.
    pub(super) async fn remove_read_only_devices(&self, id: VolumeId) -> Result<()> {
        let mut devices: Vec<PathBuf> = self.device_path(id).await?.into_iter().collect();
        let device_id = self.attacher.device_id(id)?;
        devices.extend(mapper::for_pods(device_id)?.into_iter().map(|m| m.path));
        for device in &devices {
            for view in View::of(device).await? {
                require_unmounted(id, &view.path).await?;
                loop_device::detach(&view.path).await?;
            }
        }
        for found in mapper::with_prefix(&overlay_name(device_id, Path::new("")))? {
            require_unmounted(id, &found.path).await?;
            match devices
                .iter()
                .any(|d| overlay_name(device_id, d) == found.name)
            {
                true => overlay::remove(&found.name).await?,
                // Left from an earlier attachment. It must not block the current one.
                false => overlay::remove_after_use(&found.name).await?,
            }
        }
        Ok(())
    }
}

/// The overlay keeps `origin` open, so the name cannot come to mean another device.
fn overlay_name(id: VolumeId, origin: &Path) -> String {
    let origin = origin.file_name().unwrap_or_default();
    format!("ashlar-replay-{id}-{}", origin.display())
}

/// Fails if `device`, or its file system, is mounted anywhere.
pub(super) async fn require_unmounted(id: VolumeId, device: &Path) -> Result<()> {
    match mounted_at(device.to_owned(), None).await? {
        None => Ok(()),
        Some(user) => Err(Error::Precondition(format!(
            "volume {id} is still mounted at {}; unpublish it there first",
            user.display()
        ))),
    }
}

//! Devices that are held open while something is done with them.
//!
//! A volume can be taken from this node at any moment, and its device with it. The next volume that is attached gets that one's number: whoever
//! still formats or mounts the device would do so with another volume.
//!
//! Invariant: from when a volume is attached until its device is mounted, or given to a pod, it is open here, and the kernel gives its number to no other.

use std::fs::File;
use std::path::Path;

use ashlar_proto::ids::VolumeId;
use nbd_client::node::device;
use tokio::runtime::Handle;

use crate::error::{Error, Result};
use crate::mounter::blocking;

/// An open device.
#[derive(Debug)]
pub(super) struct Held(Option<File>);

impl Held {
    /// Holds what is open.
    pub fn new(file: File) -> Self {
        Self(Some(file))
    }

    /// Holds the device of a volume, if it still is that.
    pub async fn device(path: &Path, volume: VolumeId, device_id: VolumeId) -> Result<Self> {
        let path = path.to_owned();
        let opening = blocking(move || {
            let opened = device::open(&path, &device_id.to_string());
            opened.map_err(|e| Error::system(format!("open {}", path.display()), e))
        });
        let lost = || {
            let why = format!(
                "volume {volume} was fenced on this node immediately after it was attached"
            );
            Error::Precondition(why)
        };
        opening.await?.map(Self::new).ok_or_else(lost)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let file = self.0.take();
        // Its last user waits until what is left to be written is: others must not wait with him.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

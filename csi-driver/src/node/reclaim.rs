//! NodeReclaimSpace of csi-addons: trims the free space of a mounted file system.

use std::path::Path;

use super::{NodeService, known_id, rwx};
use crate::error::{Error, Result};
use crate::mounter::{self, blocking, filesystem};

impl NodeService {
    /// `paths` only identify an NFS mount. Any other mount is found by the volume's device.
    pub(crate) async fn reclaim_space(&self, volume_id: &str, paths: &[String]) -> Result<()> {
        let id = known_id(volume_id)?;
        for path in paths.iter().filter(|path| !path.is_empty()) {
            // The NFS server mounts with `discard`.
            if rwx::mount::mounted(Path::new(path)).await?.is_some() {
                return Ok(());
            }
        }
        let this = self.clone();
        // Under the lock, so that the mount cannot go and expose the node's own file system.
        let trim = async move {
            let absent = || Error::NotFound(format!("volume {id} is not attached to this node"));
            let number = this.device(id).await?.ok_or_else(absent)?.number;
            let mounts = blocking(mounter::mounts).await?;
            // Only its user knows which blocks of a raw block volume are free.
            match mounts
                .iter()
                .find(|m| m.device == number && !m.read_only && m.target.is_dir())
            {
                Some(mount) => filesystem::trim(&mount.target).await,
                None => Ok(()),
            }
        };
        self.locks.run(volume_id, trim).await
    }
}

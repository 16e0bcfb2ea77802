//! The local mount that an NFS server pod exports.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ashlar_proto::ids::VolumeId;
use tonic::Code;

use crate::error::{Error, Result};
use crate::luks::{self, Secrets, mapper};
use crate::mounter::{self, blocking, filesystem};
use crate::node::encrypt::take_away;
use crate::node::stage::grow;
use crate::node::{NodeService, Staging};
use crate::params::storage_class::{Encryption, FsType, VolumeContext, context_of_labels};
use crate::params::validate::{Access, Capability, Mode};

/// Blocks of deleted files go back to the disks: clients cannot trim. And the server, which is root, follows no link that pods made: clients
/// follow them by themselves.
const MOUNT_FLAGS: [&str; 2] = ["discard", "nosymfollow"];
/// The kernel takes the decrypted device of an unmounted file system away by itself, a moment later.
const FREE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two looks.
const FREE_PAUSE: Duration = Duration::from_millis(50);

/// A volume that is mounted for its share's server.
#[derive(Clone, Debug)]
pub struct Served {
    /// Its device.
    pub device: PathBuf,
    /// What is on it.
    pub fs: FsType,
    /// Where it is mounted.
    pub path: PathBuf,
    /// The mapper's name, if it is encrypted.
    mapper: Option<String>,
}

impl NodeService {
    /// Attaches a volume to this node alone and mounts it at a path, as large as it is; a new one is formatted. `keys` is a directory with the
    /// secret of an encrypted one.
    ///
    /// # Errors
    /// As for staging. `UNAVAILABLE` and `ABORTED` may pass.
    pub async fn mount_for_server(
        &self,
        id: VolumeId,
        path: &Path,
        fs_type: Option<FsType>,
        keys: Option<&Path>,
    ) -> Result<Served> {
        let volume = self.metadata.require(&id.to_string()).await?;
        let mut context = VolumeContext::parse(&context_of_labels(&volume.labels))?;
        let secrets = match keys.map(Path::to_owned) {
            Some(keys) => {
                // One that was restored from a backup does not know it of itself.
                let restored = Encryption { discard: false };
                context.encryption = context.encryption.or(Some(restored));
                blocking(move || Secrets::of_directory(&keys)).await?
            }
            None if context.encryption.is_some() => {
                return Err(Error::Precondition(format!(
                    "volume {id} is encrypted, but its NFS server has no keys (--keys)"
                )));
            }
            None => Secrets::default(),
        };
        let staging = Staging {
            id,
            path: path.to_owned(),
            capability: Capability {
                access: Access::Mount {
                    fs_type,
                    flags: MOUNT_FLAGS.map(str::to_owned).to_vec(),
                },
                mode: Mode::NodeWriter,
            },
            read_only: false,
            context,
            secrets,
            share: None,
            serves: true,
        };
        let device = self.ensure_staged(&staging).await?;
        grow(&staging, &device).await?;
        let mounts = blocking(mounter::mounts).await?;
        let name = mounter::at(&mounts, path).map_or("", |m| m.fs_type.as_str());
        let fs = FsType::parse("file system", name)?;
        Ok(Served {
            device: device.path,
            fs: fs.ok_or(Error::Internal(
                "the volume is not mounted at the expected path",
            ))?,
            path: path.to_owned(),
            mapper: device.mapper,
        })
    }

    /// Makes a served volume's device as large as the volume, and its file system as large as the device; the size.
    pub async fn grow_for_server(&self, id: VolumeId, served: &Served) -> Result<u64> {
        let size = self.attacher.resize(id).await?.size_bytes;
        if let Some(mapper) = &served.mapper {
            luks::resize(mapper).await?;
        }
        filesystem::grow(served.fs, &served.device, &served.path).await?;
        Ok(size)
    }

    /// Gives a volume back whose file system is unmounted. Not attached: OK.
    pub async fn detach_for_server(&self, id: VolumeId) -> Result<()> {
        let begun = Instant::now();
        loop {
            // Where it is still in use, so is the device below, which cannot be detached then.
            let _ = self.close_for_server(id).await;
            let detached = self.attacher.detach(id).await;
            let is_used = |e: &Error| e.code() == Code::FailedPrecondition;
            if !detached.as_ref().is_err_and(is_used) || begun.elapsed() > FREE_TIMEOUT {
                return detached;
            }
            tokio::time::sleep(FREE_PAUSE).await;
        }
    }

    /// Takes the decrypted device away of a server that is told to end while it opens the volume: the kernel does not know yet that it is to do so.
    async fn close_for_server(&self, id: VolumeId) -> Result<()> {
        match self.device_path(id).await? {
            Some(device) => {
                let name = mapper::name_for_server(self.attacher.device_id(id)?, &device);
                take_away(id, &name).await
            }
            None => Ok(()),
        }
    }

    /// Takes the device of a volume away that may be another node's by now, also from a mounted file system: what hangs on it fails.
    pub async fn give_up_for_server(&self, id: VolumeId) -> Result<()> {
        self.attacher.give_up(id).await
    }

    /// Where the device of a volume is, if there is one yet.
    pub async fn device_path(&self, id: VolumeId) -> Result<Option<PathBuf>> {
        let found = self.attacher.find(id).await?;
        let device = found.map(|attachment| attachment.device);
        Ok(device.filter(|d| !d.is_empty()).map(PathBuf::from))
    }

    /// Whether another node has taken a volume over.
    pub async fn is_fenced(&self, id: VolumeId) -> Result<bool> {
        let found = self.attacher.find(id).await?;
        Ok(found.as_ref().is_some_and(crate::node::is_fenced))
    }
}

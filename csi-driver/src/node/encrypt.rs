//! The decrypted device between a volume's device and what is done with it.
//!
//! Invariants:
//! - An encrypted volume gets a LUKS header under the same conditions under which another one gets a file system (`node/format.rs`): the
//!   backend says that no block holds data, or a format by us was begun and never finished. A wrong or missing key changes nothing.
//! - Metadata learns `FORMATTING` before the header is written. A volume to be mounted stays so until its file system is made: header and
//!   file system are one format, begun again from the start after a crash. A raw block volume is `FORMATTED` before pods see it.
//! - Of nodes that share a raw block volume one makes the header ([`may_encrypt`]): over a second one the data of the first would be lost. None
//!   of them changes its keys when it stages the volume; `rotate-key` does.
//! - A mapper is used only if it lies over the device that the volume has now; another one goes with its last user, who can do nothing
//!   with it, and is in nobody's way until then.
//! - The kernel takes the mapper of a share's server away with its last user: a server that is killed leaves no key behind, but in the moment before
//!   the kernel is told. That user may be nfsd, which outlives the server; so the next one has a mapper of its own (`luks::mapper`).

use std::fs::File;
use std::sync::Arc;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;

use super::format::LUKS;
use super::held::Held;
use super::read_only::require_unmounted;
use super::{Device, NodeService, Staging};
use crate::error::{Error, Result};
use crate::luks::{self, Activation, Keys, mapper};
use crate::metrics::step;
use crate::mounter::blocking;
use crate::mounter::filesystem::{self, Found};

/// What metadata are told of a raw block volume.
const FORMAT: &str = "luks2";

/// What is to be done with the device of an encrypted volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Plan {
    /// It has a header.
    Open,
    /// It is to get one.
    Encrypt,
}

/// Decides; `why not` is a text for an operator.
fn plan(
    found: &Found,
    has_data: Option<bool>,
    state: pb::FormatState,
    read_only: bool,
) -> std::result::Result<Plan, &'static str> {
    match (state, found) {
        // Whatever is there was never used.
        (pb::FormatState::Formatting, _) => {}
        (_, Found::Other(what)) if what == LUKS => return Ok(Plan::Open),
        (_, Found::FileSystem(_) | Found::Other(_)) => {
            return Err(
                "encryption was requested, but it contains unencrypted data and was left \
                 unchanged; use it without encryption, or copy its files to a new volume",
            );
        }
        (pb::FormatState::Formatted, Found::Nothing) => {
            return Err(
                "it was formatted, but no LUKS header was found: the header is corrupt or was \
                 overwritten, so the data cannot be decrypted. If retries fail too, restore the \
                 volume from a snapshot or a backup",
            );
        }
        (_, Found::Nothing) => match has_data {
            Some(false) => {}
            Some(true) => {
                return Err(
                    "it contains data but no LUKS header; refusing to format it (use another \
                     volume)",
                );
            }
            None => {
                return Err(
                    "nbd-client did not report whether it contains data; refusing to format it",
                );
            }
        },
    }
    match read_only {
        true => Err("it is empty and read-only access was requested; refusing to format it"),
        false => Ok(Plan::Encrypt),
    }
}

/// Whether this node may make a volume's header. Of those that share the volume who came first may: nobody else is that as long as it is
/// among them (docs/internals/multi-attach.md, W1).
fn may_encrypt(volume: &pb::Volume, is_shared: bool, client: &[u8]) -> bool {
    let first = volume.sharing.as_ref().and_then(|s| s.sharers.first());
    !is_shared || first.is_some_and(|sharer| sharer.client_id == client)
}

impl NodeService {
    /// The decrypted device over a volume's device. If the volume was new, `volume` says afterwards that its format is under way, or
    /// done if it is a raw block volume.
    pub(super) async fn decrypt(
        &self,
        staging: &Staging,
        volume: &mut pb::Volume,
        device: Device,
    ) -> Result<Device> {
        let state = volume
            .format
            .as_ref()
            .map_or(pb::FormatState::Unspecified, pb::VolumeFormat::state);
        let name = if staging.serves {
            // One of this name may be on its way out.
            let name = mapper::name_for_server(device.id, &device.path);
            take_away(staging.id, &name).await?;
            name
        } else {
            let mut there = mapper::for_pods(device.id)?.into_iter();
            let there = there.find(|m| m.is_over(device.number));
            if let Some(there) = there.filter(|_| state != pb::FormatState::Formatting) {
                return grown(device, there).await;
            }
            self.close(staging.id).await?;
            mapper::name_for_pods(device.id, &device.path)?
        };
        let found = step("probe", filesystem::probe(&device.path)).await?;
        let has_data = device.attachment.has_data;
        let plan = plan(&found, has_data, state, staging.read_only).map_err(|why| {
            tracing::error!(volume = %staging.id, name = volume.name, ?found, ?has_data, why, "refusing to stage the volume");
            Error::Precondition(format!("volume {} ({}): {why}", staging.id, volume.name))
        })?;
        let keys = Keys::parse(&staging.secrets)?;
        if plan == Plan::Encrypt {
            let client = &device.attachment.client_id;
            if !may_encrypt(volume, staging.is_shared(), client) {
                // The next attempt finds the header that another node is making.
                return Err(Error::Busy(format!("volume {}", staging.id)));
            }
            volume.format = Some(self.encrypt(staging, &device, &keys).await?);
        }
        self.unlock(staging, device, name, &keys).await
    }

    /// Makes a header; the volume's format then.
    async fn encrypt(
        &self,
        staging: &Staging,
        device: &Device,
        keys: &Keys,
    ) -> Result<pb::VolumeFormat> {
        tracing::info!(volume = %staging.id, device = %device.path.display(), "encrypting");
        let (fs, end) = match staging.capability.is_block() {
            true => (FORMAT, pb::FormatState::Formatted),
            false => (
                staging.fs().unwrap_or_default().name(),
                pb::FormatState::Formatting,
            ),
        };
        self.set_format(staging, fs, pb::FormatState::Formatting)
            .await?;
        step("encrypt", luks::format(&device.path, keys)).await?;
        if end == pb::FormatState::Formatted {
            self.set_format(staging, fs, end).await?;
        }
        Ok(pb::VolumeFormat {
            state: end.into(),
            fs_type: fs.to_owned(),
        })
    }

    async fn unlock(
        &self,
        staging: &Staging,
        device: Device,
        name: String,
        keys: &Keys,
    ) -> Result<Device> {
        let activation = Activation {
            name,
            read_only: staging.read_only,
            discard: staging.context.encryption.is_some_and(|e| e.discard),
        };
        let unlocked = step("unlock", luks::activate(&device.path, keys, &activation)).await?;
        let there = mapper::find(&activation.name)?.filter(|m| m.is_over(device.number));
        let there = there.ok_or(Error::Internal(
            "the decrypted device is missing; see the kernel log",
        ))?;
        let open = match staging.serves {
            true => Some(leave_to_users(&there).await?),
            false => None,
        };
        tracing::info!(volume = %staging.id, mapper = %there.path.display(), "volume unlocked");
        if !unlocked.current && !staging.read_only && !staging.is_shared() {
            // The volume can be used as it is; the next staging, or `rotate-key`, tries again.
            match luks::rotate_alone(&device.path, keys).await {
                Ok(_) => {
                    tracing::info!(volume = %staging.id, "volume key rotated to the secret's current key")
                }
                Err(error) => {
                    tracing::warn!(volume = %staging.id, %error, "key rotation failed; the volume still has a previous key")
                }
            }
        }
        Ok(Device {
            _open: open,
            ..device.under(there)
        })
    }

    /// Removes the devices that were stacked on a volume for pods. Those over an earlier
    /// attachment are removed on their last close.
    pub(super) async fn close(&self, id: VolumeId) -> Result<()> {
        self.remove_read_only_devices(id).await?;
        for there in mapper::for_pods(self.attacher.device_id(id)?)? {
            let current = self.device(id).await?.and_then(|device| device.mapper);
            if current.as_ref() == Some(&there.name) {
                take_away(id, &there.name).await?;
                continue;
            }
            require_unmounted(id, &there.path).await?;
            tracing::warn!(volume = %id, mapper = there.name, "found a stale dm-crypt mapping; it will be removed when its last user closes it");
            luks::close_after_use(&there.name).await?;
        }
        Ok(())
    }
}

/// Takes a volume's mapper away, if there is one of this name.
pub(super) async fn take_away(id: VolumeId, name: &str) -> Result<()> {
    let Some(there) = mapper::find(name)? else {
        return Ok(());
    };
    require_unmounted(id, &there.path).await?;
    luks::close(name).await
}

/// Opens a mapper, and has the kernel take it away with its last user. Until a file system is mounted that is who has the answer.
async fn leave_to_users(mapper: &mapper::Mapper) -> Result<Arc<Held>> {
    let path = mapper.path.clone();
    let opening = blocking(move || {
        File::open(&path).map_err(|e| Error::system(format!("open {}", path.display()), e))
    });
    let open = Held::new(opening.await?);
    luks::close_after_use(&mapper.name).await?;
    Ok(Arc::new(open))
}

/// The mapper that is there, as large as its device.
async fn grown(device: Device, there: mapper::Mapper) -> Result<Device> {
    if there.size_bytes + luks::HEADER_BYTES >= device.size_bytes {
        return Ok(device.under(there));
    }
    luks::resize(&there.name).await?;
    let there = mapper::find(&there.name)?;
    let there = there.ok_or(Error::Internal("the decrypted device vanished"))?;
    Ok(device.under(there))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: pb::FormatState = pb::FormatState::Unspecified;
    const BEGUN: pb::FormatState = pb::FormatState::Formatting;
    const DONE: pb::FormatState = pb::FormatState::Formatted;

    #[test]
    fn only_a_volume_without_data_or_with_an_unfinished_format_is_encrypted() {
        let luks = Found::Other(LUKS.into());
        let ext4 = Found::FileSystem("ext4".into());
        assert_eq!(
            plan(&Found::Nothing, Some(false), NEW, false),
            Ok(Plan::Encrypt)
        );
        for found in [&Found::Nothing, &luks, &ext4] {
            assert_eq!(plan(found, Some(true), BEGUN, false), Ok(Plan::Encrypt));
            assert!(plan(found, Some(true), BEGUN, true).is_err());
        }
        for has_data in [Some(true), Some(false), None] {
            assert!(plan(&Found::Nothing, has_data, DONE, false).is_err());
            for state in [NEW, DONE] {
                assert_eq!(plan(&luks, has_data, state, false), Ok(Plan::Open));
                assert_eq!(plan(&luks, has_data, state, true), Ok(Plan::Open));
                assert!(plan(&ext4, has_data, state, false).is_err());
                assert!(plan(&Found::Other("gpt".into()), has_data, state, false).is_err());
            }
        }
        for has_data in [Some(true), None] {
            assert!(plan(&Found::Nothing, has_data, NEW, false).is_err());
        }
        assert!(plan(&Found::Nothing, Some(false), NEW, true).is_err());
    }

    #[test]
    fn of_nodes_that_share_a_volume_only_the_first_one_encrypts_it() {
        let sharer = |client: u8| pb::Sharer {
            client_id: vec![client; 16],
            ..Default::default()
        };
        let volume = pb::Volume {
            sharing: Some(pb::Sharing {
                sharers: vec![sharer(1), sharer(2)],
                ..Default::default()
            }),
            ..Default::default()
        };
        assert!(may_encrypt(&volume, true, &[1; 16]));
        assert!(!may_encrypt(&volume, true, &[2; 16]));
        let alone = pb::Volume::default();
        assert!(!may_encrypt(&alone, true, &[1; 16]), "it was put out");
        assert!(may_encrypt(&alone, false, &[1; 16]));
    }
}

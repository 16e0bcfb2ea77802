//! Whether a device is formatted, mounted as it is, or refused.
//!
//! Invariants (a device that was taken for empty by mistake is the classic way to lose replicated data):
//! - A device is formatted only when the *backend* says that no block of the volume holds data, or that a format by
//!   us was begun, never finished, and so never mounted. What a read of the device shows is never enough.
//! - Metadata learns `FORMATTING` before the first byte is written and `FORMATTED` before the first mount.
//! - Whatever does not fit together is refused, loudly, and nothing is written.
//! - Pods do not write to the bare device of a volume whose format is to be done again.

use ashlar_platform::os::random::request_id;
use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::settings::RESTORED_FROM;

use super::{Device, NodeService, Staging};
use crate::error::{Error, Result};
use crate::metrics::step;
use crate::mounter::filesystem::{self, Found};
use crate::mounter::mkfs::Content;
use crate::params::storage_class::FsType;

/// How blkid calls an encrypted device.
pub(super) const LUKS: &str = "crypto_LUKS";

/// What is to be done with a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// It has this file system: mount it.
    Mount(FsType),
    /// Make this one; `again`: over the remains of one that was not finished.
    Format {
        /// Which.
        fs: FsType,
        /// Whether remains may be there.
        again: bool,
    },
}

/// What the caller wants.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    /// None: whatever is there, else the default.
    pub fs: Option<FsType>,
    /// Whether nothing may be written.
    pub read_only: bool,
}

/// Whether a volume is a clone or a restore that keeps its source's file system, whichever its class names.
pub(super) fn inherits_file_system(volume: &pb::Volume) -> bool {
    let is_clone = !volume.source_snapshot_id.is_empty() || !volume.source_volume_id.is_empty();
    let state = volume.format.as_ref().map(pb::VolumeFormat::state);
    let is_restored = [SOURCE_LABEL, RESTORED_FROM]
        .iter()
        .any(|l| volume.labels.contains_key(*l));
    (is_clone || is_restored) && state != Some(pb::FormatState::Formatting)
}

/// Decides; `why not` is a text for an operator.
pub(super) fn plan(
    found: &Found,
    has_data: Option<bool>,
    format: Option<&pb::VolumeFormat>,
    wanted: Wanted,
) -> std::result::Result<Plan, String> {
    let state = format.map_or(pb::FormatState::Unspecified, pb::VolumeFormat::state);
    let fs_new = wanted.fs.unwrap_or_default();
    // A format that was begun and never finished was never mounted: whatever is there is ours, and worthless.
    if state == pb::FormatState::Formatting {
        return match wanted.read_only {
            false => Ok(Plan::Format {
                fs: fs_new,
                again: true,
            }),
            true => Err("formatting never finished, and read-only access was requested".to_owned()),
        };
    }
    match found {
        Found::FileSystem(name) => {
            let Ok(Some(there)) = FsType::parse("file system", name) else {
                return Err(format!(
                    "it contains {name}, but only ext4 and xfs are supported; it was left \
                     unchanged"
                ));
            };
            if wanted.fs.is_some_and(|w| w != there) {
                return Err(format!(
                    "it contains {there}, but {fs_new} was requested; it was left unchanged \
                     (request {there}, or use another volume)"
                ));
            }
            Ok(Plan::Mount(there))
        }
        Found::Other(what) if what == LUKS => Err(
            "it is encrypted (LUKS), but encryption was not requested; it was left unchanged \
             (its PersistentVolume needs the volume attribute encryption: luks2, and a \
             nodeStageSecretRef)"
                .to_owned(),
        ),
        Found::Other(what) => Err(format!(
            "it contains {what}, not a mountable file system; it was left unchanged (use it \
             as a raw block volume)"
        )),
        Found::Nothing if state == pb::FormatState::Formatted => Err(
            "it was formatted, but no file system was found: it is corrupt or was \
             overwritten. If retries fail too, restore it, or repair it manually"
                .to_owned(),
        ),
        Found::Nothing => match (has_data, wanted.read_only) {
            (Some(false), false) => Ok(Plan::Format {
                fs: fs_new,
                again: false,
            }),
            (Some(false), true) => Err(
                "it is empty and read-only access was requested; refusing to format it".to_owned(),
            ),
            (Some(true), _) => Err(
                "it contains data but no recognized file system; refusing to format it (use \
                 it as a raw block volume, or use another volume)"
                    .to_owned(),
            ),
            (None, _) => Err(
                "nbd-client did not report whether it contains data; refusing to format it"
                    .to_owned(),
            ),
        },
    }
}

impl NodeService {
    /// Sees to it that a device has a file system that may be mounted; which.
    pub(super) async fn prepare(
        &self,
        staging: &Staging,
        volume: &pb::Volume,
        device: &Device,
        wanted: Wanted,
    ) -> Result<FsType> {
        let found = step("probe", filesystem::probe(&device.path)).await?;
        let has_data = device.attachment.has_data;
        let wanted = match found {
            Found::FileSystem(_) if inherits_file_system(volume) => Wanted { fs: None, ..wanted },
            _ => wanted,
        };
        let plan = plan(&found, has_data, volume.format.as_ref(), wanted).map_err(|why| {
            tracing::error!(volume = %staging.id, name = volume.name, ?found, ?has_data, why, "refusing to stage the volume");
            Error::Precondition(format!("volume {} ({}): {why}", staging.id, volume.name))
        })?;
        match plan {
            Plan::Mount(fs) => {
                if !wanted.read_only {
                    step("check", filesystem::check(fs, &device.path)).await?;
                }
                Ok(fs)
            }
            Plan::Format { fs, again } => {
                self.format(staging, device, fs, again).await?;
                Ok(fs)
            }
        }
    }

    /// Refuses to give the device of a half formatted volume to pods: what they wrote would be taken for the remains of the format. An
    /// encrypted volume gets a header of its own before.
    pub(super) async fn check_bare(&self, staging: &Staging) -> Result<()> {
        let is_bare = staging.capability.is_block() && staging.context.encryption.is_none();
        if !is_bare || staging.read_only {
            return Ok(());
        }
        let volume = self.metadata.require(&staging.id.to_string()).await?;
        let state = volume.format.as_ref().map(pb::VolumeFormat::state);
        match state {
            Some(pb::FormatState::Formatting) => Err(Error::Precondition(format!(
                "volume {} ({}): formatting never finished and will be repeated at the next \
                 mount, which would destroy data written to the raw device; mount it once, or \
                 use another volume",
                staging.id, volume.name
            ))),
            _ => Ok(()),
        }
    }

    async fn format(
        &self,
        staging: &Staging,
        device: &Device,
        fs: FsType,
        again: bool,
    ) -> Result<()> {
        tracing::info!(volume = %staging.id, device = %device.path.display(), %fs, again, "formatting");
        self.set_format(staging, fs.name(), pb::FormatState::Formatting)
            .await?;
        let options = &staging.context.mkfs_options;
        let content = match (again, &device.mapper) {
            (true, _) => Content::Remains,
            // Unwritten blocks decrypt to noise.
            (false, Some(_)) => Content::Unwritten,
            (false, None) => Content::Zeroes,
        };
        let making = filesystem::make_over(content, fs, &device.path, options);
        step("format", making).await?;
        self.set_format(staging, fs.name(), pb::FormatState::Formatted)
            .await
    }

    /// Tells metadata what is on a volume, or will be.
    pub(super) async fn set_format(
        &self,
        staging: &Staging,
        fs: &str,
        state: pb::FormatState,
    ) -> Result<()> {
        let request = pb::SetVolumeFormatRequest {
            request_id: request_id(),
            volume_id: staging.id.to_vec(),
            format: Some(pb::VolumeFormat {
                state: state.into(),
                fs_type: fs.to_owned(),
            }),
        };
        self.metadata
            .ask("record the volume's format", request, async |mut c, q| {
                c.set_volume_format(q).await
            })
            .await?;
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn format(state: pb::FormatState) -> pb::VolumeFormat {
        pb::VolumeFormat {
            state: state.into(),
            fs_type: "ext4".into(),
        }
    }

    fn wanted(fs: Option<FsType>) -> Wanted {
        Wanted {
            fs,
            read_only: false,
        }
    }

    const READ_ONLY: Wanted = Wanted {
        fs: None,
        read_only: true,
    };

    fn fs(name: &str) -> Found {
        Found::FileSystem(name.into())
    }

    #[test]
    fn a_restore_keeps_its_file_system() {
        let labelled = |label: &str| pb::Volume {
            labels: [(label.to_owned(), "backup".to_owned())].into(),
            ..pb::Volume::default()
        };
        let inherits = [SOURCE_LABEL, RESTORED_FROM, "team"].map(labelled);
        assert_eq!(
            inherits.map(|v| inherits_file_system(&v)),
            [true, true, false]
        );
    }

    #[test]
    fn only_a_volume_without_data_is_formatted() {
        let new = |fs| Ok(Plan::Format { fs, again: false });
        let any = wanted(None);
        assert_eq!(
            plan(&Found::Nothing, Some(false), None, any),
            new(FsType::Ext4)
        );
        let xfs = wanted(Some(FsType::Xfs));
        assert_eq!(
            plan(&Found::Nothing, Some(false), None, xfs),
            new(FsType::Xfs)
        );
        for has_data in [Some(true), None] {
            assert!(plan(&Found::Nothing, has_data, None, any).is_err());
        }
        assert!(plan(&Found::Nothing, Some(false), None, READ_ONLY).is_err());
        for found in [Found::Other("gpt".into()), fs("ntfs"), fs("btrfs")] {
            for has_data in [Some(true), Some(false), None] {
                assert!(plan(&found, has_data, None, any).is_err(), "{found:?}");
            }
        }
    }

    #[test]
    fn an_unfinished_format_is_done_again_and_a_finished_one_never() {
        let begun = format(pb::FormatState::Formatting);
        let any = wanted(None);
        for found in [Found::Nothing, fs("ext4"), Found::Other("half".into())] {
            let again = Plan::Format {
                fs: FsType::Ext4,
                again: true,
            };
            assert_eq!(plan(&found, Some(true), Some(&begun), any), Ok(again));
        }
        assert!(plan(&Found::Nothing, Some(true), Some(&begun), READ_ONLY).is_err());
        let done = format(pb::FormatState::Formatted);
        for has_data in [Some(false), Some(true), None] {
            let why = plan(&Found::Nothing, has_data, Some(&done), any).unwrap_err();
            assert!(why.contains("was formatted"), "{why}");
        }
    }

    #[test]
    fn what_is_there_is_mounted_unless_something_else_is_asked_for() {
        let any = wanted(None);
        assert_eq!(
            plan(&fs("xfs"), Some(true), None, any),
            Ok(Plan::Mount(FsType::Xfs))
        );
        assert_eq!(
            plan(&fs("ext4"), None, None, READ_ONLY),
            Ok(Plan::Mount(FsType::Ext4))
        );
        let why = plan(&fs("xfs"), Some(true), None, wanted(Some(FsType::Ext4))).unwrap_err();
        assert!(why.contains("xfs") && why.contains("ext4"), "{why}");
    }
}

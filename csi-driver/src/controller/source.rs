//! What a volume is made from: a snapshot, a backup or another volume (CSI: VolumeContentSource).
//!
//! Invariants: a source that is not there is NOT_FOUND; a size below the source's is OUT_OF_RANGE; a volume that was made from
//! something else is not what was asked for, also when the source is gone.

use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::ids::{SnapshotId, VolumeId};
use ashlar_proto::labels::{CLAIM_REQUEST, requested_bytes};
use ashlar_proto::rpc::metadata as pb;
use pb::create_volume_request::Source as Asked;

use super::backups::Backup;
use crate::clients::metadata::Metadata;
use crate::controller::snapshot_common;
use crate::error::{Error, Result};
use crate::params::storage_class::is_encrypted;
use crate::params::validate::{self, Range};
use crate::params::volume_id;
use crate::rpc;
use crate::rpc::volume_content_source::{SnapshotSource, Type, VolumeSource};

/// A source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// A snapshot.
    Snapshot(SnapshotId),
    /// A volume as it is.
    Volume(VolumeId),
}

impl Source {
    /// Reads a source; `None` if the volume is to be empty.
    pub(super) fn parse(source: Option<&rpc::VolumeContentSource>) -> Result<Option<Self>> {
        const FIELD: &str = "volume_content_source";
        let Some(source) = source else {
            return Ok(None);
        };
        match &source.r#type {
            Some(Type::Snapshot(s)) => {
                let id = validate::required(
                    "volume_content_source.snapshot.snapshot_id",
                    &s.snapshot_id,
                )?;
                let known = snapshot_common::parse(id).map(Self::Snapshot);
                known
                    .map(Some)
                    .ok_or_else(|| Error::NotFound(format!("snapshot {id} does not exist")))
            }
            Some(Type::Volume(v)) => {
                let id =
                    validate::required("volume_content_source.volume.volume_id", &v.volume_id)?;
                let known = volume_id::parse(id).map(Self::Volume);
                known
                    .map(Some)
                    .ok_or_else(|| Error::NotFound(format!("volume {id} does not exist")))
            }
            None => Err(Error::invalid(
                FIELD,
                "names neither a snapshot nor a volume",
            )),
        }
    }

    /// What a volume says that it was made from.
    pub(super) fn of(volume: &pb::Volume) -> Option<Self> {
        let snapshot = SnapshotId::from_slice(&volume.source_snapshot_id).map(Self::Snapshot);
        snapshot.or_else(|| VolumeId::from_slice(&volume.source_volume_id).map(Self::Volume))
    }

    /// As metadata is asked for it.
    pub(super) fn asked(self) -> Asked {
        match self {
            Self::Snapshot(id) => Asked::SnapshotId(id.to_vec()),
            Self::Volume(id) => Asked::VolumeId(id.to_vec()),
        }
    }

    /// As CSI writes it.
    pub(super) fn message(self) -> rpc::VolumeContentSource {
        let source = match self {
            Self::Snapshot(id) => Type::Snapshot(SnapshotSource {
                snapshot_id: id.to_string(),
            }),
            Self::Volume(id) => Type::Volume(VolumeSource {
                volume_id: volume_id::format(&id.to_vec()),
            }),
        };
        rpc::VolumeContentSource {
            r#type: Some(source),
        }
    }

    /// Refuses a copy that would be used otherwise than its source: it shares the source's bytes, encrypted or not.
    pub(super) async fn check_encryption(self, metadata: &Metadata, encrypted: bool) -> Result<()> {
        let volume = match self {
            Self::Volume(id) => metadata.volume(id).await?,
            Self::Snapshot(id) => metadata.volume_of_snapshot(id).await?,
        };
        check_encryption(volume.map(|v| is_encrypted(&v.labels)), encrypted)
    }

    /// The size of a volume that is made from this; `min` as for an empty one.
    pub(super) async fn choose(self, metadata: &Metadata, range: &Range, min: u64) -> Result<u64> {
        let absent = |what: String| Error::NotFound(format!("{what} does not exist"));
        let size = match self {
            Self::Snapshot(id) => {
                let found = metadata
                    .snapshot(id)
                    .await?
                    .filter(snapshot_common::is_ready);
                let found = found.ok_or_else(|| absent(format!("snapshot {id}")))?;
                found.size_bytes
            }
            Self::Volume(id) => {
                let found = metadata.volume(id).await?;
                found
                    .ok_or_else(|| absent(format!("volume {id}")))?
                    .size_bytes
            }
        };
        size_for(size, range, min)
    }
}

impl Backup {
    /// The backup that a request names as its source, if any.
    pub(super) fn of_request(source: Option<&rpc::VolumeContentSource>) -> Option<Self> {
        match source?.r#type.as_ref()? {
            Type::Snapshot(snapshot) => Self::parse(&snapshot.snapshot_id),
            Type::Volume(_) => None,
        }
    }

    /// The label of a volume that is restored from it.
    pub(super) fn label(self) -> (String, String) {
        (SOURCE_LABEL.to_owned(), self.0.to_string())
    }

    /// The size of such a volume. Also checks that it is encrypted if and only if the original was.
    pub(super) async fn choose(
        self,
        metadata: &Metadata,
        range: &Range,
        min: u64,
        encrypted: bool,
    ) -> Result<u64> {
        let absent = || {
            Error::NotFound(format!(
                "{} is not in the default repository",
                self.handle()
            ))
        };
        let found = self.find(metadata).await?.ok_or_else(absent)?;
        check_encryption(Some(found.encrypted_volume), encrypted)?;
        let requested = requested_bytes(found.labels.get(CLAIM_REQUEST), found.size_bytes);
        size_for_backup(found.size_bytes, requested, range, min)
    }
}

/// The claim that was backed up may have `requested` less than its volume had, and may do so again.
fn size_for_backup(size: u64, requested: u64, range: &Range, min: u64) -> Result<u64> {
    let raise = |bytes| {
        if bytes < requested {
            bytes
        } else {
            size.max(bytes)
        }
    };
    let range = Range {
        required: range.required.map(raise),
        limit: range.limit,
    };
    size_for(size, &range, min)
}

/// The source of a volume, as CSI writes it.
pub(super) fn content_source(volume: &pb::Volume) -> Option<rpc::VolumeContentSource> {
    let backup = volume
        .labels
        .get(SOURCE_LABEL)
        .and_then(|id| snapshot_common::parse(id));
    let Some(id) = backup else {
        return Source::of(volume).map(Source::message);
    };
    let snapshot_id = Backup(id).handle();
    Some(rpc::VolumeContentSource {
        r#type: Some(Type::Snapshot(SnapshotSource { snapshot_id })),
    })
}

fn check_encryption(source: Option<bool>, encrypted: bool) -> Result<()> {
    match source {
        Some(true) if !encrypted => Err(Error::invalid(
            "parameters[encryption]",
            "the source is encrypted, so its clones are too: use a StorageClass with \
                 encryption: luks2 and the same secret",
        )),
        Some(false) if encrypted => Err(Error::invalid(
            "parameters[encryption]",
            "the source is not encrypted, and a clone shares its data: use a StorageClass \
                 without encryption, or copy the files to a new volume",
        )),
        _ => Ok(()),
    }
}

fn size_for(size: u64, range: &Range, min: u64) -> Result<u64> {
    let range = Range {
        required: Some(range.required.unwrap_or(size)),
        limit: range.limit,
    };
    let chosen = range.choose(min.min(size))?;
    if chosen < size {
        return Err(Error::OutOfRange(format!(
            "capacity_range: {chosen} bytes is less than the source's {size} bytes; \
                 request at least that size"
        )));
    }
    Ok(chosen)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn a_source_is_read_and_written_alike() {
        assert_eq!(Source::parse(None).unwrap(), None);
        for source in [
            Source::Snapshot(SnapshotId::generate()),
            Source::Volume(VolumeId::generate()),
        ] {
            let message = source.message();
            assert_eq!(Source::parse(Some(&message)).unwrap(), Some(source));
            let volume = match source.asked() {
                Asked::SnapshotId(source_snapshot_id) => pb::Volume {
                    source_snapshot_id,
                    ..Default::default()
                },
                Asked::VolumeId(source_volume_id) => pb::Volume {
                    source_volume_id,
                    ..Default::default()
                },
            };
            assert_eq!(Source::of(&volume), Some(source));
        }
        assert_eq!(Source::of(&pb::Volume::default()), None);
    }

    #[test]
    fn a_backup_accepts_the_request_of_its_claim() {
        let size_mib = |mib: u64| {
            let range = Range {
                required: Some(mib << 20),
                limit: None,
            };
            let size = size_for_backup(64 << 20, 32 << 20, &range, 1 << 20);
            size.ok().map(|bytes| bytes >> 20)
        };
        let sizes = [16, 32, 48, 128].map(size_mib);
        assert_eq!(sizes, [None, Some(64), Some(64), Some(128)]);
    }

    #[test]
    fn what_cannot_be_a_source_is_refused() {
        let snapshot = |id: &str| {
            Some(Type::Snapshot(SnapshotSource {
                snapshot_id: id.into(),
            }))
        };
        for (r#type, code) in [
            (None, Code::InvalidArgument),
            (snapshot(""), Code::InvalidArgument),
            (snapshot("none"), Code::NotFound),
        ] {
            let source = rpc::VolumeContentSource { r#type };
            let error = Source::parse(Some(&source)).unwrap_err();
            assert_eq!(error.code(), code, "{error}");
        }
    }
}

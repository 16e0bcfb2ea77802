//! Backup manifests. A manifest references pages, which reference segments. In format 2 it
//! references a map for each page instead.
//!
//! Invariants:
//! - A backup references every non-zero segment of its volume, and needs no other backup (B3).
//! - A page holds [`PAGE_SEGMENTS`] ids of 32 bytes. The last page may hold fewer.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::unstable::backup_order::Point;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::PACKED_FORMAT;
use super::codec::{Compression, Kind};
use super::id::ContentId;
use crate::error::{BackupError, Damage, Result};

/// Segments of a page.
pub const PAGE_SEGMENTS: u64 = 4096;
/// The format of manifests whose pages reference segments.
pub const FORMAT: u32 = 1;
/// Volumes are multiples of it.
pub const BLOCK_BYTES: u64 = 4096;

/// A volume's snapshot, as its backup remembers it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Origin {
    /// The cluster.
    pub cluster_id: Uuid,
    /// The volume.
    pub volume_id: Uuid,
    /// Its name then.
    pub volume_name: String,
    /// Its pool then.
    pub pool: String,
    /// Its number of replicas.
    pub replicas: u32,
    /// The snapshot.
    pub snapshot_id: Uuid,
    /// Its name.
    pub snapshot_name: String,
    /// When it was taken.
    pub snapshot_unix_ms: u64,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// A backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// Of this text.
    pub format: u32,
    /// The backup.
    pub backup_id: Uuid,
    /// Of what.
    pub origin: Origin,
    /// The schedule that made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// Size of the volume.
    pub size_bytes: u64,
    /// Size of its segments.
    pub segment_bytes: u32,
    /// The backup whose segments were taken over where the volume had not changed.
    pub base: Option<Uuid>,
    /// When the work began.
    pub began_unix_ms: u64,
    /// When it was done.
    pub finished_unix_ms: u64,
    /// How its new objects were packed.
    pub compression: Compression,
    /// Bytes of the volume that were read.
    pub read_bytes: u64,
    /// Bytes of the objects that were sent: all others were there.
    pub sent_bytes: u64,
    /// Number of those.
    pub sent_objects: u64,
    /// What had been noted as lost in the repository when it was made (see [`crate::Repository::losses`]): it needs nothing of that.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub losses: BTreeSet<String>,
    /// The pages, as hexadecimal digits; empty for zeros.
    pub pages: Vec<String>,
}

impl Manifest {
    /// Whether a new backup may take over what this one has: it was made after all these losses, and so needs nothing that they took.
    pub fn may_be_base(&self, losses: &BTreeSet<String>) -> bool {
        losses.is_subset(&self.losses)
    }

    /// Its place among other backups (B11).
    pub(crate) fn point(&self) -> Point {
        let origin = &self.origin;
        let point = Point {
            id: self.backup_id,
            volume: (origin.cluster_id, origin.volume_id),
            snapshot: origin.snapshot_id,
            taken_unix_ms: origin.snapshot_unix_ms,
            base: self.base,
            ..Point::default()
        };
        point.with_labels(|name| origin.labels.get(name))
    }

    pub(crate) fn is_packed(&self) -> bool {
        self.format == PACKED_FORMAT
    }

    /// Its object's name.
    pub fn object_name(&self) -> String {
        object_name(self.origin.volume_id, self.backup_id)
    }

    /// The pages.
    ///
    /// # Errors
    /// A page's name is none.
    pub fn page_ids(&self) -> Result<Vec<ContentId>> {
        let parse = |text: &String| {
            if text.is_empty() {
                return Some(ContentId::NOTHING);
            }
            ContentId::parse(text)
        };
        let ids: Option<Vec<_>> = self.pages.iter().map(parse).collect();
        ids.ok_or_else(|| self.nonsense("invalid page id"))
    }

    /// The pages that are not zeros, with their places.
    pub(crate) fn stored_pages(&self) -> Result<impl Iterator<Item = Page>> {
        let geometry = self.geometry();
        let placed = (0..).zip(self.page_ids()?);
        let pages = placed.map(move |(index, id)| Page {
            geometry,
            index,
            id,
        });
        Ok(pages.filter(|page| !page.id.is_nothing()))
    }

    /// Where its segments lie.
    pub fn geometry(&self) -> Geometry {
        Geometry {
            size_bytes: self.size_bytes,
            segment_bytes: self.segment_bytes,
        }
    }

    fn nonsense(&self, what: &str) -> BackupError {
        BackupError::damaged(self.object_name(), Damage::Nonsense(what.to_owned()))
    }

    /// Its text.
    ///
    /// # Errors
    /// It cannot be written as JSON.
    pub fn to_bytes(&self) -> Result<Vec<u8>> {
        serde_json::to_vec(self).map_err(|e| BackupError::Worker(e.to_string()))
    }

    /// From its text, which the object of this name held.
    ///
    /// # Errors
    /// It is of a newer format, or makes no sense.
    pub fn parse(name: &str, text: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct Format {
            format: u32,
        }
        let damaged =
            |e: serde_json::Error| BackupError::damaged(name, Damage::Nonsense(e.to_string()));
        let Format { format } = serde_json::from_slice(text).map_err(damaged)?;
        if format > PACKED_FORMAT {
            return Err(BackupError::TooNew {
                name: name.to_owned(),
                found: format,
                known: PACKED_FORMAT,
            });
        }
        let manifest: Self = serde_json::from_slice(text).map_err(damaged)?;
        if manifest.object_name() != name {
            return Err(BackupError::damaged(
                name,
                Damage::Nonsense("it is the manifest of another backup".into()),
            ));
        }
        let geometry = manifest.geometry();
        geometry.check().map_err(|e| manifest.nonsense(&e))?;
        if geometry.pages() != manifest.pages.len() as u64 {
            return Err(manifest.nonsense("the page count does not match the volume size"));
        }
        Ok(manifest)
    }
}

/// A page in its place.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Page {
    /// Of the volume.
    pub geometry: Geometry,
    /// Its number there.
    pub index: u64,
    /// Its name.
    pub id: ContentId,
}

/// Name of a manifest.
pub fn object_name(volume: Uuid, backup: Uuid) -> String {
    format!("volumes/{volume}/{backup}.manifest")
}

/// The volume and the backup of a manifest's name.
pub fn parse_object_name(name: &str) -> Option<(Uuid, Uuid)> {
    let (volume, file) = name.strip_prefix("volumes/")?.split_once('/')?;
    let backup = file.strip_suffix(".manifest")?;
    let (volume, backup) = (Uuid::parse_str(volume).ok()?, Uuid::parse_str(backup).ok()?);
    (object_name(volume, backup) == name).then_some((volume, backup))
}

/// Name of content's object.
pub fn content_name(kind: Kind, id: ContentId) -> String {
    let text = id.to_string();
    let folder = if kind == Kind::Page { "pages" } else { "data" };
    format!("{folder}/{}/{text}", &text[..2])
}

/// The content that an object's name names.
pub fn parse_content_name(name: &str) -> Option<(Kind, ContentId)> {
    let (folder, rest) = name.split_once('/')?;
    let kind = match folder {
        "pages" => Kind::Page,
        "data" => Kind::Segment,
        _ => return None,
    };
    let id = ContentId::parse(rest.split_once('/')?.1)?;
    (content_name(kind, id) == name).then_some((kind, id))
}

/// How a volume is cut into segments and pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Geometry {
    /// Size of the volume.
    pub size_bytes: u64,
    /// Size of a segment, a power of two.
    pub segment_bytes: u32,
}

impl Geometry {
    /// Sizes of segments that there may be.
    const SEGMENT_BYTES: std::ops::RangeInclusive<u32> = 4096..=Kind::Segment.bytes_max() as u32;
    /// The largest volume: its manifest stays within its limit.
    const SIZE_BYTES_MAX: u64 = 1 << 50;
    /// Most pages of a manifest.
    const PAGES_MAX: u64 = 1 << 17;

    /// Whether there can be such a volume.
    ///
    /// # Errors
    /// Why not.
    pub fn check(&self) -> std::result::Result<(), String> {
        let segment = self.segment_bytes;
        if !Self::SEGMENT_BYTES.contains(&segment) || !segment.is_power_of_two() {
            return Err(format!("invalid segment size of {segment} bytes"));
        }
        let size = self.size_bytes;
        if size == 0 || !size.is_multiple_of(BLOCK_BYTES) || size > Self::SIZE_BYTES_MAX {
            return Err(format!("invalid volume size of {size} bytes"));
        }
        if self.pages() > Self::PAGES_MAX {
            return Err(format!(
                "a volume of {size} bytes is too large for segments of {segment} bytes"
            ));
        }
        Ok(())
    }

    /// Number of segments.
    pub fn segments(&self) -> u64 {
        self.size_bytes.div_ceil(u64::from(self.segment_bytes))
    }

    /// Number of pages.
    pub fn pages(&self) -> u64 {
        self.segments().div_ceil(PAGE_SEGMENTS)
    }

    /// The segments of a page.
    pub fn segments_of(&self, page: u64) -> std::ops::Range<u64> {
        let first = page * PAGE_SEGMENTS;
        first..(first + PAGE_SEGMENTS).min(self.segments())
    }

    /// The bytes of the volume that a page covers.
    pub(crate) fn span(&self, page: u64) -> std::ops::Range<u64> {
        let segments = self.segments_of(page);
        self.offset(segments.start)..self.offset(segments.end).min(self.size_bytes)
    }

    /// Where a segment begins.
    pub fn offset(&self, segment: u64) -> u64 {
        segment * u64::from(self.segment_bytes)
    }

    /// How long it is: the last one may be shorter.
    pub fn length(&self, segment: u64) -> u32 {
        let left = self.size_bytes.saturating_sub(self.offset(segment));
        left.min(u64::from(self.segment_bytes)) as u32
    }
}

/// The text of a page.
pub(crate) fn page_to_bytes(ids: &[ContentId]) -> Vec<u8> {
    ids.iter().flat_map(|id| *id.bytes()).collect()
}

/// A page of `count` segments from its text.
pub(crate) fn parse_page(name: &str, text: &[u8], count: usize) -> Result<Vec<ContentId>> {
    let (ids, rest) = text.as_chunks::<{ ContentId::BYTES }>();
    if ids.len() != count || !rest.is_empty() {
        return Err(BackupError::damaged(
            name,
            Damage::Nonsense(format!("expected {count} references")),
        ));
    }
    Ok(ids.iter().map(|id| ContentId::new(*id)).collect())
}

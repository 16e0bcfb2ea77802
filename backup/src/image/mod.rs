//! Import and export of images: files, block devices and NBD exports. An import also reads virtual
//! disks, compressed files, pipes and URLs.
//!
//! Invariants:
//! - An imported volume is unusable until it is complete, as in a restore. An import never resumes,
//!   because its source may have changed.
//! - An export reads a snapshot, so it shows one point in time.
//! - Holes are not read, and zeros are written only over old data.

pub(crate) mod checksum;
mod decompress;
mod download;
mod export;
mod formats;
mod gzip;
mod import;
mod qemu;
mod raw;
mod source;
mod stream;
mod truncation;
mod vhd;

use std::io;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};

pub use self::checksum::Checksum;
pub use self::export::{Destination, export, export_backup, export_volume};
pub use self::import::{import, import_from};
pub use self::qemu::VirtualDisk;
pub use self::raw::Image;
pub use self::source::ImportSource;
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::job::restore::{Target, runs};
use crate::job::write::Source;
use crate::repository::SEGMENT_BYTES;
use crate::repository::manifest::Geometry;
use crate::repository::segments::SegmentSet;
use crate::{Progress, in_flight};

fn geometry(size_bytes: u64) -> Geometry {
    Geometry {
        size_bytes,
        segment_bytes: SEGMENT_BYTES,
    }
}

/// Converts an I/O error. `operation` completes "cannot ...".
fn failure(operation: &str, error: &io::Error) -> Failure {
    let kind = match error.kind() {
        io::ErrorKind::NotFound => Kind::NotFound,
        io::ErrorKind::InvalidInput => Kind::Usage,
        io::ErrorKind::ResourceBusy | io::ErrorKind::AlreadyExists => Kind::Conflict,
        _ => Kind::Other,
    };
    Failure::new(kind, format!("cannot {operation}: {error}"))
}

/// A copy of the first `geometry.size_bytes` bytes of a source.
struct Transfer<'a> {
    geometry: Geometry,
    /// The source and its segments with data; `None` if it has none.
    source: Option<(&'a dyn Source, &'a SegmentSet)>,
    target: &'a dyn Target,
    /// The segments of the target that may not be zeros.
    old_data: &'a SegmentSet,
}

impl Transfer<'_> {
    /// Copies and flushes.
    async fn run(&self, progress: &dyn Progress) -> Result<()> {
        let needs_work = |s: &u64| self.source_of(*s).is_some() || self.old_data.contains(*s);
        let segments = || (0..self.geometry.segments()).filter(needs_work);
        progress.begin(segments().map(|s| u64::from(self.geometry.length(s))).sum());
        let copies = futures::stream::iter(segments()).map(async |segment| {
            let written = self.copy(segment).await?;
            progress.step(self.geometry.length(segment).into(), written);
            Ok::<_, Failure>(())
        });
        let copies = copies.buffer_unordered(in_flight(SEGMENT_BYTES));
        copies.try_collect::<()>().await?;
        let flushed = self.target.flush().await;
        flushed.map_err(|error| failure("flush the destination", &error))
    }

    fn source_of(&self, segment: u64) -> Option<&dyn Source> {
        let (source, data) = self.source?;
        data.contains(segment).then_some(source)
    }

    /// Returns the number of bytes written.
    async fn copy(&self, segment: u64) -> Result<u64> {
        let (offset, length) = (self.geometry.offset(segment), self.geometry.length(segment));
        let data = match self.source_of(segment) {
            Some(source) => source.read(offset, length).await,
            None => Ok(Bytes::from(vec![0; length as usize])),
        };
        let data = data.map_err(|e| failure(&format!("read the source at byte {offset}"), &e))?;
        let parts = match self.old_data.contains(segment) {
            true => std::iter::once(0..data.len()).collect(),
            false => runs(&data),
        };
        let mut bytes = 0;
        for part in parts {
            let at = offset + part.start as u64;
            bytes += part.len() as u64;
            let written = self.target.write(at, data.slice(part)).await;
            written.map_err(|e| failure(&format!("write the destination at byte {at}"), &e))?;
        }
        Ok(bytes)
    }
}

//! Import of an image into a new volume.

use std::collections::BTreeMap;

use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::lock::IMPORT_LABEL;
use nbd_client::block_io::BlockIo;
use uuid::Uuid;

use super::qemu::check_partitions;
use super::source::Opened;
use super::{Image, ImportSource, Transfer, failure, geometry};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::job::restore::Target;
use crate::repository::manifest::BLOCK_BYTES;
use crate::repository::segments::SegmentSet;
use crate::restore::{NewVolume, create_restoring, fill, labels};
use crate::{Cluster, Progress};

const UNFINISHED: &str =
    "delete the incomplete volume with `ashlar volume delete`, and import again";

/// Copies an image into a new volume, and returns that. `new.pool` is required.
///
/// # Errors
/// If the volume cannot be created or written, the image is unreadable, or `cancel` completes.
pub async fn import(
    cluster: &Cluster,
    image: &Image,
    new: &NewVolume,
    progress: &dyn Progress,
    cancel: impl Future<Output = ()>,
) -> Result<pb::Volume> {
    let needed = whole_blocks(image.size_bytes());
    // The bitmaps are allocated only after the cluster has accepted the size.
    let write = async |target: &BlockIo| {
        let transfer = Transfer {
            geometry: geometry(needed),
            source: Some((image, &image.data(needed).await?)),
            target,
            old_data: &SegmentSet::none(geometry(needed)),
        };
        transfer.run(progress).await
    };
    let create = create(cluster, new, volume_size(new, needed)?);
    fill(cluster, create, write, UNFINISHED, cancel).await
}

/// The same as [`import`], from any kind of source. It may need space in the temporary directory.
///
/// # Errors
/// As [`import`], or if the source is truncated, has another checksum or an unsupported format.
pub async fn import_from(
    cluster: &Cluster,
    source: &ImportSource,
    new: &NewVolume,
    progress: &dyn Progress,
    cancel: impl Future<Output = ()>,
) -> Result<pb::Volume> {
    let mut cancel = std::pin::pin!(cancel);
    let opened = tokio::select! {
        opened = Box::pin(source.open(new.size_bytes.is_some(), progress)) => opened?,
        () = &mut cancel => return Err(Failure::new(Kind::Other, "the transfer was interrupted")),
    };
    let (mut stream, length) = match opened {
        Opened::Disk(disk) => {
            return Box::pin(import(cluster, disk.image(), new, progress, cancel)).await;
        }
        Opened::Stream(stream, length) => (stream, length),
    };
    let start = stream.peek().await?;
    let size_bytes = volume_size(new, whole_blocks(length.unwrap_or(start.len() as u64)))?;
    let write = async |target: &BlockIo| {
        progress.begin(length.unwrap_or(size_bytes));
        let length = stream.copy(target, "the volume", size_bytes, progress);
        let length = length.await?;
        if !source.raw {
            check_partitions(&start, length)?;
        }
        let flushed = Target::flush(target).await;
        flushed.map_err(|error| failure("flush the volume", &error))
    };
    let create = create(cluster, new, size_bytes);
    Box::pin(fill(cluster, create, write, UNFINISHED, cancel)).await
}

fn whole_blocks(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES)
}

/// The size of the volume for an image of at least `needed` bytes.
fn volume_size(new: &NewVolume, needed: u64) -> Result<u64> {
    let size_bytes = new.size_bytes.unwrap_or(needed);
    if needed == 0 {
        return Err(Failure::new(Kind::Usage, "the image is empty"));
    }
    if size_bytes < needed {
        let message = format!("the volume cannot be smaller than the image ({needed} bytes)");
        return Err(Failure::new(Kind::Usage, message));
    }
    Ok(size_bytes)
}

async fn create(cluster: &Cluster, new: &NewVolume, size_bytes: u64) -> Result<pb::Volume> {
    let mut labels = labels(&BTreeMap::new(), &new.labels)?;
    labels.insert(IMPORT_LABEL.to_owned(), Uuid::now_v7().to_string());
    let pool = new.pool.clone().unwrap_or_default();
    create_restoring(cluster, new, size_bytes, pool, labels).await
}

//! Import of an image into a new volume.

use ashlar_proto::rpc::metadata as pb;
use nbd_client::block_io::BlockIo;
use uuid::Uuid;

use super::{Image, Transfer, geometry};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::manifest::BLOCK_BYTES;
use crate::repository::segments::SegmentSet;
use crate::restore::{NewVolume, create_restoring, fill};
use crate::{Cluster, Progress};

/// Its value is unique, so that no import continues in the volume of another.
const LABEL: &str = "ashlar.io/import";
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
    let blocks = image.size_bytes().div_ceil(BLOCK_BYTES);
    let needed = blocks.saturating_mul(BLOCK_BYTES);
    let size_bytes = new.size_bytes.unwrap_or(needed);
    if needed == 0 {
        return Err(Failure::new(Kind::Usage, "the image is empty"));
    }
    if size_bytes < needed {
        let message = format!("the volume cannot be smaller than the image ({needed} bytes)");
        return Err(Failure::new(Kind::Usage, message));
    }
    let unique = (LABEL.to_owned(), Uuid::now_v7().to_string());
    let labels = new.labels.iter().cloned().chain([unique]).collect();
    let pool = new.pool.clone().unwrap_or_default();
    let create = create_restoring(cluster, new, size_bytes, pool, labels);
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
    fill(cluster, create, write, UNFINISHED, cancel).await
}

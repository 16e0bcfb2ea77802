//! Import of an image into a new volume.

use ashlar_proto::rpc::metadata as pb;
use nbd_client::block_io::BlockIo;
use uuid::Uuid;

use super::{Image, Transfer, failure, geometry};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::manifest::BLOCK_BYTES;
use crate::repository::segments::SegmentSet;
use crate::repository::writer::Source as _;
use crate::restore::{NewVolume, create_restoring, fill};
use crate::{Cluster, Progress};

/// Its value is unique, so that no import continues in the volume of another.
const LABEL: &str = "ashlar.io/import";
const UNFINISHED: &str =
    "delete the incomplete volume with `ashlar volume delete`, and import again";

/// The first bytes of formats that are easily mistaken for raw images.
const CONTAINERS: [(&[u8], &str); 7] = [
    (b"QFI\xfb", "qcow2"),
    (b"KDMV", "VMDK"),
    (b"vhdxfile", "VHDX"),
    (b"conectix", "VHD"),
    (b"\x1f\x8b\x08", "gzip"),
    (b"\xfd7zXZ\0", "xz"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
];

impl Image {
    /// Checks that the image does not start like a known container or archive.
    ///
    /// # Errors
    /// If it does, or is unreadable.
    pub async fn check_raw(&self) -> Result<()> {
        if self.size_bytes() == 0 {
            return Ok(());
        }
        let start = self.read(0, BLOCK_BYTES as u32).await;
        let start = start.map_err(|error| failure("read the image", &error))?;
        match CONTAINERS
            .iter()
            .find(|(magic, _)| start.starts_with(magic))
        {
            None => Ok(()),
            Some((_, format)) => {
                let message = format!("the image is in {format} format, not raw");
                let hint = "convert or decompress it, serve it with qemu-nbd, or add --raw to copy it as it is";
                Err(Failure::new(Kind::Usage, message).hint(hint))
            }
        }
    }
}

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

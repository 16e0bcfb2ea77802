//! Restore of a backup over an existing volume, which keeps its id, claim and snapshots.
//!
//! Invariants:
//! - Nothing is changed unless the volume is detached and can hold the backup, and all of the
//!   backup's objects exist.
//! - From then on the volume is unusable until a restore or a revert completes. It is never deleted.

use ashlar_platform::os::random::request_id;
use ashlar_proto::ids::{ClientId, SnapshotId};
use ashlar_proto::rpc::metadata as pb;
use nbd_client::block_io::BlockIo;
use nbd_client::client::Ended;

use crate::Manifest;
use crate::cluster::Cluster;
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::reader::Contents;
use crate::restore::{finish, write_volume};

const UNFINISHED: &str = "the volume is unusable until a restore or a snapshot revert completes";
/// Labels that tell a node how to read a volume.
const FORMAT_LABELS: [&str; 3] = [
    "csi.ashlar.io/encryption",
    "csi.ashlar.io/fsType",
    "csi.ashlar.io/blockSize",
];

/// Replaces the contents of a volume with a backup. Space beyond the backup's size becomes zeroes.
///
/// # Errors
/// If the backup does not fit, the volume is in use, the transfer fails or `cancel` completes.
pub async fn restore_in_place(
    cluster: &Cluster,
    contents: &Contents<'_>,
    volume: &pb::Volume,
    cancel: impl Future<Output = ()>,
) -> Result<pb::Volume> {
    check_fits(contents.manifest, volume)?;
    contents.check().await?;
    let client = ClientId::generate();
    // First, so that a client that cannot start changes nothing.
    let host = cluster.block_host(client)?;
    let request = pb::BeginRevertRequest {
        request_id: request_id(),
        volume_id: volume.volume_id.clone(),
        snapshot_id: SnapshotId::NIL.to_vec(),
    };
    let begun = cluster.call("begin the restore", request, async |mut c, q| {
        c.begin_revert(q).await
    });
    let volume = begun.await?;
    let write = async |target: &BlockIo| Ok(contents.write(target).await?);
    let finished = match write_volume(host, &volume, write, cancel).await {
        (Ok(()), Ended::Closed { epoch }) => finish(&volume, client, epoch, cluster).await,
        (Ok(()), ended) => Err(Failure::new(
            Kind::Other,
            format!("cannot close the volume: {ended}"),
        )),
        (Err(error), _) => Err(error),
    };
    finished.map_err(|error| error.hint(UNFINISHED))
}

fn check_fits(manifest: &Manifest, volume: &pb::Volume) -> Result<()> {
    let refuse = |why: String| {
        let message = format!("cannot restore into volume {}: {why}", volume.name);
        Err(Failure::new(Kind::Conflict, message).hint("restore to a new volume with --volume"))
    };
    if volume.size_bytes < manifest.size_bytes {
        return refuse(format!(
            "it is smaller than the backup ({} bytes)",
            manifest.size_bytes
        ));
    }
    let differs = |key: &&str| manifest.origin.labels.get(*key) != volume.labels.get(*key);
    match FORMAT_LABELS.into_iter().find(differs) {
        Some(key) => refuse(format!("its label {key} differs from the backup's")),
        None => Ok(()),
    }
}

//! Lookup of a deleted volume by its maintenance attachment.
//!
//! A volume in the trash, or one that is kept for its snapshots, still has replicas to rebuild and
//! scrub. `GetVolume` hides it. A watch that names it shows it while a storage daemon has it
//! attached, and the first event of a watch is as current as a linearizable read.

use ashlar_proto::rpc::metadata as pb;
use tonic::{Response, Status};

use super::Volume;

impl Volume {
    /// Returns NOT_FOUND once the volume is purged, or no storage daemon has it attached.
    pub(super) async fn get_deleted_volume(&self) -> Result<pb::Volume, Status> {
        let request = pb::WatchVolumesRequest {
            volume_ids: vec![self.id.to_vec()],
        };
        let first = self.members.insist("WatchVolumes", |mut c| {
            let request = request.clone();
            async move {
                let (headers, mut events, rest) = c.watch_volumes(request).await?.into_parts();
                let event = events.message().await?;
                let ended = || Status::unavailable("the watch ended before its first event");
                Ok(Response::from_parts(
                    headers,
                    event.ok_or_else(ended)?,
                    rest,
                ))
            }
        });
        let event = first.await?;
        let volume = event.volume.filter(|_| !event.deleted);
        volume.ok_or_else(|| Status::not_found(format!("volume {} was deleted", self.name)))
    }
}

//! Client flushes (R5).

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{Version, VolumeId};

use crate::store::api::{StoreCommand, StoreError, StoreReply};
use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::request::{Answer, respond};

pub(crate) fn execute_flush(
    device: &mut Device,
    Contents { index, wal, .. }: &mut Contents,
    tag: u64,
    volume: VolumeId,
    watermark: Version,
    forget_below: Version,
    out: &mut Vec<StoreCommand>,
) {
    let Some(replica) = index.replica_mut(volume) else {
        return respond(out, tag, Err(StoreError::UnknownVolume));
    };
    if watermark > replica.watermark {
        replica.watermark = watermark;
        replica.watermark_dirty = true;
    }
    replica.applied_everywhere = replica.applied_everywhere.max(replica.forget_below);
    replica.forget_below = forget_below.min(replica.watermark);
    wal.on_client_flush(device.now, &mut replica.rhythm);
    let is_review_due = replica.trims.reviews.is_due(replica.review_time());
    index.table_needs_check |= is_review_due;
    device.pacer.client_flushes(device.now);
    if planted(PlantedBug::FlushWithoutSync) {
        return respond(out, tag, Ok(StoreReply::Done));
    }
    device.sync.reply_when_durable(tag, Answer::Done, out);
}

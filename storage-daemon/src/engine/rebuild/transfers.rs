//! The sizes of a rebuild's transfers: the reads at its source and the merges at its target.

use ashlar_proto::ids::{GroupIndex, VolumeId};
use ashlar_proto::wire::BlockState;

use crate::store::{PullBlock, StoreRequest};

/// Blocks that weigh as much as the smallest transfer: 256 KiB.
const WEIGHT_BLOCKS: usize = 64;

/// A request of a pull to its own store.
pub(in crate::engine) struct PullAsk {
    pub(in crate::engine) key: (VolumeId, GroupIndex),
    /// That of the pull.
    pub(in crate::engine) number: u64,
    pub(in crate::engine) token: u32,
    pub(in crate::engine) request: StoreRequest,
}

/// The data blocks of a merge; 0 for any other request.
pub(in crate::engine) fn merged_blocks(request: &StoreRequest) -> usize {
    match request {
        StoreRequest::PullApply { blocks, .. } => data_blocks(blocks),
        _ => 0,
    }
}

/// How many of these have data.
pub(in crate::engine) fn data_blocks(blocks: &[PullBlock]) -> usize {
    let data = blocks.iter().filter(|b| b.state == BlockState::Data);
    data.count()
}

/// What a transfer counts in a pull's window, which thus bounds the bytes of large transfers and the
/// number of small ones.
pub(in crate::engine) fn weight(blocks: usize) -> usize {
    blocks.div_ceil(WEIGHT_BLOCKS).max(1)
}

//! The echo that ends a data path probe (docs/internals/health.md, H3).
//!
//! Invariants:
//! - It touches no replica and no store, so it needs no ticket.
//! - A connection gets one echo, which is no larger than its request.

use ashlar_proto::ids::{RequestId, VolumeId};
use ashlar_proto::wire::{BlockInfo, BlockState, ReadReply, ReplyBody, Status, Write};

use super::{ChunkStore, ConnectionId, DiskEngine, EngineCommand};

/// Blocks in an echo: several packets even with jumbo frames.
pub(crate) const ECHO_BLOCKS: u16 = 8;

impl<S: ChunkStore> DiskEngine<S> {
    /// Returns the data of a write to the nil volume, and closes the connection.
    pub(super) fn echo(
        &mut self,
        conn: ConnectionId,
        id: RequestId,
        write: &Write,
        out: &mut Vec<EngineCommand>,
    ) {
        let block = |checksum: &u32| BlockInfo {
            state: BlockState::Data,
            version: write.version,
            checksum: *checksum,
        };
        let result = match write.range.count <= ECHO_BLOCKS {
            true => Ok(ReplyBody::Read(ReadReply {
                range: write.range,
                blocks: write.checksums.iter().map(block).collect(),
                data: write.data.clone(),
            })),
            false => Err(Status::Invalid),
        };
        self.reply(conn, id, VolumeId::NIL, result, out);
        if let Some(connection) = self.connections.get_mut(&conn) {
            connection.closing = true;
        }
        out.push(EngineCommand::Close { conn });
    }
}

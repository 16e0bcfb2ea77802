//! A read-only NBD export of a backup, over the protocol state machine of `nbd_client::nbd`.
//!
//! Invariants:
//! - A failed read is logged, and answered with `EIO`. The connection stays usable.
//! - Each request runs in its own task, so a client that stops receiving blocks no download.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use nbd_client::engine::ReadSegment;
use nbd_client::nbd::{
    Command, Connection, EIO, EPERM, Export, Extent, Incoming, MAX_REQUEST_LENGTH, Request,
    STATE_HOLE, STATE_ZERO, TlsMode,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

use super::{BlockReader, ReadError};

/// Bytes of the unsent replies of all connections.
const REPLY_BYTES_MAX: usize = 2 * MAX_REQUEST_LENGTH as usize;
/// A connection takes no further request while it has this many, or reads of this many bytes.
const REQUESTS_MAX: usize = 64;
const REQUEST_BYTES_MAX: usize = 16 << 20;
const EXTENTS_MAX: usize = 1024;
const INPUT_BYTES: usize = 4096;

/// The state that the connections of an export share.
pub struct NbdExport {
    reader: BlockReader,
    export: Export,
    memory: Arc<Semaphore>,
}

enum Reply {
    Data(u64, Bytes, Option<OwnedSemaphorePermit>),
    Extents(Vec<Extent>),
    Done,
    Error(u32),
}

impl NbdExport {
    /// Clients may ask for `name`, or for the default export.
    pub fn new(reader: BlockReader, name: String, description: String) -> Arc<Self> {
        let export = Export {
            name,
            description,
            size_bytes: reader.size_bytes(),
            read_only: true,
        };
        Arc::new(Self {
            reader,
            export,
            memory: Arc::new(Semaphore::new(REPLY_BYTES_MAX)),
        })
    }

    /// Serves one client until it disconnects.
    ///
    /// # Errors
    /// The stream failed, or the client broke the protocol.
    pub async fn serve(
        self: Arc<Self>,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let (mut connection, mut input) = (Connection::new(TlsMode::None), BytesMut::new());
        let (mut running, mut bytes, mut is_leaving) = (JoinSet::new(), 0, false);
        loop {
            let mut needs_input = false;
            while !is_leaving && running.len() < REQUESTS_MAX && bytes < REQUEST_BYTES_MAX {
                let incoming = connection.receive(&mut input, &self.export);
                match incoming.map_err(io::Error::other)? {
                    Some(Incoming::Request(request)) => {
                        bytes += read_bytes(&request);
                        running.spawn(self.clone().run(request));
                    }
                    Some(Incoming::Disconnect | Incoming::StartTls) => is_leaving = true,
                    None => {
                        needs_input = true;
                        break;
                    }
                }
            }
            send(&mut connection, &mut stream).await?;
            input.reserve(INPUT_BYTES);
            tokio::select! {
                Some(finished) = running.join_next() => {
                    let (request, reply) = finished?;
                    bytes -= read_bytes(&request);
                    let _memory = queue(&mut connection, &request, reply);
                    send(&mut connection, &mut stream).await?;
                }
                received = stream.read_buf(&mut input), if needs_input => if received? == 0 {
                    return Ok(());
                },
                else => return Ok(()),
            }
        }
    }

    async fn run(self: Arc<Self>, request: Request) -> (Request, Reply) {
        let reply = match request.command {
            Command::Read { offset, length } => {
                let memory = self.memory.clone().acquire_many_owned(length).await.ok();
                let data = self.reader.read(offset, length).await;
                data.map(|data| Reply::Data(offset, data, memory))
            }
            Command::BlockStatus {
                offset,
                length,
                one,
            } => {
                let count = if one { 1 } else { EXTENTS_MAX };
                let extents = self.extents(offset, length, count).await;
                extents.map(Reply::Extents)
            }
            Command::Flush => Ok(Reply::Done),
            // The state machine refuses these itself.
            Command::Write { .. } | Command::Trim { .. } | Command::WriteZeroes { .. } => {
                Ok(Reply::Error(EPERM))
            }
        };
        let reply = reply.unwrap_or_else(|error| {
            tracing::error!("{error}");
            Reply::Error(EIO)
        });
        (request, reply)
    }

    async fn extents(
        &self,
        offset: u64,
        length: u32,
        count: usize,
    ) -> Result<Vec<Extent>, ReadError> {
        let (mut extents, mut at, end) = (Vec::new(), offset, offset + u64::from(length));
        while at < end && extents.len() < count {
            let extent = self.reader.extent(at, end - at).await?;
            extents.push(Extent {
                length: extent.length as u32,
                flags: match extent.is_stored {
                    true => 0,
                    false => STATE_HOLE | STATE_ZERO,
                },
            });
            at += extent.length;
        }
        Ok(extents)
    }
}

fn read_bytes(request: &Request) -> usize {
    match request.command {
        Command::Read { length, .. } => length as usize,
        _ => 0,
    }
}

/// Queues a reply, and returns the permit for its memory.
fn queue(
    connection: &mut Connection,
    &Request { cookie, style, .. }: &Request,
    reply: Reply,
) -> Option<OwnedSemaphorePermit> {
    match reply {
        Reply::Data(offset, data, memory) => {
            let segments = std::iter::once(ReadSegment::Data(data)).collect();
            connection.reply_read(style, cookie, offset, segments);
            return memory;
        }
        Reply::Extents(extents) => connection.reply_block_status(cookie, &extents),
        Reply::Done => connection.reply_done(style, cookie),
        Reply::Error(error) => connection.reply_error(style, cookie, error),
    }
    None
}

async fn send(
    connection: &mut Connection,
    stream: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let parts: Vec<_> = connection.output().drain().collect();
    for part in parts {
        stream.write_all(&part).await?;
    }
    Ok(())
}

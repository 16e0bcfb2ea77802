//! A source that can be read only once and in order, such as a pipe or a decompressor's output.
//!
//! Invariant: a stream ends only with an explicit empty chunk. A producer that disappears is an
//! error.

use std::io::{self, Read};

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt as _;
use tokio::sync::mpsc;

use super::failure;
use crate::Progress;
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::job::restore::{Target, runs};
use crate::repository::manifest::BLOCK_BYTES;

const CHUNK_BYTES: usize = 1 << 20;
const CHUNKS_QUEUED: usize = 4;
const WRITES_IN_FLIGHT: usize = 32;

pub(super) struct Stream {
    chunks: mpsc::Receiver<io::Result<Bytes>>,
    /// Received, but not consumed.
    pending: Bytes,
    has_ended: bool,
}

impl Stream {
    /// A stream and the sender of its chunks.
    pub fn channel() -> (mpsc::Sender<io::Result<Bytes>>, Self) {
        let (sender, chunks) = mpsc::channel(CHUNKS_QUEUED);
        let stream = Self {
            chunks,
            pending: Bytes::new(),
            has_ended: false,
        };
        (sender, stream)
    }

    /// Reads in chunks of 1 MiB; only the last is shorter. The thread is not the runtime's, because
    /// a read of an idle pipe would block its shutdown.
    pub fn of_reader(mut reader: impl Read + Send + 'static) -> Self {
        let (sender, stream) = Self::channel();
        std::thread::spawn(move || {
            loop {
                let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                let mut part = reader.by_ref().take(CHUNK_BYTES as u64);
                let count = match part.read_to_end(&mut chunk) {
                    Ok(count) => count,
                    Err(error) => return drop(sender.blocking_send(Err(error))),
                };
                if count > 0 && sender.blocking_send(Ok(chunk.into())).is_err() {
                    return;
                }
                if count < CHUNK_BYTES {
                    return drop(sender.blocking_send(Ok(Bytes::new())));
                }
            }
        });
        stream
    }

    fn accept(&mut self, chunk: Option<io::Result<Bytes>>) -> io::Result<()> {
        self.pending = chunk.ok_or_else(|| io::Error::other("its reader has stopped"))??;
        self.has_ended = self.pending.is_empty();
        Ok(())
    }

    /// The next chunk, which stays in the stream. It is empty at the end.
    pub async fn peek(&mut self) -> Result<Bytes> {
        if self.pending.is_empty() && !self.has_ended {
            let chunk = self.chunks.recv().await;
            let accepted = self.accept(chunk);
            accepted.map_err(|error| failure("read the source", &error))?;
        }
        Ok(self.pending.clone())
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        self.peek().await?;
        Ok(Some(std::mem::take(&mut self.pending)).filter(|chunk| !chunk.is_empty()))
    }

    /// Reads to the end, and discards the data.
    pub async fn drain(mut self, progress: &dyn Progress) -> Result<()> {
        while let Some(chunk) = self.next().await? {
            progress.step(chunk.len() as u64, 0);
        }
        Ok(())
    }

    /// Writes a stream from [`Self::of_reader`] to a zeroed target of `limit` bytes, in whole
    /// blocks. Returns the length of the stream. `name` names the target in errors.
    pub async fn copy(
        self,
        target: &dyn Target,
        name: &str,
        limit: u64,
        progress: &dyn Progress,
    ) -> Result<u64> {
        let chunks = futures::stream::try_unfold((self, 0), async |(mut stream, offset)| {
            let Some(chunk) = stream.next().await? else {
                return Ok(None);
            };
            let end = offset + chunk.len() as u64;
            if end > limit {
                let message = format!("the image is larger than {name} ({limit} bytes)");
                return Err(Failure::new(Kind::Usage, message).hint("raise --size, or omit it"));
            }
            Ok(Some(((offset, chunk), (stream, end))))
        });
        let writes = chunks.map_ok(async |(offset, chunk): (u64, Bytes)| {
            let (length, mut padded) = (chunk.len(), BytesMut::from(chunk));
            padded.resize(length.next_multiple_of(BLOCK_BYTES as usize), 0);
            let data = padded.freeze();
            for run in runs(&data) {
                let at = offset + run.start as u64;
                let written = target.write(at, data.slice(run)).await;
                written.map_err(|e| failure(&format!("write {name} at byte {at}"), &e))?;
            }
            progress.step(length as u64, length as u64);
            Ok(length as u64)
        });
        let lengths = writes.try_buffer_unordered(WRITES_IN_FLIGHT);
        Box::pin(lengths.try_fold(0, async |sum, length| Ok(sum + length))).await
    }
}

/// For threads outside the runtime.
impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.pending.is_empty() && !self.has_ended {
            let chunk = self.chunks.blocking_recv();
            self.accept(chunk)?;
        }
        let count = buffer.len().min(self.pending.len());
        buffer[..count].copy_from_slice(&self.pending.split_to(count));
        Ok(count)
    }
}

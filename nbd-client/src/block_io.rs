//! In-process block I/O to one volume or snapshot, without an NBD connection.
//!
//! Invariants:
//! - Requests bypass the export's backpressure and QoS limits, so the caller bounds how many are in
//!   flight.
//! - Dropping the handle stops the reactor thread. A volume that is still open stays attached, and
//!   its next open reconciles.

use std::io;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use ashlar_proto::wire::Payload;
use bytes::{Bytes, BytesMut};
use tokio::time::timeout;

use crate::client::{
    Ended, Host, HostConfig, HostError, HostThreads, HostedVolume, OpenSpec, Phase,
};
use crate::engine::{ClientOp, ClientReply, ReadSegment};
use crate::extents::BlockLists;
use crate::revert::{Revert, RevertError, Reverted};

/// A reactor thread that has not opened its volume yet.
pub struct BlockHost {
    host: Host,
    threads: Option<HostThreads>,
    close_timeout: Duration,
}

impl BlockHost {
    /// Starts the thread. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// If an address is malformed, or no reactor can start.
    pub fn start(config: HostConfig) -> Result<Self, HostError> {
        let close_timeout = config.close_timeout;
        let (host, threads) = Host::start(config)?;
        Ok(Self {
            host,
            threads: Some(threads),
            close_timeout,
        })
    }

    /// Begins to open a volume or snapshot. Call [`BlockIo::ready`] before any I/O.
    pub async fn open(self, spec: OpenSpec) -> BlockIo {
        BlockIo {
            volume: self.host.open(spec).await,
            host: self,
        }
    }
}

impl Drop for BlockHost {
    fn drop(&mut self) {
        send_now(self.host.shut_down());
        if let Some(threads) = self.threads.take() {
            threads.join();
        }
    }
}

/// A volume or snapshot opened by this process. Offsets and lengths are in bytes.
pub struct BlockIo {
    volume: HostedVolume,
    host: BlockHost,
}

impl BlockIo {
    /// Waits until I/O is possible, and returns the size.
    ///
    /// # Errors
    /// If the open fails, or [`io::ErrorKind::TimedOut`] after `limit`.
    pub async fn ready(&self, limit: Duration) -> io::Result<u64> {
        let serving = self.volume.wait(|status| status.phase == Phase::Serving);
        let status = timeout(limit, serving).await.map_err(|_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out; check that its replicas are online",
            )
        })?;
        match status.phase {
            Phase::Ended(ended) => Err(io::Error::other(ended.to_string())),
            Phase::Opening | Phase::Serving => Ok(status.size_bytes),
        }
    }

    /// Reads a range. Holes read as zeros.
    ///
    /// # Errors
    /// If the range is invalid or unreadable, or the attachment has ended.
    pub async fn read(&self, offset: u64, length: u32) -> io::Result<Bytes> {
        let ClientReply::Data(segments) = self.request(ClientOp::Read { offset, length }).await?
        else {
            return Err(io::Error::other("a read returned no data: report this bug"));
        };
        let mut bytes = BytesMut::with_capacity(length as usize);
        for segment in segments {
            match segment {
                ReadSegment::Data(data) => bytes.extend_from_slice(&data),
                ReadSegment::Zeroes(length) => bytes.resize(bytes.len() + length as usize, 0),
            }
        }
        Ok(bytes.freeze())
    }

    /// Writes a range, which is durable after the next [`Self::flush`].
    ///
    /// # Errors
    /// If the range is invalid, the disks are full, or the attachment has ended.
    pub async fn write(&self, offset: u64, data: Bytes) -> io::Result<()> {
        let write = ClientOp::Write {
            offset,
            data: Payload::from_iter([data]),
            fua: false,
        };
        self.request(write).await.map(drop)
    }

    /// Zeroes a range, and frees its whole blocks. It is durable after the next [`Self::flush`].
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn write_zeroes(&self, offset: u64, length: u64) -> io::Result<()> {
        let zeroes = ClientOp::WriteZeroes {
            offset,
            length,
            fua: false,
        };
        self.request(zeroes).await.map(drop)
    }

    /// Copies back what differs from the snapshot of `revert`, which is open as `source` (S11). The
    /// caller keeps other writers out, and flushes.
    ///
    /// # Errors
    /// If the differences cannot be listed or copied.
    pub async fn copy_back(
        &self,
        revert: &Revert,
        source: &Self,
        lists: &BlockLists,
    ) -> Result<Reverted, RevertError> {
        revert
            .copy_extents(&source.volume, &self.volume, lists, |_| {})
            .await
    }

    /// Makes all completed writes durable.
    ///
    /// # Errors
    /// If writes may be lost, or the attachment has ended.
    pub async fn flush(&self) -> io::Result<()> {
        self.request(ClientOp::Flush).await.map(drop)
    }

    /// Closes the volume within the host's close timeout.
    pub async fn close(self) -> Ended {
        self.volume.close().await;
        let ended = timeout(self.host.close_timeout, self.volume.ended()).await;
        ended.unwrap_or_else(|_| Ended::Failed("the close timed out".to_owned()))
    }

    async fn request(&self, op: ClientOp) -> io::Result<ClientReply> {
        match self.volume.ask(op).await {
            Some(reply) => reply.map_err(io::Error::other),
            None => Err(io::Error::other(self.volume.ended().await.to_string())),
        }
    }
}

impl Drop for BlockIo {
    fn drop(&mut self) {
        if !matches!(self.volume.status().phase, Phase::Ended(_)) {
            send_now(self.volume.abandon());
        }
    }
}

/// Sends a message to the reactor thread from a destructor. One poll suffices unless the thread's
/// inbox is full, which bounded callers cannot cause.
fn send_now(send: impl Future<Output = ()>) {
    let send = pin!(tokio::task::coop::unconstrained(send));
    let _ = send.poll(&mut Context::from_waker(Waker::noop()));
}

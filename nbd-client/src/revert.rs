//! Brings a detached volume back to a snapshot of it: what differs is copied back.
//!
//! Replicas list what was written since the snapshot, also by a revert that was interrupted. So what they list is read from both, and only blocks
//! are written whose bytes differ.
//!
//! Invariants:
//! - From `BeginRevert` to `EndRevert` nobody else opens the volume, whatever becomes of this process. Carried out again, it goes
//!   on with what still differs.
//! - What is left as it is was written before, and perhaps never flushed. If that is lost meanwhile the flush at the end fails (R5), and the
//!   revert is not done.
//! - `EndRevert` comes after everything was copied and flushed and the volume was closed, under the epoch of that close. Before it
//!   the same command takes the volume over; after it nobody holds the volume: a process that dies leaves nothing for people to mend.
//! - The copy is a write like any other: replicated, versioned, and part of the next difference.

use std::time::Duration;

use ashlar_platform::random;
use ashlar_proto::ids::{BLOCK_SIZE, ClientId, SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::wire::Payload;
use tokio::task::JoinSet;
use tonic::Status;

use crate::client::{
    BadAddress, Ended, Endpoint, Host, HostConfig, HostError, HostedVolume, OpenSpec, Phase,
    Unreadable,
};
use crate::engine::{ClientOp, ClientReply, ReadSegment, ReadSegments};
use crate::extents::{BlockLists, Extent, ExtentsError};

/// Bytes that one request copies.
const PIECE_BYTES: u64 = 1 << 20;
/// Copies under way at once.
const COPIES_MAX: usize = 8;
/// Time for volume and snapshot to be open: as long as a reconciliation may take.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a volume is not what the snapshot shows.
#[derive(Debug, thiserror::Error)]
pub enum RevertError {
    /// An address is none.
    #[error(transparent)]
    Address(#[from] BadAddress),
    /// No threads.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The snapshot cannot be read.
    #[error("the snapshot: {0}")]
    Snapshot(#[from] Unreadable),
    /// What differs cannot be listed.
    #[error(transparent)]
    Extents(#[from] ExtentsError),
    /// Metadata refuses.
    #[error("{}", .0.message())]
    Metadata(Box<Status>),
    /// The volume or the snapshot ended on the way.
    #[error("{what}: {why}")]
    Ended {
        /// Which.
        what: &'static str,
        /// Why.
        why: String,
    },
    /// A request failed.
    #[error("cannot {doing} at byte {offset}: {why}")]
    Copy {
        /// What was tried.
        doing: &'static str,
        /// Where.
        offset: u64,
        /// Why not.
        why: String,
    },
}

/// What is to be brought back, and how.
#[derive(Clone, Debug)]
pub struct Revert {
    /// The volume.
    pub volume: VolumeId,
    /// Its name, for messages.
    pub name: String,
    /// A snapshot of it.
    pub snapshot: SnapshotId,
    /// Its size: what lies beyond becomes zeroes.
    pub snapshot_bytes: u64,
}

/// What was done.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Reverted {
    /// Bytes that differed and were brought back.
    pub bytes: u64,
    /// How far it is: about up to this byte the volume is as it is to be.
    pub end: u64,
}

impl Reverted {
    /// Another piece is done.
    fn add(&mut self, piece: Self) {
        self.bytes += piece.bytes;
        self.end = self.end.max(piece.end);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    Lock,
    Locked,
}

pub(crate) async fn run_locked(
    revert: &Revert,
    host_config: HostConfig,
) -> Result<Reverted, RevertError> {
    revert.run_from(Start::Locked, host_config, |_| {}).await
}

fn refused(status: Status) -> RevertError {
    RevertError::Metadata(Box::new(status))
}

impl Revert {
    /// Carries it out; `progress` is told what is done so far.
    ///
    /// # Errors
    /// If it cannot be completed: the volume stays as it is, half brought back, until it is carried out again.
    pub async fn run(
        &self,
        host_config: HostConfig,
        progress: impl Fn(Reverted),
    ) -> Result<Reverted, RevertError> {
        self.run_from(Start::Lock, host_config, progress).await
    }

    async fn run_from(
        &self,
        start: Start,
        host_config: HostConfig,
        progress: impl Fn(Reverted),
    ) -> Result<Reverted, RevertError> {
        let lists = BlockLists::new(&host_config.metadata, host_config.tls.clone())?;
        let client = host_config.client;
        // A host serves a volume once: the snapshot has another one.
        let (reader, reader_threads) = Host::start(HostConfig {
            client: ClientId::generate(),
            ..host_config.clone()
        })?;
        let (host, threads) = Host::start(host_config)?;
        let result = self.with_hosts(start, &host, &reader, client, &lists, progress);
        let result = result.await;
        for host in [&host, &reader] {
            host.shut_down().await;
        }
        threads.join();
        reader_threads.join();
        result
    }

    async fn with_hosts(
        &self,
        start: Start,
        host: &Host,
        reader: &Host,
        client: ClientId,
        lists: &BlockLists,
        progress: impl Fn(Reverted),
    ) -> Result<Reverted, RevertError> {
        let again = start == Start::Locked || self.begin(host).await?;
        let volume = host
            .open(OpenSpec {
                force: again,
                revert: true,
                ..OpenSpec::new(self.volume, self.name.clone(), Endpoint::Given)
            })
            .await;
        let copied = match serving(&volume, "the volume").await {
            Ok(()) => self.copy_back(reader, &volume, lists, progress).await,
            Err(error) => return Err(error),
        };
        volume.close().await;
        let ended = volume.ended().await;
        // What went wrong first says more.
        let done = copied?;
        let Ended::Closed { epoch } = ended else {
            return Err(RevertError::Ended {
                what: "the volume",
                why: ended.to_string(),
            });
        };
        self.end(host, client, epoch).await.map(|()| done)
    }

    /// True: it was begun before. Whoever did that has the volume perhaps, and is dead or does the same: it is taken over.
    async fn begin(&self, host: &Host) -> Result<bool, RevertError> {
        let reverting = self.volume(host).await?.reverting;
        if reverting.is_some_and(|r| r.snapshot_id == self.snapshot.to_vec()) {
            return Ok(true);
        }
        let request = pb::BeginRevertRequest {
            request_id: random::request_id(),
            volume_id: self.volume.to_vec(),
            snapshot_id: self.snapshot.to_vec(),
        };
        let begun = host.members().ask("BeginRevert", |mut c| {
            let request = request.clone();
            async move { c.begin_revert(request).await }
        });
        begun.await.map(|_| false).map_err(refused)
    }

    async fn volume(&self, host: &Host) -> Result<pb::Volume, RevertError> {
        let question = pb::GetVolumeRequest {
            name: String::new(),
            volume_id: self.volume.to_vec(),
        };
        let found = host.members().ask("GetVolume", |mut c| {
            let question = question.clone();
            async move { c.get_volume(question).await }
        });
        found.await.map_err(refused)
    }

    /// Refused if somebody opened the volume since the close in `epoch`.
    async fn end(&self, host: &Host, client: ClientId, epoch: u64) -> Result<(), RevertError> {
        let request = pb::EndRevertRequest {
            request_id: random::request_id(),
            volume_id: self.volume.to_vec(),
            snapshot_id: self.snapshot.to_vec(),
            client_id: client.to_vec(),
            epoch,
        };
        let ended = host.members().ask("EndRevert", |mut c| {
            let request = request.clone();
            async move { c.end_revert(request).await }
        });
        ended.await.map(|_| ()).map_err(refused)
    }

    async fn copy_back(
        &self,
        reader: &Host,
        volume: &HostedVolume,
        lists: &BlockLists,
        progress: impl Fn(Reverted),
    ) -> Result<Reverted, RevertError> {
        let source = reader.open_snapshot(self.snapshot, Endpoint::Given).await?;
        serving(&source, "the snapshot").await?;
        let result = self.copy_extents(&source, volume, lists, progress).await;
        source.close().await;
        let done = result?;
        request(volume, "flush", 0, ClientOp::Flush).await?;
        Ok(done)
    }

    pub(crate) async fn copy_extents(
        &self,
        source: &HostedVolume,
        volume: &HostedVolume,
        lists: &BlockLists,
        progress: impl Fn(Reverted),
    ) -> Result<Reverted, RevertError> {
        let mut differing = lists.changed_since(self.snapshot).await?;
        let mut copies: JoinSet<Result<Reverted, RevertError>> = JoinSet::new();
        let mut done = Reverted::default();
        while let Some(extent) = differing.next().await? {
            for piece in pieces(extent, self.snapshot_bytes) {
                while copies.len() >= COPIES_MAX {
                    done.add(finished(copies.join_next().await)?);
                    progress(done);
                }
                let (source, volume, end) = (source.clone(), volume.clone(), self.snapshot_bytes);
                copies.spawn(async move { copy(&source, &volume, piece, end).await });
            }
        }
        while let Some(copied) = copies.join_next().await {
            done.add(finished(Some(copied))?);
            progress(done);
        }
        Ok(done)
    }
}

/// An extent that differs in pieces to copy (offset and length), none of which crosses the snapshot's end. What lies beyond it becomes zeroes.
pub fn pieces(extent: Extent, snapshot_bytes: u64) -> impl Iterator<Item = (u64, u64)> {
    let mut at = extent.offset;
    std::iter::from_fn(move || {
        let mut stop = (at + PIECE_BYTES).min(extent.end());
        if at < snapshot_bytes {
            stop = stop.min(snapshot_bytes);
        }
        let piece = (at < stop).then_some((at, stop - at));
        at = stop;
        piece
    })
}

fn finished(
    joined: Option<Result<Result<Reverted, RevertError>, tokio::task::JoinError>>,
) -> Result<Reverted, RevertError> {
    match joined {
        None => Ok(Reverted::default()),
        Some(Ok(copied)) => copied,
        Some(Err(error)) => Err(RevertError::Copy {
            doing: "copy",
            offset: 0,
            why: error.to_string(),
        }),
    }
}

async fn serving(volume: &HostedVolume, what: &'static str) -> Result<(), RevertError> {
    let wait = volume.wait(|s| s.phase == Phase::Serving);
    let ended = |why: String| RevertError::Ended { what, why };
    match tokio::time::timeout(OPEN_TIMEOUT, wait).await {
        Err(_) => Err(ended(
            "open timed out; check that its replicas are online".to_owned(),
        )),
        Ok(status) => match status.phase {
            Phase::Serving => Ok(()),
            Phase::Opening => Err(ended("not open".to_owned())),
            Phase::Ended(why) => Err(ended(why.to_string())),
        },
    }
}

async fn request(
    volume: &HostedVolume,
    doing: &'static str,
    offset: u64,
    op: ClientOp,
) -> Result<ClientReply, RevertError> {
    let failed = |why: String| RevertError::Copy { doing, offset, why };
    match volume.ask(op).await {
        Some(Ok(reply)) => Ok(reply),
        Some(Err(error)) => Err(failed(error.to_string())),
        None => Err(failed(volume.ended().await.to_string())),
    }
}

/// Copies what differs of a piece.
async fn copy(
    source: &HostedVolume,
    volume: &HostedVolume,
    (offset, length): (u64, u64),
    snapshot_bytes: u64,
) -> Result<Reverted, RevertError> {
    let read = ClientOp::Read {
        offset,
        // At most PIECE_BYTES.
        length: length as u32,
    };
    let (shown, there) = tokio::join!(
        async {
            match offset < snapshot_bytes {
                true => request(source, "read the snapshot", offset, read.clone()).await,
                false => Ok(ClientReply::Data(beyond_end(length))),
            }
        },
        volume.ask(read.clone())
    );
    let ClientReply::Data(shown) = shown? else {
        return Err(RevertError::Copy {
            doing: "read the snapshot",
            offset,
            why: "unexpected reply type; report this bug".to_owned(),
        });
    };
    let there = match there {
        Some(Ok(ClientReply::Data(there))) => Some(there),
        // What nobody can read any more is mended by writing it.
        _ => None,
    };
    let mut done = Reverted {
        bytes: 0,
        end: offset + length,
    };
    for (bytes, op) in restored(offset, shown, there) {
        request(volume, "write", offset, op).await?;
        done.bytes += bytes;
    }
    Ok(done)
}

/// What a snapshot shows behind its end.
pub fn beyond_end(length: u64) -> ReadSegments {
    ReadSegments::from_iter([ReadSegment::Zeroes(length as u32)])
}

/// What makes a volume show from an offset on what was read there from the snapshot, and how many bytes each changes: data as data, zeroes as zeroes,
/// and nothing where the volume has the same bytes. `there` is what it has; `None`: nobody knows.
pub fn restored(
    offset: u64,
    shown: ReadSegments,
    there: Option<ReadSegments>,
) -> Vec<(u64, ClientOp)> {
    let length: usize = shown.iter().map(ReadSegment::len).sum();
    let there = there.map(joined).filter(|there| there.len() == length);
    let (mut ops, mut start) = (Vec::new(), 0);
    for segment in shown {
        let end = start + segment.len();
        let there = there.as_ref().map(|there| &there[start..end]);
        for (from, to) in differing(&segment, there) {
            let (offset, length) = (offset + (start + from) as u64, (to - from) as u64);
            let op = match &segment {
                ReadSegment::Data(data) => ClientOp::Write {
                    offset,
                    data: Payload::from_iter([data.slice(from..to)]),
                    fua: false,
                },
                ReadSegment::Zeroes(_) => ClientOp::WriteZeroes {
                    offset,
                    length,
                    fua: false,
                },
            };
            ops.push((length, op));
        }
        start = end;
    }
    ops
}

fn joined(segments: ReadSegments) -> Vec<u8> {
    let mut bytes = Vec::new();
    for segment in segments {
        match segment {
            ReadSegment::Data(data) => bytes.extend_from_slice(&data),
            ReadSegment::Zeroes(length) => bytes.resize(bytes.len() + length as usize, 0),
        }
    }
    bytes
}

/// Runs of whole blocks, from and to, in which a segment is not what is there.
fn differing(segment: &ReadSegment, there: Option<&[u8]>) -> Vec<(usize, usize)> {
    let mut runs: Vec<(usize, usize)> = Vec::new();
    for from in (0..segment.len()).step_by(BLOCK_SIZE) {
        let to = (from + BLOCK_SIZE).min(segment.len());
        let is_same = there.is_some_and(|there| match segment {
            ReadSegment::Data(data) => data[from..to] == there[from..to],
            ReadSegment::Zeroes(_) => there[from..to].iter().all(|byte| *byte == 0),
        });
        match runs.last_mut() {
            _ if is_same => {}
            Some((_, end)) if *end == from => *end = to,
            _ => runs.push((from, to)),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_an_extent_and_do_not_cross_the_snapshots_end() {
        let extent = Extent {
            offset: 4096,
            length: 3 * PIECE_BYTES,
            data: true,
        };
        let end = PIECE_BYTES + 8192;
        let all: Vec<_> = pieces(extent, end).collect();
        assert_eq!(
            all.iter().map(|(_, length)| length).sum::<u64>(),
            3 * PIECE_BYTES
        );
        let mut at = 4096;
        for (offset, length) in all {
            assert_eq!(offset, at);
            assert!(length <= PIECE_BYTES && (offset >= end || offset + length <= end));
            at += length;
        }
    }

    const BLOCK: u32 = BLOCK_SIZE as u32;

    fn data(stamps: &[u8]) -> ReadSegment {
        let blocks: Vec<u8> = stamps.iter().flat_map(|s| [*s; BLOCK_SIZE]).collect();
        ReadSegment::Data(blocks.into())
    }

    /// First byte and length of each, and what is written.
    fn told(ops: &[(u64, ClientOp)]) -> Vec<(u64, u64, Option<u8>)> {
        let told = ops.iter().map(|(bytes, op)| match op {
            ClientOp::Write { offset, data, .. } => {
                assert_eq!(data.concat().len() as u64, *bytes);
                (*offset, *bytes, data[0].first().copied())
            }
            ClientOp::WriteZeroes { offset, length, .. } if length == bytes => {
                (*offset, *bytes, None)
            }
            other => panic!("{other:?}"),
        });
        told.collect()
    }

    #[test]
    fn data_come_back_as_data_and_zeroes_as_zeroes() {
        let shown = ReadSegments::from_iter([ReadSegment::Zeroes(2 * BLOCK), data(&[7])]);
        let expected = [(4096, 8192, None), (12288, 4096, Some(7))];
        // Nobody can read what is there, or it is all different.
        let other = ReadSegments::from_iter([data(&[1, 1, 1])]);
        for there in [None, Some(other)] {
            assert_eq!(told(&restored(4096, shown.clone(), there)), expected);
        }
    }

    #[test]
    fn only_blocks_that_differ_are_written() {
        let hole = ReadSegment::Zeroes;
        let shown = ReadSegments::from_iter([data(&[1, 2, 3, 4]), hole(3 * BLOCK)]);
        let there =
            ReadSegments::from_iter([data(&[1, 9]), hole(BLOCK), data(&[4, 0, 5]), hole(BLOCK)]);
        let ops = restored(0, shown.clone(), Some(there));
        assert_eq!(told(&ops), [(4096, 8192, Some(2)), (5 * 4096, 4096, None)]);
        assert!(restored(0, shown.clone(), Some(shown)).is_empty());
    }
}

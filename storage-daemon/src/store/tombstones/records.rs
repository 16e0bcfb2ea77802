//! A list of tombstone records, in which whole chunks of one span share a record.

use ashlar_proto::ids::{BLOCKS_PER_CHUNK, BlockRange, ChunkIndex, SnapshotNumber, Version};
use smallvec::SmallVec;

use crate::format::{Record, RecordKind};
use crate::store::index::tombstones::Extent;
use crate::store::index::trims::RUN_CHUNKS;

/// One layer of a chunk: (replica number, layer, chunk).
pub(crate) type Address = (u64, u32, u32);

/// Collects records. Pushing in the order of addresses joins the most.
pub(crate) struct RecordList {
    pub(crate) records: Vec<Record>,
    has_chunk_trims: bool,
    /// The current (replica number, layer, span), and the positions of its whole-chunk records.
    span: (u64, u32, u32),
    runs: SmallVec<[usize; 4]>,
}

impl RecordList {
    pub(crate) fn new(has_chunk_trims: bool) -> Self {
        Self {
            records: Vec::new(),
            has_chunk_trims,
            span: (0, 0, 0),
            runs: SmallVec::new(),
        }
    }

    /// Adds a tombstone.
    pub(crate) fn trim(&mut self, at: Address, e: &Extent) {
        let kind = match self.has_chunk_trims && is_whole(e) {
            true => RecordKind::TrimChunks(1),
            false => RecordKind::Trim,
        };
        self.push(at, e, e.version, kind);
    }

    /// Adds the removal of the table's tombstones from a range.
    pub(crate) fn uncover(&mut self, at: Address, e: &Extent) {
        self.push(at, e, Version::ZERO, RecordKind::Uncover(1));
    }

    fn push(&mut self, at: Address, e: &Extent, version: Version, kind: RecordKind) {
        let (replica, layer, chunk) = at;
        let record = Record {
            replica,
            range: BlockRange {
                chunk: ChunkIndex(chunk),
                first: e.first,
                count: e.end - e.first,
            },
            layer: SnapshotNumber(layer),
            version,
            kind,
        };
        if self.has_chunk_trims && is_whole(e) {
            let span = (replica, layer, chunk / RUN_CHUNKS);
            if std::mem::replace(&mut self.span, span) != span {
                self.runs.clear();
            }
            let mut runs = self.runs.iter();
            if runs.any(|run| join(&mut self.records[*run], &record)) {
                return;
            }
            self.runs.push(self.records.len());
        }
        self.records.push(record);
    }
}

fn is_whole(e: &Extent) -> bool {
    u32::from(e.end - e.first) == BLOCKS_PER_CHUNK
}

/// Adds a whole chunk to the record of a lower chunk in its span, if that can express it.
fn join(run: &mut Record, whole: &Record) -> bool {
    let Some(bit) = whole.range.chunk.0.checked_sub(run.range.chunk.0) else {
        return false;
    };
    let is_consecutive = run.version.epoch == whole.version.epoch
        && run.version.sequence.0.checked_add(bit.into()) == Some(whole.version.sequence.0);
    match (&mut run.kind, &whole.kind) {
        (RecordKind::TrimChunks(chunks), RecordKind::TrimChunks(_)) if is_consecutive => {
            *chunks |= 1 << bit;
        }
        (RecordKind::Uncover(chunks), RecordKind::Uncover(_)) => *chunks |= 1 << bit,
        _ => return false,
    }
    true
}

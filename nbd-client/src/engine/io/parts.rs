//! Requests that are sent in parts, as the windows of contended disks allow.
//!
//! The daemon cannot split a write: it could apply one part and reject the next for lack of space.
//!
//! Invariants:
//! - Parts leave in the order of their requests. A request that arrives meanwhile waits behind them,
//!   so overlapping writes get their versions in arrival order.
//! - Only the first part of a request begins, and only its last part ends, off a multiple of the
//!   part size.

use std::collections::VecDeque;

use ashlar_proto::wire::payload_len;

use crate::engine::api::ClientOp;
use crate::engine::common::Key;
use crate::engine::common::blocks::slice_payload;

/// The unsent remainders of requests.
#[derive(Debug, Default)]
pub struct PartQueue {
    waiting: VecDeque<(Key, ClientOp)>,
}

/// A part to send.
pub struct Part {
    pub key: Key,
    pub op: ClientOp,
    pub is_last: bool,
}

impl PartQueue {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn push(&mut self, key: Key, op: ClientOp) {
        self.waiting.push_back((key, op));
    }

    /// Takes the next part. Without `part_bytes`, that is the rest of its request.
    pub fn pop(&mut self, part_bytes: Option<u64>) -> Option<Part> {
        let (key, rest) = self.waiting.front_mut()?;
        let (key, first) = (*key, part_bytes.and_then(|size| split_off(rest, size)));
        let is_last = first.is_none();
        let op = first.or_else(|| self.waiting.pop_front().map(|(_, op)| op))?;
        Some(Part { key, op, is_last })
    }
}

/// Whether a request moves more than `part_bytes`.
#[inline]
pub fn is_larger(op: &ClientOp, part_bytes: u64) -> bool {
    match op {
        ClientOp::Read { length, .. } => u64::from(*length) > part_bytes,
        ClientOp::Write { data, .. } => payload_len(data) as u64 > part_bytes,
        _ => false,
    }
}

/// Removes the first part of a request that is larger than one.
fn split_off(rest: &mut ClientOp, part_bytes: u64) -> Option<ClientOp> {
    if !is_larger(rest, part_bytes) {
        return None;
    }
    let advance = |offset: &mut u64| {
        let (start, length) = (*offset, part_bytes - *offset % part_bytes);
        *offset += length;
        (start, length)
    };
    match rest {
        ClientOp::Read { offset, length } => {
            let (offset, taken) = advance(offset);
            *length -= taken as u32;
            let length = taken as u32;
            Some(ClientOp::Read { offset, length })
        }
        ClientOp::Write { offset, data, fua } => {
            let (offset, taken) = advance(offset);
            let first = slice_payload(data, 0, taken as usize);
            *data = slice_payload(data, taken as usize, payload_len(data) - taken as usize);
            let (data, fua) = (first, *fua);
            Some(ClientOp::Write { offset, data, fua })
        }
        _ => None,
    }
}

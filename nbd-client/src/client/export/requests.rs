//! In-flight requests of one volume: tracks their parts and assembles their replies.
//!
//! Invariants:
//! - A request gets exactly one reply, after its last part has completed.
//! - An engine tag holds the slot (low 32 bits) and the part (high 32 bits). The slot stays
//!   occupied until the engine replies.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::reactor::ConnId;
use ashlar_platform::ublk::{Completion, ReadData, Tag};
use rustix::io::Errno;

use super::connection::zeroes;
use crate::client::stats::{Histogram, Latencies};
use crate::engine::{ClientError, ClientReply, ReadSegment, ReadSegments};
use crate::nbd::{
    Command, Connection, EINVAL, EIO, ENOSPC, Extent, MAX_PART_LENGTH, ReplyStyle, STATE_HOLE,
    STATE_ZERO,
};

/// Most extents of one block status reply; the client asks again for the rest.
const EXTENTS_MAX: usize = 16 * 1024;
/// Bytes of an extent in a reply.
const EXTENT_BYTES: usize = 8;

/// What kind of answer a request gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::client) enum Kind {
    /// Data from this offset, of this length.
    Read { offset: u64, length: u32 },
    /// Nothing but success.
    Write,
    /// The same.
    Flush,
    /// The same: trims and zeroes.
    Discard,
    /// Extents of so many bytes.
    Status { length: u32, one: bool },
}

impl Kind {
    pub fn of(command: &Command) -> Self {
        match *command {
            Command::Read { offset, length } => Self::Read { offset, length },
            Command::BlockStatus { length, one, .. } => Self::Status { length, one },
            Command::Flush => Self::Flush,
            Command::Trim { .. } | Command::WriteZeroes { .. } => Self::Discard,
            Command::Write { .. } => Self::Write,
        }
    }
}

/// The source of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::client) enum Origin {
    Nbd(ConnId),
    /// The ublk queue of this generation.
    Ublk(u32),
}

/// A request under way.
#[derive(Debug)]
pub(super) struct Pending {
    pub origin: Origin,
    pub cookie: u64,
    pub style: ReplyStyle,
    pub kind: Kind,
    pub started: Time,
    parts_open: u32,
    parts_begun: u32,
    complete: bool,
    failed: bool,
    error: Option<u32>,
    gathered: Vec<(u64, ReadSegments)>,
}

/// A part of a request was answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::client) struct Finished {
    /// So is the request.
    pub done: bool,
    /// What [`Requests::begun_bytes`] told of it.
    pub reply_bytes: u64,
}

/// Slots of requests.
#[derive(Default, Debug)]
pub(in crate::client) struct Requests {
    slots: Vec<Option<Pending>>,
    free: Vec<u32>,
    last_progress: Time,
    /// Longest time in which requests were under way and none was answered.
    pub longest_stall: Duration,
    /// Longest time that a request took.
    pub longest_request: Duration,
    /// Times that requests took.
    pub latencies: Latencies,
    /// Trims and zeroes that succeeded.
    pub discards: u64,
    /// Requests that failed.
    pub errors: u64,
}

/// End of part `part` of a range that is split at multiples of [`MAX_PART_LENGTH`].
pub(super) fn part_end(start: u64, end: u64) -> u64 {
    let part = u64::from(MAX_PART_LENGTH);
    (start / part * part + part).min(end)
}

impl Latencies {
    fn of(&mut self, kind: Kind) -> &mut Histogram {
        match kind {
            Kind::Read { .. } => &mut self.read,
            Kind::Write => &mut self.write,
            Kind::Flush => &mut self.flush,
            Kind::Discard => &mut self.discard,
            Kind::Status { .. } => &mut self.status,
        }
    }
}

impl Requests {
    /// Requests under way.
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Takes in a request.
    pub fn begin(
        &mut self,
        now: Time,
        origin: Origin,
        cookie: u64,
        style: ReplyStyle,
        kind: Kind,
    ) -> u32 {
        if self.len() == 0 {
            self.last_progress = now;
        }
        let pending = Pending {
            origin,
            cookie,
            style,
            kind,
            started: now,
            parts_open: 0,
            parts_begun: 0,
            complete: false,
            failed: false,
            error: None,
            gathered: Vec::new(),
        };
        if let Some(slot) = self.free.pop() {
            self.slots[slot as usize] = Some(pending);
            return slot;
        }
        self.slots.push(Some(pending));
        (self.slots.len() - 1) as u32
    }

    /// The tag for the next part of a request; `last`: none follows.
    pub fn part(&mut self, slot: u32, last: bool) -> u64 {
        let Some(pending) = self.slots.get_mut(slot as usize).and_then(Option::as_mut) else {
            return u64::from(slot);
        };
        let tag = u64::from(slot) | u64::from(pending.parts_begun) << 32;
        pending.parts_begun += 1;
        pending.parts_open += 1;
        pending.complete |= last;
        tag
    }

    /// Bytes that the client is going to be sent for a part that was just begun. What is answered in one piece counts with its first part, and
    /// until the last one is there.
    pub fn begun_bytes(&self, tag: u64) -> u64 {
        let pending = self.slots.get(tag as u32 as usize);
        let pending = pending.and_then(Option::as_ref);
        pending.map_or(0, |p| match (tag >> 32, p.is_gathered()) {
            (1.., true) => 0,
            (part, _) => p.reply_bytes(part),
        })
    }

    /// Length of a read in this slot that is answered in one piece, and whether any of it was begun; `None`: it is something else.
    pub fn gathered(&self, slot: u32) -> Option<(u64, bool)> {
        let pending = self.slots.get(slot as usize)?.as_ref()?;
        let is_begun = pending.parts_begun > 0;
        pending
            .is_gathered()
            .then(|| (pending.reply_bytes(0), is_begun))
    }

    /// No further part follows, although the last was not seen: the connection is gone.
    pub fn abandon(&mut self, slot: u32) {
        let Some(pending) = self.slots.get_mut(slot as usize).and_then(Option::as_mut) else {
            return;
        };
        pending.complete = true;
        if pending.parts_open == 0 {
            self.slots[slot as usize] = None;
            self.free.push(slot);
        }
    }

    /// See [`Self::abandon`].
    pub fn abandon_all(&mut self, slots: [Option<u32>; 2]) {
        for slot in slots.into_iter().flatten() {
            self.abandon(slot);
        }
    }

    /// Connection of the request that a tag names.
    pub fn connection_of(&self, tag: u64) -> Option<ConnId> {
        match self.origin_of(tag)? {
            Origin::Nbd(conn) => Some(conn),
            Origin::Ublk(_) => None,
        }
    }

    pub fn origin_of(&self, tag: u64) -> Option<Origin> {
        Some(self.slots.get(tag as u32 as usize)?.as_ref()?.origin)
    }

    /// The engine has answered a part; `protocol` is the request's connection if that is still there.
    pub fn finish_part(
        &mut self,
        now: Time,
        tag: u64,
        result: Result<ClientReply, ClientError>,
        protocol: Option<&mut Connection>,
    ) -> Finished {
        self.finish(now, tag, result.is_err(), |pending, done| {
            if let Some(protocol) = protocol {
                pending.answer(tag >> 32, result, done, protocol);
            }
        })
    }

    /// Like [`Self::finish_part`], for a ublk request. Returns its completion after the last part.
    pub fn finish_ublk_part(
        &mut self,
        now: Time,
        tag: u64,
        result: Result<ClientReply, ClientError>,
    ) -> Option<Completion> {
        let mut completion = None;
        self.finish(now, tag, result.is_err(), |pending, done| {
            completion = done.then_some(pending.ublk_completion(result));
        });
        completion
    }

    fn finish(
        &mut self,
        now: Time,
        tag: u64,
        failed: bool,
        answer: impl FnOnce(&mut Pending, bool),
    ) -> Finished {
        let slot = tag as u32;
        let Some(pending) = self.slots.get_mut(slot as usize).and_then(Option::as_mut) else {
            return Finished {
                done: false,
                reply_bytes: 0,
            };
        };
        pending.parts_open -= 1;
        pending.failed |= failed;
        let done = pending.complete && pending.parts_open == 0;
        let reply_bytes = match pending.is_gathered() && !done {
            true => 0,
            false => pending.reply_bytes(tag >> 32),
        };
        answer(pending, done);
        if done {
            self.errors += u64::from(pending.failed);
            self.discards += u64::from(pending.kind == Kind::Discard && !pending.failed);
            let took = now.since(pending.started);
            self.latencies.of(pending.kind).record(took);
            self.longest_request = self.longest_request.max(took);
            self.longest_stall = self.longest_stall.max(now.since(self.last_progress));
            self.last_progress = now;
            self.slots[slot as usize] = None;
            self.free.push(slot);
        }
        Finished { done, reply_bytes }
    }

    /// For how long the oldest request is under way, also if its connection is gone.
    pub fn oldest(&self, now: Time) -> Duration {
        let begun = self.slots.iter().flatten().map(|p| p.started).min();
        begun.map_or(Duration::ZERO, |at| now.since(at))
    }

    /// Time since anything was answered, while requests are under way.
    pub fn current_stall(&self, now: Time) -> Duration {
        if self.len() == 0 {
            Duration::ZERO
        } else {
            now.since(self.last_progress)
        }
    }
}

impl Pending {
    /// Whether parts that are there wait for the others, as the reply is in one piece.
    fn is_gathered(&self) -> bool {
        let is_long = matches!(self.kind, Kind::Read { length, .. } if length > MAX_PART_LENGTH);
        is_long && self.style != ReplyStyle::Structured
    }

    /// Most bytes of what a part is answered with, or the whole request if that is answered in one piece; without headers.
    fn reply_bytes(&self, part: u64) -> u64 {
        match self.kind {
            Kind::Read { offset, length } if length > MAX_PART_LENGTH && !self.is_gathered() => {
                let start = self.part_offset(part, offset);
                part_end(start, offset + u64::from(length)) - start
            }
            Kind::Read { length, .. } => length.into(),
            Kind::Status { one: false, .. } => (EXTENTS_MAX * EXTENT_BYTES) as u64,
            Kind::Status { one: true, .. } | Kind::Write | Kind::Flush | Kind::Discard => 0,
        }
    }

    fn part_offset(&self, part: u64, offset: u64) -> u64 {
        if part == 0 {
            return offset;
        }
        let unit = u64::from(MAX_PART_LENGTH);
        (offset / unit + part) * unit
    }

    /// Records the result of a part, and returns the request's outcome so far.
    fn ublk_completion(&mut self, result: Result<ClientReply, ClientError>) -> Completion {
        let mut data = ReadData::new();
        match result {
            Ok(ClientReply::Data(segments)) => {
                for segment in segments {
                    match segment {
                        ReadSegment::Data(bytes) => data.push(bytes),
                        ReadSegment::Zeroes(length) => data.extend(zeroes(length as usize)),
                    }
                }
            }
            Ok(ClientReply::Done | ClientReply::Extents(_)) => {}
            Err(error) => self.error = self.error.or(Some(error_number(error))),
        }
        let error = self.error.map(|e| Errno::from_raw_os_error(e as i32));
        Completion {
            tag: self.cookie as Tag,
            result: error.map_or(Ok(data), Err),
        }
    }

    fn answer(
        &mut self,
        part: u64,
        result: Result<ClientReply, ClientError>,
        done: bool,
        protocol: &mut Connection,
    ) {
        match (result, self.kind) {
            (Ok(ClientReply::Data(segments)), Kind::Read { offset, length }) => {
                self.answer_read(part, segments, (offset, length), done, protocol);
                return;
            }
            (Ok(ClientReply::Extents(extents)), Kind::Status { length, one }) => {
                let extents = wire_extents(&extents, length, one);
                if done && self.error.is_none() && !extents.is_empty() {
                    protocol.reply_block_status(self.cookie, &extents);
                    return;
                }
                self.error.get_or_insert(EIO);
            }
            (Ok(ClientReply::Done), Kind::Write | Kind::Flush | Kind::Discard) => {}
            (Ok(_), _) => {
                tracing::error!("engine reply does not match the request; report this bug");
                self.error.get_or_insert(EIO);
            }
            (Err(error), _) => {
                self.error.get_or_insert(error_number(error));
            }
        }
        if done {
            match self.error {
                Some(error) => protocol.reply_error(self.style, self.cookie, error),
                None => protocol.reply_done(self.style, self.cookie),
            }
        }
    }

    fn answer_read(
        &mut self,
        part: u64,
        segments: ReadSegments,
        (offset, length): (u64, u32),
        done: bool,
        protocol: &mut Connection,
    ) {
        let end = offset + u64::from(length);
        let start = self.part_offset(part, offset);
        let got: usize = segments.iter().map(ReadSegment::len).sum();
        let whole = self.parts_begun == 1 && done;
        let expected = if whole {
            end - offset
        } else {
            part_end(start, end) - start
        };
        if got as u64 != expected {
            tracing::error!(
                got,
                expected,
                "read reply has the wrong length; report this bug"
            );
            self.error.get_or_insert(EIO);
        } else if whole && self.error.is_none() {
            protocol.reply_read(self.style, self.cookie, offset, segments);
            return;
        } else if self.style == ReplyStyle::Structured {
            let last = done && self.error.is_none();
            protocol.reply_read_part(self.cookie, start, segments, last);
            if last {
                return;
            }
        } else {
            self.gathered.push((start, segments));
        }
        if !done {
            return;
        }
        if let Some(error) = self.error {
            protocol.reply_error(self.style, self.cookie, error);
            return;
        }
        self.gathered.sort_unstable_by_key(|(start, _)| *start);
        let all = self
            .gathered
            .drain(..)
            .flat_map(|(_, segments)| segments)
            .collect();
        protocol.reply_read(self.style, self.cookie, offset, all);
    }
}

/// NBD and Linux use the same numbers.
fn error_number(error: ClientError) -> u32 {
    match error {
        ClientError::Io => EIO,
        ClientError::NoSpace => ENOSPC,
        ClientError::Invalid => EINVAL,
    }
}

/// Extents in the protocol's form: bounded, adjoining ones of one kind joined.
fn wire_extents(extents: &[crate::engine::Extent], length: u32, one: bool) -> Vec<Extent> {
    let mut out: Vec<Extent> = Vec::with_capacity(extents.len().min(EXTENTS_MAX));
    let most = if one { 1 } else { EXTENTS_MAX };
    let mut left = u64::from(length);
    for extent in extents {
        let length = extent.length.min(left) as u32;
        if length == 0 {
            continue;
        }
        left -= u64::from(length);
        let flags = if extent.allocated {
            0
        } else {
            STATE_HOLE | STATE_ZERO
        };
        let full = out.len() == most;
        match out.last_mut() {
            Some(last) if last.flags == flags => last.length += length,
            _ if full => break,
            _ => out.push(Extent { length, flags }),
        }
    }
    out
}

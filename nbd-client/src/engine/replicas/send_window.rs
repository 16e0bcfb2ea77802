//! Send window: a bound on the payload bytes that are in flight to one replica.
//!
//! The window is [`WINDOW_MIN`] plus the bytes that the replica completed in the last
//! [`INTERVAL`]. It therefore doubles with every round trip on a fast link, shrinks when the link
//! slows down or idles, and keeps the queueing delay near `INTERVAL + WINDOW_MIN / rate`. Pings,
//! tickets and other volumes' requests share the connection and wait in that queue.
//!
//! A contended disk also advises a much smaller [`Window`] for what may queue there
//! (docs/internals/scheduling.md). The client adds what the link itself holds.
//!
//! Invariants:
//! - The window limits admission (`Session::accepting`) and the parts of large requests. It never
//!   delays a retry or a repair.
//! - A full window has a request in flight, so a response or a timeout always reopens it.
//! - Writes that only wait for an acknowledgement (R4, `min_replicas`) occupy no window.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::PAGE_SIZE;
use ashlar_proto::wire::{MAX_PAYLOAD, RequestBody, Window, cost};

/// The window of an idle replica, in bytes.
const WINDOW_MIN: u64 = MAX_PAYLOAD as u64;
/// Period over which completed bytes are counted.
const INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default, Debug)]
pub struct SendWindow {
    in_flight_bytes: u64,
    interval_start: Time,
    /// Bytes completed in the current interval.
    completed_bytes: u64,
    /// Bytes completed in the interval before it.
    completed_before_bytes: u64,
    /// The [`cost`] of the requests in flight that move data.
    in_flight_cost: u64,
    advised: Option<u64>,
    /// The shortest round trip on this connection.
    round_trip_min: Option<Duration>,
    /// The average part of `in_flight_cost` that is travelling rather than queued.
    in_transit: u64,
}

impl SendWindow {
    pub fn sent(&mut self, now: Time, bytes: u32) {
        if bytes > 0 {
            self.advance(now);
            self.in_flight_bytes += u64::from(bytes);
            self.in_flight_cost += u64::from(cost(bytes));
        }
    }

    pub fn completed(&mut self, now: Time, bytes: u32, sent: Time) {
        if self.advised.is_some() || bytes == 0 {
            self.measure(now.since(sent), bytes);
        }
        if bytes > 0 {
            self.advance(now);
            self.in_flight_bytes -= u64::from(bytes);
            self.in_flight_cost -= u64::from(cost(bytes));
            self.completed_bytes += u64::from(bytes);
        }
    }

    fn measure(&mut self, round_trip: Duration, bytes: u32) {
        let shortest = self
            .round_trip_min
            .map_or(round_trip, |m| m.min(round_trip));
        self.round_trip_min = Some(shortest);
        if bytes > 0 && !round_trip.is_zero() {
            let sample = self.in_flight_cost as f64 * shortest.div_duration_f64(round_trip);
            self.in_transit = (7 * self.in_transit + sample as u64) / 8;
        }
    }

    pub fn advise(&mut self, window: Window) {
        self.advised = window.limit();
    }

    pub fn is_full(&self) -> bool {
        self.in_flight_bytes >= WINDOW_MIN + self.completed_bytes.max(self.completed_before_bytes)
            || (self.advised).is_some_and(|max| self.in_flight_cost >= max + self.in_transit)
    }

    /// The size of the parts in which requests should be sent, if the disk has advised a window. It
    /// is a whole number of pages, so that the parts of an aligned write bypass the WAL.
    pub fn part_bytes(&self) -> Option<u64> {
        let half = (self.advised? / 2).clamp(PAGE_SIZE as u64, MAX_PAYLOAD as u64);
        Some(1 << half.ilog2())
    }

    fn advance(&mut self, now: Time) {
        let elapsed = now.since(self.interval_start);
        if elapsed >= INTERVAL {
            let completed = std::mem::take(&mut self.completed_bytes);
            self.completed_before_bytes = if elapsed < 2 * INTERVAL { completed } else { 0 };
            self.interval_start = now;
        }
    }
}

/// Bytes of block data that a request moves, in either direction.
pub fn payload_bytes(body: &RequestBody) -> u32 {
    match body {
        RequestBody::Write(write) | RequestBody::Repair(write) => write.range.byte_len() as u32,
        RequestBody::Read(read) => read.range.byte_len() as u32,
        _ => 0,
    }
}

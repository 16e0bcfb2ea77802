//! The trouble that clients report with their volumes: stalls, errors, slow opens and disks that
//! they cannot reach.
//!
//! Invariants:
//! - Only an attached client's last report counts, and only while it is fresh.
//! - It affects health, never placement: a client is a single witness.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_proto::ids::{ClientId, DiskId, VolumeId};
use ashlar_proto::rpc::metadata as pb;

use super::View;
use crate::model::{Attachment, Volume, validate};

/// Time without a completed request or open after which a volume is stalled.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(15);

/// Time without a connection after which a client cannot reach a disk.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);

/// Older reports are ignored.
const FRESH: Duration = Duration::from_secs(25);

/// The report interval of a client in trouble, so that its recovery shows soon.
pub(crate) const REPORT_MS: u32 = 2000;

/// One client's last report on one volume.
#[derive(Clone, Debug)]
pub(crate) struct Trouble {
    at: Instant,
    /// Time since a request completed, while some are in flight.
    pub stall: Duration,
    pub has_errors: bool,
    opening_since: Option<Instant>,
    unconnected_since: BTreeMap<DiskId, Instant>,
}

impl Trouble {
    pub fn is_stalled(&self) -> bool {
        self.stall > STALLED_AFTER
    }

    /// For how long the client has been opening the volume.
    pub fn opening(&self) -> Option<Duration> {
        let since = self.opening_since?;
        Some(self.at.saturating_duration_since(since))
    }

    pub fn is_open_stalled(&self) -> bool {
        self.opening().is_some_and(|time| time >= STALLED_AFTER)
    }

    /// The disks that the client needs and cannot connect to.
    pub fn unreached(&self) -> impl Iterator<Item = DiskId> {
        let lasts = |since: &Instant| self.at.saturating_duration_since(*since) >= CUT_OFF_AFTER;
        let disks = self.unconnected_since.iter();
        disks.filter_map(move |(disk, since)| lasts(since).then_some(*disk))
    }
}

/// The reports that show trouble. A healthy volume has no entry.
#[derive(Default, Debug)]
pub(crate) struct ClientTrouble {
    reports: BTreeMap<(VolumeId, ClientId), Trouble>,
    pruned: Option<Instant>,
}

impl ClientTrouble {
    /// Records the report of an attached client. Returns whether it shows trouble.
    pub fn hear(
        &mut self,
        now: Instant,
        client: ClientId,
        volume: VolumeId,
        report: &pb::VolumeActivity,
    ) -> bool {
        let is_fresh = |at: Instant| now.saturating_duration_since(at) < FRESH;
        if !self.pruned.is_some_and(is_fresh) {
            self.pruned = Some(now);
            self.reports.retain(|_, trouble| is_fresh(trouble.at));
        }
        let before = self.reports.remove(&(volume, client));
        let before = before.as_ref().filter(|trouble| is_fresh(trouble.at));
        let disks = report.unconnected_disk_ids.iter();
        let disks = disks.take(validate::DISKS_MOVING_MAX);
        let since = |disk| before.and_then(|b| b.unconnected_since.get(&disk).copied());
        let disks = disks.filter_map(|id| DiskId::from_slice(id));
        let opening_since = before.and_then(|b| b.opening_since).unwrap_or(now);
        let trouble = Trouble {
            at: now,
            stall: Duration::from_micros(report.stall_us),
            has_errors: report.errors > 0 || report.recent_errors,
            opening_since: report.opening.then_some(opening_since),
            unconnected_since: disks.map(|d| (d, since(d).unwrap_or(now))).collect(),
        };
        let is_troubled = trouble.is_stalled()
            || trouble.has_errors
            || report.opening
            || !trouble.unconnected_since.is_empty();
        if is_troubled {
            self.reports.insert((volume, client), trouble);
        }
        is_troubled
    }
}

impl<'a> View<'a> {
    /// The clients of a volume that currently report trouble. An evicted client has no say.
    pub(crate) fn troubles<'v>(
        &self,
        volume: &'v Volume,
    ) -> impl Iterator<Item = (&'v Attachment, &'a Trouble)> + use<'a, 'v> {
        let (reports, now) = (&self.liveness.client_trouble.reports, self.now);
        let clients = volume.holder.iter().chain(&volume.readers);
        clients.filter_map(move |client| {
            let trouble = reports.get(&(volume.id, client.client))?;
            (now.saturating_duration_since(trouble.at) < FRESH).then_some((client, trouble))
        })
    }
}

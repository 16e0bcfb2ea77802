//! One disk of the volume, and how far the session trusts its replica.
//!
//! | state | meaning |
//! |---|---|
//! | usable | up, not paused, not lost, no newer fence seen; others receive only probes and a salvage |
//! | failed | it missed or may miss requests, so its groups acknowledge nothing (R4) |
//! | lost | its incarnation changed, or it is corrupt: it may lack acknowledged writes |
//! | corrupt | damaged, rolled back or missing; a replay cannot repair it |
//! | suspect | its store reports a power loss since the last flush (R1) |
//!
//! A failed peer is reinstated if it returns with the trusted incarnation before its exclusion is
//! proposed. It then receives everything that it missed.

use ashlar_platform::clock::Time;
use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{DiskId, Epoch, Incarnation, Version};
use ashlar_proto::volume::DiskEndpoint;
use ashlar_proto::wire::{FenceReply, Reply};

use super::commit_latency::CommitLatency;
use super::connection::{Connection, Link};
use super::fence::RollbackCheck;
use super::read_stats::{Distance, ReadLatency};
use super::requests::{Outstanding, Purpose};
use crate::engine::api::SessionCommand;
use crate::engine::common::{Context, Key, Phase, Role};

#[derive(Debug)]
pub struct Peer {
    pub(super) connection: Connection,
    pub(super) read_latency: ReadLatency,
    pub(super) commit_latency: CommitLatency,
    disk: DiskId,
    address: String,
    distance: Distance,
    lease_until: Time,

    /// The trusted incarnation; zero if there is none yet.
    incarnation: Incarnation,
    /// The incarnation in the last response.
    reported_incarnation: Incarnation,
    rollback_check: RollbackCheck,
    lost: bool,
    corrupt: bool,
    /// The epoch at which the store was sent the acceptance of its corruption (L1).
    corruption_accepted: Epoch,

    failed: bool,
    failed_at: Time,
    /// The number of the last flush that started before the failure.
    failed_after_flush: u64,
    exclusion_proposed: bool,
    /// It reported a fence above the session's epoch, and metadata has not responded since.
    blocked: bool,
    /// It has lost the version of a block, which may have been of an unflushed write.
    lost_version: bool,

    // Results of the last probe.
    fenced: bool,
    suspect: bool,
    rolled_back: bool,
    /// The incarnation in which its store reported damage.
    damaged_in: Option<Incarnation>,
    written: bool,
    watermark: Version,

    /// The newest configuration that is durable on it.
    configured: Epoch,
    /// The newest configuration that was sent to it.
    configuring: Epoch,
}

impl Peer {
    pub(super) fn new(disk: DiskId, now: Time) -> Self {
        Self {
            connection: Connection::new(now),
            read_latency: ReadLatency::default(),
            commit_latency: CommitLatency::default(),
            disk,
            address: String::new(),
            distance: Distance::Far,
            lease_until: Time(0),
            incarnation: Incarnation(0),
            reported_incarnation: Incarnation(0),
            rollback_check: RollbackCheck::default(),
            lost: false,
            corrupt: false,
            corruption_accepted: Epoch(0),
            failed: false,
            failed_at: now,
            failed_after_flush: 0,
            exclusion_proposed: false,
            blocked: false,
            lost_version: false,
            fenced: false,
            suspect: false,
            rolled_back: false,
            damaged_in: None,
            written: false,
            watermark: Version::ZERO,
            configured: Epoch(0),
            configuring: Epoch(0),
        }
    }

    // Connection.

    pub fn disk(&self) -> DiskId {
        self.disk
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn distance(&self) -> Distance {
        self.distance
    }

    pub fn lease_until(&self) -> Time {
        self.lease_until
    }

    pub fn is_up(&self) -> bool {
        self.connection.link() == Link::Up
    }

    pub fn is_usable(&self, now: Time) -> bool {
        self.connection.is_ready(now) && !self.lost && !self.blocked
    }

    /// Usable, or ready for the requests of a salvage.
    pub fn is_addressable(&self, now: Time) -> bool {
        self.connection.is_ready(now) && self.takes_requests()
    }

    fn takes_requests(&self) -> bool {
        (!self.lost || self.is_salvageable()) && !self.blocked
    }

    /// Usable, and not failed.
    pub fn is_healthy(&self, now: Time) -> bool {
        self.is_usable(now) && !self.failed
    }

    pub(super) fn locate(&mut self, cx: &Context, endpoint: &DiskEndpoint) {
        self.distance = Distance::of(cx.config().node, &cx.view().zone, endpoint);
        self.address.clone_from(&endpoint.address);
    }

    pub(super) fn connect_if_due(&mut self, cx: &mut Context) {
        if !self.address.is_empty() && self.connection.try_connect(cx.now()) {
            cx.emit(SessionCommand::Connect {
                disk: self.disk,
                address: self.address.clone(),
            });
        }
    }

    /// Returns the requests that were queued on the connection.
    pub(super) fn on_closed(&mut self, now: Time) -> impl Iterator<Item = Key> + use<> {
        // Either request may have been lost.
        (self.configuring, self.corruption_accepted) = (Epoch(0), Epoch(0));
        self.lease_until = Time(0);
        self.read_latency.on_closed();
        self.connection.on_closed(now)
    }

    #[inline]
    pub(super) fn on_response(&mut self, cx: &Context, request: &Outstanding, reply: &Reply) {
        self.reported_incarnation = reply.incarnation;
        let (now, took) = (cx.now(), || cx.now().since(request.sent));
        match request.purpose {
            Purpose::Read { .. } => self.read_latency.record(took()),
            _ if reply.result.is_err() => {}
            Purpose::Ping => self.commit_latency.on_ping(took()),
            Purpose::Flush { .. } => self.commit_latency.on_flush(now, took()),
            _ if request.is_commit => self.commit_latency.on_durable_write(now, took()),
            _ => {}
        }
        if reply.result.is_ok() {
            self.lease_until = self.lease_until.max(cx.lease_expiry(request.sent));
            if let Purpose::Flush { .. } | Purpose::ExclusionFlush { .. } = request.purpose {
                self.rollback_check.on_durable(request.applied);
            }
        }
    }

    pub fn end_ping(&mut self) {
        self.connection.end_ping();
    }

    /// Makes the peer unusable until the given time.
    pub fn pause(&mut self, until: Time) {
        self.connection.pause(until);
    }

    /// Returns true once for each pause, when it has expired.
    pub fn end_pause(&mut self, now: Time) -> bool {
        let has_expired = self.connection.end_pause(now);
        if has_expired {
            // The acceptance may be among the requests that the busy peer rejected.
            self.corruption_accepted = Epoch(0);
        }
        has_expired
    }

    /// The peer has a fence above the session's epoch. Only metadata can explain it (R0).
    pub fn block(&mut self) {
        self.blocked = true;
        self.lease_until = Time(0);
    }

    /// Returns whether the peer was blocked.
    pub fn unblock(&mut self) -> bool {
        std::mem::take(&mut self.blocked)
    }

    pub(super) fn deadline(&self, cx: &Context, is_wanted: bool) -> Option<Time> {
        if let Link::Down { retry_at } = self.connection.link() {
            return (is_wanted && !self.address.is_empty()).then_some(retry_at);
        }
        self.connection
            .deadline(cx.config().answer_timeout, self.takes_requests())
    }

    // Trust.

    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The incarnation that requests name.
    pub fn addressed_incarnation(&self) -> Incarnation {
        self.damaged_in
            .filter(|_| self.is_salvageable())
            .unwrap_or(self.incarnation)
    }

    pub fn is_corrupt(&self) -> bool {
        self.corrupt
    }

    /// Whether it is reachable, and corrupt only because its store found damage (R13).
    pub fn is_salvageable(&self) -> bool {
        self.corrupt
            && self.damaged_in.is_some()
            && !self.rolled_back
            && self.corruption_accepted == Epoch(0)
            && self.is_up()
    }

    pub fn watermark(&self) -> Version {
        self.watermark
    }

    pub fn is_lost(&self) -> bool {
        self.lost
    }

    pub fn is_suspect(&self) -> bool {
        self.suspect
    }

    pub fn mark_version_lost(&mut self) {
        self.lost_version = true;
    }

    pub fn may_lack_unflushed(&self) -> bool {
        self.suspect || self.lost_version
    }

    pub fn has_writes(&self) -> bool {
        self.written
    }

    /// Fenced by this open, still connected, and not lost (R1).
    pub fn is_fenced(&self) -> bool {
        self.fenced && !self.lost && self.is_up()
    }

    /// Whether an open may rely on this replica instead of others (R1): it has not lost power since
    /// its last flush, the last close flushed everything, or an operator vouches for it.
    pub fn is_known_good(&self, cx: &Context) -> bool {
        !self.suspect || cx.attachment.was_closed_clean() || cx.config().trust_suspects
    }

    /// Whether it was rolled back and also lost power. It then has nothing that an open with only
    /// suspect replicas would wait for (R1).
    pub fn is_dispensable(&self) -> bool {
        self.rolled_back && self.suspect
    }

    /// Whether it is online again, and lacks at most the unflushed writes.
    pub fn has_rebooted(&self) -> bool {
        self.is_up() && self.lost && !self.corrupt
    }

    /// Whether it has failed and cannot take part in a recovery.
    pub fn is_unavailable(&self) -> bool {
        self.failed && (!self.is_up() || self.corrupt)
    }

    pub(super) fn expect_floor(&mut self, floor: Version, listed: bool) {
        self.rollback_check.expect_floor(floor, listed);
    }

    /// The peer acknowledged data with this version.
    pub fn on_applied(&mut self, version: Version, is_durable: bool) {
        self.rollback_check.on_applied(version);
        if is_durable {
            self.rollback_check.on_durable(version);
        }
    }

    pub(super) fn applied(&self) -> Version {
        self.rollback_check.applied()
    }

    /// Takes the response to a probe, and returns whether the replica is as the session left it.
    /// `is_active`: the peer is in sync or a target in some group.
    pub(super) fn on_probed(&mut self, cx: &Context, reply: &FenceReply, is_active: bool) -> bool {
        self.connection.on_probed();
        self.suspect = reply.suspect;
        self.watermark = reply.watermark;
        self.written = reply.written;
        self.damaged_in = reply.damaged.then_some(self.reported_incarnation);
        self.blocked = false;
        let same_incarnation = self.incarnation == self.reported_incarnation;
        let restarted = !same_incarnation && self.incarnation != Incarnation(0);
        if is_active {
            let opening = cx.phase() == Phase::Opening;
            let may_be_new = opening && cx.attachment.is_first_open() && !self.fenced;
            self.rolled_back = self.rollback_check.detects(reply, same_incarnation);
            let is_news = self.rolled_back && !self.lost;
            if is_news && self.rollback_check.is_inconclusive(reply, same_incarnation) {
                tracing::info!(volume = %cx.volume(), disk = %self.disk,
                    "replica lost power before its rebuild was confirmed; it will be compared with the others again");
            } else if is_news {
                tracing::error!(volume = %cx.volume(), disk = %self.disk, watermark = ?reply.watermark,
                    "replica went back in time and will not be used; check whether its disk or node was restored from an image");
            }
            self.corrupt = reply.damaged || self.rolled_back || !(reply.existed || may_be_new);
            // An open reconciles a restarted store like any other. A reader needs only flushed
            // data, which survives a restart (R10).
            let tolerates_restart =
                opening || cx.role() == Role::Reader || planted(PlantedBug::TrustAnyLife);
            let lost = self.corrupt || (restarted && !tolerates_restart);
            if lost && !self.lost {
                self.failed_at = cx.now();
            }
            self.lost = lost;
        } else {
            (self.lost, self.corrupt) = (false, false);
        }
        if restarted {
            self.rollback_check.on_restarted();
        }
        if !self.lost {
            self.incarnation = self.reported_incarnation;
        }
        self.fenced = true;
        !self.lost && !restarted
    }

    pub fn mark_lost(&mut self) {
        self.lost = true;
    }

    pub fn mark_corrupt(&mut self) {
        (self.lost, self.corrupt) = (true, true);
    }

    /// Records that the peer's corruption is accepted at this epoch (L1). Returns whether its store
    /// has to be notified now.
    pub fn accept_corruption(&mut self, epoch: Epoch) -> bool {
        let is_due = self.is_up() && self.corrupt && self.corruption_accepted < epoch;
        if is_due {
            self.corruption_accepted = epoch;
        }
        is_due
    }

    #[cfg(test)]
    pub fn is_corruption_accepted(&self) -> bool {
        self.corruption_accepted > Epoch(0)
    }

    /// Trusts the new incarnation, because a recovery restores the unflushed writes (R5).
    pub fn accept_reboot(&mut self) {
        self.incarnation = self.reported_incarnation;
        (self.lost, self.failed) = (false, false);
    }

    /// Trusts the incarnation of a peer whose only use is a rebuild that starts now (R7).
    pub(super) fn activate(&mut self) {
        self.incarnation = self.reported_incarnation;
        self.configured = Epoch(0);
    }

    /// One membership ended. Unless the peer is active in another group, its history is void.
    pub(super) fn on_membership_ended(&mut self, is_active: bool) {
        // A rebuild may undo a write that only this peer had.
        self.rollback_check.forget_data();
        if !is_active {
            self.failed = false;
            self.lost = false;
            self.corrupt = false;
            self.fenced = false;
            self.incarnation = Incarnation(0);
            self.configured = Epoch(0);
        }
    }

    // Failure and exclusion (R4).

    pub fn is_failed(&self) -> bool {
        self.failed
    }

    /// When it failed; for a lost peer, when it returned.
    pub fn failed_at(&self) -> Time {
        self.failed_at
    }

    pub fn failed_before_flush(&self, number: u64) -> bool {
        self.failed_after_flush < number
    }

    pub fn is_exclusion_proposed(&self) -> bool {
        self.exclusion_proposed
    }

    /// Returns false if the peer had already failed.
    pub fn mark_failed(&mut self, cx: &Context, last_flush: u64) -> bool {
        if self.failed {
            return false;
        }
        tracing::warn!(volume = %cx.volume(), disk = %self.disk, lost = self.lost, "replica failed");
        self.failed = true;
        self.failed_at = cx.now();
        self.failed_after_flush = last_flush;
        true
    }

    pub fn on_exclusion_proposed(&mut self) {
        self.exclusion_proposed = true;
    }

    /// Metadata decided a proposal. Returns whether the proposal was to exclude this peer, and the
    /// peer should be reinstated instead.
    pub fn on_proposal_decided(&mut self) -> bool {
        std::mem::take(&mut self.exclusion_proposed) && self.failed && self.can_be_reinstated()
    }

    pub fn can_be_reinstated(&self) -> bool {
        self.is_up() && !self.lost && !self.exclusion_proposed
    }

    pub fn reinstate(&mut self) {
        self.failed = false;
    }

    // Configuration (R0).

    pub fn is_configured(&self, epoch: Epoch) -> bool {
        self.configured >= epoch
    }

    /// Returns whether the current configuration has to be sent now.
    pub(super) fn begin_configure(&mut self, cx: &Context) -> bool {
        let is_due = self.is_usable(cx.now()) && self.configured.max(self.configuring) < cx.epoch();
        if is_due {
            self.configuring = cx.epoch();
        }
        is_due
    }

    pub fn on_configured(&mut self, epoch: Epoch) {
        self.configured = self.configured.max(epoch);
    }

    pub fn on_configure_aborted(&mut self) {
        self.configuring = Epoch(0);
    }

    pub(super) fn invalidate_descriptor(&mut self) {
        (self.configured, self.configuring) = (Epoch(0), Epoch(0));
    }
}

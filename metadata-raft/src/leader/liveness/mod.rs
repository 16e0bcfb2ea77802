//! Failure detection from heartbeats. The submodules hold the other contents of heartbeats.
//!
//! Invariants:
//! - A node is dead after [`DEAD_AFTER`] without a heartbeat. An unreported disk gets
//!   [`MISSING_FOR`] more, because it may be busy or opening.
//! - A disk that its daemon no longer has is dead at once, but is lost no sooner than others.
//! - A hung disk is dead at once, and is lost if it stays hung.
//! - So is a disk that no other node reaches ([`data_paths`]).
//! - A new leader presumes all nodes alive for one grace period. That is no evidence of health.
//! - A stall of the leader does not count against any node ([`Liveness::look`]).

pub(crate) mod certificates;
pub(crate) mod client_levels;
pub(crate) mod client_trouble;
mod consumers;
pub mod data_paths;
pub(crate) mod hosts;
pub(crate) mod layers;
pub(crate) mod locks;
pub(crate) mod node_identity;
pub(crate) mod outages;
pub(crate) mod replica_gc;
pub(crate) mod rollbacks;
#[cfg(test)]
mod scripted;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod ticket_reports;
pub(crate) mod unknown_replicas;
mod unserved;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use ashlar_proto::ids::{ClientId, DiskId, NodeId, VolumeId};

use self::client_levels::ClientLevels;
use self::client_trouble::ClientTrouble;
use self::data_paths::DataPaths;
use self::hosts::Host;
use self::layers::DiskLayers;
use self::node_identity::Owners;
use self::outages::{Outages, Subject};
use self::replica_gc::Remains;
use self::rollbacks::Rollbacks;
use self::ticket_reports::TicketReports;
use self::unknown_replicas::UnknownReplicas;
use crate::model::{AttachMode, Attachment, Departure, Disk, State, Volume};
use crate::planner::DiskView;
use crate::planner::relocation::last_replica::REPLACE_AFTER;

/// Without a heartbeat for this long a node is dead.
pub const DEAD_AFTER: Duration = Duration::from_secs(2);

/// A disk goes to another node when its own was silent for so long: that one may only be cut off, or restart, and both may reach the same device.
pub const GIVEN_AFTER: Duration = Duration::from_secs(10);

/// For so long a disk may be missing in its node's heartbeats: they do not wait for a busy one.
const MISSING_FOR: Duration = Duration::from_secs(5);

/// A client that told of none of its volumes for so long is gone. It does so every minute at the least.
pub(crate) const CLIENT_GONE_AFTER: Duration = Duration::from_secs(150);

/// Clients remembered: more than have volumes. Nothing but their own word says that there are so many.
const CLIENTS_MAX: usize = 262_144;

/// Where so long no rebuild runs of those that were begun, clients cannot reach the disk.
const REBUILDS_WITHIN: Duration = Duration::from_secs(30);

/// How long a new leader presumes everyone alive.
pub const GRACE: Duration = Duration::from_millis(2500);

/// Somebody looks as often as this while the process runs.
pub const LOOK_PERIOD: Duration = Duration::from_millis(500);

/// Nobody looked for so long: this process stood still. Who was heard until then, once a second at the least, would not seem dead after any less.
const STOOD_STILL: Duration = Duration::from_secs(1);

/// After so long what was heard before is not worth much: others may have led, and programs may have been replaced.
const STOOD_LONG: Duration = Duration::from_secs(10);

/// What the last heartbeat said of a disk.
#[derive(Clone, Default, Debug)]
pub struct DiskReport {
    /// Bytes in use.
    pub used_bytes: u64,
    /// The disk poisoned itself.
    pub failed: bool,
    /// A rebuild onto it runs.
    pub rebuilds: bool,
    /// Volumes of which it can hold replicas; 0: it did not say.
    pub replicas_max: u32,
    /// Sum of the following.
    pub settled_bytes: u64,
    /// Bytes that volumes use on it, in the order of their identities.
    pub volumes: Vec<(VolumeId, u64)>,
}

/// What this member heard while it leads.
#[derive(Default, Debug)]
pub struct Liveness {
    leading_since: Option<Instant>,
    /// The last look.
    looked: Option<Instant>,
    /// When this process went on that had stood still.
    went_on: Option<Instant>,
    nodes: BTreeMap<NodeId, Instant>,
    /// When what attaches volumes on a node was heard: it says nothing of a storage daemon there.
    attachers: BTreeMap<NodeId, Instant>,
    /// Feature level and release of storage daemons.
    speaks: BTreeMap<NodeId, (u32, String)>,
    /// When clients told of volumes that they have, or a storage daemon of their connections.
    clients: BTreeMap<ClientId, Instant>,
    disks: BTreeMap<DiskId, DiskReport>,
    served: BTreeMap<DiskId, Instant>,
    /// Disks that the daemon of their node does not have, as it said last.
    gone: BTreeSet<DiskId>,
    /// Since when disks have been reported as hung.
    hung: BTreeMap<DiskId, Instant>,
    /// When disks last told of a rebuild, or were to begin with one.
    rebuilds: BTreeMap<DiskId, Instant>,
    layers: BTreeMap<DiskId, DiskLayers>,
    remains: BTreeMap<DiskId, Remains>,
    /// Heartbeats answered.
    answers: u64,
    /// Replicas that went back in time.
    pub rollbacks: Rollbacks,
    /// What daemons know of tickets.
    pub tickets: TicketReports,
    /// What volume clients speak.
    pub client_levels: ClientLevels,
    /// The daemon that owns each node id.
    pub(crate) owners: Owners,
    pub(crate) data_paths: DataPaths,
    pub(crate) hosts: BTreeMap<NodeId, Host>,
    pub(crate) client_trouble: ClientTrouble,
    pub(crate) client_certificates: certificates::ClientCertificates,
    pub(crate) consumers: consumers::Consumers,
    pub(crate) locks: locks::Locks,
    pub(crate) unserved: unserved::Unserved,
    pub(crate) outages: Outages,
    pub(crate) unknown_replicas: UnknownReplicas,
    #[cfg(test)]
    pub(crate) scripted: scripted::Scripted,
}

impl Liveness {
    /// Leadership began: forget what an earlier one heard.
    pub fn begin(&mut self, now: Instant) {
        *self = Self {
            leading_since: Some(now),
            looked: Some(now),
            outages: std::mem::take(&mut self.outages),
            #[cfg(test)]
            scripted: std::mem::take(&mut self.scripted),
            ..Self::default()
        };
        self.outages.take_over(now);
    }

    /// To be called before anything else, and each [`LOOK_PERIOD`]: after a longer pause this process was stopped, swapped out, or its machine stood
    /// still. It heard nobody, so that this time counts for nobody's silence. What was before it does, and one period: else a leader that stands
    /// still again and again would never find out who is dead.
    pub fn look(&mut self, now: Instant) {
        let Some(before) = self.looked.replace(now) else {
            return;
        };
        let pause = now.saturating_duration_since(before);
        if self.leading_since.is_none() || pause < STOOD_STILL {
            return;
        }
        if pause >= STOOD_LONG {
            return self.resume(now);
        }
        self.went_on = Some(now);
        let unheard = pause.saturating_sub(LOOK_PERIOD);
        let heard = (self.nodes.values_mut())
            .chain(self.attachers.values_mut())
            .chain(self.clients.values_mut())
            .chain(self.client_levels.heard_at())
            .chain(self.served.values_mut())
            .chain(self.data_paths.heard_at())
            .chain(self.hung.values_mut())
            .chain(self.rebuilds.values_mut())
            .chain(&mut self.leading_since);
        for at in heard {
            *at = now.min(*at + unheard);
        }
    }

    /// The leader has its majority again. Heartbeats were refused without, so that nobody's silence means anything.
    pub fn resume(&mut self, now: Instant) {
        self.leading_since = Some(now);
        self.nodes.clear();
        self.attachers.clear();
        self.clients.clear();
        self.client_levels.forget();
        self.served.clear();
        self.data_paths = DataPaths::default();
        self.outages.take_over(now);
    }

    /// For how long this member has led, and had its majority, without the time in which it stood still.
    pub fn led_for(&self, now: Instant) -> Duration {
        let since = self.leading_since.unwrap_or(now);
        now.saturating_duration_since(since)
    }

    /// Since when it hears everybody who speaks to the leader: before that others were told, or nobody.
    pub fn listening_since(&self) -> Option<Instant> {
        self.leading_since.max(self.went_on)
    }

    /// A node was heard; only registered disks are to be reported.
    pub fn hear(
        &mut self,
        now: Instant,
        node: NodeId,
        disks: impl Iterator<Item = (DiskId, DiskReport)>,
    ) {
        self.nodes.insert(node, now);
        for (disk, report) in disks {
            if report.rebuilds {
                self.rebuilds.insert(disk, now);
            }
            self.disks.insert(disk, report);
            self.served.insert(disk, now);
            self.gone.remove(&disk);
        }
    }

    /// Records whether a daemon reports a registered disk as hung.
    pub fn hear_hung(&mut self, now: Instant, disk: DiskId, is_hung: bool) {
        if is_hung {
            self.hung.entry(disk).or_insert(now);
        } else {
            self.hung.remove(&disk);
        }
    }

    /// Whether the last report of a disk said that its I/O does not complete.
    pub fn is_hung(&self, disk: DiskId) -> bool {
        self.hung.contains_key(&disk)
    }

    /// A daemon said which disks it has, whether it tells of them now or not; `registered` are those of its node.
    pub fn hear_own(&mut self, own: &BTreeSet<DiskId>, registered: impl Iterator<Item = DiskId>) {
        for disk in registered {
            if own.contains(&disk) {
                self.gone.remove(&disk);
            } else {
                self.gone.insert(disk);
            }
        }
    }

    /// Another node has a disk from now on: what its own one said of it counts no more.
    pub fn give(&mut self, disk: DiskId) {
        self.disks.remove(&disk);
        self.gone.remove(&disk);
        self.hung.remove(&disk);
    }

    /// A rebuild begins onto a disk where none was under way.
    pub fn expect_rebuild(&mut self, now: Instant, disk: DiskId) {
        self.rebuilds.insert(disk, now);
    }

    /// What attaches volumes on a node said that it is there.
    pub fn hear_attacher(&mut self, now: Instant, node: NodeId) {
        self.attachers.insert(node, now);
    }

    /// Whether that was since this member leads, and has its majority.
    pub fn has_heard_attacher(&self, node: NodeId) -> bool {
        self.attachers.contains_key(&node)
    }

    /// A client told of a volume that it has, or reaches a disk.
    pub fn hear_client(&mut self, now: Instant, client: ClientId) {
        self.clients.insert(client, now);
        if self.clients.len() > CLIENTS_MAX {
            // Half of them, those that are silent for longest: who lives is heard again and again.
            let mut heard: Vec<Instant> = self.clients.values().copied().collect();
            let (_, middle, _) = heard.select_nth_unstable(CLIENTS_MAX / 2);
            let middle = *middle;
            self.clients.retain(|_, at| *at >= middle);
        }
    }

    /// Time since that.
    pub fn client_silence(&self, now: Instant, client: ClientId) -> Option<Duration> {
        let heard = self.clients.get(&client).copied().or(self.leading_since)?;
        Some(now.saturating_duration_since(heard))
    }

    /// [`Self::client_silence`], with the time under earlier leaders.
    pub(crate) fn client_outage(&self, now: Instant, client: ClientId) -> Option<Duration> {
        let silence = self.client_silence(now, client)?;
        Some(match self.clients.contains_key(&client) {
            true => silence,
            false => silence.saturating_add(self.outages.carried(Subject::Client(client))),
        })
    }

    /// [`Self::absence`], with the time under earlier leaders.
    pub(crate) fn node_outage(&self, now: Instant, node: NodeId) -> Option<Duration> {
        let absence = self.absence(now, node)?;
        Some(
            match self.nodes.contains_key(&node) || self.attachers.contains_key(&node) {
                true => absence,
                false => absence.saturating_add(self.outages.carried(Subject::Node(node))),
            },
        )
    }

    fn client_alive(&self, now: Instant, client: ClientId) -> bool {
        let silence = self.client_silence(now, client);
        silence.is_some_and(|silence| silence < CLIENT_GONE_AFTER)
    }

    /// What a storage daemon said that it speaks.
    pub fn hear_level(&mut self, node: NodeId, level: u32, release: &str) {
        let known = self.speaks.get(&node);
        if known.is_none_or(|(l, r)| (*l, r.as_str()) != (level, release)) {
            self.speaks.insert(node, (level, release.to_owned()));
        }
    }

    /// The same, to be asked.
    pub fn speaks(&self, node: NodeId) -> Option<&(u32, String)> {
        self.speaks.get(&node)
    }

    /// A disk was removed.
    pub fn forget(&mut self, disk: DiskId) {
        self.disks.remove(&disk);
        self.served.remove(&disk);
        self.gone.remove(&disk);
        self.hung.remove(&disk);
        self.rebuilds.remove(&disk);
        self.layers.remove(&disk);
        self.remains.remove(&disk);
        self.rollbacks.forget(disk);
        self.unknown_replicas.forget(disk);
    }

    /// A node was removed.
    pub fn forget_node(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        self.attachers.remove(&node);
        self.speaks.remove(&node);
        self.hosts.remove(&node);
        self.tickets.forget(node);
        self.owners.forget(node);
        self.data_paths.forget(node);
    }

    /// Counts an answer to a heartbeat.
    pub fn count_answer(&mut self) -> u64 {
        self.answers += 1;
        self.answers
    }

    /// What a disk is to drop, and since when this leader knows that.
    pub fn remains_mut(&mut self, disk: DiskId) -> &mut Remains {
        self.remains.entry(disk).or_default()
    }

    /// What a disk reported of its replicas' layer lists.
    pub fn layers(&self, disk: DiskId) -> Option<&DiskLayers> {
        self.layers.get(&disk)
    }

    /// The same, to take a report in; only for registered disks.
    pub fn layers_mut(&mut self, disk: DiskId) -> &mut DiskLayers {
        self.layers.entry(disk).or_default()
    }

    /// Whether a node is alive.
    pub fn node_alive(&self, now: Instant, node: NodeId) -> bool {
        #[cfg(test)]
        if self.is_kept_alive(node) {
            return true;
        }
        match self.nodes.get(&node) {
            Some(heard) => now.saturating_duration_since(*heard) < DEAD_AFTER,
            None => self
                .leading_since
                .is_some_and(|since| now.saturating_duration_since(since) < GRACE),
        }
    }

    /// Time since the last heartbeat.
    pub fn age(&self, now: Instant, node: NodeId) -> Option<Duration> {
        let heard = self.nodes.get(&node).copied().or(self.leading_since)?;
        Some(now.saturating_duration_since(heard))
    }

    /// How long a disk has been silent: as long as its node; or, if that is heard, since it ought to have been told of.
    /// The time for which it has been hung counts as well.
    fn disk_age(&self, now: Instant, node: NodeId, disk: DiskId) -> Option<Duration> {
        let told = self.served.get(&disk).copied().or(self.leading_since)?;
        let untold = now.saturating_duration_since(told);
        let missing = untold.saturating_sub(MISSING_FOR);
        let hung = self.hung.get(&disk).copied().unwrap_or(now);
        let hung = now.saturating_duration_since(hung);
        Some(missing.max(hung).max(self.age(now, node)?))
    }

    /// Time since anything on a node was heard, a storage daemon or what only attaches volumes.
    pub fn absence(&self, now: Instant, node: NodeId) -> Option<Duration> {
        let heard = self.nodes.get(&node).max(self.attachers.get(&node));
        let heard = heard.copied().or(self.leading_since)?;
        Some(now.saturating_duration_since(heard))
    }

    /// Bytes of a volume on a disk, as it reported; `None` if it reported nothing yet, or has no replica of it.
    pub fn replica_bytes(&self, disk: DiskId, volume: VolumeId) -> Option<u64> {
        let volumes = &self.disks.get(&disk)?.volumes;
        let found = volumes.binary_search_by_key(&volume, |(id, _)| *id);
        found.ok().map(|at| volumes[at].1)
    }

    /// The last report of a disk.
    pub fn disk(&self, disk: DiskId) -> &DiskReport {
        static NONE: LazyLock<DiskReport> = LazyLock::new(DiskReport::default);
        self.disks.get(&disk).unwrap_or(&NONE)
    }
}

/// What the leader can prove of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Evidence {
    /// Its daemon reports it as working, and other nodes reach it, if any probe it.
    Confirmed,
    /// A new leader presumes it alive, and has yet to get the reports.
    Pending,
    /// Its daemon reports it as working, but no other node has reached it.
    Doubted,
    /// It is not alive.
    Offline,
}

/// State and liveness at one moment.
pub struct View<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// What was heard.
    pub liveness: &'a Liveness,
    /// The moment.
    pub now: Instant,
}

impl View<'_> {
    /// The replicas that are being rebuilt. One on an offline disk is not, whatever its state.
    pub(crate) fn rebuilding(&self) -> u32 {
        let online = self.state.disks().filter(|disk| self.alive(disk.id));
        online.map(|d| self.state.disk_use(d.id).rebuilding).sum()
    }

    pub(crate) fn evidence(&self, disk: DiskId) -> Evidence {
        let paths = &self.liveness.data_paths;
        let is_reported = self.liveness.served.contains_key(&disk);
        #[cfg(test)]
        let is_reported = is_reported
            || (self.state.disk(disk)).is_some_and(|d| self.liveness.is_kept_alive(d.node));
        let is_new_leader = self.liveness.led_for(self.now) < GRACE;
        if !self.alive(disk) {
            Evidence::Offline
        } else if paths.verdict.doubted.contains(&disk) {
            Evidence::Doubted
        } else if !is_reported || (is_new_leader && paths.is_pending(disk)) {
            Evidence::Pending
        } else {
            Evidence::Confirmed
        }
    }

    /// Whether a new leader has yet to get the reports on some disk. Then the disk is confirmed or
    /// offline within seconds.
    pub(crate) fn awaits_reports(&self) -> bool {
        let mut disks = self.state.disks();
        disks.any(|disk| self.evidence(disk.id) == Evidence::Pending)
    }

    /// For how long no other node has reached a disk that its daemon serves.
    pub(crate) fn unreachable_for(&self, disk: DiskId) -> Option<Duration> {
        let failure = self.liveness.data_paths.verdict.unreachable.get(&disk);
        failure.map(|failure| failure.lasted)
    }

    /// For how long a disk has been silent, hung or unreachable.
    pub(crate) fn disk_offline_for(&self, disk: DiskId) -> Option<Duration> {
        let node = self.state.disk(disk)?.node;
        let age = self.liveness.disk_age(self.now, node, disk);
        let carried = self.carried_outage(disk).filter(|_| !self.alive(disk));
        age.max(self.unreachable_for(disk)).max(carried)
    }

    /// Whether the disk's node still reports it as served.
    pub fn is_served(&self, disk: DiskId) -> bool {
        let Some(node) = self.state.disk(disk).map(|d| d.node) else {
            return false;
        };
        let patience = match self.liveness.nodes.contains_key(&node) {
            true => DEAD_AFTER,
            false => GRACE,
        };
        let age = self.liveness.disk_age(self.now, node, disk);
        let is_heard = age.is_some_and(|age| age < patience);
        #[cfg(test)]
        let is_heard = is_heard || self.liveness.is_kept_alive(node);
        let works = !self.liveness.disk(disk).failed && !self.liveness.is_hung(disk);
        is_heard && !self.is_gone(disk) && works
    }

    /// Whether the disk's node may still have it, also where it is only being opened there, or the node has been silent for moments.
    pub fn is_kept(&self, disk: DiskId) -> bool {
        let Some(node) = self.state.disk(disk).map(|d| d.node) else {
            return false;
        };
        let age = self.liveness.age(self.now, node);
        let is_heard = age.is_some_and(|age| age < GIVEN_AFTER);
        is_heard && !self.is_gone(disk) && !self.liveness.disk(disk).failed
    }

    /// Capacity of a disk and bytes in use there, as far as they count for its pool: one that is gone has no room.
    pub fn space(&self, disk: &Disk) -> (u64, u64) {
        match self.is_gone(disk.id) {
            true => (0, 0),
            false => (disk.capacity_bytes, self.used_bytes(disk.id)),
        }
    }

    /// Bytes that a volume and its snapshots use, summed over all replicas.
    pub fn volume_bytes(&self, volume: &Volume) -> u64 {
        let disks = volume.disks().into_iter();
        let disks = disks.filter(|disk| !self.is_gone(*disk));
        disks.map(|disk| self.replica_bytes(disk, volume.id)).sum()
    }

    /// Whether an offline disk is not expected back: its node was deleted, or was reinstalled and
    /// has had time to find it (docs/internals/operator.md, N4 and N5).
    pub(crate) fn is_written_off(&self, disk: DiskId) -> bool {
        let is_deleted = || self.state.disk_departure(disk) == Some(Departure::Deleted);
        let is_missing = || self.is_gone(disk) && self.offline_for(disk) >= REPLACE_AFTER;
        self.state.is_abandoned(disk) && !self.alive(disk) && (is_deleted() || is_missing())
    }

    /// Whether a disk failed, is written off, or has been offline for as long as `away`.
    pub fn is_lost(&self, disk: DiskId, away: Option<Duration>) -> bool {
        if self.state.disk(disk).is_none() {
            return true;
        }
        let age = self.disk_offline_for(disk);
        let is_away = away.zip(age).is_some_and(|(away, age)| age >= away);
        self.liveness.disk(disk).failed || is_away || self.is_written_off(disk)
    }

    /// The lowest feature level that a storage daemon with disks speaks; `None`: one of them did not say. Those do not count that nobody has heard
    /// for as long as `away`.
    pub fn lowest_level(&self, away: Option<Duration>) -> Option<u32> {
        let mut levels = self.daemon_levels(away).into_values();
        levels.try_fold(u32::MAX, |lowest, level| Some(lowest.min(level?)))
    }

    /// The level of each daemon that counts for [`Self::lowest_level`], if it has reported one.
    pub(crate) fn daemon_levels(&self, away: Option<Duration>) -> BTreeMap<NodeId, Option<u32>> {
        #[cfg(test)]
        if self.liveness.scripted.expected && self.state.disks().next().is_none() {
            return [(NodeId::NIL, None)].into();
        }
        let counts = |node: &NodeId| {
            let age = self.liveness.age(self.now, *node);
            away.zip(age).is_none_or(|(away, age)| age < away)
        };
        let nodes = self.state.disks().map(|disk| disk.node).filter(counts);
        let level = |node| self.liveness.speaks(node).map(|(level, _)| *level);
        nodes.map(|node| (node, level(node))).collect()
    }
}

impl DiskView for View<'_> {
    fn holder_lives(&self, holder: &Attachment) -> bool {
        match holder.mode {
            AttachMode::Care => self.liveness.node_alive(self.now, holder.node),
            AttachMode::Exclusive
            | AttachMode::Lasting
            | AttachMode::ReadOnly
            | AttachMode::Shared => self.liveness.client_alive(self.now, holder.client),
        }
    }

    fn is_doubted(&self, disk: DiskId) -> bool {
        self.evidence(disk) == Evidence::Doubted
    }

    fn must_evacuate(&self, disk: DiskId) -> bool {
        self.disk_file(disk)
            .is_some_and(|file| file.missing && !file.restore_error.is_empty())
    }

    fn has_lost_data(&self, disk: DiskId, volume: VolumeId) -> bool {
        self.liveness.rollbacks.has(self.state, disk, volume)
    }

    fn alive(&self, disk: DiskId) -> bool {
        self.is_served(disk) && self.unreachable_for(disk).is_none()
    }

    fn isolated_for(&self, disk: DiskId) -> Option<Duration> {
        let isolated = &self.liveness.data_paths.verdict.isolated;
        let failure = isolated.get(&self.state.disk(disk)?.node)?;
        Some(failure.lasted)
    }

    fn is_gone(&self, disk: DiskId) -> bool {
        self.liveness.gone.contains(&disk)
    }

    fn offline_for(&self, disk: DiskId) -> Duration {
        match self.state.disk(disk) {
            _ if self.alive(disk) => Duration::ZERO,
            Some(_) if !self.liveness.disk(disk).failed => {
                let age = self.disk_offline_for(disk);
                let watched = age.unwrap_or_default().min(self.liveness.led_for(self.now));
                watched.max(self.carried_outage(disk).unwrap_or_default())
            }
            _ => Duration::MAX,
        }
    }

    fn rebuilds_run(&self, disk: DiskId) -> bool {
        let told = self.liveness.rebuilds.get(&disk).copied();
        let since = told.max(self.liveness.leading_since);
        since.is_some_and(|at| self.now.saturating_duration_since(at) < REBUILDS_WITHIN)
    }

    fn used_bytes(&self, disk: DiskId) -> u64 {
        self.liveness.disk(disk).used_bytes
    }

    fn settled_bytes(&self, disk: DiskId) -> u64 {
        self.liveness.disk(disk).settled_bytes
    }

    fn replicas_max(&self, disk: DiskId) -> u32 {
        match self.liveness.disk(disk).replicas_max {
            0 => u32::MAX,
            most => most,
        }
    }

    fn replica_bytes(&self, disk: DiskId, volume: VolumeId) -> u64 {
        self.liveness.replica_bytes(disk, volume).unwrap_or(0)
    }
}

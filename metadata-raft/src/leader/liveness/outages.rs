//! Outages that began under an earlier leader (docs/internals/health.md, H8).
//!
//! Invariants:
//! - They are durations, so no clock is compared. The time without a leader does not count.
//! - One applies only until this leader hears of the disk, node or client itself.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_proto::ids::{ClientId, DiskId, NodeId};
use ashlar_proto::rpc::raft::{self as pb, outage::Of};

use super::{Evidence, GRACE, View};

/// An older report proves nothing: the whole cluster may have been down.
const REPORT_AGE_MAX: Duration = Duration::from_secs(60);
/// Live nodes and clients report less often than disks.
const SILENCE_MIN: Duration = Duration::from_secs(25);
/// Bounds the size of a report.
const REPORTED_MAX: usize = 10_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Subject {
    Disk(DiskId),
    Node(NodeId),
    Client(ClientId),
}

#[derive(Default, Debug)]
pub(crate) struct Outages {
    /// The last report of any leader, and when it arrived.
    reported: Option<(Instant, Vec<pb::Outage>)>,
    /// How long each had lasted when this member began to lead.
    carried: BTreeMap<Subject, Duration>,
}

impl Outages {
    /// Keeps the report of the current leader, which may be this member.
    pub fn hear(&mut self, now: Instant, outages: Vec<pb::Outage>) {
        let current = parse(&outages);
        self.carried
            .retain(|subject, _| current.contains_key(subject));
        self.reported = Some((now, outages));
    }

    /// Continues from the last report.
    pub(super) fn take_over(&mut self, now: Instant) {
        let recent = self.reported.as_ref();
        let recent = recent.filter(|(at, _)| now.saturating_duration_since(*at) < REPORT_AGE_MAX);
        self.carried = recent.map(|(_, all)| parse(all)).unwrap_or_default();
    }

    pub(super) fn carried(&self, subject: Subject) -> Duration {
        self.carried.get(&subject).copied().unwrap_or_default()
    }
}

fn parse(outages: &[pb::Outage]) -> BTreeMap<Subject, Duration> {
    let one = |outage: &pb::Outage| {
        let subject = match outage.of.as_ref()? {
            Of::DiskId(id) => Subject::Disk(DiskId::from_slice(id)?),
            Of::NodeId(id) => Subject::Node(NodeId::from_slice(id)?),
            Of::ClientId(id) => Subject::Client(ClientId::from_slice(id)?),
        };
        Some((subject, Duration::from_millis(outage.lasted_ms)))
    };
    outages.iter().filter_map(one).collect()
}

impl View<'_> {
    /// For how long a disk has been offline, if that began under an earlier leader.
    pub(super) fn carried_outage(&self, disk: DiskId) -> Option<Duration> {
        let carried = self.liveness.outages.carried(Subject::Disk(disk));
        let lasts = !carried.is_zero() && self.evidence(disk) != Evidence::Confirmed;
        lasts.then(|| carried.saturating_add(self.liveness.led_for(self.now)))
    }

    /// The outages that the next leader is to continue.
    pub(crate) fn outages(&self) -> Vec<pb::Outage> {
        let (state, liveness) = (self.state, self.liveness);
        let disks = state.disks().filter_map(|disk| {
            let own = (self.evidence(disk.id) == Evidence::Offline)
                .then(|| self.disk_offline_for(disk.id));
            let lasted = own.flatten().max(self.carried_outage(disk.id))?;
            (lasted >= GRACE).then(|| (Of::DiskId(disk.id.to_vec()), lasted))
        });
        let nodes = state.nodes().filter_map(|node| {
            let lasted = liveness.node_outage(self.now, node.id)?;
            Some((Of::NodeId(node.id.to_vec()), lasted))
        });
        let writers = state.volumes().filter_map(|volume| state.writer(volume));
        let clients: BTreeMap<_, _> = writers
            .filter_map(|w| Some((w.client, liveness.client_outage(self.now, w.client)?)))
            .collect();
        let clients = clients
            .into_iter()
            .map(|(id, lasted)| (Of::ClientId(id.to_vec()), lasted));
        let silent = clients
            .chain(nodes)
            .filter(|(_, lasted)| *lasted >= SILENCE_MIN);
        let all = disks.chain(silent).take(REPORTED_MAX);
        all.map(|(of, lasted)| pb::Outage {
            of: Some(of),
            lasted_ms: u64::try_from(lasted.as_millis()).unwrap_or(u64::MAX),
        })
        .collect()
    }
}

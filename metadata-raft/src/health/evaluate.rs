//! Health evaluation: the conditions that hold, as a pure function of the leader's facts.
//!
//! Invariants:
//! - It makes one pass over the volumes, and one pass over the disks for each pool.
//! - A new leader blames nothing for a silence that is longer than its own leadership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::address::DataAddress;
use ashlar_proto::ids::{DiskId, NodeId, VolumeId};
use ashlar_proto::rpc::metadata as pb;

use super::rules::{self, Rule};
use super::status::{
    Subject, disk_name, is_attachment_stuck, is_behind, is_missed, node_name, volume_name,
    volume_subject,
};
use super::volume::{Status, lacks_slots, redundancy};
use super::{certificates, space};
use crate::leader::io_stats::IoStats;
use crate::leader::liveness::View;
use crate::model::events::About;
use crate::model::{Disk, FailureDomain, Pool, State, Volume, ZONE_LABEL};
use crate::planner::placement::affinity::{Sets, lost_pin};
use crate::planner::placement::zones;
use crate::planner::{DiskView as _, placement};

/// Objects that a condition names. It counts all of them.
pub const SUBJECTS_MAX: usize = 10;

/// Used space, in percent, above which a disk is nearly full.
pub const DISK_USED_PERCENT: u64 = 85;

/// The 99th percentile of latency above which a volume is slow.
pub const LATENCY_MS: f64 = 500.0;

/// Time without a response after which a metadata member is down.
const MEMBER_SILENT: Duration = Duration::from_secs(10);

/// How long bad blocks are reported.
const BAD_BLOCKS_REPORTED: Duration = Duration::from_secs(3600);

/// Objects per condition that get an event each.
const EVENTS_MAX: usize = 200;

/// What the leader knows at one moment.
pub struct Facts<'a> {
    /// The replicated state and the heartbeats.
    pub view: &'a View<'a>,
    /// The activity reports of clients and disks.
    pub board: &'a IoStats,
    pub members: &'a [pb::Member],
    /// Time since each other member responded. `None`: never to this leader.
    pub member_silence: &'a BTreeMap<u64, Option<Duration>>,
    /// The conditions that the members and the reconcilers have found, with their subjects.
    pub other_findings: &'a [(&'static Rule, Subject)],
    /// Whether a quorum has responded lately.
    pub in_touch: bool,
    /// The result of the last round of replica moves.
    pub repairs: &'a pb::Repairs,
    pub now_unix_ms: u64,
}

/// A rule that holds, and the objects for which it does.
#[derive(Clone, PartialEq, Debug)]
pub struct Condition {
    pub rule: &'static Rule,
    pub subjects: Vec<String>,
    pub count: u64,
    /// The first objects, with the volumes and nodes that each concerns.
    pub objects: Vec<(Subject, About)>,
    /// What this case adds to the rule's action.
    pub advice: String,
}

/// The volume, disk or node that is being judged.
#[derive(Clone, Copy)]
enum Focus {
    Cluster,
    Volume(VolumeId),
    Disk(DiskId),
    Nodes(NodeId, Option<NodeId>),
}

struct Found<'a> {
    state: &'a State,
    conditions: BTreeMap<&'static str, Condition>,
    focus: Focus,
}

impl Found<'_> {
    /// Attributes the following conditions.
    fn on(&mut self, focus: Focus) -> &mut Self {
        self.focus = focus;
        self
    }

    fn add<S: Into<Subject>>(
        &mut self,
        rule: &'static Rule,
        holds: bool,
        subject: impl FnOnce() -> S,
    ) {
        if !holds {
            return;
        }
        let condition = self.conditions.entry(rule.name);
        let condition = condition.or_insert_with(|| Condition {
            rule,
            subjects: Vec::new(),
            count: 0,
            objects: Vec::new(),
            advice: String::new(),
        });
        condition.count += 1;
        if condition.objects.len() >= EVENTS_MAX {
            return;
        }
        let subject: Subject = subject().into();
        let (state, none) = (self.state, About::default());
        if condition.subjects.len() < SUBJECTS_MAX {
            condition.subjects.push(subject.to_string());
        }
        let about = match self.focus {
            Focus::Cluster => none,
            Focus::Volume(volume) => none.volume(state, volume),
            Focus::Disk(disk) => none.disk(state, disk),
            Focus::Nodes(one, other) => other
                .into_iter()
                .fold(none.node(state, one), |a, n| a.node(state, n)),
        };
        condition.objects.push((subject, about));
    }

    fn add_certificate(
        &mut self,
        validity: Option<pb::CertificateValidity>,
        owner: impl FnOnce() -> String,
    ) {
        if let Some((rule, detail)) = validity.and_then(certificates::judge) {
            self.add(rule, true, || Subject::from(owner()).note(detail));
        }
    }
}

/// The conditions that hold, the most urgent first.
pub fn judge(facts: &Facts<'_>) -> Vec<Condition> {
    let (view, state) = (facts.view, facts.view.state);
    let mut found = Found {
        state,
        conditions: BTreeMap::new(),
        focus: Focus::Cluster,
    };
    judge_members(&mut found, facts);
    for node in state.nodes() {
        let missed = is_missed(state, view, node) && !planted(PlantedBug::SilentNodesUnreported);
        found.on(Focus::Nodes(node.id, None));
        found.add(&rules::NODE_SILENT, missed, || node.name.clone());
        let host = view.host(node.id).filter(|_| state.has_disks(node.id));
        found.add_certificate(host.and_then(|host| host.certificate), || {
            format!("the storage daemon of {}", node.name)
        });
    }
    for disk in state.disks() {
        judge_disk(found.on(Focus::Disk(disk.id)), facts, disk);
    }
    for (node, reason) in view.liveness.unserved.current(view.now) {
        let subject = || format!("{node}:{reason}");
        found
            .on(Focus::Cluster)
            .add(&rules::NOT_SERVED, true, subject);
    }
    if !planted(PlantedBug::BlockedPathsUnreported) {
        judge_data_paths(&mut found, view);
    }
    for (disk, volume) in view.unknown_replicas() {
        let name = || format!("volume {volume} on {}", disk_name(view, disk));
        found
            .on(Focus::Disk(disk))
            .add(&rules::UNKNOWN_REPLICAS, true, name);
    }
    for pool in state.pools() {
        judge_pool(&mut found, view, pool);
    }
    for volume in state.volumes() {
        found.on(Focus::Volume(volume.id));
        judge_replicas(&mut found, view, volume);
        judge_use(&mut found, facts, volume);
    }
    let sets = Sets::new(state);
    for volume in sets.volumes() {
        if let Some(other) = sets.colocated_with(volume) {
            found.on(Focus::Volume(volume.id));
            found.add(&rules::COLOCATED, true, || {
                let other = volume_name(state, other);
                volume_subject(state, volume).note(format_args!("with {other}"))
            });
        }
    }
    for (node, name, validity) in view.client_certificates() {
        found.on(Focus::Nodes(node, None));
        found.add_certificate(Some(validity), || format!("client {name}"));
    }
    for n in 0..facts.repairs.unplaced_total as usize {
        let named = facts.repairs.unplaced.get(n);
        let named = named.and_then(|u| state.volume(VolumeId::from_slice(&u.volume_id)?));
        let volume = || named.map_or_else(Subject::default, |volume| volume_subject(state, volume));
        found.on(named.map_or(Focus::Cluster, |volume| Focus::Volume(volume.id)));
        found.add(&rules::UNPLACED, true, volume);
    }
    found.on(Focus::Cluster);
    for schedule in state.schedules().iter() {
        let name = || schedule.name.clone();
        found.add(&rules::SCHEDULE, is_behind(schedule), name);
        found.add(
            &rules::BACKUP_CORRUPT,
            state.has_corrupt_backups(schedule.id),
            name,
        );
    }
    for mirror in state.mirrors().iter() {
        let name = || mirror.name.clone();
        found.add(
            &rules::MIRROR_SPLIT,
            mirror.state() == pb::MirrorState::SplitBrain,
            name,
        );
        found.add(
            &rules::MIRROR_LAG,
            mirror.is_lagging(facts.now_unix_ms),
            name,
        );
    }
    for rule in [&rules::POOL_FULL, &rules::DISK_FULL] {
        if let Some(condition) = found.conditions.get_mut(rule.name) {
            let disks = state.disks().filter(|disk| is_nearly_full(view, disk));
            condition.advice = space::advice(view, disks);
        }
    }
    let ordered = rules::ALL.iter();
    ordered
        .filter_map(|rule| found.conditions.remove(rule.name))
        .collect()
}

/// The members that do not respond to the leader.
pub(super) fn members_down(view: &View<'_>, silence: &BTreeMap<u64, Option<Duration>>) -> Vec<u64> {
    let led_for = view.liveness.led_for(view.now);
    let down = silence
        .iter()
        .filter(|(_, s)| s.unwrap_or(led_for) > MEMBER_SILENT);
    down.map(|(id, _)| *id).collect()
}

fn judge_members(found: &mut Found<'_>, facts: &Facts<'_>) {
    let down = members_down(facts.view, facts.member_silence);
    let mut is_any_down = false;
    for member in facts.members {
        let is_down = down.contains(&member.id);
        let name = || format!("member {} at {}", member.id, member.address);
        found.add(&rules::MEMBER_DOWN, is_down, name);
        is_any_down |= is_down;
    }
    for (rule, subject) in facts.other_findings {
        found.add(rule, true, || subject.clone());
    }
    // A leader is also out of touch for a moment after its election.
    found.add(
        &rules::NO_QUORUM,
        !facts.in_touch && is_any_down,
        String::new,
    );
}

fn judge_disk(found: &mut Found<'_>, facts: &Facts<'_>, disk: &Disk) {
    let view = facts.view;
    let name = || Subject::from(disk_name(view, disk.id));
    let failed = view.liveness.disk(disk.id).failed;
    let file = view.disk_file(disk.id);
    let lacks_space = file.is_some_and(|file| file.file_system_full);
    found.add(&rules::HOST_FULL, lacks_space, name);
    found.add(&rules::DISK_FAILED, failed && !lacks_space, name);
    if let Some(file) = file {
        found.add(&rules::FILE_MISSING, file.missing, || {
            match file.restore_error.as_str() {
                "" => name().note("being restored"),
                error => name().note(format_args!("cannot be restored: {error}")),
            }
        });
        found.add(&rules::FILE_IN_MEMORY, file.in_memory, name);
        found.add(&rules::FILE_COPY_ON_WRITE, file.copy_on_write, name);
    }
    let is_down =
        !failed && !view.is_served(disk.id) && view.liveness.node_alive(view.now, disk.node);
    found.add(&rules::DISK_DOWN, is_down, || {
        match view.liveness.is_hung(disk.id) {
            true => name().note("hung"),
            false => name().note("not reported by its daemon"),
        }
    });
    let is_full = is_nearly_full(view, disk) || planted(PlantedBug::HealthyDisksReported);
    found.add(&rules::DISK_FULL, is_full, name);
    let has_new_bad_blocks = facts
        .board
        .has_new_bad_blocks(view.now, disk.id, BAD_BLOCKS_REPORTED);
    found.add(&rules::BAD_BLOCKS, has_new_bad_blocks, name);
}

fn is_nearly_full(view: &View<'_>, disk: &Disk) -> bool {
    let (capacity, used) = view.space(disk);
    used.saturating_mul(100) > capacity.saturating_mul(DISK_USED_PERCENT)
}

fn judge_data_paths(found: &mut Found<'_>, view: &View<'_>) {
    let verdict = &view.liveness.data_paths.verdict;
    for (disk, failure) in &verdict.unreachable {
        found.on(Focus::Disk(*disk));
        found.add(&rules::DISK_UNREACHABLE, true, || {
            let address = view.state.disk(*disk).map_or("", |d| &d.data_address);
            let address = DataAddress::parse(address).host_port;
            let (name, symptom) = (disk_name(view, *disk), failure.symptom());
            Subject::from(format!("{name} at {address}")).note(symptom)
        });
    }
    for (node, failure) in &verdict.isolated {
        found.on(Focus::Nodes(*node, None));
        found.add(&rules::PATH_BROKEN, true, || {
            let (name, symptom) = (node_name(view, *node), failure.symptom());
            Subject::from(format!("{name} reaches no other node")).note(symptom)
        });
    }
    for ((from, to), failure) in &verdict.broken {
        found.on(Focus::Nodes(*from, Some(*to)));
        found.add(&rules::PATH_BROKEN, true, || {
            let (from, to) = (node_name(view, *from), node_name(view, *to));
            Subject::from(format!("{from} cannot reach {to}")).note(failure.symptom())
        });
    }
}

fn judge_pool(found: &mut Found<'_>, view: &View<'_>, pool: &Pool) {
    let state = view.state;
    let is_full = placement::is_full(state, view, &pool.spec);
    found.on(Focus::Cluster);
    found.add(&rules::POOL_FULL, is_full, || pool.name.clone());
    if let expected @ 2.. = zones::expected(state, view, pool) {
        for volume in state.volumes().filter(|volume| volume.pool == pool.id) {
            let is_confined = zones::is_confined(state, volume, expected);
            found.on(Focus::Volume(volume.id));
            found.add(&rules::ZONES_UNUSED, is_confined, || {
                volume_subject(state, volume)
            });
        }
    }
    if pool.spec.failure_domain != FailureDomain::Zone {
        return;
    }
    // Placement counts such a node as a zone of its own, so one zone may have all replicas.
    let unlabelled = state.disks().filter_map(|disk| {
        let node = state.node(disk.node)?;
        let counts = pool.spec.selects(disk, node) && !node.labels.contains_key(ZONE_LABEL);
        counts.then_some(node.name.as_str())
    });
    for node in unlabelled.collect::<BTreeSet<_>>() {
        found.on(Focus::Cluster);
        found.add(&rules::NO_ZONES, true, || {
            format!("{node} in pool {}", pool.name)
        });
    }
}

fn judge_replicas(found: &mut Found<'_>, view: &View<'_>, volume: &Volume) {
    let name = || volume_subject(view.state, volume);
    let status = redundancy(view, volume).status;
    found.add(&rules::UNAVAILABLE, status == Status::Unavailable, name);
    found.add(&rules::WAITS, status == Status::Waiting, name);
    found.add(&rules::DEGRADED, status == Status::Degraded, name);
    let has_rollback = volume
        .all_replicas()
        .any(|(_, r)| view.has_lost_data(r.disk, volume.id));
    found.add(&rules::ROLLED_BACK, has_rollback, name);
    found.add(&rules::NO_SLOTS, lacks_slots(view, volume), name);
    let unmended = view.state.scrub(volume.id).counts.unmended_blocks;
    found.add(&rules::UNMENDED, unmended > 0, name);
}

fn judge_use(found: &mut Found<'_>, facts: &Facts<'_>, volume: &Volume) {
    let (view, state) = (facts.view, facts.view.state);
    let name = || volume_subject(state, volume);
    let is_abandoned = view.lock_abandoned_for(volume).is_some();
    found.add(&rules::LOCKED, is_abandoned, name);
    if let Some(node) = lost_pin(state, volume) {
        found.add(&rules::PINNED_NODE_GONE, true, || {
            name().note(format_args!("node {node}"))
        });
    }
    let consumers = &view.liveness.consumers;
    let is_unserved = consumers.unserved_share(view.now, volume.id).is_some();
    found.add(&rules::SHARE_UNSERVED, is_unserved, name);
    if let Some(refused) = consumers.refused(view.now, volume) {
        found.add(&rules::PUBLISH_REFUSED, refused.is_blocked(), || {
            name().note(format_args!("for node {}", refused.node))
        });
    }
    if let Some(primary) = state.writer(volume) {
        found.add(&rules::STUCK, is_attachment_stuck(view, volume), || {
            name().note(format_args!("attached by {}", primary.client_name))
        });
    }
    let troubles = || view.troubles(volume).map(|(_, trouble)| trouble);
    let is_stalled = troubles().any(|t| t.is_stalled() || t.is_open_stalled());
    found.add(&rules::STALLED, is_stalled, name);
    found.add(&rules::ERRORS, troubles().any(|t| t.has_errors), name);
    for (client, trouble) in view.troubles(volume) {
        let unreached = trouble.unreached().find(|disk| view.alive(*disk));
        if let Some(disk) = unreached {
            found.add(&rules::PATH_BROKEN, true, || {
                let (client, disk) = (&client.client_name, disk_name(view, disk));
                format!("client {client} of {} cannot reach {disk}", name())
            });
        }
    }
    let rates = facts.board.volume(view.now, volume.id);
    let is_slow = rates.read_p99_ms.max(rates.write_p99_ms) > LATENCY_MS;
    found.add(&rules::SLOW, is_slow, name);
}

//! The survey of feature levels and holds, and the command that raises the cluster's level
//! (docs/internals/metadata.md, U1 to U5).
//!
//! Invariants:
//! - The level rises only after all members, daemons and clients have reported support to this
//!   leader. An unreachable member blocks it. So does an offline daemon, until its replicas are
//!   replaced. For clients, see `leader::liveness::client_levels`.
//! - The automatic rise, `Finalize` and the status all use one fresh [`LevelSurvey`].

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ashlar_platform::level;
use ashlar_platform::unstable::PREVIOUS_LEVEL;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::upgrade::holds_level;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::health::status::node_name;
use crate::leader::liveness::View;
use crate::leader::liveness::client_levels::Reporter;
use crate::model::{Action, Command, Feature, Operation, Proposal, RequestKey};

/// Time for a member to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Processes that a list names. It counts the others.
const LISTED_MAX: usize = 200;

/// The same for a summary.
const SUMMARIZED_MAX: usize = 3;

/// The JSON of `v1/upgrade`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UpgradeReport {
    /// The cluster's level.
    pub feature_level: u32,
    /// The highest level that a responding member supports.
    pub supported_level: u32,
    /// The ids of the responding members that have the hold set.
    pub held_by: Vec<u64>,
    /// Whether only `ashlar cluster finalize` can raise the cluster to `supported_level`.
    pub held_back: bool,
    /// The processes that lack `supported_level` or are unreachable, while the cluster is below it.
    pub waiting_for: Vec<String>,
    /// All of this in a sentence. It is empty if there is nothing to report.
    pub summary: String,
}

impl UpgradeReport {
    /// Derives the other fields.
    pub fn new(
        feature_level: u32,
        supported_level: u32,
        held_by: Vec<u64>,
        waiting_for: Vec<String>,
    ) -> Self {
        let (is_set, is_pending) = (!held_by.is_empty(), supported_level > feature_level);
        // U3.
        let held_back = is_set && is_pending && feature_level > level::FIRST;
        let mut waits = waiting_for[..waiting_for.len().min(SUMMARIZED_MAX)].join("; ");
        if waiting_for.len() > SUMMARIZED_MAX {
            waits.push_str("; and more");
        }
        let held = format!("hold at feature level {feature_level}");
        let summary = match (is_pending, held_back, waits.is_empty()) {
            (false, ..) if is_set => {
                "the hold is set for the next upgrade; no feature level is held back".to_owned()
            }
            (false, ..) => String::new(),
            (true, true, true) => {
                format!("{held}; `ashlar cluster finalize` raises it to {supported_level}")
            }
            (true, true, false) => format!("{held}; level {supported_level} also waits: {waits}"),
            (true, false, true) => format!("the feature level is rising to {supported_level}"),
            (true, false, false) => format!("feature level {supported_level} waits: {waits}"),
        };
        Self {
            feature_level,
            supported_level,
            held_by,
            held_back,
            waiting_for,
            summary,
        }
    }
}

/// A member, storage daemon or volume client.
struct Process {
    name: String,
    /// `None` if it is unreachable, or has not reported to this leader.
    level: Option<u32>,
}

/// What the processes support at one moment.
pub(crate) struct LevelSurvey {
    /// The cluster's level.
    reached: u32,
    /// The highest level of a member.
    supported: u32,
    held_by: Vec<u64>,
    /// The id and level of each responding member.
    members: Vec<(u64, u32)>,
    /// The members were started to replace a lost cluster.
    recovers: bool,
    /// All but the clients and daemons that have `supported`, which block nothing.
    processes: Vec<Process>,
}

impl LevelSurvey {
    /// Queries the members, and adds the reports that this leader has of the others.
    pub async fn take(cx: &Context) -> Self {
        let members = cx.consensus.cluster().members;
        let responses = join_all(members.iter().map(|member| query(cx, member))).await;
        let (mut processes, mut held_by, mut levels) = (Vec::new(), Vec::new(), Vec::new());
        for (member, response) in members.iter().zip(responses) {
            processes.push(Process {
                name: format!("member {} at {}", member.id, member.address),
                level: response.map(|(level, _)| level),
            });
            held_by.extend(response.and_then(|(_, holds)| holds.then_some(member.id)));
            levels.extend(response.map(|(level, _)| (member.id, level)));
        }
        let supported = levels.iter().fold(level::spoken(), |high, m| high.max(m.1));
        // Read this after querying the members: a leader that lost its quorum in between has
        // discarded its reports.
        cx.with_view(|state, view| {
            processes.extend(reporters_below(view, cx.replace_after, supported));
            Self {
                reached: state.level().0,
                supported,
                held_by,
                members: levels,
                recovers: cx.consensus.startup().to_recover,
                processes,
            }
        })
    }

    /// The level to which the cluster rises by itself now, if any (U1 to U3).
    pub fn automatic_level(&self) -> Option<u32> {
        let ceiling = match (self.held_by.is_empty(), self.reached) {
            (true, _) => u32::MAX,
            (false, level::FIRST) if self.recovers => PREVIOUS_LEVEL,
            (false, level::FIRST) => u32::MAX,
            (false, reached) => reached,
        };
        let mut levels = self.processes.iter().map(|process| process.level);
        let common = levels.try_fold(level::spoken(), |low, level| Some(low.min(level?)))?;
        Some(common.min(ceiling)).filter(|level| *level > self.reached)
    }

    /// A phrase for each process that keeps the cluster from `wanted`.
    pub fn waiting_for(&self, wanted: u32) -> Vec<String> {
        let blocks = |process: &&Process| wanted > self.reached && process.level < Some(wanted);
        let mut blocking = self.processes.iter().filter(blocks);
        let describe = |Process { name, level }: &Process| match level {
            Some(level) => format!("{name} supports only level {level}"),
            None => format!("{name} is unreachable or has not reported yet"),
        };
        let mut listed: Vec<_> = blocking.by_ref().take(LISTED_MAX).map(describe).collect();
        if let more @ 1.. = blocking.count() {
            listed.push(format!("and {more} more"));
        }
        listed
    }

    pub fn report(&self) -> UpgradeReport {
        let (held_by, waiting_for) = (self.held_by.clone(), self.waiting_for(self.supported));
        let mut report = UpgradeReport::new(self.reached, self.supported, held_by, waiting_for);
        let warnings = self
            .members
            .iter()
            .filter_map(|member| self.warning(*member));
        let parts = std::iter::once(report.summary).chain(warnings);
        report.summary = Vec::from_iter(parts.filter(|part| !part.is_empty())).join("; ");
        report
    }

    /// What an operator must correct on a member: U5, or a hold that is lost with another member.
    fn warning(&self, (id, level): (u64, u32)) -> Option<String> {
        if level < self.reached {
            return Some(format!(
                "member {id} is too old for feature level {}: upgrade it",
                self.reached
            ));
        }
        let lacks_hold = !self.held_by.is_empty() && !self.held_by.contains(&id);
        (lacks_hold && level == self.supported)
            .then(|| format!("member {id} lacks the hold: set it there too"))
    }
}

/// A member's level, and whether it has the hold set.
async fn query(cx: &Context, member: &pb::Member) -> Option<(u32, bool)> {
    if member.id == cx.consensus.id() {
        return Some((level::spoken(), cx.holds_level.load(Ordering::Relaxed)));
    }
    let mut client = cx.peers.client(&member.address).ok()?;
    let call = client.get_cluster(pb::GetClusterRequest {});
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, call).await;
    let response = response.ok()?.ok()?;
    let level = response.get_ref().speaks_level.max(level::FIRST);
    Some((level, holds_level(&response)))
}

/// The storage daemons and volume clients that are not known to support `wanted`.
fn reporters_below(view: &View<'_>, replace_after: Duration, wanted: u32) -> Vec<Process> {
    let (state, led_for) = (view.state, view.liveness.led_for(view.now));
    let mut processes = Vec::new();
    for (node, level) in view.daemon_levels((led_for >= replace_after).then_some(replace_after)) {
        // A stopped daemon may return with another release.
        let level = level.filter(|_| view.liveness.node_alive(view.now, node));
        if level < Some(wanted) {
            let name = format!("the storage daemon of {}", node_name(view, node));
            processes.push(Process { name, level });
        }
    }
    let mut clients = view.client_levels(led_for);
    clients.retain(|(_, level)| *level < Some(wanted));
    if clients.is_empty() {
        return processes;
    }
    let users = state.volumes().flat_map(|volume| {
        let users = state.users(volume);
        users.map(move |user| (user.client, (&user.client_name, &volume.name)))
    });
    let users: BTreeMap<_, _> = users.collect();
    for (reporter, level) in clients {
        let name = match reporter {
            Reporter::Node(node) => format!("the volume client of {}", node_name(view, node)),
            Reporter::Client(id) => match users.get(&id) {
                Some((name, volume)) => format!("client {name} ({id}) of volume {volume}"),
                None => format!("client {id}"),
            },
        };
        processes.push(Process { name, level });
    }
    processes
}

/// Raises the cluster's level, which a survey has permitted. A lower one changes nothing.
pub(crate) async fn raise(cx: &Context, request: RequestKey, level: u32) -> Result<(), Fault> {
    let release = level::RELEASE.to_owned();
    let operation = Operation::RaiseLevel { level, release };
    let command = Command { request, operation };
    cx.consensus.propose(command).await?;
    if cx.consensus.state().supports(Feature::LockOwners) {
        // U5. Without the mark, such a member stops at a later command.
        let mark = Proposal::new(RequestKey::generate(), Action::MarkLevel);
        let _ = cx.consensus.propose(mark).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(reached: u32, held_by: &[u64], levels: &[Option<u32>]) -> LevelSurvey {
        let processes = levels.iter().enumerate().map(|(n, level)| Process {
            name: format!("p{n}"),
            level: *level,
        });
        LevelSurvey {
            reached,
            supported: level::LEVEL,
            held_by: held_by.to_vec(),
            members: Vec::new(),
            recovers: false,
            processes: processes.collect(),
        }
    }

    #[test]
    fn a_hold_stops_every_rise_but_the_first() {
        let all = [Some(level::LEVEL)];
        assert_eq!(survey(2, &[], &all).automatic_level(), all[0]);
        assert_eq!(survey(2, &[], &[Some(3)]).automatic_level(), Some(3));
        assert_eq!(survey(2, &[], &[Some(3), None]).automatic_level(), None);
        assert_eq!(survey(2, &[3], &all).automatic_level(), None);
        let mut new = survey(level::FIRST, &[3], &all);
        assert_eq!(new.automatic_level(), all[0]);
        assert!(!new.report().held_back);
        new.recovers = true;
        assert_eq!(new.automatic_level(), Some(PREVIOUS_LEVEL));
    }

    #[test]
    fn the_report_distinguishes_a_hold_that_holds_nothing_back() {
        let idle = survey(level::LEVEL, &[1], &[None]).report();
        assert!(!idle.held_back && idle.waiting_for.is_empty());
        assert!(idle.summary.contains("no feature level is held back"));
        assert_eq!(survey(level::LEVEL, &[], &[None]).report().summary, "");
        let held = survey(2, &[1], &[Some(level::LEVEL)]).report();
        assert!(held.held_back && held.summary.contains("`ashlar cluster finalize`"));
        let waiting = survey(2, &[], &[Some(2)]).report();
        assert!(!waiting.held_back && waiting.summary.ends_with("p0 supports only level 2"));
    }

    #[test]
    fn the_report_names_members_that_lack_the_hold_or_the_level() {
        let summary = |reached, held_by| {
            let mut survey = survey(reached, held_by, &[]);
            survey.members = vec![(1, level::LEVEL), (2, level::LEVEL), (3, 2)];
            survey.report().summary
        };
        assert!(!summary(2, &[1, 2]).contains("member"));
        assert!(summary(2, &[1]).ends_with("; member 2 lacks the hold: set it there too"));
        assert!(summary(level::LEVEL, &[]).starts_with("member 3 is too old"));
    }

    #[test]
    fn long_lists_are_bounded() {
        let report = survey(2, &[1], &[None; LISTED_MAX + 7]).report();
        assert_eq!(report.waiting_for[LISTED_MAX..], ["and 7 more"]);
        assert!(report.summary.contains("p2") && !report.summary.contains("p3"));
    }
}

//! The survey: the latest evidence from all members, and the faults that it shows. Pure.
//!
//! Every member keeps one, so that a new leader knows the others at once.
//!
//! Invariants:
//! - A member without current evidence never receives the leadership.
//! - The leadership moves only to a strictly fitter member, so it cannot circle.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use ashlar_proto::rpc::metadata::CertificateValidity;
use ashlar_proto::rpc::raft::ProbeResponse;

use crate::clock::SKEW_MS_MAX;
use crate::raft::types::MemberId;
use crate::raft::vitals::STALL;

/// Median sync time above which a disk is slow.
pub(crate) const SLOW_SYNC_MS: u64 = 500;

/// Space is low below a tenth of the file system, but the limit stays within these bounds.
const FREE_BYTES_MIN: (u64, u64) = (4 << 20, 1 << 30);

/// The result of probing one member.
#[derive(Clone, Debug)]
pub(crate) enum Probed {
    /// The report, and how far the member's clock is ahead of the cluster time.
    Reported(Box<ProbeResponse>, i64),
    /// The member runs a release without probes.
    Unsupported,
    /// The member rejects a certificate that is valid by this member's clock.
    RejectsValidity(String),
    Failed,
}

/// A fault of one member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MemberFault {
    SlowDisk {
        sync_ms: u64,
    },
    ClockOffset {
        ahead_ms: i64,
    },
    ClockRejects(String),
    LowSpace {
        free_bytes: u64,
    },
    /// It cannot reach these members, which are running.
    Partitioned(Vec<MemberId>),
    /// It exchanges only small messages with these members.
    Lossy(Vec<MemberId>),
    /// The validity of its certificate, which may be fine.
    Certificate(CertificateValidity),
    StalledDisk {
        pending_ms: u64,
    },
    FailedDisk(String),
    Recovering(String),
}

impl MemberFault {
    /// How badly a leader with this fault serves the cluster.
    fn weight(&self) -> usize {
        match self {
            Self::SlowDisk { .. } => 1,
            Self::ClockOffset { .. } | Self::ClockRejects(_) => 2,
            Self::LowSpace { .. } => 4,
            Self::Partitioned(peers) | Self::Lossy(peers) => 8 * peers.len(),
            Self::Certificate(validity) => 16 * usize::from(validity.remaining_seconds == 0),
            Self::StalledDisk { .. } | Self::FailedDisk(_) | Self::Recovering(_) => 64,
        }
    }

    /// Consecutive rounds after which the fault counts.
    fn rounds(&self) -> u32 {
        match self {
            // Reports lag by a round, so a member that has just started seems partly unreachable.
            Self::SlowDisk { .. } | Self::Partitioned(_) => 3,
            _ => 1,
        }
    }
}

#[derive(Clone, Debug)]
struct Finding {
    member: MemberId,
    fault: MemberFault,
    rounds: u32,
}

/// See the module.
#[derive(Clone, Default, Debug)]
pub(crate) struct Survey {
    reporting: BTreeSet<MemberId>,
    findings: Vec<Finding>,
}

impl Survey {
    /// Replaces the evidence. `following` are the members that acknowledge this one as leader.
    pub fn update(&mut self, round: &BTreeMap<MemberId, Probed>, following: &BTreeSet<MemberId>) {
        let mut running = following.clone();
        self.reporting.clear();
        for (member, probed) in round {
            if let Probed::Reported(report, _) = probed {
                self.reporting.insert(*member);
                running.insert(*member);
                running.extend(&report.reached);
            }
        }
        let before = std::mem::take(&mut self.findings);
        for (&member, probed) in round {
            for fault in faults(probed, &running) {
                let kind = discriminant(&fault);
                let mut earlier = before.iter().filter(|f| f.member == member);
                let earlier = earlier.find(|f| discriminant(&f.fault) == kind);
                self.findings.push(Finding {
                    member,
                    fault,
                    rounds: earlier.map_or(1, |f| f.rounds.saturating_add(1)),
                });
            }
        }
    }

    /// The faults that have lasted long enough to count.
    pub fn faults(&self) -> impl Iterator<Item = (MemberId, &MemberFault)> {
        let lasting = self
            .findings
            .iter()
            .filter(|f| f.rounds >= f.fault.rounds());
        lasting.map(|f| (f.member, &f.fault))
    }

    /// Orders members as leaders: lower is better. Even a fresh fault counts against one.
    pub fn unfitness(&self, member: MemberId) -> usize {
        if !self.reporting.contains(&member) {
            return usize::MAX;
        }
        let own = self.findings.iter().filter(|f| f.member == member);
        own.map(|f| f.fault.weight()).sum()
    }

    /// The best of `candidates`, if it would lead better than `leader`.
    pub fn better_leader(
        &self,
        leader: MemberId,
        candidates: impl Iterator<Item = MemberId>,
    ) -> Option<MemberId> {
        let own = self.faults().filter(|(member, _)| *member == leader);
        let own: usize = own.map(|(_, fault)| fault.weight()).sum();
        let best = candidates.min_by_key(|member| self.unfitness(*member));
        best.filter(|member| self.unfitness(*member) < own)
    }
}

fn faults(probed: &Probed, running: &BTreeSet<MemberId>) -> Vec<MemberFault> {
    let (report, ahead_ms) = match probed {
        Probed::Reported(report, ahead_ms) => (report, *ahead_ms),
        Probed::RejectsValidity(why) => return vec![MemberFault::ClockRejects(why.clone())],
        Probed::Unsupported | Probed::Failed => return Vec::new(),
    };
    let mut faults = Vec::new();
    if !report.damage.is_empty() {
        faults.push(MemberFault::Recovering(report.damage.clone()));
    }
    let (pending_ms, sync_ms) = (report.pending_sync_ms, report.sync_ms);
    if u128::from(pending_ms) >= STALL.as_millis() {
        faults.push(MemberFault::StalledDisk { pending_ms });
    } else if !report.disk_error.is_empty() {
        faults.push(MemberFault::FailedDisk(report.disk_error.clone()));
    } else if sync_ms > SLOW_SYNC_MS {
        faults.push(MemberFault::SlowDisk { sync_ms });
    }
    let free_bytes = report.free_bytes;
    let free_min = (report.capacity_bytes / 10).clamp(FREE_BYTES_MIN.0, FREE_BYTES_MIN.1);
    if report.capacity_bytes > 0 && free_bytes < free_min {
        faults.push(MemberFault::LowSpace { free_bytes });
    }
    if ahead_ms.unsigned_abs() > SKEW_MS_MAX {
        faults.push(MemberFault::ClockOffset { ahead_ms });
    }
    let mut cut_off = report.unreachable.clone();
    cut_off.retain(|peer| running.contains(peer));
    if !cut_off.is_empty() {
        faults.push(MemberFault::Partitioned(cut_off));
    }
    if !report.lossy.is_empty() {
        faults.push(MemberFault::Lossy(report.lossy.clone()));
    }
    if report.certificate_lifetime_seconds > 0 {
        faults.push(MemberFault::Certificate(CertificateValidity {
            remaining_seconds: report.certificate_remaining_seconds,
            lifetime_seconds: report.certificate_lifetime_seconds,
        }));
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The survey after several rounds with these results from members 1, 2 and so on.
    fn survey(rounds: u32, results: &[Probed]) -> Survey {
        let (mut survey, round) = (Survey::default(), (1..).zip(results.to_vec()).collect());
        (0..rounds).for_each(|_| survey.update(&round, &BTreeSet::new()));
        survey
    }

    fn reporting(change: impl FnOnce(&mut ProbeResponse)) -> Probed {
        let mut report = ProbeResponse {
            capacity_bytes: 100 << 30,
            free_bytes: 2 << 30,
            ..Default::default()
        };
        change(&mut report);
        Probed::Reported(Box::new(report), 0)
    }

    fn successor(survey: &Survey) -> Option<MemberId> {
        survey.better_leader(1, [2, 3].into_iter())
    }

    #[test]
    fn the_leadership_moves_only_to_a_fitter_member_with_evidence() {
        let (good, full) = (reporting(|_| ()), reporting(|r| r.free_bytes = 0));
        let stalled = reporting(|r| r.pending_sync_ms = 10_000);
        let of = |results: [&Probed; 3]| successor(&survey(1, &results.map(Clone::clone)));
        assert_eq!(of([&good, &good, &good]), None);
        assert_eq!(of([&full, &full, &full]), None);
        assert_eq!(of([&full, &stalled, &good]), Some(3));
        assert_eq!(of([&stalled, &full, &Probed::Failed]), Some(2));
        assert_eq!(of([&stalled, &Probed::Unsupported, &Probed::Failed]), None);
    }

    #[test]
    fn the_leadership_leaves_the_member_whose_port_drops_large_packets() {
        let loses = |peers: &[MemberId]| reporting(|r| r.lossy = peers.to_vec());
        let leader = [loses(&[2, 3]), loses(&[1]), loses(&[1])];
        assert_eq!(successor(&survey(1, &leader)), Some(2));
        let follower = [loses(&[2]), loses(&[1, 3]), loses(&[2])];
        assert_eq!(successor(&survey(1, &follower)), None);
    }

    #[test]
    fn a_partition_needs_a_running_member_on_its_other_side() {
        let cut_off = reporting(|r| r.unreachable = vec![3]);
        let dead = [cut_off.clone(), cut_off.clone(), Probed::Failed];
        assert_eq!(survey(9, &dead).faults().count(), 0);
        let partial = [cut_off, reporting(|r| r.reached = vec![3]), Probed::Failed];
        assert_eq!(survey(2, &partial).faults().count(), 0);
        let lasting = survey(3, &partial);
        let faults: Vec<_> = lasting.faults().collect();
        assert_eq!(faults, [(1, &MemberFault::Partitioned(vec![3]))]);
        assert_eq!(successor(&lasting), Some(2));
    }
}

//! Conditions of the metadata members' disks, clocks and connections, from their own evidence.

use std::time::Duration;

use ashlar_platform::input::size;

use super::certificates;
use super::rules::Rule;
use super::status::Subject;
use crate::consensus::Consensus;
use crate::consensus::survey::MemberFault;
use crate::dashboard::view::ClusterHealth::{Degraded, Ok};

pub const DISK_STALLED: Rule = Rule {
    name: "AshlarMetadataDiskStalled",
    severity: "critical",
    wait: Duration::from_secs(60),
    impact: Degraded,
    summary: "The disks of metadata members hang or fail, so these members store no commands",
    event: "the disk of {} hangs or fails",
    action: "Check the kernel log on the member's node. Repair the disk, or replace the member.",
};

pub const DISK_FULL: Rule = Rule {
    name: "AshlarMetadataDiskFull",
    severity: "critical",
    wait: Duration::from_secs(60),
    impact: Degraded,
    summary: "The file systems of metadata members are full or nearly out of space",
    event: "the file system of {} is nearly full",
    action: "Free space beside the member's data directory, or grow its volume. A member exits \
             when it cannot write.",
};

pub const RECOVERING: Rule = Rule {
    name: "AshlarMetadataMemberRecovering",
    severity: "warning",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "Metadata members have lost data, and do not vote until they have recovered it",
    event: "{} is recovering lost data",
    action: "Keep the other members running: the recovery is automatic. Check the member's disk.",
};

pub const PARTITION: Rule = Rule {
    name: "AshlarMetadataPartition",
    severity: "warning",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "Metadata members cannot reach other members that are running",
    event: "{} is cut off from other members",
    action: "Check firewalls, network policies, DNS and the MTU between the named members.",
};

pub const CLOCK_SKEW: Rule = Rule {
    name: "AshlarClockSkew",
    severity: "warning",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "The clocks of metadata members are wrong",
    event: "{} has a wrong clock",
    action: "Repair time synchronization (NTP) on the member's node.",
};

pub const DISK_SLOW: Rule = Rule {
    name: "AshlarMetadataDiskSlow",
    severity: "warning",
    wait: Duration::from_secs(10 * 60),
    impact: Ok,
    summary: "The disks of metadata members sync slowly, which delays commands and failovers",
    event: "the disk of {} syncs slowly",
    action: "Move the member's data directory to a faster disk, or other load off that disk.",
};

/// The rules that hold, each with a subject that names the member.
pub(crate) fn findings(consensus: &Consensus) -> Vec<(&'static Rule, Subject)> {
    let members = consensus.cluster().members;
    let survey = consensus.survey();
    let findings = survey.faults().filter_map(|(id, fault)| {
        let address = &members.iter().find(|member| member.id == id)?.address;
        let (rule, detail) = describe(fault)?;
        Some((
            rule,
            Subject::from(format!("member {id} at {address}")).note(detail),
        ))
    });
    findings.collect()
}

fn describe(fault: &MemberFault) -> Option<(&'static Rule, String)> {
    let names = |peers: &[u64]| {
        let peers: Vec<_> = peers.iter().map(|id| format!("member {id}")).collect();
        peers.join(", ")
    };
    Some(match fault {
        MemberFault::StalledDisk { pending_ms } => (
            &DISK_STALLED,
            format!("a sync has not returned for {}", span(*pending_ms)),
        ),
        MemberFault::FailedDisk(error) => (&DISK_STALLED, error.clone()),
        MemberFault::SlowDisk { sync_ms } => (&DISK_SLOW, format!("a sync takes {sync_ms} ms")),
        MemberFault::LowSpace { free_bytes } => {
            (&DISK_FULL, format!("{} free", size::format(*free_bytes)))
        }
        MemberFault::Recovering(damage) => (&RECOVERING, damage.clone()),
        MemberFault::Partitioned(peers) => (&PARTITION, format!("cannot reach {}", names(peers))),
        MemberFault::Lossy(peers) => (
            &PARTITION,
            format!(
                "large packets to or from {} are lost: check the MTU",
                names(peers)
            ),
        ),
        MemberFault::Certificate(validity) => certificates::judge(*validity)?,
        MemberFault::ClockOffset { ahead_ms } => {
            let side = if *ahead_ms > 0 { "ahead" } else { "behind" };
            let offset = span(ahead_ms.unsigned_abs());
            (&CLOCK_SKEW, format!("its clock is {offset} {side}"))
        }
        MemberFault::ClockRejects(why) => (&CLOCK_SKEW, format!("by its clock, {why}")),
    })
}

/// A duration, rounded to its largest useful unit.
pub(super) fn span(ms: u64) -> String {
    let (unit_ms, unit) = match ms / 1000 {
        0..120 => (1000, "s"),
        120..7200 => (60_000, "min"),
        7200..172_800 => (3_600_000, "h"),
        _ => (86_400_000, "days"),
    };
    format!("{} {unit}", ms.saturating_add(unit_ms / 2) / unit_ms)
}

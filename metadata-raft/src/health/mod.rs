//! Cluster health: the one model behind `ashlar cluster status`, the dashboard and the metrics.
//!
//! [`volume_health`] decides each volume's health from evidence (docs/internals/health.md).
//! `evaluate` is a pure function from the leader's facts to conditions, and `rules` says what each
//! condition means. This module collects the facts and tracks how long each condition has lasted.
//!
//! Invariants:
//! - Every reader gets a fresh evaluation.
//! - The cluster's health is the worst impact of its conditions, whether their alerts fire yet or
//!   not. A volume that is neither `Ok` nor `Unknown` always raises one.
//! - A new leader reports no `ok` before it has the evidence.

pub(crate) mod advice;
mod certificates;
pub(crate) mod departure;
mod evaluate;
pub(crate) mod members;
pub(crate) mod rules;
pub(crate) mod space;
pub(crate) mod status;
#[cfg(test)]
mod tests;
mod volume;
pub(crate) mod waits;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_platform::observe::Scrape;
use ashlar_proto::rpc::metadata as pb;

use self::evaluate::{Condition, Facts};
use self::status::Subject;
pub use self::volume::{Status, VolumeHealth, volume_health};
pub(crate) use self::volume::{health_message, is_snapshot_unavailable, redundancy};
use crate::context::Context;
use crate::dashboard::view::{Alert, ClusterHealth, HealthReport};
use crate::leader::io_stats::IoStats;
use crate::leader::liveness::{GRACE, View};
use crate::leader::onsets::Onsets;
use crate::metrics;
use crate::model::events::{About, Kind, Observation};

/// The conditions of nodes, disks, data paths, pools and volumes, without their durations. It reads
/// no clock and does no I/O.
pub fn conditions(view: &View<'_>) -> Vec<Alert> {
    let conditions = evaluate::judge(&Facts {
        view,
        board: &IoStats::default(),
        members: &[],
        member_silence: &BTreeMap::new(),
        other_findings: &[],
        in_touch: true,
        repairs: &pb::Repairs::default(),
        now_unix_ms: 0,
    });
    report(&Onsets::default(), view.now, conditions).alerts
}

/// Whether this leader is too new to prove that anything is `ok`. It lasts seconds. A leader
/// without a quorum gets no reports, and does not await any.
pub(crate) fn awaits_reports(cx: &Context) -> bool {
    let in_touch = cx.consensus.role().in_touch;
    cx.with_view(|_, view| {
        // Right after the election, the role does not show the quorum yet.
        let is_elected = view.liveness.led_for(view.now) < GRACE;
        (in_touch || is_elected) && view.awaits_reports()
    })
}

/// Evaluates the cluster's health. Only the leader has the facts for it.
pub(crate) fn cluster_health(cx: &Context) -> HealthReport {
    with_conditions(cx, |view, conditions| {
        track_waits(&cx.leader.onsets, view);
        report(&cx.leader.onsets, view.now, conditions)
    })
}

/// The conditions that hold now, as one observation per object.
pub(crate) fn faults(cx: &Context) -> Vec<Observation> {
    let now_unix_ms = crate::clock::unix_ms();
    let mut faults = Vec::new();
    for Condition { rule, objects, .. } in with_conditions(cx, |_, conditions| conditions) {
        for (subject, about) in objects {
            faults.push(fault(rule, subject, about, now_unix_ms));
        }
    }
    faults
}

/// The start of a time without a leader that has a quorum.
pub(crate) fn no_quorum_fault(unix_ms: u64) -> Observation {
    fault(
        &rules::NO_QUORUM,
        Subject::default(),
        About::default(),
        unix_ms,
    )
}

fn fault(rule: &rules::Rule, subject: Subject, about: About, unix_ms: u64) -> Observation {
    let Subject { object, notes } = subject;
    let sentence = rule.event.replace("{}", &object) + &notes;
    let seen = Observation::new(Kind::Fault, rule.name, object, about, unix_ms);
    seen.detailed(&format!("{}{notes}", rule.summary))
        .saying(&sentence)
}

/// The ids of the members that do not respond to the leader.
pub(crate) fn members_down(cx: &Context) -> Vec<u64> {
    let silence = cx.consensus.member_silence();
    cx.with_view(|_, view| evaluate::members_down(view, &silence))
}

fn with_conditions<T>(cx: &Context, f: impl FnOnce(&View<'_>, Vec<Condition>) -> T) -> T {
    let members = cx.consensus.cluster().members;
    let silence = cx.consensus.member_silence();
    let mut findings = members::findings(&cx.consensus);
    for (name, why) in cx.leader.refused_schedules().iter() {
        let subject = status::Subject::from(name.clone());
        findings.push((
            &rules::SCHEDULE,
            subject.note(format_args!("not created: {why}")),
        ));
    }
    let in_touch = cx.consensus.role().in_touch;
    let repairs = cx.leader.relocations.last();
    cx.with_view(|_, view| {
        let board = cx.leader.io_stats.lock();
        let conditions = evaluate::judge(&Facts {
            view,
            board: &board,
            members: &members,
            member_silence: &silence,
            other_findings: &findings,
            in_touch,
            repairs: &repairs,
            now_unix_ms: crate::clock::unix_ms(),
        });
        drop(board);
        f(view, conditions)
    })
}

/// Exports the cluster's health, and the number of objects in each condition.
pub(crate) fn collect_health(cx: &Context, scrape: &Scrape) {
    let is_early = awaits_reports(cx);
    let report = cluster_health(cx);
    let proved = Some(report.health).filter(|health| !is_early || *health != ClusterHealth::Ok);
    for health in ClusterHealth::ALL {
        scrape.set(&metrics::HEALTH, &[health.name()], Some(health) == proved);
    }
    let count = |rule: &rules::Rule| {
        let alert = report.alerts.iter().find(|alert| alert.name == rule.name);
        alert.map_or(0, |alert| alert.count)
    };
    for rule in rules::ALL {
        scrape.set(&metrics::CONDITIONS, &[rule.name], count(rule));
    }
    scrape.set(&metrics::ATTACHMENTS_SILENT, &[], count(&rules::STUCK));
    let waits = cx.leader.onsets.waits(Instant::now());
    for operation in waits::Operation::ALL.map(waits::Operation::name) {
        let (count, longest) = waits.get(operation).copied().unwrap_or_default();
        scrape.set(&metrics::WAITS, &[operation], count);
        scrape.set(&metrics::WAIT_AGE, &[operation], longest.as_secs_f64());
    }
}

/// Renews the list of waits, unless it is recent.
fn track_waits(onsets: &Onsets, view: &View<'_>) {
    if !onsets.are_waits_due(view.now) {
        return;
    }
    let now_unix_ms = crate::clock::unix_ms();
    let all = view.state.volumes().flat_map(|volume| {
        waits::of(view, volume).into_iter().map(move |wait| {
            let lasted = wait.lasted(view, volume, Duration::ZERO, now_unix_ms);
            (volume.id, wait.key(), lasted)
        })
    });
    onsets.update_waits(view.now, all.collect());
}

/// Reports the conditions that hold now, with their durations.
fn report(onsets: &Onsets, now: Instant, conditions: Vec<Condition>) -> HealthReport {
    let names: Vec<_> = conditions.iter().map(|c| c.rule.name).collect();
    let mut report = HealthReport::default();
    for (condition, lasted) in conditions.into_iter().zip(onsets.update(now, &names)) {
        let rule = condition.rule;
        report.health = report.health.max(rule.impact);
        report.alerts.push(Alert {
            name: rule.name.to_owned(),
            severity: rule.severity.to_owned(),
            firing: lasted >= rule.wait,
            seconds: lasted.as_secs(),
            summary: rule.summary.to_owned(),
            subjects: condition.subjects,
            count: condition.count,
            impact: rule.impact,
            action: rule.action.to_owned() + &condition.advice,
        });
    }
    report
}

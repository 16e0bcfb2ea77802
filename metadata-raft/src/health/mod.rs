//! Cluster health: the one model behind `ashlar cluster status`, the dashboard and the metrics.
//!
//! `evaluate` is a pure function from the leader's facts to conditions, and `rules` says what each
//! condition means. This module collects the facts and tracks how long each condition has lasted.
//!
//! Invariants:
//! - Every reader gets a fresh evaluation.
//! - The cluster's health is the worst impact of its conditions, whether their alerts fire yet or
//!   not.

mod evaluate;
pub(crate) mod rules;
pub(crate) mod status;
#[cfg(test)]
mod tests;

use std::time::Instant;

use ashlar_platform::identity;
use ashlar_platform::observe::Scrape;

use self::evaluate::{Condition, Facts};
use crate::context::Context;
use crate::dashboard::view::{Alert, ClusterHealth, HealthReport};
use crate::leader::onsets::Onsets;
use crate::metrics;

/// Evaluates the cluster's health. Only the leader has the facts for it.
pub(crate) fn cluster_health(cx: &Context) -> HealthReport {
    let members = cx.consensus.cluster().members;
    let silence = cx.consensus.member_silence();
    let in_touch = cx.consensus.role().in_touch;
    let repairs = cx.leader.relocations.last();
    cx.with_view(|_, view| {
        let board = cx.leader.io_stats.lock();
        let conditions = evaluate::judge(&Facts {
            view,
            board: &board,
            members: &members,
            member_silence: &silence,
            in_touch,
            repairs: &repairs,
            certificate_remaining: identity::remaining(),
            now_unix_ms: crate::clock::unix_ms(),
        });
        drop(board);
        report(&cx.leader.onsets, view.now, conditions)
    })
}

/// Exports the cluster's health, and the number of objects in each condition.
pub(crate) fn collect_health(cx: &Context, scrape: &Scrape) {
    let report = cluster_health(cx);
    for health in ClusterHealth::ALL {
        scrape.set(&metrics::HEALTH, &[health.name()], health == report.health);
    }
    let count = |rule: &rules::Rule| {
        let alert = report.alerts.iter().find(|alert| alert.name == rule.name);
        alert.map_or(0, |alert| alert.count)
    };
    for rule in rules::ALL {
        scrape.set(&metrics::CONDITIONS, &[rule.name], count(rule));
    }
    scrape.set(&metrics::ATTACHMENTS_SILENT, &[], count(&rules::STUCK));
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
            action: rule.action.to_owned(),
        });
    }
    report
}

//! `v1/events` and `v1/audit`: queries of the event log.

use serde::{Deserialize, Serialize};
use tonic::Status;

use super::{explain, query};
use crate::context::Context;
use crate::dashboard::view::Entry;
use crate::model::Feature;
use crate::model::events::{Event, Kind};
use crate::reports;

const LIMIT_DEFAULT: u64 = 200;

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct EventQuery {
    /// Unix times in milliseconds. An event matches if it overlaps them.
    #[serde(deserialize_with = "query::number")]
    since: Option<u64>,
    #[serde(deserialize_with = "query::number")]
    until: Option<u64>,
    /// Only changes after this revision.
    #[serde(deserialize_with = "query::number")]
    after: Option<u64>,
    #[serde(deserialize_with = "query::number")]
    limit: Option<u64>,
    volume: Option<String>,
    node: Option<String>,
    /// Kinds, separated by commas.
    kind: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct AuditQuery {
    #[serde(deserialize_with = "query::number")]
    limit: Option<u64>,
}

/// `v1/audit`. It extends `view::Audit`.
#[derive(Serialize)]
pub(super) struct Audit {
    entries: Vec<AuditEntry>,
}

#[derive(Serialize)]
struct AuditEntry {
    #[serde(flatten)]
    entry: Entry,
    user: Option<String>,
    sentence: String,
}

fn limit(given: Option<u64>) -> usize {
    usize::try_from(given.unwrap_or(LIMIT_DEFAULT)).unwrap_or(usize::MAX)
}

pub(super) fn list(cx: &Context, text: &str) -> Result<reports::Events, Status> {
    let query: EventQuery = query::parse(text)?;
    let kinds = query.kind.iter().flat_map(|list| list.split(','));
    let kinds = kinds.map(|kind| serde_json::from_value::<Kind>(kind.into()));
    let kinds: Result<Vec<_>, _> = kinds.collect();
    let kinds = kinds.map_err(|error| Status::invalid_argument(format!("kind: {error}")))?;
    let (committed, volume) = {
        let state = cx.consensus.state();
        // A cursor counts committed revisions, which a new leader continues.
        let is_cursor = query.after.is_some() && state.supports(Feature::Events);
        let volume = query.volume.as_ref();
        let volume = volume.and_then(|text| explain::find(&state, text).ok());
        (is_cursor.then(|| state.events().clone()), volume)
    };
    let log = committed.unwrap_or_else(|| cx.consensus.previewed_events());
    let is_wanted = |event: &&Event| {
        let (topic, is_ongoing) = (&event.last.topic, event.is_ongoing());
        let has_volume = |text: &String| {
            topic.about.volumes.iter().any(|(id, name)| {
                // A request to create a volume has only its name.
                let is_found = volume.as_ref().is_some_and(|volume| {
                    volume.id == *id || (id.is_nil() && volume.name == *name)
                });
                is_found || name == text || text.parse().is_ok_and(|given| *id == given)
            })
        };
        event.revision > query.after.unwrap_or(0)
            && (kinds.is_empty() || kinds.contains(&topic.kind))
            && (is_ongoing || event.changed_unix_ms() >= query.since.unwrap_or(0))
            && event.first_unix_ms <= query.until.unwrap_or(u64::MAX)
            && query.volume.as_ref().is_none_or(has_volume)
            && query.node.iter().all(|n| topic.about.nodes.contains(n))
    };
    let wanted: Vec<_> = log.iter().rev().filter(is_wanted).collect();
    Ok(reports::Events {
        total: wanted.len() as u64,
        events: wanted
            .into_iter()
            .take(limit(query.limit))
            .map(report)
            .collect(),
        revision: log.revision(),
    })
}

fn report(event: &Event) -> reports::Event {
    let (last, topic) = (&event.last, &event.last.topic);
    let (role, name, user) = topic.caller().unwrap_or_default();
    reports::Event {
        id: event.id,
        kind: topic.kind.name().to_owned(),
        name: topic.name.clone(),
        sentence: last.sentence().to_owned(),
        object: topic.object().to_owned(),
        detail: last.detail().to_owned(),
        caller: (!role.is_empty()).then(|| format!("{role}/{name}")),
        user: user.map(str::to_owned),
        address: Some(last.address.clone()).filter(|address| !address.is_empty()),
        outcome: match topic.kind {
            Kind::Request | Kind::Client => Some(topic.outcome.clone()),
            Kind::Fault if event.is_ongoing() => Some("ongoing".to_owned()),
            Kind::Fault => Some("ended".to_owned()),
            Kind::Action => None,
        },
        count: event.count,
        first_unix_ms: event.first_unix_ms,
        last_unix_ms: last.unix_ms,
        ended_unix_ms: event.ended_unix_ms,
        volumes: topic.about.volumes.iter().map(|v| v.1.clone()).collect(),
        nodes: topic.about.nodes.clone(),
    }
}

pub(super) fn audit(cx: &Context, text: &str) -> Result<Audit, Status> {
    let query: AuditQuery = query::parse(text)?;
    let log = cx.consensus.previewed_events();
    let requests = log.iter().rev().filter_map(|Event { last, .. }| {
        let (role, name, user) = last.topic.caller()?;
        let entry = Entry {
            unix_ms: last.unix_ms,
            role: role.to_owned(),
            name: name.to_owned(),
            address: last.address.clone(),
            method: last.topic.name.clone(),
            object: last.topic.object().to_owned(),
            outcome: last.topic.outcome.clone(),
            why: last.detail().to_owned(),
        };
        let user = user.map(str::to_owned);
        let sentence = last.sentence().to_owned();
        Some(AuditEntry {
            entry,
            user,
            sentence,
        })
    });
    let entries = requests.take(limit(query.limit)).collect();
    Ok(Audit { entries })
}

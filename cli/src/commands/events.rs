//! `ashlar events`: who did what, and what the cluster saw and did (docs/operations/events.md).

use std::time::Duration;

use ashlar_cli::unstable::time;
use ashlar_platform::terminal;
use clap::ValueEnum;
use metadata_raft::reports::{Event, Events};

use super::Context;
use crate::client::view_request;
use crate::error::{Kind, Result};
use crate::output::{self, Column, cell};
use crate::quorum;

const FOLLOW_PERIOD: Duration = Duration::from_secs(1);

/// More than the log keeps.
const ALL: u32 = u32::MAX;

/// Arguments of `events`.
#[derive(clap::Args, Debug)]
pub struct EventsArgs {
    /// Show events from this time on: an age such as 2h, a date, or a time such as
    /// 2026-01-02T03:04:05Z
    #[arg(long, value_name = "TIME", value_parser = time::first_ms)]
    since: Option<u64>,
    /// Show events up to this time, written like --since
    #[arg(long, value_name = "TIME", value_parser = time::last_ms, conflicts_with = "follow")]
    until: Option<u64>,
    /// Show the events of this volume, by name, ID or NAMESPACE/CLAIM
    #[arg(long)]
    volume: Option<String>,
    /// Show the events of this node and its disks
    #[arg(long)]
    node: Option<String>,
    /// Show these kinds, separated by commas [default: all but client, or all with --volume or --node]
    #[arg(long, value_enum, value_delimiter = ',')]
    kind: Vec<EventKind>,
    /// Show at most this many of the latest events
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    limit: u32,
    /// Keep printing events as they occur, repeat or end. JSON is one object per line
    #[arg(short, long)]
    follow: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum EventKind {
    /// Requests of administrators, the CSI driver, the operator and workers
    Request,
    /// Health conditions of nodes, disks, volumes and members
    Fault,
    /// Steps that the cluster took, such as rebuilds and elections
    Action,
    /// Routine requests of storage daemons and volume clients
    Client,
}

impl EventsArgs {
    fn query(&self, after: Option<u64>, limit: u32) -> Vec<(&'static str, String)> {
        let kinds = self.kind.iter().filter_map(ValueEnum::to_possible_value);
        let kinds: Vec<_> = kinds.map(|kind| kind.get_name().to_owned()).collect();
        let kind = match kinds.is_empty() && self.volume.is_none() && self.node.is_none() {
            true => "request,fault,action".to_owned(),
            false => kinds.join(","),
        };
        let number = |value: Option<u64>| value.map(|n| n.to_string()).unwrap_or_default();
        vec![
            ("since", number(self.since)),
            ("until", number(self.until)),
            ("after", number(after)),
            ("limit", limit.to_string()),
            ("volume", self.volume.clone().unwrap_or_default()),
            ("node", self.node.clone().unwrap_or_default()),
            ("kind", kind),
        ]
    }
}

/// Runs `events`.
pub async fn run(args: &EventsArgs, context: &mut Context) -> Result<()> {
    let query = args.query(args.follow.then_some(0), args.limit);
    let mut found = fetch(context, &query, &mut false).await?;
    if args.follow {
        return follow(args, context, found).await;
    }
    // By the last occurrence, so that the last request about an object is the one that counts.
    found.events.reverse();
    found.events.sort_by_key(|event| event.last_unix_ms);
    let header = ["time", "kind", "event", "by", "result"].map(Column::Left);
    let row = |event: &Event| columns(event, event.last_unix_ms).map(cell).into();
    context.output.list(&found.events, &header, row)?;
    if let omitted @ 1.. = found.total.saturating_sub(found.events.len() as u64) {
        terminal::report(
            "note",
            &format!("{omitted} earlier events are omitted; raise --limit"),
        );
    }
    Ok(())
}

/// Queries the leader, or else the most advanced member. `is_stale` tracks which, so that the
/// warning is printed once per outage.
async fn fetch(
    context: &mut Context,
    query: &[(&str, String)],
    is_stale: &mut bool,
) -> Result<Events> {
    let query: Vec<_> = query.iter().map(|(k, v)| (*k, v.as_str())).collect();
    let metadata = &mut context.metadata;
    let error = match metadata.view("events", &query).await {
        Err(error) if error.kind == Kind::Unavailable => error,
        result => {
            *is_stale = false;
            return result;
        }
    };
    let request = view_request("member/events", &query);
    let copies: Vec<Events> =
        quorum::ask_each(&metadata.addresses(), metadata.tls(), &request).await;
    let newest = copies.into_iter().max_by_key(|copy| copy.revision);
    if !std::mem::replace(is_stale, true) {
        let note = "the cluster has no leader, so its latest events may be missing";
        newest
            .iter()
            .for_each(|_| terminal::report("warning", note));
    }
    newest.ok_or(error)
}

async fn follow(args: &EventsArgs, context: &mut Context, mut found: Events) -> Result<()> {
    let (mut revision, mut is_stale, mut warned) = (0, false, None);
    loop {
        for event in found.events.iter().rev() {
            let at = event.ended_unix_ms.unwrap_or(event.last_unix_ms);
            if !context.output.line(event, &columns(event, at).join("  "))? {
                return Ok(());
            }
        }
        // A member without a leader may lag.
        revision = found.revision.max(if is_stale { revision } else { 0 });
        tokio::time::sleep(FOLLOW_PERIOD).await;
        found = match fetch(context, &args.query(Some(revision), ALL), &mut is_stale).await {
            // During an upgrade, a member of the older release may lead again.
            Err(error) if matches!(error.kind, Kind::Unavailable | Kind::Conflict) => {
                if warned.replace(error.kind) != Some(error.kind) {
                    terminal::report("warning", &format!("{}; still trying", error.message));
                }
                Events::default()
            }
            result => {
                warned = None;
                result?
            }
        };
    }
}

fn columns(event: &Event, unix_ms: u64) -> [String; 5] {
    let mut result = Vec::new();
    match (event.ended_unix_ms, &event.outcome) {
        (Some(ended), _) => {
            let seconds = ended.saturating_sub(event.last_unix_ms).div_ceil(1000);
            let lasted = humantime::format_duration(Duration::from_secs(seconds));
            result.push(format!("ended after {lasted}"));
        }
        (None, outcome) => result.extend(outcome.clone()),
    }
    if event.count > 1 {
        let first = output::time(event.first_unix_ms);
        result.push(format!("{} times since {first}", event.count));
    }
    let (sentence, remark) = match event.kind.as_str() {
        _ if event.sentence.is_empty() => {
            (format!("{} {}", event.name, event.object), &*event.detail)
        }
        // The name of its runbook.
        "fault" => (event.sentence.clone(), &*event.name),
        "action" => (event.sentence.clone(), ""),
        _ => (event.sentence.clone(), &*event.detail),
    };
    result.extend((!remark.is_empty()).then(|| remark.to_owned()));
    let caller = event.caller.as_ref().or(event.address.as_ref());
    let caller = caller.map_or("", String::as_str);
    let by = event.user.as_ref().map(|user| format!("{user} ({caller})"));
    let or_dash = |text: &str| if text.is_empty() { "-" } else { text }.to_owned();
    [
        output::time(unix_ms),
        event.kind.clone(),
        sentence,
        or_dash(by.as_deref().unwrap_or(caller)),
        or_dash(&result.join("; ")),
    ]
}

//! The execution of a plan: rounds of one view, and one step of each move.
//!
//! Invariant: one claim's failure does not end the others' moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ashlar_cli::unstable::error::{CliError, Result};
use ashlar_platform::terminal;
use ashlar_proto::unstable::claims::KEPT_ANNOTATION;
use serde_json::{Value, json};

use super::Options;
use super::json::{annotation, name, namespace, text};
use super::mover::{self, State};
use super::plan::{Item, Plan};
use super::record::{Outcome, RECORD, Record, Settings};
use super::step::{Move, Rules, Step};
use super::view::View;
use crate::cluster::Cluster;
use crate::dialog::say;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// First passes at a time.
const COPIES_MAX: usize = 4;
/// A claim is left to a later command when all its steps have failed for this long.
const FAILING_MAX: Duration = Duration::from_secs(120);

/// What the command knows about one move.
#[derive(Default)]
struct Progress {
    said: String,
    failing_since: Option<Instant>,
    outcome: Option<Outcome>,
    is_finalized: bool,
}

impl Progress {
    fn say(&mut self, claim: &str, text: &str) -> Result<()> {
        if self.said == text {
            return Ok(());
        }
        text.clone_into(&mut self.said);
        say(format!("{claim}: {text}").trim_end())
    }
}

pub fn run(cluster: &Cluster<'_>, options: &Options, plan: &Plan) -> Result<()> {
    let (mut running, mut failures) = (BTreeMap::new(), Vec::new());
    for item in &plan.items {
        match begin(cluster, item) {
            Ok(()) => _ = running.insert(item.record.key(), (item, Progress::default())),
            Err(error) => failures.push(format!(
                "{} was not moved; if another command has begun that, run this one again to join it: {}",
                item.record.key(),
                error.message
            )),
        }
    }
    let namespaces = BTreeSet::from_iter(plan.items.iter().map(|i| namespace(&i.record.claim)));
    let began = Instant::now();
    while !running.is_empty() {
        if began.elapsed().as_secs() >= options.timeout {
            let hint = "run the same command to continue, or pass --cancel";
            let message = format!("{} moves are unfinished; {hint}", running.len());
            return Err(CliError::unavailable(message));
        }
        let round = View::read(cluster, &namespaces)
            .and_then(|view| round(cluster, options, plan, &view, &mut running, &mut failures));
        if !round
            .inspect_err(|e| terminal::warn(&e.message))
            .unwrap_or(false)
        {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    match failures.is_empty() {
        true => Ok(()),
        false => Err(CliError::conflict(failures.join("\n"))),
    }
}

/// Stores the record, if the volume is still as the plan showed it.
fn begin(cluster: &Cluster<'_>, item: &Item) -> Result<()> {
    if item.is_resumed {
        return Ok(());
    }
    let mut patch = Settings::of(&item.old).hold();
    let annotations = &mut patch["metadata"]["annotations"];
    annotations[RECORD] = json!(json!(item.record).to_string());
    annotations[KEPT_ANNOTATION] = Value::Null;
    cluster.patch(&item.old, patch)
}

/// Returns whether it changed anything.
fn round(
    cluster: &Cluster<'_>,
    options: &Options,
    plan: &Plan,
    view: &View,
    running: &mut BTreeMap<String, (&Item, Progress)>,
    failures: &mut Vec<String>,
) -> Result<bool> {
    let (mut moves, mut ended) = (BTreeMap::new(), Vec::new());
    for (key, (item, progress)) in &*running {
        let old = view.volume(name(&item.old)).unwrap_or(&Value::Null);
        match Record::of(old)?.filter(|record| record.target == item.record.target) {
            Some(record) => _ = moves.insert(key.clone(), Move { view, old, record }),
            None => ended.push((key.clone(), verdict(options, view, item, progress))),
        }
    }
    let copying = moves.values().filter(|m| m.is_copying());
    let mut movers = copying.filter(|m| m.mover().is_some()).count();
    let rules = Rules {
        image: &plan.image,
        driver: &options.driver,
        may_start_mover: false,
        may_fence: !moves.values().any(Move::is_unprepared),
        restarts: options.restart,
        cancels: options.cancel,
    };
    // All fences come first, or a pod would start again between the swaps of its claims.
    let is_fence = |step: &Step<'_>| matches!(step, Step::Fence(_));
    let is_fencing = moves.values().any(|m| is_fence(&m.next(rules)));
    let mut has_changed = false;
    for (key, (_, progress)) in &mut *running {
        let Some(current) = moves.get(key) else {
            continue;
        };
        progress.outcome.clone_from(&current.record.outcome);
        let step = current.next(Rules {
            may_start_mover: movers < COPIES_MAX,
            ..rules
        });
        if is_fencing && !is_fence(&step) {
            continue;
        }
        if let (None, Some(State::Equal(counts))) =
            (&progress.outcome, current.mover().map(mover::state))
        {
            progress.say(key, &counts)?;
        }
        let result = match step {
            Step::Create(object) => {
                movers += usize::from(object["kind"] == "Pod");
                cluster.send(&["create"], &[object])
            }
            Step::Patch(object, patch) => cluster.patch(object, patch),
            Step::Delete(object) | Step::Fence(object) => cluster.delete(object, None),
            Step::Kill(pod) => cluster.delete(pod, Some(0)),
            Step::Finalize(_) if progress.is_finalized => continue,
            Step::Finalize(pod) => {
                progress.say(key, "copies the rest, and compares")?;
                let result = cluster.exec(pod, &mover::FINAL);
                progress.is_finalized = result.is_ok();
                result
            }
            Step::Wait(reason) => {
                progress.say(key, &reason)?;
                continue;
            }
            Step::Stuck(why) => {
                ended.push((key.clone(), Err(why)));
                continue;
            }
        };
        // Most errors are conflicts with a controller, which the next view resolves.
        match result {
            Ok(()) => (has_changed, progress.failing_since) = (true, None),
            Err(error) => match progress
                .failing_since
                .get_or_insert_with(Instant::now)
                .elapsed()
            {
                time if time > FAILING_MAX => ended.push((key.clone(), Err(error.message))),
                time if time > FAILING_MAX / 10 => progress.say(key, &error.message)?,
                _ => {}
            },
        }
    }
    for (key, verdict) in ended {
        running.remove(&key);
        match verdict {
            Ok(text) => say(&format!("{key}: {text}"))?,
            Err(why) => failures.push(format!("{key}: {why}")),
        }
    }
    Ok(has_changed)
}

/// The result of a move whose record is gone. Another command may have ended it.
fn verdict(
    options: &Options,
    view: &View,
    item: &Item,
    progress: &Progress,
) -> std::result::Result<String, String> {
    let (old, claim) = (name(&item.old), view.claim(&item.record.key()));
    let bound = claim.map_or("", |claim| text(&claim["spec"]["volumeName"]));
    let is_kept = (view.volume(old)).is_some_and(|old| annotation(old, KEPT_ANNOTATION).is_some());
    match &progress.outcome {
        _ if is_kept => Ok(format!("moved to {bound}; {old} is kept")),
        _ if bound != old => Err(format!("{old} was changed or deleted meanwhile")),
        _ if options.cancel => Ok(format!("stays on {old}")),
        Some(Outcome::Old(why)) => Err(format!("stays on {old}, because {why}")),
        _ => Err(format!("stays on {old}, because the move was cancelled")),
    }
}

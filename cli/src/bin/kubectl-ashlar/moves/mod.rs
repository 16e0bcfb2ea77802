//! `kubectl ashlar move`: gives claims volumes of another class (docs/internals/claim-move.md).
//!
//! Invariant: nothing is changed before the whole plan is checked and confirmed.

mod apply;
mod json;
mod mover;
mod plan;
mod record;
mod step;
mod view;

use std::collections::BTreeSet;

use ashlar_cli::unstable::error::{CliError, Result};
use ashlar_platform::input::duration;
use ashlar_platform::input::size::Convention;
use ashlar_proto::unstable::claims::KEPT_ANNOTATION;
use clap::{ArgGroup, Parser};
use serde_json::Value;

use self::json::{annotation, name, phase};
use self::plan::Plan;
use self::record::{HELD, PREVIOUS, Record, Settings};
use self::view::View;
use crate::cluster::Cluster;
use crate::dialog::{confirm, say};
use crate::{Arguments, Failure};

/// Move claims to another StorageClass, into Ashlar or out of it.
///
/// Files are copied while the pods run. When the pods have stopped, the rest is copied and
/// compared, and each claim gets its new volume. Run the same command again to resume it.
#[derive(Parser, Debug)]
#[command(name = "kubectl ashlar move")]
#[command(group(ArgGroup::new("action").required(true)))]
struct Options {
    /// Move these namespaces or claims
    #[arg(
        value_name = "NAMESPACE[/CLAIM]",
        required_unless_present = "from_class"
    )]
    names: Vec<String>,
    /// Select only the claims whose volumes have this StorageClass
    #[arg(long, value_name = "CLASS")]
    from_class: Option<String>,
    /// Copy to new volumes of this StorageClass
    #[arg(long, value_name = "CLASS", group = "action")]
    to: Option<String>,
    /// End unfinished moves. A claim that has not been swapped keeps its volume
    #[arg(long, group = "action")]
    cancel: bool,
    /// Return to the old volumes, without what was written since the move
    #[arg(long, group = "action")]
    undo: bool,
    /// Give up the volumes that were kept for --undo
    #[arg(long, group = "action")]
    delete_old: bool,
    /// Delete the pods of controllers after the first pass, instead of waiting for them to stop
    #[arg(long)]
    restart: bool,
    /// Size of each new volume, at least its claim's request [default: that of the old one]
    #[arg(long, requires = "to", value_parser = size)]
    size: Option<u64>,
    /// Node for the new volumes of claims that no pod uses
    #[arg(long, requires = "to")]
    node: Option<String>,
    /// Image with bash, rsync and GNU coreutils [default: that of Ashlar's node plugin]
    #[arg(long, requires = "to")]
    image: Option<String>,
    /// Continue although a pool may lack the space
    #[arg(long)]
    ignore_space: bool,
    /// Also move claims that were created with a volumeName
    #[arg(long)]
    ignore_volume_name: bool,
    /// Show and check the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    yes: bool,
    /// Stop waiting after this time
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration::seconds)]
    timeout: u64,
    /// Check the space for StorageClasses of this CSI driver
    #[arg(long, value_name = "NAME", default_value = "csi.ashlar.io")]
    driver: String,
}

fn size(text: &str) -> std::result::Result<u64, String> {
    let size = Convention::Kubernetes.size(text);
    size.map(|size| size.bytes).map_err(|e| e.to_string())
}

/// The claim that a PersistentVolume is kept for, unless someone has bound or released it since.
fn kept_for(volume: &Value) -> Option<&str> {
    let is_unused = phase(volume) == "Released" && annotation(volume, HELD).is_some();
    annotation(volume, KEPT_ANNOTATION).filter(|_| is_unused)
}

/// Runs the command. The first of `arguments.ashlar` is its name.
pub fn run(arguments: &Arguments) -> std::result::Result<(), Failure> {
    let mut words = arguments.ashlar.clone();
    "kubectl ashlar move".clone_into(&mut words[0]);
    let options = Options::parse_from(words);
    execute(&Cluster::new(arguments), &options).map_err(|e| (e.kind.exit_code(), e.message))
}

fn execute(cluster: &Cluster<'_>, options: &Options) -> Result<()> {
    let namespaces = options.names.iter().filter_map(|n| n.split('/').next());
    let view = View::read(cluster, &BTreeSet::from_iter(namespaces))?;
    if options.delete_old {
        return delete_old(cluster, options, &view);
    }
    let plan = Plan::new(cluster, options, &view)?;
    say(&plan.to_string())?;
    if !plan.problems.is_empty() {
        let problems = plan.problems.join("\n");
        return Err(CliError::conflict(format!(
            "nothing was moved:\n{problems}"
        )));
    }
    if options.dry_run || plan.items.is_empty() {
        return Ok(());
    }
    if !options.yes {
        confirm("move these claims")?;
    }
    apply::run(cluster, options, &plan)
}

/// Gives the kept volumes their reclaim policies back.
fn delete_old(cluster: &Cluster<'_>, options: &Options, view: &View) -> Result<()> {
    let mut moving = BTreeSet::new();
    for volume in &view.volumes {
        moving.extend(Record::of(volume)?.map(|record| record.key()));
    }
    let mut kept = Vec::new();
    for volume in &view.volumes {
        let settings = Settings::of(volume);
        let claim = kept_for(volume).filter(|claim| options.selects(claim, &settings.class));
        let Some(claim) = claim else { continue };
        if moving.contains(claim) {
            let message = format!("{claim} has an unfinished move; finish or cancel it first");
            return Err(CliError::conflict(message));
        }
        let successor = view.claim(claim).and_then(|claim| view.volume_of(claim));
        let is_replaced = successor.is_some_and(|new| annotation(new, PREVIOUS).is_some());
        if !is_replaced && !options.names.iter().any(|name| name == claim) {
            say(&format!(
                "{claim}: {} stays, because the claim has lost the volume that it moved to; \
                 name the claim to give it up",
                name(volume)
            ))?;
            continue;
        }
        let fate = match settings.policy.as_str() {
            "Retain" => "stays, because of its policy Retain; delete it and its storage yourself",
            _ => "is deleted with its data",
        };
        say(&format!("{claim}: {} {fate}", name(volume)))?;
        kept.push((volume, settings));
    }
    if kept.is_empty() {
        return say("There is no volume to give up.");
    }
    if options.dry_run {
        return Ok(());
    }
    if !options.yes {
        confirm("give up these volumes")?;
    }
    let mut kept = kept.into_iter();
    kept.try_for_each(|(volume, settings)| cluster.patch(volume, settings.release()))
}

//! `kubectl ashlar restore`: recreates claims from their backups
//! (docs/internals/claim-restore.md, P6 to P8).
//!
//! Invariant: nothing is changed before the whole plan is checked and confirmed.

mod apply;
mod backups;
mod plan;

use ashlar_cli::unstable::error::{CliError, Result};
use ashlar_platform::input::duration;
use ashlar_platform::input::labels::{Selector, pair};
use clap::Parser;

use self::plan::Plan;
use crate::cluster::Cluster;
use crate::dialog::{confirm, say};
use crate::{Arguments, Failure};

/// Recreate claims from their backups in the default repository.
///
/// Existing claims are left alone. Run the same command again to resume it.
#[derive(Parser, Debug)]
#[command(name = "kubectl ashlar restore")]
struct Options {
    /// Restore these namespaces or claims, as they were named when backed up
    #[arg(value_name = "NAMESPACE[/CLAIM]", required_unless_present_any = ["all", "selector"])]
    names: Vec<String>,
    /// Restore all claims
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Restore only claims that had these labels, or whose volumes did, such as team=a,env!=test
    #[arg(short = 'l', long, value_parser = Selector::parse)]
    selector: Vec<Selector>,
    /// Leave out a namespace or a claim
    #[arg(long, value_name = "NAMESPACE[/CLAIM]", value_delimiter = ',')]
    exclude: Vec<String>,
    /// Use the latest backups taken up to this time, such as 2026-11-27T03:00:00Z,
    /// "2026-11-27 03:00:00 UTC", a date, or an age such as 2h
    #[arg(long, value_name = "TIME", value_parser = ashlar_cli::unstable::time::last_ms)]
    at: Option<u64>,
    /// Use the backups of this cluster. Needed if several have backed up the claims
    #[arg(long, value_name = "ID")]
    cluster: Option<uuid::Uuid>,
    /// Restore a namespace's claims to another one
    #[arg(long, value_name = "OLD=NEW", value_parser = pair)]
    map_namespace: Vec<(String, String)>,
    /// Replace a StorageClass
    #[arg(long, value_name = "OLD=NEW", value_parser = pair)]
    map_class: Vec<(String, String)>,
    /// Use this StorageClass for backups that record none
    #[arg(long, value_name = "NAME")]
    class: Option<String>,
    /// Use volumeMode Block for these claims, if their backups record no mode
    #[arg(long, value_name = "NAMESPACE[/CLAIM]", value_delimiter = ',')]
    block: Vec<String>,
    /// Use each claim's latest backup, even if its group has none of that instant
    #[arg(long)]
    ignore_groups: bool,
    /// Continue although unreadable backups may be the latest of a claim
    #[arg(long)]
    ignore_unreadable: bool,
    /// Continue although a pool lacks the space
    #[arg(long)]
    ignore_space: bool,
    /// Show and check the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    yes: bool,
    /// Stop waiting after this time. The cluster continues to restore
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration::seconds)]
    timeout: u64,
    /// Use the StorageClasses of this CSI driver
    #[arg(long, value_name = "NAME", default_value = "csi.ashlar.io")]
    driver: String,
}

fn format_time(unix_ms: u64) -> String {
    let time = chrono::DateTime::from_timestamp_millis(unix_ms as i64).unwrap_or_default();
    time.format("%F %T UTC").to_string()
}

/// Runs the command. The first of `arguments.ashlar` is its name.
pub fn run(arguments: &Arguments) -> std::result::Result<(), Failure> {
    let mut words = arguments.ashlar.clone();
    "kubectl ashlar restore".clone_into(&mut words[0]);
    let options = Options::parse_from(words);
    let cluster = Cluster::new(arguments);
    restore(&cluster, &options).map_err(|error| (error.kind.exit_code(), error.message))
}

fn restore(cluster: &Cluster<'_>, options: &Options) -> Result<()> {
    let plan = Plan::new(cluster, options)?;
    say(&plan.to_string())?;
    if !plan.problems.is_empty() {
        let problems = plan.problems.join("\n");
        let message = format!("nothing was restored:\n{problems}");
        return Err(CliError::conflict(message));
    }
    if options.dry_run || plan.items.is_empty() {
        return Ok(());
    }
    if !options.yes {
        confirm("restore these claims")?;
    }
    apply::run(cluster, options, &plan)
}

//! The subcommands, one module each. A command turns arguments into requests, and responses into a
//! table or JSON.
//!
//! Invariant: commands do not import `args` or `dispatch`, which depend on them.

pub mod backup;
pub mod certs;
pub mod cluster;
pub mod dashboard;
pub mod dev;
pub mod disk;
pub mod doctor;
pub mod events;
mod maintenance;
pub mod metadata;
pub mod mirror;
pub mod node;
pub mod pool;
pub mod replica;
pub mod schedule;
pub mod scrub;
pub mod snapshot;
pub mod support_bundle;
pub mod top;
pub mod trash;
pub mod version;
pub mod volume;

use std::collections::HashMap;
use std::io::IsTerminal as _;

use ashlar_platform::input::labels::Selector;
use clap::Args;
use futures::future::LocalBoxFuture;

use crate::client::Metadata;
use crate::error::{CliError, Result};
use crate::output::Output;

/// The cluster connection and output that a command works with.
#[derive(Debug)]
pub struct Context {
    /// The metadata client.
    pub metadata: Metadata,
    /// The destination of results.
    pub output: Output,
}

/// The label filter of `list` commands.
#[derive(Args, Debug)]
pub struct SelectorArgs {
    /// List only objects with matching labels, such as team=a,env!=prod,tier,!legacy
    #[arg(short = 'l', long, value_parser = Selector::parse)]
    selector: Vec<Selector>,
}

impl SelectorArgs {
    /// Whether an object with these labels is listed.
    pub fn matches(&self, labels: &HashMap<String, String>) -> bool {
        self.selector
            .iter()
            .all(|selector| selector.matches(labels))
    }
}

/// A running command. Boxing keeps all commands from compiling into one large future.
pub type Running<'a> = LocalBoxFuture<'a, Result<()>>;

/// Confirms a deletion: by `--yes`, or by typing the name on a terminal.
pub fn confirm(what: &str, name: &str, yes: bool) -> Result<()> {
    confirm_that(&format!("deletes {what} {name:?} and its data"), name, yes)
}

/// Confirms a destructive action. `doing` completes a sentence that starts with "This".
pub fn confirm_that(doing: &str, name: &str, yes: bool) -> Result<()> {
    if yes {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        return Err(
            CliError::usage(format!("confirmation required: this {doing}"))
                .hint("add --yes to confirm"),
        );
    }
    eprint!("This {doing}. Type {name} to confirm: ");
    let mut answer = String::new();
    match std::io::stdin().read_line(&mut answer) {
        Ok(_) if answer.trim() == name => Ok(()),
        _ => Err(CliError::conflict("not confirmed; nothing was changed")),
    }
}

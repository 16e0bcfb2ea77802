//! `ashlar doctor`: checks that this machine can store and attach volumes.
//!
//! Invariant: it changes nothing. It loads no module, and neither locks nor writes a disk.

mod disks;
mod kernel;

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use crate::error::{CliError, Result};
use crate::output::{Column, Output, cell, health};

/// Arguments of `doctor`.
#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Require that Ashlar can use this device or file (repeatable) [default: describe all physical
    /// disks]
    #[arg(long = "disk", value_name = "PATH")]
    disks: Vec<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    Ok,
    /// An optional feature or an unselected disk is unavailable.
    Warning,
    Failed,
}

#[derive(Debug, Serialize)]
struct Check {
    check: String,
    result: Verdict,
    detail: String,
}

impl Check {
    /// A check that gets the verdict `otherwise` if `outcome` is an error.
    fn new(name: &str, outcome: std::result::Result<String, String>, otherwise: Verdict) -> Self {
        Self {
            check: name.to_owned(),
            result: if outcome.is_ok() {
                Verdict::Ok
            } else {
                otherwise
            },
            detail: outcome.unwrap_or_else(|problem| problem),
        }
    }
}

/// Runs the command.
pub fn run(args: &DoctorArgs, output: Output) -> Result<()> {
    let mut checks = kernel::checks();
    checks.extend(disks::checks(&args.disks));
    let header = ["check", "result", "detail"].map(Column::Left);
    output.list(&checks, &header, |check| {
        let result = match check.result {
            Verdict::Ok => health("ok", true),
            Verdict::Warning => cell("warning"),
            Verdict::Failed => health("failed", false),
        };
        vec![cell(&check.check), result, cell(&check.detail)]
    })?;
    let failed = checks.iter().filter(|c| c.result == Verdict::Failed);
    match failed.map(|c| c.check.as_str()).collect::<Vec<_>>() {
        names if names.is_empty() => Ok(()),
        names => Err(CliError::error(format!(
            "failed checks: {}",
            names.join(", ")
        ))),
    }
}

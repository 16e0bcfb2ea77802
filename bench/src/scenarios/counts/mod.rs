//! The CPU cost of a 4 KiB request: against an earlier release, and with four stores on a device.

mod requests;
mod rig;
mod stores;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::json;

use crate::harness::programs::Programs;
use crate::report::{self, Options};

/// Write-back starts after 2 s without writes, and is slow under callgrind.
const WRITE_BACK_TIME: Duration = Duration::from_secs(6);

/// Arguments of `counts`.
#[derive(Args, Debug)]
pub struct CountsArgs {
    #[command(flatten)]
    options: Options,
    /// Compare with the optimized binaries of an earlier release in this directory. Without it, only
    /// compare four stores with one
    #[arg(long, value_name = "DIR", value_parser = Programs::at, requires = "valgrind")]
    baseline: Option<Programs>,
    /// Use `valgrind` and `vgdb` from this directory. They must know io_uring, as 3.27 does
    #[arg(long, value_name = "DIR", requires = "baseline")]
    valgrind: Option<PathBuf>,
}

/// Runs the benchmark. True unless it is strict and a target is missed.
pub fn run(args: &CountsArgs) -> Result<bool> {
    let (work, quick) = (report::begin(&args.options)?, args.options.quick);
    let counts = (args.baseline.as_ref().zip(args.valgrind.as_ref()))
        .map(|(baseline, valgrind)| requests::measure(quick, baseline, valgrind, &work))
        .transpose()?;
    let stores = stores::measure(quick, &work)?;
    let (mut rows, mut text) = counts.as_ref().map(requests::summarize).unwrap_or_default();
    rows.extend(stores.rows());
    text += &stores.table();
    // The builds are keys at the top level.
    let mut all = json!(counts.unwrap_or_default());
    all["stores"] = json!(stores);
    report::conclude(&args.options, "counts.json", &all, &rows, &text)
}

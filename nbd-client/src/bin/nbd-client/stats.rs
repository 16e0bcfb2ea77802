//! The `stats` subcommand.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use ashlar_platform::terminal;
use clap::Args;
use nbd_client::client::stats;

use crate::process::runtime;

#[derive(Args, Debug)]
pub(super) struct StatsArgs {
    /// Query this socket, as given to `serve --stats-socket`.
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// Reset the maximum latency and stall time after reading them.
    #[arg(long)]
    reset: bool,
}

pub(super) fn run_stats(options: &StatsArgs) -> anyhow::Result<ExitCode> {
    let statistics = runtime()?
        .block_on(stats::ask(&options.socket, options.reset))
        .with_context(|| format!("cannot query {}", options.socket.display()))?;
    terminal::print(&serde_json::to_string_pretty(&statistics)?)?;
    Ok(ExitCode::SUCCESS)
}

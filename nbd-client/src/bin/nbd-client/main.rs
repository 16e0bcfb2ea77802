//! Entry point of `nbd-client`: global options and subcommand dispatch.

mod node;
mod process;
mod serve;
mod stats;

use std::process::ExitCode;

use anyhow::Context as _;
use ashlar_platform::manual;
use ashlar_platform::telemetry::Telemetry;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use nbd_client::node::command;
use nbd_client::node::restart::standby;

use crate::node::{CheckArgs, NodeArgs, run_check, run_node};
use crate::process::runtime;
use crate::serve::{ServeArgs, pair_endpoints, run_serve};
use crate::stats::{StatsArgs, run_stats};

/// Serve Ashlar volumes over NBD and attach them as block devices.
#[derive(Parser, Debug)]
#[command(name = "nbd-client", version)]
struct Arguments {
    /// Set the log level (error, warn, info, debug, trace) or a filter such as `nbd_client=debug`.
    #[arg(long, global = true, env = "ASHLAR_LOG", default_value = "info")]
    log: String,
    #[command(flatten)]
    telemetry: Telemetry,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Open volumes and serve them over NBD.
    Serve(ServeArgs),
    /// Show the statistics of a running `serve` as JSON.
    Stats(StatsArgs),
    /// Run the node service, which attaches volumes as block devices.
    Node(NodeArgs),
    /// Check that the kernel can attach volumes, and load its nbd module.
    Check(CheckArgs),
    /// Exit with 0 if a given `node` process serves this node's devices or is in standby.
    Ready(standby::Ready),
    #[command(flatten)]
    Attachments(command::Command),
}

fn main() -> ExitCode {
    manual::write_if_requested("ashlar-nbd-client", Arguments::command);
    let matches = Arguments::command().get_matches();
    let result = Arguments::from_arg_matches(&matches)
        .map_err(anyhow::Error::from)
        .and_then(|arguments| {
            // Until the end of the program.
            let _telemetry = arguments
                .telemetry
                .start("nbd-client", &arguments.log, None)?;
            match arguments.command {
                Command::Serve(options) => {
                    let pairs = pair_endpoints(&matches, &options)?;
                    run_serve(options, pairs)
                }
                Command::Stats(options) => run_stats(&options),
                Command::Node(options) => run_node(options),
                Command::Check(options) => run_check(&options),
                Command::Ready(options) => {
                    runtime()?.block_on(options.probe()).context("not ready")?;
                    Ok(ExitCode::SUCCESS)
                }
                Command::Attachments(command) => {
                    runtime()?.block_on(command::run(command))?;
                    Ok(ExitCode::SUCCESS)
                }
            }
        });
    match result {
        Ok(code) => code,
        Err(error) => {
            eprintln!("nbd-client: {error:#}");
            ExitCode::FAILURE
        }
    }
}

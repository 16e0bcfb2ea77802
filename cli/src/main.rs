//! `ashlar`: the operator's command. Administration of a cluster, and `ashlar dev`: a real cluster of
//! real processes on one machine.
//!
//! Invariants:
//! - Standard output carries results only (a table, JSON or YAML); everything else goes to
//!   standard error.
//! - The exit code says what kind of outcome it was (see [`error::Kind`]): 0 done, 1 error, 2 usage,
//!   3 not found, 4 conflict or failed precondition, 5 unavailable or timed out.
//! - A command that changes something is one idempotent request: repeating it after a lost answer is safe.

mod args;
mod certs;
mod client;
mod commands;
mod dev;
mod dispatch;
mod examples;
mod kubectl;
mod output;
mod progress;
mod quorum;
mod signals;
mod volume_state;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use ashlar_cli::size;
use ashlar_cli::unstable::error;
use ashlar_platform::{manual, terminal};

fn main() -> ExitCode {
    manual::write_if_requested("ashlar", args::grammar);
    let cli = args::Cli::from_environment();
    // The workers are daemons, and log like the others.
    let daemon = match &cli.command {
        args::Command::Backup(commands::backup::BackupCommand::Worker(worker)) => {
            Some(("backup-worker", &worker.telemetry))
        }
        args::Command::Mirror(commands::mirror::MirrorCommand::Worker(worker)) => {
            Some(("mirror-worker", &worker.telemetry))
        }
        _ => None,
    };
    let _telemetry = match daemon.map(|(name, telemetry)| telemetry.start(name, &cli.log, None)) {
        Some(Ok(started)) => Some(started),
        Some(Err(e)) => {
            terminal::report("error", &e.to_string());
            return ExitCode::from(error::Kind::Usage.exit_code());
        }
        None => {
            start_log(&cli.log);
            None
        }
    };
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => {
            terminal::report("error", &format!("cannot start the runtime: {e}"));
            return ExitCode::from(1);
        }
    };
    match runtime.block_on(dispatch::run(cli)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            terminal::report("error", &e.message);
            if let Some(hint) = &e.hint {
                terminal::report("hint", hint);
            }
            ExitCode::from(e.kind.exit_code())
        }
    }
}

fn start_log(level: &str) {
    let filter = tracing_subscriber::EnvFilter::try_new(level)
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("warn"));
    // A second subscriber cannot exist in this process, so the result says nothing.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .without_time()
        // Its report of a closed terminal would panic, in the middle of a rollback.
        .log_internal_errors(false)
        .try_init();
}

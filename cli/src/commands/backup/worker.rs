//! `ashlar backup worker`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_backup::Location;
use ashlar_backup::worker::{Config, Worker, unique_name};
use ashlar_platform::grpc::{ConnectOptions, FailoverClient};
use ashlar_platform::observe::Observer;
use ashlar_platform::telemetry::Telemetry;
use clap::Args;

use super::KEY_FILE_VARIABLE;
use crate::commands::Context;
use crate::error::{CliError, Context as _, Result};
use crate::signals::termination;

/// Arguments of `backup worker`.
#[derive(Args, Debug)]
pub struct WorkerArgs {
    /// Run at most this many schedules and requests at once
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=64))]
    concurrency: u32,
    /// Use this key file for schedules that name none
    #[arg(long, value_name = "FILE", env = KEY_FILE_VARIABLE)]
    key_file: Option<PathBuf>,
    /// Use this repository for VolumeSnapshots and the schedules of StorageClasses
    #[arg(
        long,
        value_name = "URL",
        env = "ASHLAR_BACKUP_REPOSITORY",
        hide_env_values = true
    )]
    repository: Option<String>,
    /// Use this key file for that repository [default: --key-file]
    #[arg(long, value_name = "FILE", requires = "repository")]
    repository_key_file: Option<PathBuf>,
    /// Claim runs only during an upgrade, while older daemons reject the backup role. Needs an
    /// admin certificate
    #[arg(long)]
    fallback: bool,
    /// Read back all data of scheduled backups once in this time, a share after each run. With 0,
    /// check only that it exists
    #[arg(long, value_name = "DURATION", env = "ASHLAR_BACKUP_VERIFY_PERIOD", default_value = "30d", value_parser = ashlar_platform::unstable::period::<0, 3600>)]
    verify_period: u64,
    /// Serve /healthz, /readyz and process metrics on this address
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Run as the child of a metadata member: use this name, and exit when standard input closes
    #[arg(long, value_name = "NAME", hide = true)]
    supervised: Option<String>,
    /// Log format and traces
    #[command(flatten)]
    pub telemetry: Telemetry,
}

/// Runs the worker until SIGTERM or SIGINT.
pub async fn run(args: &WorkerArgs, context: &Context) -> Result<()> {
    let terminated = termination()?;
    let client = daemon_client(context)?;
    let _server = serve_health("backup-worker", args.metrics).await?;
    let config = Config {
        name: args.supervised.clone().unwrap_or_else(unique_name),
        concurrency: args.concurrency,
        fallback: args.fallback,
        default_key_file: args.key_file.clone(),
        default_repository: args.repository.clone().map(|url| Location {
            url,
            key_file: args
                .repository_key_file
                .clone()
                .or_else(|| args.key_file.clone()),
        }),
    };
    let shutdown = async {
        tokio::select! {
            () = terminated => {}
            () = crate::signals::end_of_input(), if args.supervised.is_some() => {}
        }
    };
    Worker::new(client, config)
        .verify_period(Duration::from_secs(args.verify_period))
        .run(shutdown)
        .await;
    Ok(())
}

/// A metadata client with keepalive, for a process that runs for long.
pub(in crate::commands) fn daemon_client(context: &Context) -> Result<FailoverClient> {
    let (addresses, tls) = (context.metadata.addresses(), context.metadata.tls());
    FailoverClient::new(&addresses, tls.cloned(), ConnectOptions::default())
        .map_err(|error| CliError::usage(error.to_string()))
}

/// Serves a worker's probes and process metrics while the result lives.
pub(in crate::commands) async fn serve_health(
    program: &'static str,
    address: Option<SocketAddr>,
) -> Result<Option<impl Sized>> {
    let Some(address) = address else {
        return Ok(None);
    };
    let operation = || format!("serve metrics on {address}");
    let observer = Observer::install(program, env!("CARGO_PKG_VERSION"), &[]).context(operation)?;
    // Ready without a leader too: a rollout must not wait for the members' upgrade.
    observer.set_ready();
    Ok(Some(observer.serve(address).await.context(operation)?))
}

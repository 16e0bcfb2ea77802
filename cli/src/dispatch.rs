//! Dispatch: resolves the global options and runs the selected command.

use std::path::PathBuf;

use ashlar_platform::identity::Tls;

use crate::args::{self, Cli, ClusterCommand, Command};
use crate::client::{self, Metadata};
use crate::commands::{
    Context, Running, backup, certs, cluster, dashboard, dev, disk, doctor, events, metadata,
    mirror, node, pool, replica, schedule, scrub, snapshot, support_bundle, top, trash, version,
    volume,
};
use crate::error::{CliError, Result};
use crate::output::{self, Output};

fn boxed<'a>(command: impl Future<Output = Result<()>> + 'a) -> Running<'a> {
    Box::pin(command)
}

/// Runs a command line.
pub async fn run(cli: Cli) -> Result<()> {
    let output = Output::new(cli.output);
    match &cli.command {
        Command::Dev(command) => boxed(dev::run(command, &cli.dir, output)).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut args::grammar(), "ashlar", &mut script);
            output::write(&script)
        }
        Command::Doctor(args) => doctor::run(args, output),
        Command::Version(args) => {
            let is_configured = !endpoints(&cli).0.is_empty();
            let context = (is_configured && !args.client).then(|| context(&cli));
            boxed(version::run(context, output)).await
        }
        Command::Status => {
            boxed(cluster::run(
                &cluster::ClusterCommand::Status,
                &mut context(&cli)?,
            ))
            .await
        }
        Command::Events(args) => boxed(events::run(args, &mut context(&cli)?)).await,
        Command::Certs(command) => certs::run(command, output),
        Command::ExecDetached { command } => Err(crate::dev::process::exec_detached(command)),
        Command::Cluster(ClusterCommand::Preflight(command)) => {
            boxed(cluster::preflight::run(command, context(&cli), output)).await
        }
        Command::Cluster(ClusterCommand::Connected(command)) => {
            boxed(cluster::run(command, &mut context(&cli)?)).await
        }
        Command::Node(command) => boxed(node::run(command, &mut context(&cli)?)).await,
        Command::Disk(command) => boxed(disk::run(command, &mut context(&cli)?)).await,
        Command::Pool(command) => boxed(pool::run(command, &mut context(&cli)?)).await,
        Command::Volume(command) => volume::run(command, &mut context(&cli)?).await,
        Command::Trash(command) => boxed(trash::run(command, &mut context(&cli)?)).await,
        Command::Snapshot(command) => boxed(snapshot::run(command, &mut context(&cli)?)).await,
        Command::Backup(command) => match backup::run_alone(command, output).await {
            Some(result) => result,
            None => boxed(backup::run(command, &mut context(&cli)?)).await,
        },
        Command::Top(args) => boxed(top::run(args, &mut context(&cli)?)).await,
        Command::Dashboard(args) => boxed(dashboard::run(args, context(&cli)?)).await,
        Command::SupportBundle(args) => {
            let source = support_bundle::Source {
                context: context(&cli),
                has_address: cli.metadata.iter().any(|m| !m.trim().is_empty()),
                dev_directory: &cli.dir,
                timeout: cli.timeout(),
            };
            support_bundle::run(args, source, output)
        }
        Command::Scrub(command) => boxed(scrub::run(command, &mut context(&cli)?)).await,
        Command::Schedule(command) => boxed(schedule::run(command, &mut context(&cli)?)).await,
        Command::Mirror(command) => boxed(mirror::run(command, &mut context(&cli)?)).await,
        Command::Metadata(command) => boxed(metadata::run(command, &mut context(&cli)?)).await,
        Command::Replica(command) => boxed(replica::run(command, &mut context(&cli)?)).await,
    }
}

/// The metadata addresses, and the development cluster's certificate directory if they are its own.
fn endpoints(cli: &Cli) -> (Vec<String>, Option<PathBuf>) {
    let given = cli.metadata.iter().map(|e| e.trim().to_owned());
    let given: Vec<String> = given.filter(|e| !e.is_empty()).collect();
    match given.is_empty() {
        true => client::dev_cluster(&cli.dir).unwrap_or_default(),
        false => (given, None),
    }
}

fn context(cli: &Cli) -> Result<Context> {
    let (endpoints, own) = endpoints(cli);
    let tls = cli.tls_dir.clone().or(own);
    let tls = tls.map(|directory| Tls::open(&directory)).transpose();
    let tls = tls.map_err(|error| CliError::usage(error.to_string()))?;
    Ok(Context {
        metadata: Metadata::new(endpoints, cli.timeout(), tls)?,
        output: Output::new(cli.output),
    })
}

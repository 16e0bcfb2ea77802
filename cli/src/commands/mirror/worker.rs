//! `ashlar mirror worker`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_backup::{Cluster, mirror};
use ashlar_platform::grpc::{RetryPolicy, Security};
use ashlar_platform::telemetry::Telemetry;
use ashlar_proto::access::Role;
use clap::Args;
use tokio::net::TcpListener;

use crate::commands::Context;
use crate::commands::backup::worker::{daemon_client, serve_health};
use crate::error::{CliError, Context as _, Result};
use crate::signals::termination;

/// A point's snapshots can take longer than the default attempt.
const POLICY: RetryPolicy = RetryPolicy {
    attempt_timeout: Duration::from_secs(15),
    ..RetryPolicy::with_deadline(Duration::from_secs(15))
};

/// Arguments of `mirror worker`.
#[derive(Args, Debug)]
pub struct WorkerArgs {
    /// Accept the peer's worker on this address
    #[arg(long, value_name = "IP:PORT")]
    listen: SocketAddr,
    /// Connect to the peer's worker at this address
    #[arg(long, value_name = "HOST:PORT")]
    peer: String,
    /// Secure the link with this certificate directory. Both workers need the mirror role, from a
    /// CA that is used for nothing else
    #[arg(long, value_name = "DIR", required_unless_present = "link_insecure")]
    link_tls_dir: Option<PathBuf>,
    /// Disable TLS on the link: anyone who reaches it can read all mirrored volumes
    #[arg(long, conflicts_with = "link_tls_dir")]
    link_insecure: bool,
    /// Create standby volumes in this pool [default: the only pool, or the one named as in the peer]
    #[arg(long)]
    pool: Option<String>,
    /// Run at most this many transfers at once in each direction
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    concurrency: u8,
    /// Serve /healthz, /readyz and process metrics on this address
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Log format and traces
    #[command(flatten)]
    pub telemetry: Telemetry,
}

/// Runs the worker until SIGTERM or SIGINT.
pub(super) async fn run(args: &WorkerArgs, context: &Context) -> Result<()> {
    let terminated = termination()?;
    let security = Security {
        tls_dir: args.link_tls_dir.clone(),
        insecure: args.link_insecure,
    };
    let link_tls = security
        .open()
        .map_err(|error| CliError::usage(format!("--link-tls-dir: {error}")))?;
    if let Some(identity) = link_tls
        .as_ref()
        .map(|tls| tls.credentials().identity.clone())
        && identity.role != Role::Mirror
    {
        return Err(
            CliError::usage(format!("--link-tls-dir: the certificate is for {identity}"))
                .hint("issue one with `ashlar certs issue mirror NAME --ca LINK_CA`"),
        );
    }
    let listener = TcpListener::bind(args.listen)
        .await
        .context(|| format!("listen on {}", args.listen))?;
    let cluster = Cluster::new(daemon_client(context)?, POLICY);
    let _server = serve_health("mirror-worker", args.metrics).await?;
    let config = mirror::Config {
        listener,
        peer: args.peer.clone(),
        link_tls,
        pool: args.pool.clone(),
        concurrency: args.concurrency.into(),
    };
    Ok(mirror::run(cluster, config, terminated).await?)
}

//! The `serve` subcommand: options, their validation, and exit codes.

use std::fs::{File, TryLockError};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use ashlar_platform::grpc::Security;
use ashlar_platform::input::duration;
use ashlar_proto::access::Role;
use ashlar_proto::ids::ClientId;
use clap::{Args, ValueEnum};
use nbd_client::client::Endpoint;
use nbd_client::nbd::TlsMode;
use nbd_client::node;
use nbd_client::serve::{Outcome, ServeConfig, VolumeSpec, serve};

use crate::process::{ThreadArgs, observer, run_daemon, serve_metrics, shutdown_signal};

#[derive(Args, Debug)]
pub(super) struct ServeArgs {
    /// Connect to these metadata members (`host:port`, comma-separated).
    #[arg(long, env = "ASHLAR_METADATA", value_delimiter = ',', required = true)]
    metadata: Vec<String>,
    #[command(flatten)]
    security: Security,
    /// Export this volume at the --socket or --listen that follows. May be repeated.
    #[arg(long, value_name = "NAME", required_unless_present = "snapshot")]
    volume: Vec<String>,
    /// Export this snapshot (name or id) read-only at the --socket or --listen that follows. Its
    /// volume may be in use or deleted. May be repeated.
    #[arg(long, value_name = "NAME")]
    snapshot: Vec<String>,
    /// Serve the preceding volume or snapshot on this unix socket (mode 0600).
    #[arg(long, value_name = "PATH")]
    socket: Vec<PathBuf>,
    /// Serve the preceding volume or snapshot on this TCP address.
    #[arg(long, value_name = "IP:PORT")]
    listen: Vec<SocketAddr>,
    /// Set the TLS policy for NBD over TCP. TLS clients need a cluster certificate [default:
    /// require with --tls-dir, else off]
    #[arg(long, value_enum)]
    tls: Option<NbdTls>,
    /// Open read-only. Other read-only clients are allowed, and writers are refused.
    #[arg(long)]
    read_only: bool,
    /// Keep the client id in this local directory, so that a restart after a crash can reopen the
    /// volumes. A second process with the same directory waits for the first to exit.
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Take the volumes over from their current clients, which are fenced and stop.
    #[arg(long)]
    force: bool,
    /// Open with the available replicas if a disk stays offline after a power loss. Unflushed
    /// writes that only that disk has are lost.
    #[arg(long, conflicts_with = "snapshot")]
    trust_suspects: bool,
    /// Enable multi-attach: all clients read and write, and see one order of writes. The other
    /// clients must be able to reach this local address (port 0 picks a free port).
    #[arg(long, value_name = "IP:PORT", conflicts_with_all = ["read_only", "snapshot"])]
    share: Option<SocketAddr>,
    #[command(flatten)]
    threads: ThreadArgs,
    /// Prefer the replicas on this node for reads. Use the local storage daemon's node name.
    #[arg(long, env = "ASHLAR_NODE")]
    node: Option<String>,
    /// Reach local disks through the unix sockets in this directory instead of TCP. Use the storage
    /// daemon's --local-sockets.
    #[arg(long, value_name = "DIR", env = "ASHLAR_LOCAL_SOCKETS")]
    local_sockets: Option<PathBuf>,
    /// Serve statistics on this unix socket: one JSON line per line received.
    #[arg(long, value_name = "PATH")]
    stats_socket: Option<PathBuf>,
    /// Serve metrics, health and readiness over HTTP on this address: /metrics, /healthz, /readyz.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Allow this long for a clean shutdown after SIGTERM.
    #[arg(long, value_name = "DURATION", default_value_t = 10, value_parser = duration::timeout_seconds)]
    close_timeout: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Debug)]
enum NbdTls {
    /// Disable TLS.
    Off,
    /// Accept clients with or without TLS.
    Allow,
    /// Refuse clients without TLS.
    Require,
}

/// Pairs each --volume and --snapshot with the --socket or --listen that follows it.
pub(super) fn pair_endpoints(
    matches: &clap::ArgMatches,
    options: &ServeArgs,
) -> anyhow::Result<Vec<VolumeSpec>> {
    let Some((_, serve)) = matches.subcommand() else {
        bail!("no command")
    };
    let positions = |name: &str| serve.indices_of(name).into_iter().flatten();
    let mut endpoints: Vec<(usize, Endpoint)> = Vec::new();
    endpoints.extend(positions("socket").zip(options.socket.iter().cloned().map(Endpoint::Unix)));
    let tls = nbd_tls(options)?;
    let tcp = options.listen.iter().map(|at| Endpoint::Tcp(*at, tls));
    endpoints.extend(positions("listen").zip(tcp));
    endpoints.sort_by_key(|(at, _)| *at);
    let of =
        |kind: &'static str, names| positions(kind).zip(names).map(move |(at, n)| (at, kind, n));
    let mut volumes: Vec<(usize, &str, &String)> = of("volume", &options.volume)
        .chain(of("snapshot", &options.snapshot))
        .collect();
    volumes.sort_by_key(|(at, _, _)| *at);
    if volumes.len() > usize::from(u16::MAX) - 1 {
        bail!("too many volumes");
    }
    let mut pairs = Vec::with_capacity(volumes.len());
    for (number, (at, kind, name)) in volumes.iter().enumerate() {
        let end = volumes
            .get(number + 1)
            .map_or(usize::MAX, |(next, _, _)| *next);
        let mut own = endpoints
            .iter()
            .filter(|(place, _)| place > at && *place < end);
        let (Some((_, endpoint)), None) = (own.next(), own.next()) else {
            bail!("--{kind} {name} must be followed by one --socket or --listen");
        };
        pairs.push(VolumeSpec {
            name: (*name).clone(),
            snapshot: *kind == "snapshot",
            endpoint: endpoint.clone(),
        });
    }
    if pairs.len() != endpoints.len() {
        bail!("--socket and --listen must follow a --volume or --snapshot");
    }
    Ok(pairs)
}

/// Validates and returns the TLS policy for TCP listeners.
fn nbd_tls(options: &ServeArgs) -> anyhow::Result<TlsMode> {
    let has_certificate = options.security.tls_dir.is_some();
    let mode = match options.tls {
        Some(NbdTls::Off) => TlsMode::None,
        Some(NbdTls::Allow) => TlsMode::Allowed,
        Some(NbdTls::Require) => TlsMode::Required,
        None if has_certificate => TlsMode::Required,
        None => TlsMode::None,
    };
    if mode != TlsMode::None && !has_certificate {
        bail!("--tls requires a certificate; set --tls-dir");
    }
    let open = options.listen.iter().find(|at| !at.ip().is_loopback());
    if let Some(address) = open.filter(|_| mode != TlsMode::Required && !options.security.insecure)
    {
        bail!(
            "--listen {address}: without TLS, any host that reaches this address can read \
             and write the volume; require TLS (set --tls-dir and omit --tls), or use \
             --insecure on a trusted network"
        );
    }
    Ok(mode)
}

pub(super) fn run_serve(options: ServeArgs, volumes: Vec<VolumeSpec>) -> anyhow::Result<ExitCode> {
    if let Some(address) = options.share.filter(|at| at.ip().is_unspecified()) {
        bail!("--share {address}: specify a local address that the other clients can reach");
    }
    let state = options
        .state_dir
        .as_deref()
        .map(lock_state_dir)
        .transpose()?;
    let binding = ashlar_platform::unstable::ClusterBinding::of(&options.metadata);
    if let Some(directory) = &options.state_dir {
        ashlar_platform::grpc::remember_addresses_in(directory);
        binding.remember_in(directory, false)?;
    }
    let tls = options.security.open()?;
    // A node-specific certificate supplies the default for --node.
    let own = tls.as_ref().map(|t| t.credentials().identity.clone());
    let own = own.filter(|i| i.role == Role::Client && !i.is_any());
    let config = ServeConfig {
        metadata: options.metadata,
        tls,
        client: state
            .as_ref()
            .map_or_else(ClientId::generate, |(client, _)| *client),
        volumes,
        read_only: options.read_only,
        force: options.force,
        trust_suspects: options.trust_suspects,
        share: options.share,
        threads: options.threads.apply()?,
        node: options.node.or(own.map(|i| i.name)),
        local_sockets: options.local_sockets,
        stats_socket: options.stats_socket,
        observer: observer(options.metrics)?,
        close_timeout: Duration::from_secs(options.close_timeout),
    };
    let metrics = options.metrics;
    let outcome = run_daemon(async {
        let _served = serve_metrics(config.observer.as_ref(), metrics).await?;
        anyhow::Ok(serve(config, shutdown_signal()?).await?)
    })?;
    Ok(match outcome {
        Outcome::Closed => ExitCode::SUCCESS,
        Outcome::TimedOut(names) => {
            let names = names.join(", ");
            eprintln!(
                "nbd-client: timed out closing {names}; the next open will reconcile the replicas"
            );
            ExitCode::FAILURE
        }
        Outcome::NothingLeft(why) => {
            eprintln!("nbd-client: {why}");
            ExitCode::FAILURE
        }
        Outcome::Broken => {
            eprintln!("nbd-client: a reactor thread exited; restart nbd-client");
            ExitCode::FAILURE
        }
    })
}

/// Locks the state directory and returns its client id. The lock lasts until the file is dropped.
fn lock_state_dir(directory: &Path) -> anyhow::Result<(ClientId, File)> {
    let what = || format!("state directory {}", directory.display());
    ashlar_platform::fs::create_private_dir(directory).with_context(what)?;
    let file = File::create(directory.join("lock")).with_context(what)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            tracing::info!(directory = %directory.display(), "another process has locked the state directory; waiting for it to exit");
            file.lock().with_context(what)?;
        }
        Err(TryLockError::Error(error)) => return Err(error).with_context(what),
    }
    let client = node::attachment::record::client_id(directory).with_context(what)?;
    Ok((client, file))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {

    use clap::{CommandFactory as _, FromArgMatches as _};

    use super::*;
    use crate::{Arguments, Command};

    fn pairs(arguments: &str) -> anyhow::Result<Vec<VolumeSpec>> {
        let words = format!("nbd-client serve --metadata a:1,b:2 {arguments}");
        let matches = Arguments::command().get_matches_from(words.split_whitespace());
        let Command::Serve(options) = Arguments::from_arg_matches(&matches).unwrap().command else {
            panic!("serve");
        };
        assert_eq!(options.metadata, ["a:1", "b:2"]);
        pair_endpoints(&matches, &options)
    }

    #[test]
    fn each_volume_is_served_where_the_option_after_it_says() {
        let found =
            pairs("--volume a --socket /s --volume b --listen [::1]:10809 --volume c --socket /t");
        let found: Vec<(String, Endpoint)> = found
            .unwrap()
            .into_iter()
            .map(|v| (v.name, v.endpoint))
            .collect();
        let expected = [
            ("a".to_owned(), Endpoint::Unix("/s".into())),
            (
                "b".to_owned(),
                Endpoint::Tcp("[::1]:10809".parse().unwrap(), TlsMode::None),
            ),
            ("c".to_owned(), Endpoint::Unix("/t".into())),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn volumes_and_places_that_do_not_pair_are_refused() {
        for wrong in [
            "--volume a",
            "--volume a --volume b --socket /s --socket /t",
            "--socket /s --volume a",
            "--volume a --socket /s --listen 127.0.0.1:1",
        ] {
            assert!(pairs(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_next_process_with_a_state_directory_is_the_same_client() {
        let directory = tempfile::tempdir().unwrap();
        let (client, lock) = lock_state_dir(directory.path()).unwrap();
        let other = File::open(directory.path().join("lock")).unwrap();
        assert!(matches!(other.try_lock(), Err(TryLockError::WouldBlock)));
        drop(lock);
        assert_eq!(lock_state_dir(directory.path()).unwrap().0, client);
    }

    #[test]
    fn nbd_over_tcp_is_served_with_tls_where_there_is_a_certificate() {
        let mode = |arguments: &str| {
            let found = pairs(&format!("--volume a --listen {arguments}"));
            found.map(|v| match v[0].endpoint {
                Endpoint::Tcp(_, mode) => mode,
                _ => panic!("TCP"),
            })
        };
        for (arguments, expected) in [
            ("127.0.0.1:1", TlsMode::None),
            ("127.0.0.1:1 --tls-dir /t --tls allow", TlsMode::Allowed),
            ("10.0.0.1:1 --insecure", TlsMode::None),
            ("10.0.0.1:1 --tls-dir /t", TlsMode::Required),
        ] {
            assert_eq!(mode(arguments).unwrap(), expected, "{arguments}");
        }
        for refused in [
            "10.0.0.1:1",
            "0.0.0.0:1",
            "10.0.0.1:1 --tls-dir /t --tls allow",
            "10.0.0.1:1 --tls-dir /t --tls off",
            "127.0.0.1:1 --tls require",
            "127.0.0.1:1 --tls allow",
        ] {
            let error = mode(refused).unwrap_err().to_string();
            assert!(error.contains("--tls-dir"), "{refused}: {error}");
        }
    }
}

//! `ashlar backup serve`: the listener of a backup's NBD export.
//!
//! Invariant: NBD has no authentication here, so the export is reachable only from this machine.

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_backup::unstable::{BlockReader, NbdExport};
use clap::Args;
use futures::future::Either;
use rustix::fs::Mode;
use serde::Serialize;
use tokio::net::{TcpListener, UnixListener, UnixSocket, UnixStream};
use tokio::task::JoinSet;

use super::{RepositoryArgs, describe};
use crate::error::{CliError, Context as _, Result};
use crate::output::Output;
use crate::signals::termination;

/// Further clients wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 64;
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Arguments of `backup serve`.
#[derive(Args, Debug)]
pub struct ServeArgs {
    /// Backup id or id prefix
    #[arg(required_unless_present = "latest", conflicts_with = "latest")]
    backup: Option<String>,
    /// Export the most recent backup of this volume (its name at backup time, or its id)
    #[arg(long, value_name = "VOLUME")]
    latest: Option<String>,
    /// The repository
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Listen on this unix socket (mode 0600)
    #[arg(long, value_name = "PATH", required_unless_present = "listen")]
    socket: Option<PathBuf>,
    /// Listen on this loopback address instead. Every local user can then read the backup
    #[arg(long, value_name = "IP:PORT", conflicts_with = "socket")]
    listen: Option<SocketAddr>,
}

#[derive(Serialize)]
struct ServingView {
    backup: String,
    uri: String,
    size_bytes: u64,
}

enum Listener {
    Unix(UnixListener, PathBuf),
    Tcp(TcpListener),
}

impl Listener {
    /// Returns the listener with its NBD URI.
    async fn bind(args: &ServeArgs) -> Result<(Self, String)> {
        if let Some(address) = args.listen {
            let doing = || format!("listen on {address}");
            let listener = TcpListener::bind(address).await.context(doing)?;
            let uri = format!("nbd://{}", listener.local_addr().context(doing)?);
            return Ok((Self::Tcp(listener), uri));
        }
        let path = args.socket.clone().unwrap_or_default();
        let doing = || format!("listen on {}", path.display());
        let absolute = std::path::absolute(&path).context(doing)?;
        let listener = listen_unix(&path).await.context(doing)?;
        let escaped = url::Url::from_file_path(&absolute).map(|url| url.path().replace('&', "%26"));
        let uri = format!("nbd+unix:///?socket={}", escaped.unwrap_or_default());
        Ok((Self::Unix(listener, absolute), uri))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Self::Unix(_, path) = self {
            // A socket that stays is replaced by the next server.
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Replaces the socket of a server that was killed, and no other file.
async fn listen_unix(path: &Path) -> io::Result<UnixListener> {
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
        && UnixStream::connect(path).await.is_err_and(is_refused)
    {
        std::fs::remove_file(path)?;
    }
    let socket = UnixSocket::new_stream()?;
    // Linux creates the file with the socket's mode.
    rustix::fs::fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    socket.bind(path)?;
    socket.listen(CONNECTIONS_MAX as u32)
}

/// Serves until a signal arrives.
pub(super) async fn run(args: &ServeArgs, output: Output) -> Result<()> {
    if let Some(address) = args.listen.filter(|at| !at.ip().is_loopback()) {
        return Err(CliError::usage(format!(
            "cannot listen on {address}: the export has no authentication, and is not encrypted"
        ))
        .hint("use a loopback address, and forward it with ssh or `kubectl port-forward`"));
    }
    let selected = args.repository.select(&args.backup, &args.latest);
    let (repository, manifest) = selected.await?;
    let export = NbdExport::new(
        BlockReader::new(&repository, &manifest)?,
        manifest.origin.volume_name.clone(),
        describe(&manifest),
    );
    let mut stop = std::pin::pin!(termination()?);
    let (listener, uri) = Listener::bind(args).await?;
    let text = format!("serving {} at {uri}; Ctrl-C stops", describe(&manifest));
    let view = ServingView {
        backup: manifest.backup_id.to_string(),
        uri,
        size_bytes: manifest.size_bytes,
    };
    output.line(&view, &text)?;
    let mut connections = JoinSet::new();
    loop {
        let has_room = connections.len() < CONNECTIONS_MAX;
        let accept = async {
            match &listener {
                Listener::Unix(listener, _) => {
                    listener.accept().await.map(|(s, _)| Either::Left(s))
                }
                Listener::Tcp(listener) => listener.accept().await.map(|(s, _)| Either::Right(s)),
            }
        };
        tokio::select! {
            () = &mut stop => return Ok(()),
            Some(ended) = connections.join_next() => if let Ok(Err(error)) = ended {
                tracing::warn!("an NBD connection failed: {error}");
            },
            accepted = accept, if has_room => match accepted {
                Ok(Either::Left(stream)) => drop(connections.spawn(export.clone().serve(stream))),
                Ok(Either::Right(stream)) => {
                    // Without it, replies are only slower.
                    let _ = stream.set_nodelay(true);
                    connections.spawn(export.clone().serve(stream));
                }
                Err(error) => {
                    tracing::warn!("cannot accept an NBD connection: {error}");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
}

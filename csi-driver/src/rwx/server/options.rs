//! Command line and namespace setup of the NFS server.

use std::convert::Infallible;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, anyhow};
use ashlar_platform::grpc::Security;
use ashlar_platform::input::duration;
use ashlar_platform::telemetry::Telemetry;
use ashlar_proto::ids::VolumeId;
use clap::Parser;

use super::nfs::Choice;
use super::{lifecycle, probe};
use crate::params::storage_class::FsType;
use crate::params::volume_id;

/// Its name on the command line.
pub const COMMAND: &str = "share-server";
/// Set in the namespaces of its own.
const INSIDE: &str = "ASHLAR_SHARE_SERVER_INSIDE";
/// Threads that may wait for the device or the kernel.
const BLOCKING_THREADS_MAX: usize = 32;
/// Longest host name of Linux.
const HOST_NAME_BYTES_MAX: usize = 64;

/// Export a volume's file system over NFS. The controller starts this for ReadWriteMany volumes.
#[derive(Parser, Clone, Debug)]
#[command(name = "csi-driver share-server", version)]
pub struct Arguments {
    /// Export the volume with this id.
    #[arg(long, value_name = "ID", value_parser = volume, required_unless_present = "probe")]
    pub volume: Option<VolumeId>,
    /// Set the server's generation, which increases with each replacement.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub generation: u64,
    /// Set the Kubernetes node name.
    #[arg(
        long,
        env = "ASHLAR_NODE",
        default_value = "",
        hide_default_value = true
    )]
    pub node: String,
    /// Connect to these metadata members (comma-separated `host:port`).
    #[arg(
        long,
        env = "ASHLAR_METADATA",
        value_delimiter = ',',
        required_unless_present = "probe"
    )]
    pub metadata: Vec<String>,
    #[command(flatten)]
    pub security: Security,
    /// Connect to the node's nbd-client at this socket. Its directory must be writable.
    #[arg(long, value_name = "PATH", default_value = "/run/ashlar/nbd.sock")]
    pub nbd_socket: PathBuf,
    /// Select the NFS server implementation.
    #[arg(long, value_enum, default_value_t = Choice::Auto)]
    pub server: Choice,
    /// Create or expect this file system: ext4 or xfs. Defaults to the StorageClass setting or the
    /// existing file system.
    #[arg(long, value_name = "TYPE", value_parser = fs_type)]
    pub fs_type: Option<FsType>,
    /// Unlock an encrypted volume with the Secret in this directory (one file per field).
    #[arg(long, value_name = "DIR")]
    pub keys: Option<PathBuf>,
    /// Listen on this address for requests from the controller.
    #[arg(long, value_name = "IP:PORT", default_value = "0.0.0.0:2050")]
    pub listen: SocketAddr,
    /// Use this existing directory for temporary mounts and working files.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/nfs")]
    pub state: PathBuf,
    /// Wait this long for the previous server's clients to reclaim their locks. The wait ends when all
    /// have. Behind a Kubernetes Service, add the time that an endpoint takes to reach every node.
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = duration::seconds_between::<10, 180>)]
    pub grace_seconds: u64,
    /// Check that the server at --listen is serving, and fail if not. Used by the pod's probes.
    #[arg(long)]
    pub probe: bool,
    /// Set the log level: error, warn, info, debug, trace, or a filter.
    #[arg(long, env = "ASHLAR_LOG", default_value = "info")]
    pub log: String,
    #[command(flatten)]
    pub telemetry: Telemetry,
}

fn volume(text: &str) -> anyhow::Result<VolumeId> {
    volume_id::parse(text).ok_or_else(|| anyhow!("invalid volume id"))
}

fn fs_type(text: &str) -> anyhow::Result<FsType> {
    Ok(FsType::parse("--fs-type", text)?.unwrap_or_default())
}

/// Runs the command; `words` begin with its name.
///
/// # Errors
/// Whatever ended the server, other than a signal to do so.
pub fn main(words: impl Iterator<Item = OsString>) -> anyhow::Result<()> {
    let words: Vec<OsString> = words.collect();
    let arguments = Arguments::parse_from(&words);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let Some(volume) = arguments.volume.filter(|_| !arguments.probe) else {
        return runtime.block_on(probe::run(arguments.listen, &arguments.security));
    };
    let name = server_name(volume);
    if std::env::var_os(INSIDE).is_none() {
        match enter_namespaces(&words)? {}
    }
    rustix::system::sethostname(name.as_bytes()).context("cannot set the host name")?;
    let _telemetry = arguments
        .telemetry
        .start("share-server", &arguments.log, None)?;
    let outcome = runtime.block_on(lifecycle::run(arguments, volume, name));
    // A thread that waits for a dead device is not waited for.
    runtime.shutdown_background();
    outcome
}

/// What clients know the server of a volume by. Two shares must differ: to a client they would be one server.
fn server_name(volume: VolumeId) -> String {
    let mut name = format!("ashlar-share-{volume}");
    name.truncate(HOST_NAME_BYTES_MAX);
    name
}

/// Goes on as the same process in mount and UTS namespaces of its own. unshare(1) does it, as this program has threads.
fn enter_namespaces(words: &[OsString]) -> anyhow::Result<Infallible> {
    let program = std::env::current_exe().context("cannot locate this executable")?;
    // Mounts that go on the host go here, too.
    let error = Command::new("unshare")
        .args(["--mount", "--uts", "--propagation", "slave", "--"])
        .arg(program)
        .args(words)
        .env(INSIDE, "1")
        .exec();
    Err(error).context("cannot start unshare (from util-linux)")
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn parse(words: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(words.split_whitespace())
    }

    #[test]
    fn the_controllers_command_line_is_understood() {
        let id = "0193b7a4-1c9e-7000-8000-000000000001";
        let text = format!(
            "share-server --volume {id} --generation 3 --node n1 --metadata a:1,b:1 --insecure --nbd-socket /run/x.sock \
             --server ganesha --fs-type xfs"
        );
        let arguments = parse(&text).unwrap();
        assert_eq!(arguments.volume.unwrap().to_string(), id);
        assert_eq!(arguments.fs_type, Some(FsType::Xfs));
        assert_eq!(arguments.server, Choice::Ganesha);
        assert!(parse("share-server --probe").unwrap().probe);
        assert!(parse("share-server").is_err());
        assert!(parse("share-server --probe --grace-seconds 9").is_err());
        assert!(server_name(arguments.volume.unwrap()).ends_with(id));
    }
}

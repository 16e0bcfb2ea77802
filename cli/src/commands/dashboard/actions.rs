//! `ashlar dashboard --allow-actions`: runs the page's commands as child processes of this binary.
//!
//! Invariant: a child gets the cluster and the certificate through its environment, so its
//! arguments are exactly those that the page shows.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use ashlar_platform::grpc::AuditUser;
use ashlar_platform::terminal;
use ashlar_proto::access::Role;
use metadata_raft::dashboard::Actions;
use tempfile::TempDir;
use tokio::process::Command;

use crate::client::Metadata;
use crate::error::{CliError, Context as _, Result};

/// Between two checks for running commands.
const PAUSE: Duration = Duration::from_millis(100);

/// The actions of a dashboard, and the directory of their downloads.
pub struct Runner {
    /// For the dashboard.
    pub actions: Actions,
    _downloads: TempDir,
}

impl Runner {
    /// Prepares commands that connect like `metadata`, for the bearer of `token`.
    pub fn new(token: &str, metadata: &Metadata, dev_directory: &Path) -> Result<Self> {
        let identity = metadata.tls().map(|tls| tls.credentials().identity.clone());
        if let Some(identity) = identity
            .as_ref()
            .filter(|identity| identity.role != Role::Admin)
        {
            return Err(CliError::usage(format!(
                "--allow-actions needs an admin certificate, not {identity}"
            ))
            .hint("pass --tls-dir with one, so that the audit log names you"));
        }
        // A command may run in another directory.
        let absolute = |path: &Path| {
            std::path::absolute(path).context(|| format!("resolve {}", path.display()))
        };
        let mut environment = vec![
            ("ASHLAR_METADATA", metadata.addresses().join(",").into()),
            ("ASHLAR_DEV_DIR", absolute(dev_directory)?.into_os_string()),
            ("ASHLAR_PROGRESS", "lines".into()),
        ];
        if let Some(tls) = metadata.tls() {
            environment.push(("ASHLAR_TLS_DIR", absolute(tls.directory())?.into()));
        }
        let program = move || {
            // It stays this release if an upgrade replaces the file.
            let mut command = Command::new("/proc/self/exe");
            command.arg0("ashlar").envs(environment.clone());
            command
        };
        let downloads = tempfile::Builder::new()
            .prefix("ashlar-dashboard-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .context(|| "create a directory for downloads".to_owned())?;
        let user = AuditUser::own().map(|user| user.as_str().to_owned());
        let user = user.or_else(|| identity.map(|identity| identity.to_string()));
        Ok(Self {
            actions: Actions::new(token, user.as_deref(), downloads.path().to_owned(), program),
            _downloads: downloads,
        })
    }

    /// Waits for the running commands. After a Ctrl-C, which they get too, they clean up.
    pub async fn finish(self) {
        if self.actions.running() > 0 {
            terminal::warn("waiting for running commands; press Ctrl-C again to exit now");
        }
        let ended = async {
            while self.actions.running() > 0 {
                tokio::time::sleep(PAUSE).await;
            }
        };
        tokio::select! {
            () = ended => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    }
}

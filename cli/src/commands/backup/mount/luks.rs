//! The unlocking of LUKS volumes and partitions in a backup.
//!
//! Invariant: keys reach cryptsetup through a pipe, a file of the user or the terminal.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::Args;
use csi_driver::luks::{self, Activation, Keys};
use tokio::process::Command;

use super::Stop;
use crate::error::{CliError, Context as _, Result};

/// The exit code of cryptsetup for a wrong key.
const WRONG_KEY: i32 = 2;

/// The key of an encrypted volume.
#[derive(Args, Debug)]
pub struct LuksArgs {
    /// Unlock the volume with its StorageClass's Secret, as printed by `kubectl get secret NAME -o json`
    #[arg(long, value_name = "FILE", conflicts_with = "luks_key_file")]
    luks_secret: Option<PathBuf>,
    /// Unlock LUKS with all bytes of this file, as cryptsetup does [default: ask for a passphrase]
    #[arg(long, value_name = "FILE")]
    luks_key_file: Option<PathBuf>,
}

pub(super) enum Key {
    Secret(Box<Keys>),
    File(PathBuf),
    Prompt,
}

impl Key {
    pub fn read(args: &LuksArgs) -> Result<Self> {
        if let Some(path) = &args.luks_secret {
            let doing = || format!("read the Secret in {}", path.display());
            let file = std::fs::File::open(path).context(doing)?;
            let keys = csi_driver::unstable::read_secret(file).map_err(|e| format!("{e:#}"));
            return Ok(Self::Secret(Box::new(keys.context(doing)?)));
        }
        Ok(args.luks_key_file.clone().map_or(Self::Prompt, Self::File))
    }

    /// Creates the decrypted device of that name. After a failure it may exist nevertheless.
    pub async fn open(&self, device: &Path, name: &str, stop: Stop) -> Result<()> {
        let mut cryptsetup = Command::new("cryptsetup");
        // As in the driver, which closes the device: udev may be absent, or in another namespace.
        cryptsetup.env("DM_DISABLE_UDEV", "1");
        cryptsetup.args(["open", "--type=luks"]);
        match self {
            Self::Secret(keys) => {
                let activation = Activation {
                    name: name.to_owned(),
                    read_only: false,
                    discard: false,
                };
                let opened = Box::pin(luks::activate(device, keys, &activation)).await;
                return opened.map(drop).map_err(|e| CliError::error(e.to_string()));
            }
            Self::File(path) => drop(cryptsetup.arg("--key-file").arg(path)),
            Self::Prompt if std::io::stdin().is_terminal() => {}
            Self::Prompt => {
                return Err(CliError::usage("it is encrypted with LUKS")
                    .hint("pass --luks-secret or --luks-key-file"));
            }
        }
        let doing = || "run cryptsetup".to_owned();
        let mut child = cryptsetup.arg(device).arg(name).spawn().context(doing)?;
        let status = tokio::select! {
            status = child.wait() => status.context(doing)?,
            () = stop => {
                // SIGTERM lets it restore the terminal's echo.
                let pid = child.id().and_then(|id| rustix::process::Pid::from_raw(id as i32));
                if let Some(pid) = pid {
                    let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
                }
                child.wait().await.context(doing)?
            }
        };
        match status.code() {
            Some(0) => Ok(()),
            Some(WRONG_KEY) => Err(CliError::usage("the key does not unlock it").hint(
                "a backup needs the key from its time; for a wrapping key or Vault, pass --luks-secret",
            )),
            _ => Err(CliError::error(format!("cryptsetup failed ({status})"))),
        }
    }
}

/// The path of a decrypted device.
pub(super) fn device(name: &str) -> PathBuf {
    Path::new("/dev/mapper").join(name)
}

/// Makes the kernel remove a decrypted device and its key as soon as it is unused.
pub(super) async fn close_after_use(name: &str) -> Result<()> {
    if !device(name).exists() {
        return Ok(());
    }
    let closed = Box::pin(luks::close_after_use(name)).await;
    closed.context(|| format!("close {}", device(name).display()))
}

//! The options by which every daemon is told who it is.

use std::path::PathBuf;
use std::sync::Arc;

use crate::identity::{LoadError, Tls};

/// `--tls-dir` and `--insecure`: one of them must be given.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Security {
    /// Directory with this process' certificate: ca.crt, tls.crt, tls.key (`ashlar certs issue`, or a Kubernetes secret). All
    /// gRPC is then TLS, in both directions. Changed files are taken up without a restart.
    #[arg(long, value_name = "DIR", env = "ASHLAR_TLS_DIR")]
    pub tls_dir: Option<PathBuf>,
    /// Speak without TLS: whoever reaches the port may do everything. For development, or a network of its own.
    #[arg(long, env = "ASHLAR_INSECURE", value_parser = crate::boolean::parse)]
    pub insecure: bool,
}

/// The options do not say how to speak.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    /// Neither was given.
    #[error(
        "no certificate: give --tls-dir DIR (make it with `ashlar certs init` and `ashlar certs issue`; docs/security.md), \
         or say --insecure if nobody else can reach this network"
    )]
    Unsaid,
    /// Both were given.
    #[error("--tls-dir (or ASHLAR_TLS_DIR) and --insecure contradict each other: give one of them")]
    Both,
    /// The certificate cannot be used.
    #[error(transparent)]
    Load(#[from] LoadError),
}

impl Security {
    /// Without TLS.
    pub fn insecure() -> Self {
        Self {
            tls_dir: None,
            insecure: true,
        }
    }

    /// The identity; `None` without TLS.
    ///
    /// # Errors
    /// If the options do not say one thing, or the certificate cannot be used.
    pub fn open(&self) -> Result<Option<Arc<Tls>>, SecurityError> {
        match (&self.tls_dir, self.insecure) {
            (Some(directory), false) => Ok(Some(Tls::open(directory)?)),
            (None, true) => {
                tracing::warn!(
                    "running without TLS (--insecure): whoever reaches a port of this process may do everything"
                );
                Ok(None)
            }
            (None, false) => Err(SecurityError::Unsaid),
            (Some(_), true) => Err(SecurityError::Both),
        }
    }
}

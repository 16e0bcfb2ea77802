//! The three files of an identity.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};

use super::name::{Identity, NameError};
use super::verify::{Authorities, PeerError, Validity};

/// Certificates of the authorities that are trusted: more than one while they change.
pub const CA_FILE: &str = "ca.crt";
/// The own certificate, followed by those between it and the authority, if any.
pub const CERTIFICATE_FILE: &str = "tls.crt";
/// The private key of the own certificate.
pub const KEY_FILE: &str = "tls.key";

/// Permission bits of everybody else.
const OTHERS: u32 = 0o007;
/// Permission bits of the group.
const GROUP: u32 = 0o070;

/// An identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A file that is no PEM, or not of what it should have.
    #[error("{} contains no {what} in PEM format", path.display())]
    Pem {
        /// The file.
        path: PathBuf,
        /// What it should have.
        what: &'static str,
    },
    /// Everybody on the machine may read the key.
    #[error(
        "{} is world-readable (mode {mode:04o}): chmod 600 it, or in Kubernetes set the \
         volume's defaultMode to 0440 or 0400",
        path.display()
    )]
    KeyForEverybody {
        /// The file.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
    /// The key is not that of the certificate, or of a kind that TLS 1.3 does not know.
    #[error("{KEY_FILE} in {} does not match {CERTIFICATE_FILE}: {why}", directory.display())]
    Key {
        /// Where they are.
        directory: PathBuf,
        /// What is wrong.
        why: rustls::Error,
    },
    /// Others will not believe the certificate.
    #[error("{CERTIFICATE_FILE} in {} is not signed by {CA_FILE}: {why}", directory.display())]
    Chain {
        /// Where they are.
        directory: PathBuf,
        /// What is wrong.
        why: PeerError,
    },
    /// It does not say who this is.
    #[error("{}: {source}", path.display())]
    Name {
        /// The certificate.
        path: PathBuf,
        /// What is wrong.
        source: NameError,
    },
}

/// What tells that files have changed: they are replaced by renaming, or written in place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Stamp([Option<(u64, u64, i64, i64)>; 3]);

impl Stamp {
    /// Of the files as they are now.
    pub fn of(directory: &Path) -> Self {
        let stamp = |m: Metadata| (m.ino(), m.size(), m.ctime(), m.ctime_nsec());
        let one = |name| std::fs::metadata(directory.join(name)).ok().map(stamp);
        Self([CA_FILE, CERTIFICATE_FILE, KEY_FILE].map(one))
    }
}

/// What the files say.
pub(super) struct Files {
    pub authorities: Authorities,
    pub own: Arc<CertifiedKey>,
    pub identity: Identity,
    pub validity: Validity,
}

impl Files {
    /// Reads them, and sees that they fit together. An own certificate that is not valid now is accepted, with a loud
    /// warning: who has one must be able to say so, and a new one will come.
    pub fn load(directory: &Path, provider: &Arc<CryptoProvider>) -> Result<Self, LoadError> {
        let ca = directory.join(CA_FILE);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(&ca)?);
        let authorities = Authorities::new(roots, provider).map_err(|_| LoadError::Pem {
            path: ca,
            what: "usable certificate",
        })?;
        let path = directory.join(CERTIFICATE_FILE);
        let chain = certificates(&path)?;
        let own = CertifiedKey::from_der(chain, key(directory)?, provider).map_err(|why| {
            LoadError::Key {
                directory: directory.to_owned(),
                why,
            }
        })?;
        let named = |source| LoadError::Name {
            path: path.clone(),
            source,
        };
        let first = own
            .cert
            .first()
            .ok_or_else(|| named(NameError::Unreadable))?;
        let identity = Identity::of(first).map_err(named)?;
        let validity = Validity::of(first).map_err(named)?;
        match authorities.check_client(&own.cert) {
            Ok(()) => {}
            Err(PeerError::Certificate(
                why @ (CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYetContext { .. }),
            )) => {
                tracing::error!(directory = %directory.display(), %identity, %why,
                    "this process's certificate is expired or not yet valid, and peers will \
                     reject it; renew it (`ashlar certs renew`) or correct the clock");
            }
            Err(why) => {
                return Err(LoadError::Chain {
                    directory: directory.to_owned(),
                    why,
                });
            }
        }
        Ok(Self {
            authorities,
            own: Arc::new(own),
            identity,
            validity,
        })
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, LoadError> {
    let text = read(path)?;
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    parsed
        .ok()
        .filter(|found| !found.is_empty())
        .ok_or_else(|| LoadError::Pem {
            path: path.to_owned(),
            what: "certificate",
        })
}

fn key(directory: &Path) -> Result<PrivateKeyDer<'static>, LoadError> {
    let path = directory.join(KEY_FILE);
    let text = read(&path)?;
    check_permissions(&path)?;
    PrivateKeyDer::from_pem_slice(&text).map_err(|_| LoadError::Pem {
        path,
        what: "private key",
    })
}

fn read(path: &Path) -> Result<Vec<u8>, LoadError> {
    crate::input::file::read_config(path).map_err(|source| LoadError::Read {
        path: path.to_owned(),
        source,
    })
}

/// Only the owner may read a key, and a group that this process is in: Kubernetes gives secrets to a pod's group.
fn check_permissions(path: &Path) -> Result<(), LoadError> {
    let metadata = std::fs::metadata(path).map_err(|source| LoadError::Read {
        path: path.to_owned(),
        source,
    })?;
    let mode = metadata.mode() & 0o777;
    if mode & OTHERS != 0 {
        return Err(LoadError::KeyForEverybody {
            path: path.to_owned(),
            mode,
        });
    }
    if mode & GROUP != 0 && !in_group(metadata.gid()) {
        tracing::warn!(path = %path.display(), mode = format!("{mode:04o}"), group = metadata.gid(),
            "the private key is readable by a group that this process is not in: chmod 600 it");
    }
    Ok(())
}

fn in_group(group: u32) -> bool {
    let others = rustix::process::getgroups().unwrap_or_default();
    rustix::process::getegid().as_raw() == group || others.iter().any(|g| g.as_raw() == group)
}

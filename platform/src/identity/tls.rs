//! The identity of this process, kept up to date, and what TLS needs of it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use ashlar_proto::access::Role;
use ashlar_proto::rpc::metadata::CertificateValidity;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};

use super::files::{Files, LoadError, Stamp};
use super::name::Identity;
use super::verify::{Authorities, LaterVerified, PeerError, ServerOfRole, Validity};

/// The files are looked at when a connection is made, or [`remaining`] called, at most once in this time.
const LOOK_AGAIN: Duration = Duration::from_secs(5);

/// A certificate that ends within this time is pointed out in the log.
const SOON: Duration = Duration::from_secs(14 * 24 * 3600);

/// It is pointed out again after this time.
const REMIND_AGAIN: Duration = Duration::from_secs(24 * 3600);

/// The identities of this process, one per directory. A mirror worker has two.
static OWN: Mutex<Vec<Arc<Tls>>> = Mutex::new(Vec::new());

/// The remaining and the whole validity of the certificate that expires first.
fn first_to_expire() -> Option<(Duration, Duration)> {
    let own = OWN.lock().unwrap_or_else(PoisonError::into_inner).clone();
    // The files may be newer than the last connection: those of a cluster stand for months.
    let all = own.iter().map(|tls| tls.credentials());
    all.map(|c| (c.remaining(), c.lifetime())).min()
}

/// Time until the first certificate of this process expires; `None` without TLS.
pub fn remaining() -> Option<Duration> {
    Some(first_to_expire()?.0)
}

/// The whole validity period of that certificate; `None` without TLS.
pub fn lifetime() -> Option<Duration> {
    Some(first_to_expire()?.1)
}

/// The validity of that certificate, as processes report it to the leader; `None` without TLS.
pub fn validity_report() -> Option<CertificateValidity> {
    let (remaining, lifetime) = first_to_expire()?;
    Some(CertificateValidity {
        remaining_seconds: remaining.as_secs(),
        lifetime_seconds: lifetime.as_secs(),
    })
}

/// Whether a certificate that is valid for so long is to be pointed out in the log.
pub(super) fn is_due(reminded: Option<Instant>, left: Duration, now: Instant) -> bool {
    let lately = reminded.is_some_and(|at| now.duration_since(at) < REMIND_AGAIN);
    !left.is_zero() && left < SOON && !lately
}

/// The identity of a process: what is in its directory, as long as that fits together.
pub struct Tls {
    directory: PathBuf,
    state: Mutex<State>,
}

struct State {
    credentials: Arc<Credentials>,
    /// Of the files that were read last; `None`: they could not be read.
    stamp: Option<Stamp>,
    looked: Instant,
    /// When the log said last that the certificate expires soon.
    reminded: Option<Instant>,
}

/// An identity at one time, and TLS with it.
pub struct Credentials {
    provider: Arc<CryptoProvider>,
    authorities: Authorities,
    own: Arc<SingleCertAndKey>,
    /// Who this process is.
    pub identity: Identity,
    /// How long its certificate is valid.
    pub validity: Validity,
}

impl Tls {
    /// Reads `ca.crt`, `tls.crt` and `tls.key` in a directory.
    ///
    /// # Errors
    /// If they cannot be read, or do not fit together.
    pub fn open(directory: &Path) -> Result<Arc<Self>, LoadError> {
        let stamp = Some(Stamp::of(directory));
        let credentials = Arc::new(Credentials::load(directory)?);
        tracing::info!(identity = %credentials.identity, directory = %directory.display(), "TLS enabled");
        let mut state = State {
            credentials,
            stamp,
            looked: Instant::now(),
            reminded: None,
        };
        state.remind(directory);
        let this = Arc::new(Self {
            directory: directory.to_owned(),
            state: Mutex::new(state),
        });
        let mut own = OWN.lock().unwrap_or_else(PoisonError::into_inner);
        own.retain(|tls| tls.directory != directory && Arc::strong_count(tls) > 1);
        own.push(this.clone());
        Ok(this)
    }

    /// Where the files are.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The identity as it is now: for one connection, not to be kept.
    pub fn credentials(&self) -> Arc<Credentials> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.looked.elapsed() >= LOOK_AGAIN {
            state.looked = Instant::now();
            self.look_again(&mut state, Credentials::load);
            state.remind(&self.directory);
        }
        state.credentials.clone()
    }

    /// [`Self::credentials`], but the files are looked at now.
    pub fn refreshed(&self) -> Arc<Credentials> {
        self.refreshed_by(Credentials::load)
    }

    /// The same, with another way to read them.
    pub(super) fn refreshed_by(
        &self,
        load: impl FnOnce(&Path) -> Result<Credentials, LoadError>,
    ) -> Arc<Credentials> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        self.look_again(&mut state, load);
        state.credentials.clone()
    }

    fn look_again(
        &self,
        state: &mut State,
        load: impl FnOnce(&Path) -> Result<Credentials, LoadError>,
    ) {
        // Taken before the files are read: what changes meanwhile is seen the next time.
        let stamp = Some(Stamp::of(&self.directory));
        if stamp == state.stamp {
            return;
        }
        state.stamp = stamp;
        let directory = self.directory.display();
        match load(&self.directory) {
            Ok(new) => {
                tracing::info!(identity = %new.identity, %directory, "reloaded certificates");
                state.credentials = Arc::new(new);
            }
            Err(error) => {
                tracing::error!(%directory, %error,
                    "cannot load the new certificates; the previous ones stay in use until \
                     they expire. Fix the files");
                // Perhaps only now, as when this process has too many files open: the files do not change when that is over.
                if matches!(error, LoadError::Read { .. }) {
                    state.stamp = None;
                }
            }
        }
    }
}

impl State {
    /// Says that the certificate expires soon, if it is time to.
    fn remind(&mut self, directory: &Path) {
        let now = Instant::now();
        let left = self.credentials.remaining();
        // A short-lived certificate always expires soon. It is overdue only in its second half.
        if left < self.credentials.lifetime() / 2 && is_due(self.reminded, left, now) {
            self.reminded = Some(now);
            tracing::warn!(directory = %directory.display(), identity = %self.credentials.identity,
                "the certificate expires soon: renew it (`ashlar certs renew`)");
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    fn load(directory: &Path) -> Result<Self, LoadError> {
        let provider = Arc::new(crate::unstable::crypto_provider());
        let files = Files::load(directory, &provider)?;
        Ok(Self {
            provider,
            authorities: files.authorities,
            own: Arc::new(SingleCertAndKey::from(files.own)),
            identity: files.identity,
            validity: files.validity,
        })
    }

    fn lifetime(&self) -> Duration {
        let Validity { from, until } = self.validity;
        until.duration_since(from).unwrap_or_default()
    }

    /// Time until its certificate expires.
    fn remaining(&self) -> Duration {
        let left = self.validity.until.duration_since(SystemTime::now());
        left.unwrap_or_default()
    }

    /// TLS of a server, for one protocol (ALPN; empty: none is agreed on). Clients without a valid certificate do not get
    /// through the handshake; [`Identity::of`] says who the others are.
    ///
    /// # Errors
    /// None in practice: the provider knows TLS 1.3.
    pub fn server(&self, protocol: &[u8]) -> Result<ServerConfig, rustls::Error> {
        self.server_with(self.authorities.clients.clone(), protocol)
    }

    /// The same, but clients are only checked by [`Self::verify`], which must come before anything else.
    pub(crate) fn server_verifying_later(
        &self,
        protocol: &[u8],
    ) -> Result<ServerConfig, rustls::Error> {
        let clients = LaterVerified(self.authorities.clients.clone());
        self.server_with(Arc::new(clients), protocol)
    }

    fn server_with(
        &self,
        clients: Arc<dyn ClientCertVerifier>,
        protocol: &[u8],
    ) -> Result<ServerConfig, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(clients)
            .with_cert_resolver(self.own.clone());
        // A resumed session would not show its certificate again, which may have expired. Handshakes are rare.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = protocols(protocol);
        Ok(config)
    }

    /// TLS of a client that talks to a server of a role, with one protocol (ALPN; empty: none is agreed on).
    ///
    /// # Errors
    /// None in practice: the provider knows TLS 1.3.
    pub fn client(&self, server: Role, protocol: &[u8]) -> Result<ClientConfig, rustls::Error> {
        let verifier = ServerOfRole {
            authorities: self.authorities.clone(),
            role: server,
        };
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(self.own.clone());
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        config.alpn_protocols = protocols(protocol);
        Ok(config)
    }

    /// Who a client is, by the certificates that it showed.
    ///
    /// # Errors
    /// If they are not valid now, or name nobody.
    pub fn verify(&self, shown: Option<&[CertificateDer<'_>]>) -> Result<Identity, PeerError> {
        let shown = shown.unwrap_or_default();
        self.authorities.check_client(shown)?;
        let own = shown.first().ok_or(PeerError::NoCertificate)?;
        Ok(Identity::of(own)?)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("identity", &self.identity)
            .field("validity", &self.validity)
            .finish_non_exhaustive()
    }
}

fn protocols(protocol: &[u8]) -> Vec<Vec<u8>> {
    match protocol {
        [] => Vec::new(),
        one => vec![one.to_vec()],
    }
}

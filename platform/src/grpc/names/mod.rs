//! Connections to peers by host name, which outlast an outage of DNS
//! (`docs/internals/metadata.md`, A1 to A3).
//!
//! Invariants:
//! - Only a successful lookup replaces a name's addresses.
//! - A name has one thread, so a hanging resolver occupies no runtime and delays no other name.

mod file;
mod name;
mod stream;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use tokio::net::TcpStream;
use tonic::codegen::http::Uri;

use self::file::Files;
use self::name::Name;
pub(super) use self::stream::PeerStream;

/// Names a directory for processes that have no state directory.
const DIRECTORY_VARIABLE: &str = "ASHLAR_ADDRESS_DIR";
/// Beyond this, the least recently used name is dropped.
const NAMES_MAX: usize = 64;
/// Port of an address without one.
const PORT_DEFAULT: u16 = 80;

static NAMES: Mutex<VecDeque<(String, Name)>> = Mutex::new(VecDeque::new());
static FILES: LazyLock<Arc<Files>> = LazyLock::new(|| {
    let files = Arc::<Files>::default();
    if let Some(directory) = address_directory() {
        files.add(&directory);
    }
    files
});

pub(super) fn address_directory() -> Option<PathBuf> {
    let directory = std::env::var_os(DIRECTORY_VARIABLE)?;
    (!directory.is_empty()).then(|| directory.into())
}

/// Loads the peers' last addresses from `directory`, and saves them there from now on. Nothing is
/// written unless a peer has a host name. Failures are only logged.
pub fn remember_addresses_in(directory: &Path) {
    FILES.add(directory);
    for (authority, name) in lock(&NAMES).iter() {
        name.seed(FILES.addresses(authority));
    }
}

/// Whether `uri` has a host name, as opposed to an IP address.
pub(super) fn is_named(uri: &Uri) -> bool {
    authority(uri).parse::<SocketAddr>().is_err()
}

/// Starts to look a peer up before it is needed, when DNS may be gone.
pub(super) fn track(uri: &Uri) {
    if is_named(uri) {
        // `connect` tries again, and reports the error.
        let _ = find_or_start(authority(uri));
    }
}

pub(super) async fn connect(uri: &Uri) -> io::Result<PeerStream> {
    let authority = authority(uri);
    match authority.parse::<SocketAddr>() {
        Ok(address) => PeerStream::new(TcpStream::connect(address).await?, None),
        Err(_) => find_or_start(authority)?.connect().await,
    }
}

fn authority(uri: &Uri) -> String {
    let port = uri.port_u16().unwrap_or(PORT_DEFAULT);
    format!("{}:{port}", uri.host().unwrap_or_default())
}

fn find_or_start(authority: String) -> io::Result<Name> {
    let mut names = lock(&NAMES);
    let position = names.iter().position(|(known, _)| *known == authority);
    let name = match position.and_then(|position| names.remove(position)) {
        Some((_, name)) => name,
        None => Name::start(authority.clone(), look_up)?,
    };
    name.seed(FILES.addresses(&authority));
    names.push_front((authority, name.clone()));
    names.truncate(NAMES_MAX);
    Ok(name)
}

fn look_up(authority: &str) -> io::Result<Vec<SocketAddr>> {
    /// Most addresses of one name.
    const ADDRESSES_MAX: usize = 32;
    let found: Vec<_> = authority.to_socket_addrs()?.take(ADDRESSES_MAX).collect();
    if found.is_empty() {
        return Err(io::Error::other("the name has no address"));
    }
    FILES.record(authority, &found);
    Ok(found)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! HTTP client for requests that carry a credential, such as those to Vault.
//!
//! Invariants:
//! - Proxies and automatic redirects are disabled, so the caller decides where a token goes.
//! - TLS trusts only the configured CAs.
//! - Responses are bounded in size and time.

use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, Response, Result};

/// A client that believes these authorities, and no others.
pub fn client(authorities: Vec<Certificate>, timeout: Duration) -> Result<Client> {
    ashlar_platform::unstable::install_crypto_provider();
    Client::builder()
        .timeout(timeout)
        .no_proxy()
        .redirect(Policy::none())
        .tls_certs_only(authorities)
        .build()
}

/// The body of an answer; `None` if it is longer than it may be.
pub async fn body(response: &mut Response, bytes_max: usize) -> Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if bytes.len() + chunk.len() > bytes_max {
            return Ok(None);
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(Some(bytes))
}

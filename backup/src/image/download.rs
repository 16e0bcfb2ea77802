//! The download of an image over HTTP or HTTPS.
//!
//! Invariant: errors show neither the credentials nor the query of a URL.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use ashlar_platform::input::url::redact;
use bytes::Bytes;
use reqwest::header::{CONTENT_TYPE, TRANSFER_ENCODING};
use reqwest::{Client, StatusCode, Version};

use super::stream::Stream;
use crate::failure::{Failure, FailureKind as Kind, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for the response, and for each part of its body.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Download {
    pub body: Stream,
    pub length: Option<u64>,
    /// Whether a broken connection differs from the end of the body (RFC 9112, section 6.3).
    pub is_delimited: bool,
    /// The server declares a web page or a JSON document.
    pub is_document: bool,
}

pub(super) fn is_url(location: &str) -> bool {
    let scheme = location.split_once("://").map(|(scheme, _)| scheme);
    scheme.is_some_and(|s| s.eq_ignore_ascii_case("http") || s.eq_ignore_ascii_case("https"))
}

/// Sends the request, and follows redirects, but not from HTTPS to HTTP.
pub(super) async fn start(url: &str) -> Result<Download> {
    let failed = |kind: Kind, cause: String| {
        Failure::new(kind, format!("cannot download {}: {cause}", redact(url)))
    };
    let parsed = url::Url::parse(url).map_err(|error| failed(Kind::Usage, error.to_string()))?;
    ashlar_platform::unstable::install_crypto_provider();
    let client = Client::builder()
        .user_agent(concat!("ashlar/", env!("CARGO_PKG_VERSION")))
        .https_only(parsed.scheme() == "https")
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .build()
        .map_err(|error| failed(Kind::Other, describe(error)))?;
    let sent = client.get(parsed).send().await;
    let mut response = sent.map_err(|error| failed(Kind::Unavailable, describe(error)))?;
    let status = response.status();
    if status != StatusCode::OK {
        let kind = match status {
            StatusCode::NOT_FOUND | StatusCode::GONE => Kind::NotFound,
            _ if status.is_server_error() => Kind::Unavailable,
            _ => Kind::Other,
        };
        return Err(failed(kind, format!("the server responded with {status}")));
    }
    let length = response.content_length();
    let coding = response.headers().get(TRANSFER_ENCODING);
    let is_delimited = length.is_some()
        || response.version() >= Version::HTTP_2
        || coding.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"chunked"));
    let kind = response.headers().get(CONTENT_TYPE);
    let kind = kind.and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let is_document = kind.starts_with("text/html") || kind.starts_with("application/json");
    let (sender, body) = Stream::channel();
    tokio::spawn(async move {
        let last = loop {
            match response.chunk().await {
                Ok(Some(chunk)) if chunk.is_empty() => {}
                Ok(Some(chunk)) => {
                    if sender.send(Ok(chunk)).await.is_err() {
                        return;
                    }
                }
                Ok(None) => break Ok(Bytes::new()),
                Err(error) => {
                    let message = format!("the download is incomplete: {}", describe(error));
                    break Err(io::Error::other(message));
                }
            }
        };
        let _ = sender.send(last).await;
    });
    Ok(Download {
        body,
        length,
        is_delimited,
        is_document,
    })
}

/// The error with its causes.
fn describe(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

//! The S3 client, configured by the `AWS_*` environment variables.
//!
//! Invariants:
//! - Values are validated first, because the client panics on an invalid URL or header.
//! - An error names the variable, never its value.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_platform::input::file;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, ObjectStore};
use tonic::transport::Uri;
use url::Url;

use super::bucket::Bucket;
use super::storage::wrong;
use crate::error::{BackupError, Result};

/// In order of precedence.
const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// Opens `s3://BUCKET/PREFIX`. No request is sent.
pub(super) fn open(url: &Url) -> Result<Arc<dyn ObjectStore>> {
    let wrong = |reason: String| wrong(url.as_str(), reason);
    let bucket = url.host_str().filter(|bucket| !bucket.is_empty());
    let bucket = bucket.ok_or_else(|| wrong("the bucket name is missing".into()))?;
    if !is_host_name(bucket) {
        return Err(wrong("the bucket name has invalid characters".into()));
    }
    let prefix = Path::from_url_path(url.path()).map_err(|e| wrong(e.to_string()))?;
    ashlar_platform::unstable::install_crypto_provider();
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let store = Bucket::new(configure(variables)?.with_bucket_name(bucket));
    let store = store.map_err(|e| wrong(e.to_string()))?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}

/// Values are trimmed, since a Secret made from a file ends with a newline. Empty ones are unset.
fn configure(variables: impl Iterator<Item = (String, String)>) -> Result<AmazonS3Builder> {
    let is_padding = |c: char| c.is_whitespace() || c == '\u{feff}';
    let mut variables: BTreeMap<String, String> = variables
        .map(|(name, value)| (name, value.trim_matches(is_padding).to_owned()))
        .filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty())
        .collect();
    let endpoints = ENDPOINT_VARIABLES.map(|name| variables.remove_entry(name));
    let endpoint = endpoints.into_iter().flatten().next();
    let is_plain = endpoint.as_ref().map(|(_, url)| url.starts_with("http://"));
    let bundle = variables.remove("AWS_CA_BUNDLE");
    let authorities = bundle
        .map(|path| read_authorities(&path))
        .unwrap_or_default();
    let options =
        (authorities.into_iter()).fold(ClientOptions::new(), ClientOptions::with_root_certificate);
    let mut builder = AmazonS3Builder::new().with_client_options(options.with_timeout_disabled());
    for (name, value) in variables.into_iter().chain(endpoint) {
        let Ok(key) = name.to_ascii_lowercase().parse() else {
            continue;
        };
        if let Some(reason) = problem(key, &value) {
            return Err(BackupError::Variable { name, reason });
        }
        builder = builder.with_config(key, value);
    }
    Ok(match is_plain {
        Some(is_plain) => builder.with_allow_http(is_plain),
        None => builder,
    })
}

/// CAs to trust besides the system's. A bad file is no error, because the system's may suffice.
fn read_authorities(path: &str) -> Vec<Certificate> {
    let pem = file::read_config_text(path.as_ref()).map_err(|error| error.to_string());
    let parsed = pem.and_then(|pem| match Certificate::from_pem_bundle(pem.as_bytes()) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err("expected PEM certificates".to_owned()),
    });
    parsed.unwrap_or_else(|error| {
        tracing::warn!(error, "ignoring AWS_CA_BUNDLE");
        Vec::new()
    })
}

fn problem(key: Key, value: &str) -> Option<&'static str> {
    let (is_valid, reason) = match key {
        Key::Endpoint
        | Key::S3Endpoint
        | Key::StsEndpoint
        | Key::MetadataEndpoint
        | Key::ContainerCredentialsFullUri => (
            is_http_url(value),
            "expected a URL that starts with https:// or http://",
        ),
        // Some S3 servers have regions such as `zonegroup:placement`.
        Key::Region | Key::DefaultRegion => (
            value.split(':').all(is_host_name),
            "expected a region name such as eu-west-1",
        ),
        Key::AccessKeyId | Key::SecretAccessKey | Key::Token => (
            !value.contains(char::is_control),
            "it contains a line break or another control character",
        ),
        _ => return None,
    };
    (!is_valid).then_some(reason)
}

/// The client parses a URL with both parsers.
fn is_http_url(text: &str) -> bool {
    let is_http = |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https"));
    Url::parse(text).is_ok() && text.parse().is_ok_and(is_http)
}

/// Buckets and regions can become part of a host name.
fn is_host_name(text: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn builder(variables: &[(&str, &str)]) -> Result<AmazonS3Builder> {
        configure(variables.iter().map(|(n, v)| ((*n).into(), (*v).into())))
    }

    #[test]
    fn values_are_trimmed_and_empty_ones_ignored() {
        let builder = builder(&[
            ("AWS_ACCESS_KEY_ID", "key\r\n"),
            ("AWS_SESSION_TOKEN", "\n"),
            ("AWS_ENDPOINT_URL_S3", ""),
            ("AWS_ENDPOINT_URL", " https://s3.example.net\n"),
            ("AWS_ENDPOINT", "overridden"),
        ])
        .unwrap();
        let value = |key| builder.get_config_value(&key);
        assert_eq!(value(Key::AccessKeyId).unwrap(), "key");
        assert_eq!(value(Key::Token), None);
        assert_eq!(value(Key::Endpoint).unwrap(), "https://s3.example.net");
    }

    #[test]
    fn an_error_names_the_variable_but_not_the_value() {
        for (name, value) in [
            ("AWS_ENDPOINT_URL", "secret.example.net"),
            ("AWS_ENDPOINT_URL", "secret:9000"),
            ("AWS_ENDPOINT_URL_S3", "https://secret/a b"),
            ("AWS_REGION", "secret region"),
            ("AWS_ACCESS_KEY_ID", "secret\nkey"),
        ] {
            let error = builder(&[(name, value)]).unwrap_err().to_string();
            assert!(error.contains(name) && !error.contains("secret"), "{error}");
        }
    }
}

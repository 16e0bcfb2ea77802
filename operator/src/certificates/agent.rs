//! `ashlar-operator certificate`: keeps a node's certificate in a host directory.
//!
//! Invariants:
//! - A valid certificate is used as it is, so a node boots without the operator.
//! - A renewal keeps the key, so the files match at every moment. Pods that share the directory
//!   agree on the key under a lock.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail};
use ashlar_kube::Client;
use ashlar_kube::objects::name_of;
use ashlar_platform::fs::{create_private_dir, replace};
use ashlar_platform::identity::authority::key_pair;
use ashlar_platform::identity::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, Tls};
use clap::Args;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use rcgen::{CertificateParams, KeyPair};
use serde_json::json;
use tokio::time::sleep;

use super::signer::LABEL;

/// A certificate is renewed after this part of its lifetime, and so outlasts a long outage.
const RENEW_AFTER_PART: u32 = 7;
const CHECK_PAUSE: Duration = Duration::from_secs(60);
const ERROR_PAUSE: Duration = Duration::from_secs(5);
/// Pauses between reads of an unanswered request.
const POLL_MIN: Duration = Duration::from_millis(250);
const POLL_MAX: Duration = Duration::from_secs(4);
const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----\n";

#[derive(Args, Debug)]
pub struct Arguments {
    /// Keep ca.crt, tls.crt and tls.key in this directory.
    #[arg(long, value_name = "DIR")]
    directory: PathBuf,
    /// Address the requests to this signer.
    #[arg(long, value_name = "NAME")]
    signer: String,
    /// Expect a certificate for this node.
    #[arg(long, value_name = "NAME")]
    node: String,
    /// Exit as soon as the directory has a valid certificate.
    #[arg(long)]
    once: bool,
}

pub async fn run(api: &Client, options: &Arguments) -> anyhow::Result<()> {
    // The first renewal is unconditional: a new installation has another CA.
    let mut is_renewed = false;
    loop {
        let times = validity(options);
        if options.once && times.is_some() {
            return Ok(());
        }
        if is_renewed && times.is_some_and(|(age, lifetime)| age < lifetime / RENEW_AFTER_PART) {
            sleep(CHECK_PAUSE).await;
            continue;
        }
        match renew(api, options).await {
            Ok(()) if options.once => return Ok(()),
            Ok(()) => {
                is_renewed = true;
                sleep(CHECK_PAUSE).await;
            }
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot get this node's certificate; retrying"
                );
                sleep(ERROR_PAUSE).await;
            }
        }
    }
}

/// The age of the certificate's file and the certificate's lifetime, if it is usable.
fn validity(options: &Arguments) -> Option<(Duration, Duration)> {
    let written = options
        .directory
        .join(CERTIFICATE_FILE)
        .metadata()
        .ok()?
        .modified()
        .ok()?;
    let quiet = tracing::subscriber::NoSubscriber::default();
    let tls = tracing::subscriber::with_default(quiet, || Tls::open(&options.directory)).ok()?;
    let own = tls.credentials();
    let lifetime = own.validity.until.duration_since(written).ok()?;
    let is_valid = own.identity.name == options.node && SystemTime::now() < own.validity.until;
    is_valid.then(|| (written.elapsed().unwrap_or_default(), lifetime))
}

async fn renew(api: &Client, options: &Arguments) -> anyhow::Result<()> {
    let directory = &options.directory;
    let key = key(directory)
        .with_context(|| format!("cannot create a key in {}", directory.display()))?;
    let request = CertificateParams::default()
        .serialize_request(&key)?
        .pem()?;
    let requests = api.all::<CertificateSigningRequest>();
    let request = json!({
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "CertificateSigningRequest",
        "metadata": { "generateName": "ashlar-", "labels": { LABEL: "true" } },
        "spec": {
            "request": ByteString(request.into_bytes()),
            "signerName": options.signer,
            "usages": ["digital signature", "client auth", "server auth"],
        },
    });
    let created = requests
        .create(&request)
        .await
        .context("cannot create the request")?;
    let name = name_of(&created);
    tracing::info!(
        request = name,
        "waiting for the operator to sign this node's certificate"
    );
    let mut pause = POLL_MIN;
    let issued = loop {
        sleep(pause).await;
        pause = POLL_MAX.min(pause * 2);
        let status = requests
            .get(name)
            .await?
            .context("the request was deleted")?
            .status;
        let status = status.unwrap_or_default();
        if let Some(certificates) = status.certificate {
            break String::from_utf8(certificates.0)?;
        }
        if let Some(refusal) = status
            .conditions
            .iter()
            .flatten()
            .find(|c| c.type_ != "Approved")
        {
            bail!(
                "the request was refused: {}",
                refusal.message.as_deref().unwrap_or_default()
            );
        }
    };
    let (own, bundle) = issued
        .split_once(END_OF_CERTIFICATE)
        .context("the response has no certificate")?;
    replace(&directory.join(CA_FILE), bundle.as_bytes(), 0o644)?;
    let own = format!("{own}{END_OF_CERTIFICATE}");
    replace(&directory.join(CERTIFICATE_FILE), own.as_bytes(), 0o644)?;
    tracing::info!("renewed this node's certificate");
    Ok(())
}

/// The directory's key, or a new one if it has none that is usable.
fn key(directory: &Path) -> anyhow::Result<KeyPair> {
    create_private_dir(directory)?;
    let lock = File::open(directory)?;
    lock.lock()?;
    let path = directory.join(KEY_FILE);
    if let Some(key) = std::fs::read_to_string(&path)
        .ok()
        .and_then(|pem| key_pair(&pem).ok())
    {
        return Ok(key);
    }
    let key = KeyPair::generate()?;
    replace(&path, key.serialize_pem().as_bytes(), 0o600)?;
    Ok(key)
}

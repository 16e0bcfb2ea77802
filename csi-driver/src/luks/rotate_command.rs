//! `csi-driver rotate-key`: key rotation for encrypted volumes in use on this node.
//!
//! Invariant: the Secret is read from standard input, so it appears in no argument or file.

use std::collections::HashMap;
use std::io::Read as _;
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use ashlar_platform::terminal;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::node::AttachmentState;
use base64::Engine as _;
use clap::Parser;
use serde::Deserialize;

use crate::clients::node_attach::Attacher;
use crate::luks::{self, Keys, Rotated, Secrets, mapper};
use crate::mounter;
use crate::params::volume_id;

/// Its name on the command line.
pub const COMMAND: &str = "rotate-key";
/// Largest secret of Kubernetes, with room for base64 and metadata.
const INPUT_BYTES_MAX: u64 = 4 << 20;

/// Rotate the keys of encrypted volumes that are in use on this node.
///
/// Reads the StorageClass's Secret from standard input, in the format of
/// `kubectl get secret NAME -o json`. Its current key source replaces all previous keys. Pods are
/// not interrupted, and data is not re-encrypted.
#[derive(Parser, Debug)]
#[command(name = "csi-driver rotate-key", version)]
pub struct Arguments {
    /// Select volumes by CSI handle
    /// (`kubectl get pv -o custom-columns=NAME:.metadata.name,HANDLE:.spec.csi.volumeHandle`).
    #[arg(required = true)]
    volumes: Vec<String>,
    /// Connect to the node's nbd-client at this socket.
    #[arg(long, value_name = "PATH", default_value = "/run/ashlar/nbd.sock")]
    nbd_socket: PathBuf,
}

/// The secret, as Kubernetes has it.
#[derive(Deserialize)]
struct Secret {
    #[serde(default)]
    data: HashMap<String, String>,
}

pub(crate) fn read(input: impl std::io::Read) -> anyhow::Result<Keys> {
    let mut text = zeroize::Zeroizing::new(Vec::new());
    input
        .take(INPUT_BYTES_MAX)
        .read_to_end(&mut text)
        .context("cannot read the Secret")?;
    // What serde says of a value that it does not take may be part of the secret.
    let Ok(secret) = serde_json::from_slice::<Secret>(&text) else {
        bail!("the input is not a Secret in the format of `kubectl get secret NAME -o json`");
    };
    let mut values = Vec::new();
    for (key, value) in secret.data {
        let Ok(bytes) = base64::engine::general_purpose::STANDARD.decode(&value) else {
            bail!("data.{key} of the secret is not base64");
        };
        values.push((key, bytes));
    }
    Ok(Keys::parse(&Secrets::of_bytes(values.into_iter())?)?)
}

async fn rotate(attacher: &Attacher, id: VolumeId, keys: &Keys) -> anyhow::Result<Rotated> {
    let Some(attachment) = attacher.find(id).await? else {
        bail!(
            "the volume is not in use on this node; find its node with `kubectl get \
             volumeattachments`"
        );
    };
    if attachment.state() == AttachmentState::Fenced || attachment.read_only {
        bail!("the volume is not writable on this node");
    }
    let device = PathBuf::from(attachment.device);
    let number = mounter::device_number(&device)?;
    if mapper::over(attacher.device_id(id)?, number)?.is_none() {
        bail!("the volume is not encrypted, or not staged");
    }
    Ok(luks::rotate_alone(&device, keys).await?)
}

/// Changes the keys of all volumes, and says what became of each.
///
/// # Errors
/// No secret; a volume that keeps its key.
pub async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let keys = read(std::io::stdin())?;
    let attacher = Attacher::new(&arguments.nbd_socket).context("--nbd-socket")?;
    let mut failed = 0_usize;
    for volume in &arguments.volumes {
        let rotated = match volume_id::parse(volume) {
            Some(id) => rotate(&attacher, id, &keys).await,
            None => Err(anyhow::anyhow!("invalid volume handle")),
        };
        match rotated {
            Ok(Rotated::Changed) => terminal::print(&format!("{volume}: has a new key"))?,
            Ok(Rotated::AsItWas) => {
                terminal::print(&format!("{volume}: has the secret's passphrase already"))?
            }
            Err(error) => {
                failed += 1;
                eprintln!("{volume}: {error:#}");
            }
        }
    }
    match failed {
        0 => Ok(()),
        _ => bail!(
            "{failed} of {} volumes may still have their previous key",
            arguments.volumes.len()
        ),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_read_as_kubectl_prints_it_and_never_shown() {
        let secret = r#"{"apiVersion":"v1","kind":"Secret","data":{"passphrase":"aHVudGVyMmh1bnRlcjI="},"type":"Opaque"}"#;
        read(secret.as_bytes()).unwrap();
        for wrong in [
            "hunter2",
            r#"{"data":"hunter2"}"#,
            r#"{"data":{"passphrase":"hunter2!"}}"#,
            r#"{"data":{"password":"aHVudGVyMg=="}}"#,
            "{}",
        ] {
            let text = format!("{:#}", read(wrong.as_bytes()).unwrap_err());
            assert!(!text.contains("hunter2"), "{text}");
        }
    }
}

//! What cryptsetup is asked to do.
//!
//! Invariants: cipher, sector size and key derivation are spelled out, whatever the image's cryptsetup prefers; keys are its standard
//! input; "the key does not fit" is an answer, everything else that fails is an error with what it printed.

use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use super::header::{Header, Token};
use super::kdf_queue::KdfQueue;
use super::secret::Secret;
use crate::error::{Error, Result};
use crate::mounter::{Finished, run_with};

const PROGRAM: &str = "cryptsetup";
/// Only ends a hang. A call may derive two argon2id keys on an overloaded node, or queue behind the
/// unlocks of all other volumes ([`QUEUE`]).
const LIMIT: Duration = Duration::from_secs(300);
/// Where the data of a volume begin.
pub const HEADER_BYTES: u64 = crate::params::storage_class::LUKS_HEADER_BYTES;

/// How a key slot's key is derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kdf {
    /// From a random key: nothing can be guessed, so no work is needed.
    Cheap,
    /// From what a person thought of: 64 MiB for each guess.
    Costly,
}

impl Kdf {
    const fn arguments(self) -> &'static [&'static str] {
        match self {
            Self::Cheap => &["--pbkdf=pbkdf2", "--pbkdf-force-iterations=1000"],
            Self::Costly => &[
                "--pbkdf=argon2id",
                "--pbkdf-memory=65536",
                "--pbkdf-parallel=1",
                "--pbkdf-force-iterations=4",
            ],
        }
    }
}

/// Many pods may start at once on a node, and each derivation takes 64 MiB. The directory is that of
/// cryptsetup's own locks.
static QUEUE: LazyLock<KdfQueue> = LazyLock::new(|| KdfQueue::new("/run/cryptsetup".into()));
/// Also waits for the unlocks of programs that do not use [`QUEUE`]. Its lock needs root, as does a mapper.
const ONE_AT_A_TIME: &str = "--serialize-memory-hard-pbkdf";

/// What it says with its exit code.
const WRONG_KEY: i32 = 2;
const GONE: i32 = 4;
const IN_USE: i32 = 5;

async fn call(arguments: &[&str], input: Option<&[u8]>) -> Result<Finished> {
    Ok(run_with(PROGRAM, arguments, input, LIMIT).await?)
}

/// Every call with a key comes here. `kdf` is the costliest derivation that it may run: calls that
/// try any slot must assume a passphrase.
async fn derive(arguments: &[&str], key: &Secret, kdf: Kdf) -> Result<Finished> {
    match kdf {
        Kdf::Cheap => call(arguments, Some(key.bytes())).await,
        Kdf::Costly => {
            QUEUE
                .run(PROGRAM, arguments, Some(key.bytes()), LIMIT)
                .await
        }
    }
}

async fn must(arguments: &[&str], input: Option<&[u8]>) -> Result<Finished> {
    succeeded(call(arguments, input).await?)
}

fn succeeded(finished: Finished) -> Result<Finished> {
    match finished.code {
        Some(0) => Ok(finished),
        _ => Err(finished.failure(PROGRAM).into()),
    }
}

/// Whether a key fitted.
fn fitted(finished: &Finished) -> Result<bool> {
    match finished.code {
        Some(0) => Ok(true),
        Some(WRONG_KEY) => Ok(false),
        _ => Err(finished.failure(PROGRAM).into()),
    }
}

/// Makes a header with one key slot.
pub(super) async fn format(device: &Path, slot: u32, key: &Secret, kdf: Kdf) -> Result<()> {
    let (device, slot) = (device.to_string_lossy(), slot.to_string());
    let offset = (HEADER_BYTES / 512).to_string();
    let mut arguments = vec![
        "luksFormat",
        "--batch-mode",
        "--type=luks2",
        "--cipher=aes-xts-plain64",
        "--key-size=512",
        "--hash=sha256",
        "--sector-size=4096",
        "--luks2-metadata-size=16k",
        "--offset",
        &offset,
        "--key-slot",
        &slot,
        "--key-file=-",
    ];
    arguments.extend(kdf.arguments());
    arguments.push(&device);
    succeeded(derive(&arguments, key, kdf).await?)?;
    Ok(())
}

/// The header of a device that has one.
pub(super) async fn header(device: &Path) -> Result<Header> {
    let text = device.to_string_lossy();
    let dumped = must(&["luksDump", "--dump-json-metadata", &text], None).await?;
    Header::parse(&dumped.stdout)
        .map_err(|why| Error::Precondition(format!("unsupported LUKS header on {text}: {why}")))
}

/// Whether a key opens a slot.
pub(super) async fn fits(device: &Path, slot: u32, key: &Secret) -> Result<bool> {
    let (device, slot) = (device.to_string_lossy(), slot.to_string());
    let arguments = [
        "open",
        "--test-passphrase",
        "--type=luks2",
        "--key-slot",
        &slot,
        "--key-file=-",
        &device,
    ];
    fitted(&derive(&arguments, key, Kdf::Costly).await?)
}

/// Makes the mapper; false: the key does not open the slot.
pub(super) async fn open(
    device: &Path,
    slot: u32,
    key: &Secret,
    kdf: Kdf,
    activation: &super::Activation,
) -> Result<bool> {
    let (device, slot) = (device.to_string_lossy(), slot.to_string());
    let mut arguments = vec![
        "open",
        "--type=luks2",
        ONE_AT_A_TIME,
        // The kernel keeps the key in the mapper itself, so that growing it needs no key.
        "--disable-keyring",
        "--key-slot",
        &slot,
        "--key-file=-",
    ];
    if activation.read_only {
        arguments.push("--readonly");
    }
    if activation.discard {
        arguments.push("--allow-discards");
    }
    arguments.extend([&*device, &activation.name]);
    fitted(&derive(&arguments, key, kdf).await?)
}

/// Makes a mapper as large as its device.
pub async fn resize(name: &str) -> Result<()> {
    must(&["resize", name], None).await?;
    Ok(())
}

/// Takes a mapper away, if there is one.
pub async fn close(name: &str) -> Result<()> {
    let finished = call(&["close", name], None).await?;
    match finished.code {
        Some(0 | GONE) => Ok(()),
        Some(IN_USE) => Err(Error::Precondition(format!(
            "the encrypted device {name} is still in use; stop the processes that use it \
             (`fuser -vm /dev/mapper/{name}` on the node)"
        ))),
        _ => Err(finished.failure(PROGRAM).into()),
    }
}

/// Has the kernel take a mapper away as soon as nobody has it open, and the volume's key with it; there need not be one.
pub async fn close_after_use(name: &str) -> Result<()> {
    let finished = call(&["close", "--deferred", name], None).await?;
    match finished.code {
        Some(0 | GONE) => Ok(()),
        _ => Err(finished.failure(PROGRAM).into()),
    }
}

/// Adds a key slot; `old` opens the volume.
pub(super) async fn add_slot(
    device: &Path,
    slot: u32,
    old: &Secret,
    new: &Secret,
    kdf: Kdf,
) -> Result<()> {
    let (device, slot) = (device.to_string_lossy(), slot.to_string());
    let lengths = [old.bytes().len().to_string(), new.bytes().len().to_string()];
    let mut arguments = vec![
        "luksAddKey",
        "--batch-mode",
        "--key-slot",
        &slot,
        "--key-file=-",
        "--keyfile-size",
        &lengths[0],
        "--new-keyfile-size",
        &lengths[1],
    ];
    arguments.extend(kdf.arguments());
    // The new key follows the old one on its standard input.
    arguments.extend([&*device, "-"]);
    succeeded(derive(&arguments, &old.and(new), Kdf::Costly).await?)?;
    Ok(())
}

/// Removes a key slot, whose key is then worth nothing. The caller has seen another slot open the volume: cryptsetup removes the last
/// one, too, and with it the volume's data.
pub(super) async fn remove_slot(device: &Path, slot: u32, remaining: &Secret) -> Result<()> {
    let (device, slot) = (device.to_string_lossy(), slot.to_string());
    let arguments = [
        "luksKillSlot",
        "--batch-mode",
        "--key-file=-",
        &device,
        &slot,
    ];
    succeeded(derive(&arguments, remaining, Kdf::Costly).await?)?;
    Ok(())
}

/// Writes a token.
pub(super) async fn add_token(device: &Path, id: u32, token: &Token) -> Result<()> {
    let (device, id) = (device.to_string_lossy(), id.to_string());
    let text =
        serde_json::to_vec(token).map_err(|_| Error::Internal("cannot serialize a LUKS token"))?;
    let arguments = [
        "token",
        "import",
        "--token-id",
        &id,
        "--json-file=-",
        &device,
    ];
    must(&arguments, Some(&text)).await?;
    Ok(())
}

/// Removes a token.
pub(super) async fn remove_token(device: &Path, id: u32) -> Result<()> {
    let (device, id) = (device.to_string_lossy(), id.to_string());
    must(&["token", "remove", "--token-id", &id, &device], None).await?;
    Ok(())
}

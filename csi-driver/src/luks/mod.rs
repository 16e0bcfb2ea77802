//! Encrypted volumes: LUKS2 (by cryptsetup) between a volume's device and its file system.
//!
//! Invariants:
//! - Keys go to cryptsetup over its standard input, never in arguments, files, the environment, logs or errors.
//! - What a header says is checked before it is used ([`Header`]): who can write to the disks must not talk a node into no encryption.
//! - A key slot is removed only after another one was seen to open the volume.
//! - Nothing here decides whether a device may be formatted: that is `node/encrypt.rs`.
//!
//! The wrapped key of a volume is a token in its LUKS2 header, not in metadata. It so goes wherever the header goes whose slot it opens
//! (snapshots, clones, restored backups, a rebuilt cluster), changes in one place with the slots, and metadata and their backups know
//! nothing of keys. Who loses the header has lost the volume's key with it, wherever the wrapped one is.

mod cryptsetup;
mod header;
mod kdf_queue;
mod keys;
pub mod mapper;
mod renewal;
mod rotate;
pub mod rotate_command;
mod secret;
mod unlock;
mod vault;

use std::path::Path;

pub use cryptsetup::{HEADER_BYTES, close, close_after_use, resize};
pub use header::Header;
pub use keys::Keys;
pub(crate) use renewal::RENEWALS;
pub use rotate::{Rotated, rotate, rotate_alone};
pub use secret::{Secret, Secrets};
pub use unlock::{Activation, Unlocked, activate};

use crate::error::Result;
use header::Token;

/// Makes an empty header, with a new key for the volume. Whatever the device held is lost.
pub async fn format(device: &Path, keys: &Keys) -> Result<()> {
    /// The first slot.
    const SLOT: u32 = 0;
    // First of all, so that nothing is written if the KMS refuses.
    let drawn = keys.draw().await?;
    cryptsetup::format(device, SLOT, &drawn.secret, drawn.kdf).await?;
    cryptsetup::add_token(device, 0, &Token::new(SLOT, drawn.lock)).await
}

#[cfg(test)]
mod tests;

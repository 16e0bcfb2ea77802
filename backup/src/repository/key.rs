//! Repository keys: key files, passphrase stretching and subkey derivation.
//!
//! Invariants:
//! - Keys are never logged or stored. A repository holds only the salt, the KDF parameters and the
//!   key id.
//! - KDF parameters are untrusted, and are bounded before allocation.
//! - A process stretches one passphrase at a time.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use ashlar_platform::input::file;
use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};

use super::id::parse_hex;
use crate::error::{BackupError, Result};

/// Longest key file.
const FILE_BYTES_MAX: u64 = 4096;
/// Shortest passphrase.
const PASSPHRASE_BYTES_MIN: usize = 12;
/// Bounds of Argon2id's parameters, as read from a repository.
const MEMORY_KIB_MAX: u32 = 1024 * 1024;
const PASSES_MAX: u32 = 32;
/// Argon2id's parameters of a new repository: 64 MiB, 3 passes, one lane.
const MEMORY_KIB: u32 = 64 * 1024;
const PASSES: u32 = 3;

/// Held while Argon2id has its memory, and never during I/O.
static STRETCHING: Mutex<()> = Mutex::new(());

/// What a key file holds.
#[derive(Clone)]
pub enum Secret {
    /// 32 random bytes.
    Raw([u8; 32]),
    /// Words that a person chose.
    Passphrase(Vec<u8>),
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Secret {
    /// Reads a key file: 32 bytes, 64 hexadecimal digits, or else a passphrase (its last line end does not belong to it).
    ///
    /// # Errors
    /// The file cannot be read, is longer than 4 KiB, or holds a passphrase of fewer than 12 bytes.
    pub fn read(path: &Path) -> Result<Self> {
        let wrong = |reason: String| BackupError::KeyFile {
            path: path.to_owned(),
            reason,
        };
        let content = file::read(path, FILE_BYTES_MAX).map_err(|e| wrong(e.to_string()))?;
        if path
            .metadata()
            .is_ok_and(|file| file.is_file() && file.mode() & 0o004 != 0)
        {
            tracing::warn!(
                "every user can read the key file {0}; run `chmod o-r {0}`",
                path.display()
            );
        }
        Self::parse(&content).map_err(wrong)
    }

    fn parse(content: &[u8]) -> std::result::Result<Self, String> {
        let text = content.strip_suffix(b"\n").unwrap_or(content);
        let text = text.strip_suffix(b"\r").unwrap_or(text);
        let digits = std::str::from_utf8(text).ok();
        // Without its line end: a passphrase is the same with one and without, also if that makes 32 bytes of it.
        let printable = digits.is_some_and(|t| !t.contains(char::is_control));
        if let (Ok(raw), false) = (<[u8; 32]>::try_from(content), printable) {
            return Ok(Self::Raw(raw));
        }
        if let Some(raw) = digits.and_then(|t| parse_hex(&t.to_ascii_lowercase())) {
            return Ok(Self::Raw(raw));
        }
        if text.len() < PASSPHRASE_BYTES_MIN {
            return Err(format!(
                "a passphrase needs at least {PASSPHRASE_BYTES_MIN} bytes; or generate a key with `head -c 32 /dev/urandom`"
            ));
        }
        Ok(Self::Passphrase(text.to_vec()))
    }

    /// The raw key, if this is one.
    ///
    /// Release 0.1.0 read hexadecimal digits with white space or in another encoding as a
    /// passphrase. Such a file keeps both meanings, and the repository selects one.
    fn raw(&self) -> Option<[u8; 32]> {
        match self {
            Self::Raw(raw) => Some(*raw),
            Self::Passphrase(bytes) => {
                let text = String::from_utf8(decoded(bytes)).ok()?;
                parse_hex(&text.trim().to_ascii_lowercase())
            }
        }
    }
}

/// How a repository's key is made of the secret.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct KeySpec {
    /// `raw` or `argon2id`.
    pub derivation: String,
    /// 16 bytes, in hexadecimal digits.
    pub salt: String,
    /// Argon2id: memory.
    pub memory_kib: u32,
    /// Argon2id: passes.
    pub passes: u32,
    /// What tells this key from others, and says nothing about it.
    pub key_id: String,
}

/// The keys of an encrypted repository.
#[derive(Clone)]
pub struct Keys {
    /// Of the cipher.
    pub(crate) encryption: [u8; 32],
    /// Of the nonces.
    pub(crate) nonces: [u8; 32],
    /// Of the names of content.
    pub(crate) names: [u8; 32],
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys")
    }
}

impl Keys {
    /// For a new repository.
    ///
    /// # Errors
    /// The stretching failed.
    pub fn create(secret: &Secret) -> Result<(KeySpec, Self)> {
        if let Secret::Passphrase(words) = secret
            && from_latin1(&decoded(words)).is_some()
        {
            tracing::warn!("the passphrase is not in UTF-8 or UTF-16, so keep a copy of its file");
        }
        Self::derive(&secret.raw().map_or_else(|| secret.clone(), Secret::Raw))
    }

    fn derive(secret: &Secret) -> Result<(KeySpec, Self)> {
        let (derivation, memory_kib, passes) = match secret {
            Secret::Raw(_) => ("raw", 0, 0),
            Secret::Passphrase(_) => ("argon2id", MEMORY_KIB, PASSES),
        };
        let mut spec = KeySpec {
            derivation: derivation.to_owned(),
            salt: hex::encode(uuid::Uuid::new_v4().as_bytes()),
            memory_kib,
            passes,
            key_id: String::new(),
        };
        let master = master(&spec, secret)?;
        spec.key_id = key_id(&master);
        Ok((spec, Self::split(&master)))
    }

    /// For a repository that says `spec`.
    ///
    /// # Errors
    /// Another key, or parameters that nobody chose.
    pub fn open(spec: &KeySpec, secret: &Secret) -> Result<Self> {
        let wrong = || BackupError::KeyWrong {
            expected: spec.key_id.clone(),
        };
        let master = match (spec.derivation.as_str(), secret) {
            ("raw", _) => master(spec, &Secret::Raw(secret.raw().ok_or_else(wrong)?))?,
            ("argon2id", Secret::Passphrase(words)) => {
                let mut found = master(spec, secret)?;
                for other in spellings(words) {
                    if key_id(&found) != spec.key_id {
                        found = master(spec, &Secret::Passphrase(other))?;
                    }
                }
                found
            }
            // A passphrase that ends with a tab or blank lines, in a file of 32 bytes.
            ("argon2id", Secret::Raw(bytes)) => {
                return Self::open(spec, &Secret::Passphrase(bytes.to_vec()));
            }
            _ => return Err(wrong()),
        };
        if key_id(&master) != spec.key_id {
            return Err(wrong());
        }
        Ok(Self::split(&master))
    }

    fn split(master: &[u8; 32]) -> Self {
        Self {
            encryption: blake3::derive_key("ashlar backup 1: encryption", master),
            nonces: blake3::derive_key("ashlar backup 1: nonces", master),
            names: blake3::derive_key("ashlar backup 1: names", master),
        }
    }
}

/// The passphrase as an editor may have saved it otherwise: with other trailing white space, with or
/// without a byte order mark, in UTF-16 or Latin-1, or with its accents composed or not. The key id decides among them.
fn spellings(words: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let (text, mut all) = (decoded(words), Vec::new());
    let mut add = |bytes: Vec<u8>| {
        if bytes != words && !all.contains(&bytes) {
            all.push(bytes);
        }
    };
    for plain in [words, &text] {
        for end in ["", " ", "\n", "\r\n", "\t"] {
            add([plain.trim_ascii_end(), end.as_bytes()].concat());
        }
    }
    let text = text.trim_ascii_end();
    if let Some(text) = from_latin1(text).or_else(|| String::from_utf8(text.to_vec()).ok()) {
        let composed = ComposingNormalizerBorrowed::new_nfc().normalize(&text);
        add(composed.as_bytes().to_vec());
        add(DecomposingNormalizerBorrowed::new_nfd()
            .normalize(&text)
            .as_bytes()
            .to_vec());
        if let Ok(latin1) = composed.chars().map(u8::try_from).collect() {
            add(latin1);
        }
        add(format!("\u{feff}{text}").into_bytes());
        for end in ["\r\n", "\n", ""] {
            let units = Vec::from_iter(format!("\u{feff}{text}{end}").encode_utf16());
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                let file = Vec::from_iter(units.iter().copied().flat_map(order));
                add(file.strip_suffix(b"\n").unwrap_or(&file).to_vec());
            }
        }
    }
    all.into_iter()
}

/// Text that is not in UTF-8. Its code page is unknown, and Latin-1 is only the most likely one.
fn from_latin1(bytes: &[u8]) -> Option<String> {
    let is_text = !bytes.iter().any(u8::is_ascii_control);
    (is_text && str::from_utf8(bytes).is_err())
        .then(|| bytes.iter().copied().map(char::from).collect())
}

/// A passphrase in UTF-8, without a byte order mark.
fn decoded(bytes: &[u8]) -> Vec<u8> {
    // In big-endian UTF-16, `Secret::parse` removed half of the final line feed.
    let half = bytes.len() % 2 == 1 && bytes.ends_with(&[0]);
    file::to_utf8(&bytes[..bytes.len() - usize::from(half)])
}

/// The key of the names of content in a repository without encryption.
pub(crate) fn public_names() -> [u8; 32] {
    blake3::derive_key("ashlar backup 1: names without encryption", b"")
}

fn key_id(master: &[u8; 32]) -> String {
    let id = blake3::derive_key("ashlar backup 1: key id", master);
    hex::encode(&id[..8])
}

fn master(spec: &KeySpec, secret: &Secret) -> Result<[u8; 32]> {
    let mismatch =
        |what: &str| BackupError::Mismatch(format!("cannot derive the repository key: {what}"));
    let salt: [u8; 16] = parse_hex(&spec.salt).ok_or_else(|| mismatch("invalid salt"))?;
    match secret {
        // The salt makes each repository's keys its own.
        Secret::Raw(raw) => Ok(*blake3::keyed_hash(raw, &salt).as_bytes()),
        Secret::Passphrase(words) => {
            if spec.memory_kib > MEMORY_KIB_MAX || spec.passes > PASSES_MAX {
                return Err(mismatch("the Argon2id parameters exceed the limits"));
            }
            let parameters = argon2::Params::new(spec.memory_kib, spec.passes, 1, Some(32))
                .map_err(|e| mismatch(&format!("invalid Argon2id parameters: {e}")))?;
            let argon = argon2::Argon2::new(
                argon2::Algorithm::Argon2id,
                argon2::Version::V0x13,
                parameters,
            );
            let mut master = [0; 32];
            let _turn = STRETCHING.lock().unwrap_or_else(PoisonError::into_inner);
            argon
                .hash_password_into(words, &salt, &mut master)
                .map_err(|e| mismatch(&format!("Argon2id failed: {e}")))?;
            Ok(master)
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_typed_passphrase_and_an_editors_file_open_each_others_repository() {
        let words = "Grüße aus Köln, 2027";
        let utf16 = |order: fn(u16) -> [u8; 2]| {
            Vec::from_iter(
                format!("\u{feff}{words}\r\n")
                    .encode_utf16()
                    .flat_map(order),
            )
        };
        let typed = Secret::parse(format!("{words}\n").as_bytes()).unwrap();
        let marked = format!("\u{feff}{words}\r\n").into_bytes();
        let latin1 = b"Gr\xfc\xdfe aus K\xf6ln, 2027\r\n".to_vec();
        let decomposed = "Gru\u{308}ße aus Ko\u{308}ln, 2027".into();
        let [little, big] = [u16::to_le_bytes, u16::to_be_bytes].map(utf16);
        for file in [marked, little, big, latin1, decomposed] {
            let saved = Secret::parse(&file).unwrap();
            for (first, second) in [(&saved, &typed), (&typed, &saved)] {
                let (mut spec, _) = Keys::create(&Secret::Raw([1; 32])).unwrap();
                (spec.derivation, spec.memory_kib, spec.passes) = ("argon2id".into(), 8, 1);
                spec.key_id = key_id(&master(&spec, first).unwrap());
                assert!(Keys::open(&spec, second).is_ok(), "{file:?}");
            }
        }
    }

    #[test]
    fn only_a_passphrase_waits_for_another_derivation() {
        let turn = STRETCHING.lock().unwrap();
        let (mut spec, _) = Keys::create(&Secret::Raw([1; 32])).unwrap();
        (spec.memory_kib, spec.passes) = (8, 1);
        let (sender, done) = std::sync::mpsc::channel();
        let words = Secret::Passphrase(b"correct horse".to_vec());
        std::thread::spawn(move || sender.send(master(&spec, &words).is_ok()));
        assert!(
            done.recv_timeout(std::time::Duration::from_millis(200))
                .is_err()
        );
        drop(turn);
        assert!(done.recv().unwrap());
    }

    #[test]
    fn key_files_are_bytes_digits_or_words() {
        let raw = |c: &[u8]| matches!(Secret::parse(c), Ok(Secret::Raw(_)));
        assert!(raw(&[7; 32]));
        assert!(raw("0123456789abcdefABCDEF0123456789".repeat(2).as_bytes()));
        assert!(raw(format!("{}\n", "a0".repeat(32)).as_bytes()));
        let words = b"thirty-two bytes of a passphrase";
        assert!(!raw(words), "a passphrase of 32 characters is stretched");
        let Ok(Secret::Passphrase(found)) = Secret::parse(b"correct horse battery\r\n") else {
            panic!("a passphrase");
        };
        assert_eq!(found, b"correct horse battery");
        for words in [
            "a passphrase of 31 characters..",
            "32 bytes, of which some are ü..",
        ] {
            for end in ["", "\n", "\r\n"] {
                let found = Secret::parse(format!("{words}{end}").as_bytes());
                assert!(
                    matches!(&found, Ok(Secret::Passphrase(w)) if w == words.as_bytes()),
                    "{words:?}{end:?}"
                );
            }
        }
        assert!(Secret::parse(b"short\n").is_err());
    }

    #[test]
    fn trailing_white_space_on_either_side_opens_the_repository() {
        let secret = |end: &str| {
            Secret::parse(format!("a passphrase of 30 characters.{end}").as_bytes()).unwrap()
        };
        for (created, opened) in [
            ("", " \t\r\n\n"),
            (" \n", "\n"),
            ("\n", "\n\n"),
            ("   ", "   "),
        ] {
            let mut spec = KeySpec {
                derivation: "argon2id".into(),
                salt: "00".repeat(16),
                memory_kib: 8,
                passes: 1,
                key_id: String::new(),
            };
            spec.key_id = key_id(&master(&spec, &secret(created)).unwrap());
            assert!(
                Keys::open(&spec, &secret(opened)).is_ok(),
                "{created:?} {opened:?}"
            );
            assert!(Keys::open(&spec, &secret("x")).is_err());
        }
    }

    #[test]
    fn a_hexadecimal_key_is_the_same_however_it_was_saved() {
        let digits = "a0".repeat(32);
        let utf16 = |unit: fn(u16) -> [u8; 2]| {
            let text = format!("\u{feff}{digits}\r\n");
            text.encode_utf16().flat_map(unit).collect::<Vec<u8>>()
        };
        let clean = Secret::parse(digits.as_bytes()).unwrap();
        for file in [
            format!("{digits} \n").into_bytes(),
            format!("\u{feff} {digits}\n\n").into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            let saved = Secret::parse(&file).unwrap();
            for (creator, reader) in [(&clean, &saved), (&saved, &clean)] {
                let (spec, keys) = Keys::create(creator).unwrap();
                assert_eq!(Keys::open(&spec, reader).unwrap().names, keys.names);
            }
        }
    }

    #[test]
    fn a_repository_that_stretched_a_padded_hexadecimal_key_still_opens() {
        let padded = Secret::parse(format!("{} \n", "a0".repeat(32)).as_bytes()).unwrap();
        let (spec, keys) = Keys::derive(&padded).unwrap();
        assert_eq!(spec.derivation, "argon2id");
        assert_eq!(Keys::open(&spec, &padded).unwrap().names, keys.names);
    }

    #[test]
    fn a_wrong_key_is_told_by_its_id() {
        for (right, wrong) in [
            (Secret::Raw([1; 32]), Secret::Raw([2; 32])),
            (
                Secret::Passphrase(b"a passphrase 1".to_vec()),
                Secret::Passphrase(b"a passphrase 2".to_vec()),
            ),
            (Secret::Raw([1; 32]), Secret::Passphrase(vec![1; 32])),
        ] {
            let (spec, keys) = Keys::create(&right).unwrap();
            assert_eq!(
                Keys::open(&spec, &right).unwrap().encryption,
                keys.encryption
            );
            assert!(matches!(
                Keys::open(&spec, &wrong),
                Err(BackupError::KeyWrong { .. })
            ));
        }
    }

    #[test]
    fn hostile_parameters_are_refused() {
        let secret = Secret::Passphrase(b"a passphrase 1".to_vec());
        let (spec, _) = Keys::create(&secret).unwrap();
        for hostile in [
            KeySpec {
                memory_kib: u32::MAX,
                ..spec.clone()
            },
            KeySpec {
                passes: u32::MAX,
                ..spec.clone()
            },
            KeySpec {
                memory_kib: 0,
                ..spec.clone()
            },
            KeySpec {
                salt: "zz".into(),
                ..spec
            },
        ] {
            assert!(matches!(
                Keys::open(&hostile, &secret),
                Err(BackupError::Mismatch(_))
            ));
        }
    }

    #[test]
    fn nothing_secret_is_shown() {
        let secret = Secret::Raw([1; 32]);
        let (_, keys) = Keys::create(&secret).unwrap();
        assert_eq!(format!("{secret:?} {keys:?}"), "Secret Keys");
    }
}

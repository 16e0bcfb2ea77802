//! What a LUKS2 header says, in the JSON of `cryptsetup luksDump --dump-json-metadata`.
//!
//! Invariant: a header is accepted only with the cipher that this driver formats with, and with a key derivation of bounded memory. A
//! header has no signature: who can write to the disks could put one there that says "no cipher" and that any key opens, and would then
//! read what is written.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::keys::Lock;

const CIPHER: &str = "aes-xts-plain64";
/// Type of our tokens.
const TOKEN_TYPE: &str = "ashlar";
/// As many as LUKS2 has, of slots and of tokens.
const NUMBERS: std::ops::Range<u32> = 0..32;
/// Most memory for one attempt at a slot, in KiB: what cryptsetup takes at most by itself.
const KDF_KIB_MAX: u64 = 1 << 20;

/// A token of ours: how the key of a slot is found. It is written before the slot and removed after it, so there may be one without a
/// slot, but no slot of ours without one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Token {
    r#type: String,
    /// For cryptsetup, which would empty it with the slot; ours is `slot`.
    keyslots: Vec<String>,
    slot: String,
    /// What the key is locked with.
    pub lock: Lock,
}

impl Token {
    pub(super) fn new(slot: u32, lock: Lock) -> Self {
        Self {
            r#type: TOKEN_TYPE.to_owned(),
            keyslots: Vec::new(),
            slot: slot.to_string(),
            lock,
        }
    }

    /// The slot that it is for.
    pub(super) fn slot(&self) -> Option<u32> {
        self.slot.parse().ok()
    }
}

/// A header that may be used.
#[derive(Clone, Debug, Default)]
pub struct Header {
    /// Numbers of the key slots.
    pub(super) slots: BTreeSet<u32>,
    /// The slots with a memory-hard key derivation.
    pub(super) costly_slots: BTreeSet<u32>,
    /// Our tokens.
    pub(super) tokens: BTreeMap<u32, Token>,
    /// Numbers of all tokens.
    token_ids: BTreeSet<u32>,
}

#[derive(Deserialize)]
struct Json {
    keyslots: BTreeMap<u32, Slot>,
    tokens: BTreeMap<u32, serde_json::Value>,
    segments: BTreeMap<u32, Segment>,
}

#[derive(Deserialize)]
struct Slot {
    area: Area,
    kdf: Kdf,
}

#[derive(Deserialize)]
struct Area {
    #[serde(default)]
    encryption: String,
}

#[derive(Deserialize)]
struct Kdf {
    #[serde(default)]
    memory: u64,
}

#[derive(Deserialize)]
struct Segment {
    r#type: String,
    #[serde(default)]
    encryption: String,
}

impl Header {
    /// Reads and checks a header; the error says what is wrong with it.
    pub fn parse(text: &str) -> Result<Self, String> {
        let json: Json =
            serde_json::from_str(text).map_err(|e| format!("it cannot be parsed ({e})"))?;
        if json.segments.is_empty() {
            return Err("it has no data segment".to_owned());
        }
        for segment in json.segments.values() {
            if segment.r#type != "crypt" || segment.encryption != CIPHER {
                return Err(format!(
                    "its data segment is {:?} with the cipher {:?}, not {CIPHER}",
                    segment.r#type, segment.encryption
                ));
            }
        }
        for (number, slot) in &json.keyslots {
            if slot.area.encryption != CIPHER {
                let cipher = &slot.area.encryption;
                return Err(format!(
                    "key slot {number} has the cipher {cipher:?}, not {CIPHER}"
                ));
            }
            if slot.kdf.memory > KDF_KIB_MAX {
                let memory = slot.kdf.memory;
                return Err(format!(
                    "key slot {number} needs {memory} KiB of memory, more than {KDF_KIB_MAX}"
                ));
            }
        }
        let token_ids = json.tokens.keys().copied().collect();
        let ours = |(id, token): (u32, serde_json::Value)| {
            let token: Token = serde_json::from_value(token).ok()?;
            (token.r#type == TOKEN_TYPE).then_some((id, token))
        };
        let costly = json.keyslots.iter().filter(|(_, slot)| slot.kdf.memory > 0);
        Ok(Self {
            costly_slots: costly.map(|(number, _)| *number).collect(),
            slots: json.keyslots.into_keys().collect(),
            tokens: json.tokens.into_iter().filter_map(ours).collect(),
            token_ids,
        })
    }

    /// A number for a new key slot.
    pub(super) fn free_slot(&self) -> Option<u32> {
        // One of a token, too: its slot may be on its way.
        let taken =
            |n: &u32| self.slots.contains(n) || self.tokens.values().any(|t| t.slot() == Some(*n));
        NUMBERS.into_iter().find(|n| !taken(n))
    }

    /// A number for a new token.
    pub(super) fn free_token(&self) -> Option<u32> {
        NUMBERS.into_iter().find(|n| !self.token_ids.contains(n))
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn header(cipher: &str, slot_cipher: &str, memory: u64) -> String {
        format!(
            r#"{{"keyslots":{{"1":{{"type":"luks2","area":{{"encryption":"{slot_cipher}"}},"kdf":{{"type":"argon2id","memory":{memory}}}}}}},
            "tokens":{{"0":{{"type":"other","keyslots":[]}},
                       "2":{{"type":"ashlar","keyslots":[],"slot":"1","lock":{{"source":"passphrase"}}}}}},
            "segments":{{"0":{{"type":"crypt","offset":"4194304","encryption":"{cipher}","sector_size":4096}}}},"digests":{{}},"config":{{}}}}"#
        )
    }

    #[test]
    fn slots_and_tokens_are_read() {
        let header = Header::parse(&header(CIPHER, CIPHER, 65536)).unwrap();
        assert_eq!(header.slots, BTreeSet::from([1]));
        let expected = Token::new(1, Lock::Passphrase {});
        assert_eq!(header.tokens, BTreeMap::from([(2, expected)]));
        assert_eq!(
            (header.free_slot(), header.free_token()),
            (Some(0), Some(1))
        );
    }

    #[test]
    fn a_header_that_would_not_encrypt_is_refused() {
        let null = "cipher_null-ecb";
        for (text, why) in [
            (header(null, CIPHER, 0), null),
            (header(CIPHER, null, 0), null),
            (header(CIPHER, CIPHER, 1 << 22), "KiB of memory"),
            ("{}".to_owned(), "cannot be parsed"),
            (
                r#"{"keyslots":{},"tokens":{},"segments":{}}"#.to_owned(),
                "no data",
            ),
        ] {
            let error = Header::parse(&text).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}

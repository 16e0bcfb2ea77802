//! Content ids: keyed hashes that name segments and pages.
//!
//! Invariant: [`ContentId::NOTHING`] stands for all-zero content, which is not stored.

use std::fmt;

/// Keyed BLAKE3 of the kind and the plain content of an object.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ContentId([u8; Self::BYTES]);

impl ContentId {
    /// Length of an id.
    pub const BYTES: usize = 32;
    /// Zeros, which are not stored.
    pub const NOTHING: Self = Self([0; Self::BYTES]);

    /// From its bytes.
    pub fn new(bytes: [u8; Self::BYTES]) -> Self {
        Self(bytes)
    }

    /// Its bytes.
    pub fn bytes(&self) -> &[u8; Self::BYTES] {
        &self.0
    }

    /// The first 8 bytes, for sets of millions of ids.
    pub(crate) fn prefix(&self) -> u64 {
        u64::from_be_bytes(std::array::from_fn(|index| self.0[index]))
    }

    /// Whether it stands for zeros.
    pub fn is_nothing(&self) -> bool {
        *self == Self::NOTHING
    }

    /// From 64 hexadecimal digits in lower case.
    pub fn parse(text: &str) -> Option<Self> {
        parse_hex(text).map(Self)
    }
}

impl fmt::Display for ContentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for ContentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Parses lower-case hex. Upper case is rejected, so that an object has only one name.
pub(crate) fn parse_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    (!text.contains(char::is_uppercase)).then_some(bytes)
}

//! The expected checksum of an import's source.

use std::io::{self, Read};
use std::str::FromStr;

use ring::digest::{Algorithm, Context, SHA256, SHA512};

/// A digest of the source's bytes, before any decompression. It parses from `sha256:HEX` or
/// `sha512:HEX`.
#[derive(Clone, Debug)]
pub struct Checksum {
    algorithm: &'static Algorithm,
    digest: Vec<u8>,
}

impl FromStr for Checksum {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (algorithm, digits) = match text.split_once(':') {
            Some(("sha256", digits)) => (&SHA256, digits),
            Some(("sha512", digits)) => (&SHA512, digits),
            _ => return Err("expected sha256:HEX or sha512:HEX".into()),
        };
        let length = algorithm.output_len();
        match hex::decode(digits) {
            Ok(digest) if digest.len() == length => Ok(Self { algorithm, digest }),
            _ => Err(format!("expected {} hexadecimal digits", 2 * length)),
        }
    }
}

impl Checksum {
    /// Wraps a reader, which then fails at its end unless its bytes match.
    pub(super) fn guard<R: Read>(self, inner: R) -> Guarded<R> {
        Guarded {
            inner,
            context: Context::new(self.algorithm),
            expected: self.digest,
        }
    }
}

pub(super) struct Guarded<R> {
    inner: R,
    context: Context,
    expected: Vec<u8>,
}

impl<R: Read> Read for Guarded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.context.update(&buffer[..count]);
        if count == 0 && !buffer.is_empty() {
            let found = self.context.clone().finish();
            if found.as_ref() != self.expected {
                return Err(io::Error::other(format!(
                    "checksum mismatch: expected {}, found {}",
                    hex::encode(&self.expected),
                    hex::encode(found)
                )));
            }
        }
        Ok(count)
    }
}

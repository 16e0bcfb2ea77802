//! A gzip file: its members, and the padding or signature that may follow them.
//!
//! Invariant: other bytes than zeros after the last member need a checksum of the whole file,
//! because a member with a corrupt header looks the same.

use std::io::{self, BufRead as _, BufReader, Read};

use flate2::bufread::GzDecoder;

const MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The bytes that were read ahead, and the rest.
type Input<R> = io::Chain<io::Cursor<Vec<u8>>, BufReader<R>>;

pub(super) struct Members<R> {
    /// `None` after the last member.
    member: Option<GzDecoder<Input<R>>>,
    is_verified: bool,
}

impl<R: Read> Members<R> {
    pub fn new(input: R, is_verified: bool) -> Self {
        let input = io::Cursor::new(Vec::new()).chain(BufReader::with_capacity(32 << 10, input));
        Self {
            member: Some(GzDecoder::new(input)),
            is_verified,
        }
    }

    /// Starts the next member, or else reads to the end, where the checksum is compared.
    fn advance(&mut self, mut rest: BufReader<R>) -> io::Result<()> {
        let mut start = Vec::new();
        rest.by_ref().take(2).read_to_end(&mut start)?;
        let is_member = start == MAGIC;
        let mut rest = io::Cursor::new(start).chain(rest);
        if is_member {
            self.member = Some(GzDecoder::new(rest));
            return Ok(());
        }
        loop {
            let trailer = rest.fill_buf()?;
            if !self.is_verified && trailer.iter().any(|byte| *byte != 0) {
                return Err(io::Error::other(
                    "unknown bytes follow the compressed data; add --checksum to ignore them",
                ));
            }
            match trailer.len() {
                0 => return Ok(()),
                count => rest.consume(count),
            }
        }
    }
}

impl<R: Read> Read for Members<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.member {
            let count = member.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            if let Some(ended) = self.member.take() {
                self.advance(ended.into_inner().into_inner().1)?;
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_trailer_is_ignored_if_it_is_padding_or_verified() {
        let mut member = Vec::new();
        let mut encoder = flate2::read::GzEncoder::new(&b"data"[..], flate2::Compression::fast());
        encoder.read_to_end(&mut member).unwrap();
        let unpack = |trailer: &[u8], is_verified| {
            let (file, mut plain) = ([&member, &member, trailer].concat(), String::new());
            let read = Members::new(&file[..], is_verified).read_to_string(&mut plain);
            read.is_ok_and(|_| plain == "datadata")
        };
        assert!(unpack(b"", false) && unpack(&[0; 1000], false));
        assert!(unpack(b"\0\0signature", true) && !unpack(b"\0\0signature", false));
        assert!(!unpack(&member[..member.len() - 1], true));
    }
}

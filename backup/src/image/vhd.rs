//! The footer of a VHD file, which gives the disk's exact size.
//!
//! A fixed VHD is a raw image followed by this footer, so it needs no conversion.

use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom};
use std::path::Path;

pub(super) const FOOTER_BYTES: usize = 512;
const FIXED: u32 = 2;

fn field<const N: usize>(footer: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|index| footer[at + index])
}

/// Whether `footer` ends a fixed VHD with `data_bytes` before it.
pub(super) fn ends_fixed(footer: &[u8], data_bytes: u64) -> bool {
    if footer.len() != FOOTER_BYTES || !footer.starts_with(b"conectix") {
        return false;
    }
    let summed = footer[..64].iter().chain(&footer[68..]);
    u32::from_be_bytes(field(footer, 64)) == !summed.map(|byte| u32::from(*byte)).sum::<u32>()
        && u32::from_be_bytes(field(footer, 60)) == FIXED
        && u64::from_be_bytes(field(footer, 48)) == data_bytes
}

/// Whether the disk's size is that of its geometry. QEMU before 10.0 assumes so for every creator
/// that it does not know, and cuts off the end of the disk.
pub(super) fn is_sized_by_geometry(footer: &[u8]) -> bool {
    matches!(&field(footer, 28), b"vpc " | b"qemu")
}

/// Fails if QEMU shows less of a backing file than its disk has.
pub(super) fn check_size(path: &Path, shown_bytes: u64) -> io::Result<()> {
    let (mut file, mut footer) = (File::open(path)?, [0; FOOTER_BYTES]);
    file.seek(SeekFrom::End(-(FOOTER_BYTES as i64)))?;
    file.read_exact(&mut footer)?;
    let is_cut = footer.starts_with(b"conectix")
        && !is_sized_by_geometry(&footer)
        && shown_bytes < u64::from_be_bytes(field(&footer, 48));
    match is_cut {
        true => Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "this QEMU would leave out the end of the VHD; use QEMU 10 or newer",
        )),
        false => Ok(()),
    }
}

/// A stream without its last bytes, if those are the footer of a fixed VHD.
pub(super) struct WithoutFooter<R> {
    inner: R,
    /// Read, but not passed on. Until the end, its last [`FOOTER_BYTES`] are held back.
    held: Vec<u8>,
    passed_bytes: u64,
    has_ended: bool,
}

impl<R: Read> WithoutFooter<R> {
    pub fn new(inner: R) -> Self {
        Self {
            inner,
            held: Vec::new(),
            passed_bytes: 0,
            has_ended: false,
        }
    }
}

impl<R: Read> Read for WithoutFooter<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer.len() + FOOTER_BYTES;
        if !self.has_ended && self.held.len() < wanted {
            let missing = (wanted - self.held.len()) as u64;
            self.inner
                .by_ref()
                .take(missing)
                .read_to_end(&mut self.held)?;
            self.has_ended = self.held.len() < wanted;
            let data = self.held.len().saturating_sub(FOOTER_BYTES);
            if self.has_ended && ends_fixed(&self.held[data..], self.passed_bytes + data as u64) {
                self.held.truncate(data);
            }
        }
        let count = buffer.len().min(self.held.len());
        buffer[..count].copy_from_slice(&self.held[..count]);
        self.held.drain(..count);
        self.passed_bytes += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn footer(data_bytes: usize) -> Vec<u8> {
        let mut footer = vec![0; FOOTER_BYTES];
        footer[..8].copy_from_slice(b"conectix");
        footer[48..56].copy_from_slice(&(data_bytes as u64).to_be_bytes());
        footer[60..64].copy_from_slice(&FIXED.to_be_bytes());
        let sum: u32 = footer.iter().map(|byte| u32::from(*byte)).sum();
        footer[64..68].copy_from_slice(&(!sum).to_be_bytes());
        footer
    }

    #[test]
    fn a_stream_loses_only_the_footer_that_describes_it() {
        let pass = |bytes: &[u8]| {
            let mut found = Vec::new();
            WithoutFooter::new(bytes).read_to_end(&mut found).unwrap();
            found
        };
        for length in [512, 8192, 100_352] {
            let data = Vec::from_iter((0..length).map(|n| n as u8));
            assert_eq!(pass(&[data.clone(), footer(length)].concat()), data);
            // The disk of a guest that ends with a VHD file of its own.
            let nested = [data.clone(), footer(length - 1)].concat();
            assert_eq!(pass(&nested), nested);
            assert_eq!(pass(&data[..length - 7]), data[..length - 7]);
        }
    }
}

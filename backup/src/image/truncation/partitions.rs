//! The length that a raw image's partition table implies. A raw image has no other record of it.

use std::io;

use super::{SECTOR, invalid, le};

/// The part of an image that holds its partition table.
pub(in crate::image) const START_BYTES: u64 = 64 << 10;
/// The MBR partition type that covers a GPT disk.
const PROTECTIVE: u8 = 0xee;

/// Fails if a partition ends beyond the `size` of the image that begins with `start`.
pub(in crate::image) fn check_raw(start: &[u8], size: u64) -> io::Result<()> {
    match partitions_end(start) {
        Some(end) if end > size => Err(invalid(format!(
            "the image is truncated: it has {size} bytes, but a partition ends at byte {end}"
        ))),
        _ => Ok(()),
    }
}

fn partitions_end(start: &[u8]) -> Option<u64> {
    let (entries, signature) = start.get(446..512)?.split_at(64);
    // The boot sector of a file system has the same signature, but code instead of entries.
    if signature != [0x55, 0xaa] || entries.chunks(16).any(|entry| entry[0] & 0x7f != 0) {
        return None;
    }
    if entries.chunks(16).any(|entry| entry[4] == PROTECTIVE) {
        return gpt_end(start, 512).or_else(|| gpt_end(start, 4096));
    }
    let used = entries.chunks(16).filter(|entry| entry[4] != 0);
    used.map(|entry| (le(&entry[8..12]) + le(&entry[12..16])) * SECTOR)
        .max()
}

fn gpt_end(start: &[u8], sector: u64) -> Option<u64> {
    let header = start.get(sector as usize..)?.get(..92)?;
    let (count, width) = (le(&header[80..84]), le(&header[84..88]));
    if !header.starts_with(b"EFI PART") || width < 128 {
        return None;
    }
    let table = start.get(le(&header[72..80]).checked_mul(sector)? as usize..)?;
    let entries = table.chunks_exact(width as usize).take(count as usize);
    let used = entries.filter(|entry| entry[..16] != [0; 16]);
    used.map(|entry| le(&entry[40..48]).saturating_add(1).saturating_mul(sector))
        .max()
}

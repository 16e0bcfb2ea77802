//! The two-level tables of QEMU's own formats: qcow, qcow2 and QED.

use std::io::{self, Read};
use std::path::Path;

use super::{Part, SECTOR, be, ensure, in_file, le, used};

pub(super) fn qcow(file: &Part) -> io::Result<()> {
    let header = file.read(0, 48)?;
    let (disk, bits, table_bits) = (be(&header[24..32]), header[32], header[33]);
    ensure((9..=16).contains(&bits) && table_bits <= 16)?;
    let (cluster, entries) = (1_u64 << bits, 1_u64 << table_bits);
    let tables = disk.div_ceil(cluster * entries);
    file.table(be(&header[40..48]), tables, 8, |table, entry| {
        file.table(be(entry), entries, 8, |index, entry| {
            let (entry, shift) = (be(entry), 63 - bits);
            match entry >> 63 {
                0 => file.need(entry, used(table * entries + index, cluster, disk)),
                _ => file.need(entry & ((1 << shift) - 1), (entry >> shift) & (cluster - 1)),
            }
        })
    })
}

pub(super) fn qcow2(file: &Part, data_file: Option<&Path>) -> io::Result<()> {
    const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
    const COPIED: u64 = 1 << 63;
    const COMPRESSED: u64 = 1 << 62;
    const ZEROS: u64 = 1;
    // Incompatible features.
    const ZSTD: u8 = 1 << 3;
    const SUBCLUSTERS: u8 = 1 << 4;
    let header = file.read(0, 80)?;
    let (bits, disk) = (be(&header[20..24]), be(&header[24..32]));
    ensure((9..=21).contains(&bits))?;
    let features = if header[7] >= 3 { header[79] } else { 0 };
    let width = if features & SUBCLUSTERS == 0 { 8 } else { 16 };
    let (cluster, entries) = (1_u64 << bits, (1_u64 << bits) / width);
    let external = data_file
        .map(|path| Ok::<_, io::Error>((Part::open(path).map_err(in_file(path))?, path)))
        .transpose()?;
    let data = |index: u64, entry: &[u8]| {
        let (word, bitmap) = (be(&entry[..8]), be(&entry[8..]) as u32);
        if word & COMPRESSED != 0 {
            let shift = 62 - (bits - 8);
            let (offset, sectors) = (word & ((1 << shift) - 1), (word % COMPRESSED) >> shift);
            let length = (sectors + 1) * SECTOR - offset % SECTOR;
            return compressed(file, offset, length, cluster, features & ZSTD != 0);
        }
        let stored = match width {
            8 if word & ZEROS != 0 => 0,
            8 => cluster,
            _ => u64::from(u32::BITS - bitmap.leading_zeros()) * (cluster / 32),
        };
        let (offset, length) = (word & OFFSET, stored.min(used(index, cluster, disk)));
        match &external {
            _ if word & (OFFSET | COPIED) == 0 => Ok(()),
            Some((part, path)) => part.need(offset, length).map_err(in_file(path)),
            None => file.need(offset, length),
        }
    };
    let (first, tables) = (be(&header[40..48]), be(&header[36..40]));
    file.table(first, tables, 8, |table, entry| match be(entry) & OFFSET {
        0 => Ok(()),
        offset => file.table(offset, entries, width, |index, entry| {
            data(table * entries + index, entry)
        }),
    })
}

/// The `length` of a compressed cluster is rounded up, and may exceed a complete file. Only
/// decompression shows whether the cluster is whole then.
fn compressed(file: &Part, offset: u64, length: u64, cluster: u64, zstd: bool) -> io::Result<()> {
    let Err(truncated) = file.need(offset, length) else {
        return Ok(());
    };
    let stored = file.read(offset, file.size.saturating_sub(offset))?;
    let mut decoder: Box<dyn Read + '_> = match zstd {
        true => Box::new(zstd::Decoder::new(&stored[..])?),
        false => Box::new(flate2::read::DeflateDecoder::new(&stored[..])),
    };
    let plain = decoder.read_exact(&mut vec![0; cluster as usize]);
    plain.map_err(|_| truncated)
}

pub(super) fn qed(file: &Part) -> io::Result<()> {
    const ZEROS: u64 = 1;
    let header = file.read(0, 56)?;
    let (cluster, table_clusters) = (le(&header[4..8]), le(&header[8..12]));
    ensure(cluster <= 1 << 26 && table_clusters <= 16)?;
    let (entries, disk) = (table_clusters * cluster / 8, le(&header[48..56]));
    file.table(le(&header[40..48]), entries, 8, |table, entry| {
        file.table(le(entry), entries, 8, |index, entry| match le(entry) {
            ZEROS => Ok(()),
            offset => file.need(offset, used(table * entries + index, cluster, disk)),
        })
    })
}

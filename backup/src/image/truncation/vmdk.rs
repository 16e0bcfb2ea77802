//! VMDK descriptors, and the grain tables of their sparse extents.

use std::io;
use std::path::Path;

use super::{Part, SECTOR, ensure, in_file, invalid, le, used};

const DESCRIPTOR_BYTES_MAX: u64 = 1 << 20;
/// A grain table entry without data.
const ZEROS: u64 = 1;

fn bytes(sectors: &[u8]) -> u64 {
    le(sectors).saturating_mul(SECTOR)
}

pub(super) fn check(file: &Part, path: &Path) -> io::Result<()> {
    let text = match &file.read(0, 4)?[..] {
        b"COWD" => return sparse(file),
        b"KDMV" => {
            let header = file.read(0, 44)?;
            if le(&header[12..20]) != 0 {
                return sparse(file);
            }
            let length = bytes(&header[36..44]).min(DESCRIPTOR_BYTES_MAX);
            file.read(bytes(&header[28..36]), length)?
        }
        _ => file.start(DESCRIPTOR_BYTES_MAX)?,
    };
    let text = String::from_utf8_lossy(text.split(|byte| *byte == 0).next().unwrap_or_default());
    let mut extents = 0;
    for line in text.lines().map(str::trim) {
        if let Some("RW" | "RDONLY" | "NOACCESS") = line.split_whitespace().next() {
            extent(line, path)?;
            extents += 1;
        }
    }
    match extents {
        0 => Err(invalid("the descriptor is truncated: it has no extents")),
        _ => Ok(()),
    }
}

/// Checks the file in a line such as `RW 2048 FLAT "disk-flat.vmdk" 0`.
fn extent(line: &str, descriptor: &Path) -> io::Result<()> {
    // QEMU skips the lines that it does not understand, which moves all later data.
    let unsupported = || invalid(format!("the extent `{line}` is incomplete or unsupported"));
    let [before, name, after] = line.splitn(3, '"').collect::<Vec<_>>()[..] else {
        return Err(unsupported());
    };
    let ["RW", sectors, kind] = before.split_whitespace().collect::<Vec<_>>()[..] else {
        return Err(unsupported());
    };
    let number = |text: &str| match text.parse::<u64>() {
        Ok(sectors) => Ok(sectors.saturating_mul(SECTOR)),
        Err(_) => Err(unsupported()),
    };
    let offset = number(after.split_whitespace().next().unwrap_or("0"))?;
    let (path, length) = (descriptor.with_file_name(name), number(sectors)?);
    let checked = Part::open(&path).and_then(|file| match kind {
        "FLAT" | "VMFS" => file.need(offset, length),
        "SPARSE" | "VMFSSPARSE" => sparse(&file),
        "SESPARSE" => space_efficient(&file),
        _ => Err(unsupported()),
    });
    checked.map_err(in_file(&path))
}

fn sparse(file: &Part) -> io::Result<()> {
    const DIRECTORY_IN_FOOTER: u64 = u64::MAX;
    let mut header = file.read(0, 80)?;
    if header.starts_with(b"COWD") {
        let (disk, grain) = (bytes(&header[12..16]), bytes(&header[16..20]));
        let directory = (bytes(&header[20..24]), le(&header[24..28]));
        return grains(file, directory, 4096, |index, offset| {
            file.need(offset, used(index, grain, disk))
        });
    }
    if le(&header[56..64]) == DIRECTORY_IN_FOOTER {
        let end = file.size.next_multiple_of(SECTOR);
        header = file.read(end.saturating_sub(2 * SECTOR), 80)?;
        if !header.starts_with(b"KDMV") || le(&header[56..64]) == DIRECTORY_IN_FOOTER {
            return Err(invalid("the file is truncated: it has no footer"));
        }
    }
    let (disk, grain) = (bytes(&header[12..20]), bytes(&header[20..28]));
    let (entries, is_compressed) = (le(&header[44..48]), le(&header[77..79]) != 0);
    ensure((1..=1 << 30).contains(&grain) && entries > 0)?;
    let directory = (bytes(&header[56..64]), disk.div_ceil(grain * entries));
    grains(file, directory, entries, |index, offset| {
        match is_compressed {
            false => file.need(offset, used(index, grain, disk)),
            // QEMU reads at most two grains for one.
            true if offset + 2 * grain <= file.size => Ok(()),
            true => file.need(offset + 12, le(&file.read(offset + 8, 4)?)),
        }
    })
}

/// Visits the index and offset of each stored grain. `directory` is an offset and a table count.
fn grains(
    file: &Part,
    directory: (u64, u64),
    entries: u64,
    visit: impl Fn(u64, u64) -> io::Result<()>,
) -> io::Result<()> {
    file.table(directory.0, directory.1, 4, |table, entry| {
        file.table(bytes(entry), entries, 4, |index, entry| match le(entry) {
            ZEROS => Ok(()),
            sector => visit(table * entries + index, sector * SECTOR),
        })
    })
}

/// The seSparse extent of an ESXi snapshot.
fn space_efficient(file: &Part) -> io::Result<()> {
    const ALLOCATED: u64 = 3;
    let header = file.read(0, 208)?;
    let field = |at: usize| bytes(&header[at..at + 8]);
    let (grain, table_bytes) = (field(24), field(32));
    let at = |start: u64, slot: u64, size: u64| start.saturating_add(slot.saturating_mul(size));
    file.table(field(128), field(136) / 8, 8, |_, entry| {
        let table = at(field(144), le(&entry[..4]), table_bytes);
        file.table(table, table_bytes / 8, 8, |_, entry| {
            let slot = (le(&entry[..6]) << 12) | (le(&entry[6..]) & 0xfff);
            match le(entry) >> 60 {
                ALLOCATED => file.need(at(field(192), slot, grain), grain),
                _ => Ok(()),
            }
        })
    })
}

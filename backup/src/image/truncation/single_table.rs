//! The formats with one table of blocks: VDI, VHD, VHDX and Parallels.

use std::io;

use super::{Part, SECTOR, be, le, used};

pub(super) fn vdi(file: &Part) -> io::Result<()> {
    /// This and the next value mark blocks without data.
    const DISCARDED: u64 = 0xffff_fffe;
    let header = file.read(0, 0x18c)?;
    let field = |at: usize| le(&header[at..at + 4]);
    let (data, block, disk) = (field(0x158), field(0x178), le(&header[0x170..0x178]));
    let need = |slot: u64, length: u64| file.need(data.saturating_add(slot * block), length);
    // The entry of the first stored block is 0, which `table` skips.
    need(0, field(0x184).min(1) * used(0, block, disk))?;
    file.table(field(0x154), field(0x180), 4, |index, entry| {
        match le(entry) {
            DISCARDED.. => Ok(()),
            slot => need(slot, used(index, block, disk)),
        }
    })
}

pub(super) fn vhd(file: &Part) -> io::Result<()> {
    const UNUSED: u64 = 0xffff_ffff;
    let footer = file.read(0, 64)?;
    // A fixed VHD, as a backing file, has only a footer. QEMU requires that.
    if !footer.starts_with(b"conectix") {
        return Ok(());
    }
    let header = file.read(be(&footer[16..24]), 36)?;
    let (table, count, block) = (be(&header[16..24]), be(&header[28..32]), be(&header[32..]));
    let bitmap = (block / SECTOR).div_ceil(8).next_multiple_of(SECTOR);
    file.table(table, count, 4, |_, entry| match be(entry) {
        UNUSED => Ok(()),
        sector => file.need(sector * SECTOR, bitmap + block),
    })
}

/// QEMU checks the blocks when it opens the file, but trusts the regions, and rounds the file's
/// size up to a sector.
pub(super) fn vhdx(file: &Part) -> io::Result<()> {
    const REGION_TABLE: u64 = 192 << 10;
    file.need(0, file.size.next_multiple_of(SECTOR))?;
    let count = le(&file.read(REGION_TABLE + 8, 4)?);
    file.table(REGION_TABLE + 16, count, 32, |_, region| {
        file.need(le(&region[16..24]), le(&region[24..28]))
    })
}

pub(super) fn parallels(file: &Part) -> io::Result<()> {
    let header = file.read(0, 64)?;
    let cluster = le(&header[28..32]) * SECTOR;
    let (unit, sectors) = match header.starts_with(b"WithoutFreeSpace") {
        true => (SECTOR, le(&header[36..40])),
        false => (cluster, le(&header[36..44])),
    };
    file.table(64, le(&header[32..36]), 4, |index, entry| {
        let length = used(index, cluster, sectors.saturating_mul(SECTOR));
        file.need(le(entry).saturating_mul(unit), length)
    })
}

//! Superblocks: as they are, with right checksums, and of disks of any size.

use crate::{put, seal};
use arbitrary::Unstructured;
use ashlar_proto::ids::{BLOCK_SIZE, PAGE_SIZE};
use storage_daemon::format::{
    FORMAT_2, FORMAT_3, FORMAT_VERSION, Geometry, PAGE_SECTOR_BYTES, SLOT_BYTES, Superblock,
    check_version,
};

/// Nothing overlaps, and everything is on the disk.
fn geometry(g: &Geometry) {
    let after = |offset: u64, count: u64, bytes: u64| offset + count * bytes;
    assert!(after(g.slots_offset, g.slot_count.into(), SLOT_BYTES as u64) <= g.sectors_offset);
    let sectors = after(
        g.sectors_offset,
        g.base_page_count.into(),
        PAGE_SECTOR_BYTES as u64,
    );
    assert!(sectors <= g.log_offset);
    assert!(g.log_offset + g.log_bytes <= g.pages_offset);
    assert!(after(g.pages_offset, g.base_page_count.into(), PAGE_SIZE as u64) <= g.size_bytes);
    if let Some(last) = g.page_count.checked_sub(1) {
        assert!(g.sector_offset(last) < g.page_offset(last));
        assert!(g.page_offset(last) + PAGE_SIZE as u64 <= g.size_bytes);
    }
    assert!(g.log_bytes.is_multiple_of(BLOCK_SIZE as u64));
}

fn check(bytes: &[u8]) -> Option<Superblock> {
    let superblock = Superblock::decode(bytes).ok()?;
    geometry(&superblock.geometry);
    assert!(superblock.tail_offset <= superblock.geometry.log_bytes);
    assert!(superblock.page_high_water <= superblock.geometry.page_count);
    assert_eq!(
        Superblock::decode(&superblock.encode()).as_ref(),
        Ok(&superblock)
    );
    Some(superblock)
}

pub fn fuzz(bytes: &[u8]) {
    check(bytes);
    let mut sealed = bytes.to_vec();
    sealed.resize(512, 0);
    put(&mut sealed, 0, b"ASHLARSB");
    seal(&mut sealed, 12);
    check(&sealed);
    let version = u16::from_le_bytes([sealed[8], sealed[9]]);
    assert_eq!(check_version(version).is_ok(), version == FORMAT_VERSION);
    for format in [FORMAT_2, FORMAT_3] {
        put(&mut sealed, 8, &format.to_le_bytes());
        seal(&mut sealed, 12);
        check(&sealed);
    }
    put(&mut sealed, 8, &FORMAT_VERSION.to_le_bytes());
    seal(&mut sealed, 12);
    let found = check(&sealed);
    // A plan for what was asked for is one that a superblock may have.
    let mut u = Unstructured::new(bytes);
    let asked: (u64, Option<u64>, Option<u32>) = u.arbitrary().unwrap_or_default();
    if let (Ok(plan), Some(mut superblock)) = (Geometry::plan(asked.0, asked.1, asked.2), found) {
        geometry(&plan);
        superblock.geometry = plan;
        (superblock.tail_offset, superblock.page_high_water) = (0, 0);
        assert!(Superblock::decode(&superblock.encode()).is_ok());
        if let Some(grown) = plan.grown(u.arbitrary().unwrap_or_default()) {
            (superblock.format, superblock.geometry) = (FORMAT_2, grown);
            assert!(check(&superblock.encode()).is_some());
        }
    }
}

//! Checks of the page and pack sectors, and of the data that they describe.

use std::collections::BTreeMap;

use ashlar_proto::ids::{BLOCKS_PER_PAGE, SnapshotNumber, Version};

use super::{Check, Image};
use crate::format::{
    Fingerprint, Fragment, IO_BLOCK, PAGE_SECTOR_BYTES, PackSector, PageBlock, PageSector,
    PageState, Sector, StoredState,
};

/// The index of one chunk.
#[derive(Default)]
pub(super) struct ChunkContents {
    pub(super) fragments: Vec<Fragment>,
    pub(super) fingerprint: Fingerprint,
    /// An upper bound on the versions of its data.
    pub(super) highest: Version,
}

/// By replica number and chunk.
pub(super) type Chunks = BTreeMap<(u64, u32), ChunkContents>;

impl<I: Image + ?Sized> Check<'_, I> {
    pub(super) fn sectors(&mut self) {
        let geometry = self.superblock.geometry;
        for run in geometry.runs(0..self.superblock.page_high_water) {
            // Whole blocks, since devices are read so.
            let length = (run.len() * PAGE_SECTOR_BYTES).next_multiple_of(IO_BLOCK);
            let bytes = self.image.read(geometry.sector_offset(run.start), length);
            let bytes = bytes.inspect_err(|error| {
                self.report
                    .problem(format!("sectors of pages from {} on: {error}", run.start))
            });
            for (page, sector) in
                run.zip(bytes.unwrap_or_default().as_chunks::<PAGE_SECTOR_BYTES>().0)
            {
                match Sector::decode(sector, page, self.salt) {
                    Ok(Sector::Page(s))
                        if s.state == PageState::Owned
                            && self.replicas.contains_key(&s.replica) =>
                    {
                        self.data_page(&s)
                    }
                    Ok(Sector::Pack(s)) if self.replicas.contains_key(&s.replica) => self.pack(&s),
                    // Free, or of a dropped replica.
                    Ok(_) => {
                        self.report.free_pages += u64::from(!self.redirects.contains_key(&page))
                    }
                    Err(error) => self
                        .report
                        .problem(format!("sector of page {page}: {error}")),
                }
            }
        }
    }

    fn data_page(&mut self, sector: &PageSector) {
        let physical = sector.physical;
        if self.replicas[&sector.replica].header.volume != sector.volume {
            self.report.problem(format!(
                "page {physical} and its replica belong to different volumes"
            ));
        }
        self.count_owned(physical, sector.is_empty());
        let fragment = Fragment::data_page(sector.layer.0, sector.page, physical, &sector.blocks);
        self.fragment(
            (sector.replica, sector.chunk.0),
            fragment,
            (0..).zip(sector.blocks),
        );
    }

    fn pack(&mut self, sector: &PackSector) {
        self.count_owned(sector.physical, sector.used().count() == 0);
        self.report.packed_pages += 1;
        for (slot, block) in sector.used() {
            let fragment = Fragment::packed(sector.physical, slot, block);
            self.fragment(
                (sector.replica, block.chunk),
                fragment,
                [(fragment.blocks.trailing_zeros() as u8, block.stored)],
            );
        }
    }

    fn count_owned(&mut self, physical: u32, is_empty: bool) {
        self.report.owned_pages += 1;
        if is_empty {
            self.report
                .problem(format!("page {physical} is allocated but empty"));
        }
    }

    /// Checks and records a fragment, given its blocks by their index in the logical page.
    fn fragment(
        &mut self,
        (replica, chunk): (u64, u32),
        fragment: Fragment,
        blocks: impl IntoIterator<Item = (u8, PageBlock)>,
    ) {
        let (place, physical) = (
            (replica, chunk, fragment.layer, fragment.page),
            fragment.physical,
        );
        if self
            .redirects
            .remove(&physical)
            .is_some_and(|named| named != place || fragment.is_packed())
        {
            self.report.problem(format!(
                "page {physical} is allocated, but the log maps it to another logical address"
            ));
        }
        // What the log holds may be written back already, and its sector not yet.
        // A sweep leaves data ahead of its sector even across a clean shutdown.
        let verifies = self.data && !self.logged.contains(&place);
        let mut fingerprint = Fingerprint::default();
        let mut highest = Version::ZERO;
        for (index, block) in blocks {
            let number = u16::from(fragment.page) * BLOCKS_PER_PAGE as u16 + u16::from(index);
            fingerprint = fingerprint + Fingerprint::of_block(number, &block);
            match block.state {
                StoredState::Absent => {}
                StoredState::Bad | StoredState::BadUnversioned => self.report.known_bad_blocks += 1,
                StoredState::Data => {
                    self.report.data_blocks += 1;
                    highest = highest.max(block.version);
                    let slot = fragment.slot_of(index);
                    if verifies
                        && !self.matches(
                            self.superblock.geometry.block_offset(physical, slot),
                            block.checksum,
                        )
                    {
                        self.report.problem(format!(
                            "block {slot} of page {physical} does not match its checksum"
                        ));
                    }
                }
            }
        }
        let contents = self.chunks.entry((replica, chunk)).or_default();
        contents.fragments.push(fragment);
        contents.highest = contents.highest.max(highest);
        contents.fingerprint = contents.fingerprint + fingerprint;
    }

    /// A logical page has one data page per layer, and a block one place. Sorts the fragments.
    pub(super) fn ownership(&mut self) {
        for (&(replica, chunk), contents) in &mut self.chunks {
            contents.fragments.sort_unstable();
            for same in contents
                .fragments
                .chunk_by(|a, b| (a.page, a.layer) == (b.page, b.layer))
            {
                let is_logged =
                    self.logged
                        .contains(&(replica, chunk, same[0].layer, same[0].page));
                for (a, b) in same
                    .iter()
                    .enumerate()
                    .flat_map(|(at, a)| same[..at].iter().map(move |b| (a, b)))
                {
                    if !(a.is_packed() || b.is_packed()) || (a.blocks & b.blocks != 0 && !is_logged)
                    {
                        self.report.leftover(format!(
                            "pages {} and {} have the same logical address",
                            b.physical, a.physical
                        ));
                    }
                }
            }
            let layers = &self.replicas[&replica].layers;
            let data_pages = contents.fragments.iter().filter(|f| !f.is_packed());
            let places: Vec<_> = data_pages
                .map(|f| (f.page, layers.canonical(SnapshotNumber(f.layer))))
                .collect();
            self.report.unmerged_pages +=
                places.windows(2).filter(|pair| pair[0] == pair[1]).count() as u64;
        }
        self.report.logged_pages = self.redirects.len() as u64;
    }
}

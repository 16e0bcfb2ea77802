//! The initial contents of a newly formatted disk.

use bytes::Bytes;

use crate::format::{
    FORMAT_VERSION, Geometry, PAGE_SECTOR_BYTES, ReplicaHeader, SLOT_BYTES, SUPERBLOCK_OFFSETS,
    Superblock, salt_of,
};
use crate::store::Store;
use crate::store::api::{FormatOptions, StoreError};
use crate::store::device::block_of;
use crate::store::space::high_water::{HIGH_WATER_FIRST, SECTORS_PER_WRITE, free_sectors};

impl Store {
    /// Returns the (offset, bytes) writes that format a disk, destroying its contents. Apply them
    /// in order, then sync.
    pub fn format_plan(options: &FormatOptions) -> Result<Vec<(u64, Bytes)>, StoreError> {
        let geometry = Geometry::plan(options.size_bytes, options.log_bytes, options.replica_slots)
            .map_err(StoreError::TooSmall)?;
        if options.incarnation.0 == 0 {
            return Err(StoreError::Invalid("incarnation must not be 0"));
        }
        let salt = salt_of(options.disk);
        let mut plan = Vec::new();
        let free = block_of(
            &ReplicaHeader {
                salt,
                ..ReplicaHeader::default()
            }
            .encode(),
        );
        for slot in 0..geometry.slot_count {
            for copy in ReplicaHeader::COPIES {
                let at = geometry.slots_offset + u64::from(slot) * SLOT_BYTES as u64 + copy;
                plan.push((at, free.clone()));
            }
        }
        let high_water = geometry.page_count.min(HIGH_WATER_FIRST);
        for from in (0..high_water).step_by(SECTORS_PER_WRITE as usize) {
            let to = (from + SECTORS_PER_WRITE).min(high_water);
            let at = geometry.sectors_offset + u64::from(from) * PAGE_SECTOR_BYTES as u64;
            plan.push((at, free_sectors(from, to, 1, salt)));
        }
        let superblock = Superblock {
            cluster: options.cluster,
            disk: options.disk,
            boot_id: [0; 16],
            generation: 1,
            incarnation: options.incarnation,
            damage_incarnation: ashlar_proto::ids::Incarnation(0),
            tail_offset: 0,
            tail_sequence: 0,
            tail_chain: 0,
            clean: true,
            durable_sequence: 0,
            page_high_water: high_water,
            next_replica: 1,
            format: FORMAT_VERSION,
            checkpoint: None,
            tombstones: None,
            geometry,
        };
        let block = block_of(&superblock.encode());
        plan.extend(SUPERBLOCK_OFFSETS.map(|at| (at, block.clone())));
        Ok(plan)
    }
}

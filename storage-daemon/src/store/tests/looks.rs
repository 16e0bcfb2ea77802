//! What hundreds of snapshots cost those who read, and those who compare replicas.

use ashlar_proto::ids::GroupIndex;

use super::*;

/// The volume has so many snapshots.
fn take_snapshots(rig: &mut Rig, count: u32) {
    let layers = LayerList {
        revision: 1,
        settled: SnapshotNumber(count),
        live: (1..=count).map(SnapshotNumber).collect(),
    };
    let volume = VOLUME;
    rig.call(StoreRequest::PutLayers { volume, layers })
        .unwrap();
}

/// The version of a block as the head's readers see it, and the looks that it took.
fn read_head(rig: &mut Rig, block: u32) -> (Version, u64) {
    // Whatever has to be read first is there then.
    rig.call(read(block, 1)).unwrap();
    let before = rig.store.contents.lookups();
    match rig.call(read(block, 1)) {
        Ok(StoreReply::Read(r)) => (r.blocks[0].version, rig.store.contents.lookups() - before),
        other => panic!("{other:?}"),
    }
}

#[test]
fn five_hundred_snapshots_cost_a_reader_of_the_head_no_second_look() {
    const SNAPSHOTS: u32 = 500;
    let mut rig = Rig::new();
    take_snapshots(&mut rig, SNAPSHOTS);
    // A page that was written before all of them, and one that is written after each.
    rig.write_layer(16, 1, 1, 0);
    for layer in 0..=SNAPSHOTS {
        rig.write_layer(0, 1, u64::from(layer) + 2, layer);
    }
    let newest = Version::new(1, u64::from(SNAPSHOTS) + 2);
    for _ in 0..2 {
        assert_eq!(read_head(&mut rig, 0), (newest, 1));
        assert_eq!(read_head(&mut rig, 16), (Version::new(1, 1), 1));
        // At first in the log.
        rig.go_home();
    }
}

#[test]
fn looking_ahead_comes_to_the_pages_that_reads_come_to_and_uses_none() {
    let mut rig = Rig::new();
    take_snapshots(&mut rig, 1);
    rig.write_layer(0, 32, 1, 0);
    rig.write_layer(17, 1, 2, 1);
    rig.go_home();
    let home = |layer, page| {
        let key = PageKey {
            slot: Slot::FIRST,
            chunk: 0,
            layer,
            page,
        };
        let replica = rig.store.contents.index.by_slot(Slot::FIRST).unwrap();
        replica.home(key).unwrap()
    };
    let block = |chunk, first| BlockRange::new(ChunkIndex(chunk), first, 1).unwrap();
    let reads = [
        (VOLUME, block(0, 3)),
        (VOLUME, block(0, 17)),
        (VOLUME, block(0, 18)),
        // Never written, and of nobody.
        (VOLUME, block(0, 1023)),
        (VOLUME, block(u32::MAX, 0)),
        (VolumeId([0xee; 16]), block(0, 3)),
    ];
    let homes = [(home(0, 0), 3), (home(1, 1), 1), (home(0, 1), 2)];
    assert_eq!(rig.store.contents.index.guess_pages(&reads)[..], homes);
    let uses = |rig: &Rig| {
        (
            rig.store.contents.cache.hits,
            rig.store.contents.cache.misses,
        )
    };
    let before = uses(&rig);
    rig.store.look_ahead(&reads);
    assert_eq!(uses(&rig), before);
}

/// Until all replicas have one list, an older block may bear a higher number (docs/internals/snapshots.md, S9).
#[test]
fn a_newer_block_of_a_lower_layer_is_not_overlooked() {
    let mut rig = Rig::new();
    take_snapshots(&mut rig, 4);
    for (layer, sequence) in [(0, 1), (1, 5), (3, 4), (4, 2)] {
        rig.write_layer(0, 1, sequence, layer);
    }
    for _ in 0..2 {
        // The lowest one has nothing newer than that, as is known without a look.
        assert_eq!(read_head(&mut rig, 0), (Version::new(1, 5), 3));
        rig.go_home();
    }
}

/// The disk's thread answers nobody else meanwhile.
#[test]
fn a_part_of_a_list_of_digests_has_fewer_chunks_where_these_have_many_layers() {
    const LAYERS: u32 = 100;
    let mut rig = Rig::new();
    take_snapshots(&mut rig, LAYERS);
    for (chunk, layer) in (0..3).flat_map(|chunk| (0..LAYERS).map(move |layer| (chunk, layer))) {
        let trim = wire::Trim {
            range: BlockRange::new(ChunkIndex(chunk), 0, 1024).unwrap(),
            snapshot: SnapshotNumber(layer),
            version: Version::new(1, u64::from(layer) + 1),
            durable: false,
        };
        let (volume, client) = (VOLUME, true);
        rig.call(StoreRequest::Trim {
            volume,
            trim,
            client,
        })
        .unwrap();
    }
    let mut from = Some(ChunkIndex(0));
    for chunk in 0..3 {
        let digests = wire::ChunkDigests {
            group: GroupIndex(0),
            group_count: 1,
            from: from.unwrap(),
        };
        let volume = VOLUME;
        match rig.call(StoreRequest::ChunkDigests { volume, digests }) {
            Ok(StoreReply::ChunkDigests(list)) => {
                let listed: Vec<u32> = list.chunks.iter().map(|c| c.chunk.0).collect();
                assert_eq!(listed, [chunk]);
                from = list.next;
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(from, None);
}

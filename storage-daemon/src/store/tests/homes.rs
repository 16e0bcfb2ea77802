//! Which blocks a home page has, as memory knows it.

use super::*;

/// Else, if its sector cannot be read when that write goes home, what was trimmed would count as lost.
#[test]
fn a_page_that_is_emptied_under_a_write_has_nothing_of_what_it_had() {
    let mut rig = Rig::new();
    rig.write(0, 2, 1);
    rig.go_home();
    let trim = wire::Trim {
        range: BlockRange::new(ChunkIndex(0), 0, 2).unwrap(),
        snapshot: SnapshotNumber(0),
        version: Version::new(1, 2),
        durable: false,
    };
    rig.call(StoreRequest::Trim {
        volume: VOLUME,
        trim,
        client: true,
    })
    .unwrap();
    rig.call(StoreRequest::Flush {
        volume: VOLUME,
        watermark: Version::ZERO,
        forget_below: Version::ZERO,
    })
    .unwrap();
    rig.now = rig.now.after(Duration::from_secs(3));
    rig.step(StoreEvent::Tick);
    while rig.store.write_back.progress().is_none() {
        assert!(rig.turn());
    }
    // It counts on the page that the burst is about to empty.
    let request = write_of(5, 1, 3, 0);
    rig.step(StoreEvent::Request { tag: 1, request });
    while rig.store.write_back.progress().is_some() {
        assert!(rig.turn());
    }
    let key = PageKey {
        slot: Slot::FIRST,
        chunk: 0,
        layer: 0,
        page: 0,
    };
    let blocks = |rig: &Rig| -> Vec<u8> {
        let home = rig
            .store
            .contents
            .index
            .by_slot(Slot::FIRST)
            .unwrap()
            .fragments(key)[0];
        (0..16).filter(|index| home.has(*index)).collect()
    };
    assert!(blocks(&rig).is_empty());
    rig.go_home();
    assert_eq!(blocks(&rig), [5]);
}

/// What older layers have of the others is seen as before, also when the sector was written anew.
#[test]
fn a_rotten_sector_costs_only_blocks_that_its_page_had() {
    let mut rig = Rig::new();
    rig.call(snapshot_taken(false)).unwrap();
    rig.write_layer(0, 16, 1, 0);
    rig.write_layer(3, 1, 2, 1);
    rig.go_home();
    let key = PageKey {
        slot: Slot::FIRST,
        chunk: 0,
        layer: 1,
        page: 0,
    };
    let corrupt = rig
        .store
        .contents
        .index
        .by_slot(Slot::FIRST)
        .unwrap()
        .home(key)
        .unwrap();
    rig.rot_sector(corrupt);
    rig.store.contents.cache = SectorCache::new(0);
    let mut expected = [BlockState::Data; 16];
    expected[3] = BlockState::Bad;
    assert_eq!(states(rig.call(read(0, 16))), expected);
    rig.write_layer(5, 1, 3, 1);
    rig.go_home();
    assert_eq!(states(rig.call(read(0, 16))), expected);
}

//! A disk erases the groups that it has left (docs/internals/groups.md, G4).
#![expect(clippy::unwrap_used, reason = "tests")]

use ashlar_proto::descriptor::{Parent, ReplicaDescriptor, VolumeDescriptor};
use ashlar_proto::ids::*;
use ashlar_proto::wire::{BlockState, FenceLink};
use storage_daemon::store::*;

use crate::support::layers::list_of;
use crate::support::*;

const CLONE: VolumeId = VolumeId([8; 16]);

fn v(sequence: u64) -> Version {
    Version::new(1, sequence)
}

/// Four chunks, each with data pages, a packed block above a snapshot, and a block in the WAL.
fn written(seed: u64) -> Harness {
    let mut h = Harness::open(TestDisk::formatted(&options(8 << 20, 1 << 20)), 1, seed);
    h.create(VOLUME, 1);
    h.put_layers(&list_of(1, 1, &[1]));
    for chunk in 0..4 {
        h.call(write(chunk, 0, 32, v(1))).unwrap();
        h.call(write_layer(chunk, 1, 1, v(2), 1)).unwrap();
    }
    h.idle();
    for chunk in 0..4 {
        h.call(write_layer(chunk, 2, 1, v(3), 1)).unwrap();
    }
    h.flush(v(3), Version::ZERO);
    h
}

/// A configuration of epoch 2 in which the odd chunks are on another disk.
fn leave(volume: VolumeId) -> StoreRequest {
    let group = |disk| {
        vec![ReplicaDescriptor {
            disk: DiskId([disk; 16]),
            state: ReplicaState::InSync,
            inherits: false,
        }]
    };
    let descriptor = VolumeDescriptor {
        volume,
        epoch: Epoch(2),
        size_bytes: 16 << 20,
        min_replicas: 1,
        snapshot: SnapshotNumber(1),
        layers: Default::default(),
        parent: None,
        groups: vec![group(2), group(9)],
        name: "v".to_owned(),
    };
    StoreRequest::PutDescriptor { descriptor }
}

fn assert_holds(h: &mut Harness, chunks: &[u32]) {
    h.idle();
    for chunk in 0..4 {
        if chunks.contains(&chunk) {
            assert_eq!(
                h.read_layer_checked(chunk, 0, 32, 0),
                [(BlockState::Data, v(1)); 32]
            );
            assert_eq!(
                h.read_layer_checked(chunk, 0, 3, 1),
                [1, 2, 3].map(|n| (BlockState::Data, v(n)))
            );
        } else {
            assert!(h.entries(chunk).is_empty(), "chunk {chunk}");
        }
    }
}

#[test]
fn shedding_survives_a_power_cut_at_every_io() {
    let mut h = written(1);
    h.request(leave(VOLUME));
    h.tick();
    while h.advance() {
        for cut in [Cut::LoseAll, Cut::Sectors(h.disk.ios)] {
            let mut h = Harness::open(h.disk.after_power_cut(cut), 2, 1);
            match h.store.replica(VOLUME).unwrap().descriptor {
                Some(_) => assert_holds(&mut h, &[0, 2]),
                None => assert_holds(&mut h, &[0, 1, 2, 3]),
            }
            h.check_disk("after a power cut");
        }
    }
    assert_holds(&mut h, &[0, 2]);
    assert_eq!(
        h.store.stats().used_bytes,
        5 * PAGE_SIZE as u64,
        "four data pages and a pack"
    );
}

#[test]
fn a_full_disk_sheds_in_several_steps() {
    let mut h = Harness::open(TestDisk::formatted(&options(32 << 20, 1 << 20)), 1, 1);
    h.create(VOLUME, 1);
    let mut page = 0;
    while h
        .call(write(1 + page / 50 * 2, page % 50 * 16, 1, v(1)))
        .is_ok()
    {
        page += 1;
    }
    assert!(page > 400);
    h.call(leave(VOLUME)).unwrap();
    h.idle();
    assert_eq!(h.store.stats().used_bytes, 0);
}

#[test]
fn nothing_is_shed_in_format_1_or_after_the_fence_of_a_rebuild() {
    let mut h = written(FORMAT_1_SEED);
    h.call(leave(VOLUME)).unwrap();
    assert_holds(&mut h, &[0, 1, 2, 3]);
    h.call(StoreRequest::PutFence {
        volume: VOLUME,
        epoch: Epoch(3),
        create: true,
        rebuild_epoch: Epoch(3),
        link: None,
    })
    .unwrap();
    assert_holds(&mut Harness::open(h.shutdown(), 1, 1), &[0, 1, 2, 3]);
}

#[test]
pub fn a_parent_keeps_chunks_until_its_clone_no_longer_inherits_them() {
    for release in [
        leave(CLONE),
        StoreRequest::DropReplica { volume: CLONE },
        StoreRequest::Flatten {
            volume: CLONE,
            asked: true,
        },
    ] {
        let mut h = written(1);
        let link = FenceLink {
            parent: Parent {
                volume: VOLUME,
                number: SnapshotNumber(1),
            },
            required: true,
            whole: true,
            floor: Version::ZERO,
        };
        h.call(StoreRequest::PutFence {
            volume: CLONE,
            epoch: Epoch(2),
            create: true,
            rebuild_epoch: Epoch(0),
            link: Some(link),
        })
        .unwrap();
        h.call(leave(VOLUME)).unwrap();
        assert_holds(&mut h, &[0, 1, 2, 3]);
        h.call(release).unwrap();
        assert_holds(&mut h, &[0, 2]);
    }
}

//! First inputs for the targets of frames and of what is on a disk.

use ashlar_proto::descriptor::{Parent, ReplicaDescriptor, VolumeDescriptor};
use ashlar_proto::ids::{
    BlockRange, ChunkIndex, ClientId, ClusterId, DiskId, Epoch, GroupIndex, Incarnation,
    ReplicaState, RequestId, SnapshotNumber, Version, VolumeId,
};
use ashlar_proto::layers::LayerList;
use ashlar_proto::{ticket, wire};
use bytes::Bytes;
use storage_daemon::format;

fn version(sequence: u64) -> Version {
    Version::new(3, sequence)
}

fn range(first: u32, count: u32) -> BlockRange {
    BlockRange::new(ChunkIndex(2), first, count).expect("a range")
}

pub fn descriptor() -> VolumeDescriptor {
    let replica = |n: u8, state, inherits| ReplicaDescriptor {
        disk: DiskId([n; 16]),
        state,
        inherits,
    };
    VolumeDescriptor {
        volume: VolumeId([1; 16]),
        epoch: Epoch(2),
        size_bytes: 1 << 30,
        min_replicas: 2,
        snapshot: SnapshotNumber(3),
        layers: layers(),
        parent: Some(Parent {
            volume: VolumeId([5; 16]),
            number: SnapshotNumber(6),
        }),
        groups: vec![vec![
            replica(4, ReplicaState::InSync, true),
            replica(5, ReplicaState::Stale, false),
            replica(6, ReplicaState::Rebuilding, false),
        ]],
        name: "db".to_owned(),
    }
}

fn layers() -> LayerList {
    LayerList {
        revision: 9,
        settled: SnapshotNumber(3),
        live: vec![SnapshotNumber(1), SnapshotNumber(3)],
    }
}

fn cursor() -> wire::Cursor {
    wire::Cursor {
        chunk: ChunkIndex(1),
        snapshot: SnapshotNumber(2),
        block: 3,
    }
}

fn bodies() -> Vec<wire::RequestBody> {
    use wire::RequestBody as R;
    let (group, group_count) = (GroupIndex(1), 2);
    let write = wire::Write {
        range: range(8, 1),
        snapshot: SnapshotNumber(1),
        version: version(4),
        durable: true,
        checksums: [7].into_iter().collect(),
        data: [Bytes::from(vec![5; 4096])].into_iter().collect(),
    };
    let link = wire::FenceLink {
        parent: Parent {
            volume: VolumeId([5; 16]),
            number: SnapshotNumber(6),
        },
        required: true,
        whole: false,
        floor: Default::default(),
    };
    let fence = |link| wire::Fence {
        create: true,
        rebuild_epoch: Epoch(1),
        link,
    };
    vec![
        R::Hello(wire::Hello {
            version_min: 1,
            version_max: 1,
            cluster: ClusterId([1; 16]),
            disk: DiskId([2; 16]),
            client: ClientId([3; 16]),
            ticket: Bytes::from_static(b"ticket"),
        }),
        R::Fence(fence(None)),
        R::Fence(fence(Some(link))),
        R::Configure(descriptor()),
        R::Write(write.clone()),
        R::Trim(wire::Trim {
            range: range(0, 64),
            snapshot: SnapshotNumber(1),
            version: version(5),
            durable: false,
        }),
        R::Read(wire::Read {
            range: range(3, 9),
            snapshot: SnapshotNumber(0),
            exact_layer: true,
        }),
        R::Flush(wire::Flush {
            watermark: version(9),
            forget_below: version(2),
        }),
        R::Collect(wire::Collect {
            group,
            group_count,
            watermark: version(1),
            from: cursor(),
        }),
        R::Digest(wire::Digest {
            chunk: ChunkIndex(3),
            from: cursor(),
        }),
        R::ChunkDigests(wire::ChunkDigests {
            group,
            group_count,
            from: ChunkIndex(1),
        }),
        R::PullStart(wire::PullStart {
            group,
            group_count,
            rebuild_epoch: Epoch(4),
            source: DiskId([7; 16]),
            source_incarnation: Incarnation(8),
            source_address: "127.0.0.1:9".into(),
            bytes_per_second: 1 << 20,
            authority: Some(wire::Authority {
                ticket: Bytes::from_static(b"ticket"),
                delegation: [1; 64],
            }),
        }),
        R::Present(Box::new(wire::Present {
            ticket: Bytes::from_static(b"ticket"),
            delegation: None,
            proof: [2; 64],
        })),
        R::Present(Box::new(wire::Present {
            ticket: Bytes::from_static(b"ticket"),
            delegation: Some(ticket::Delegation {
                to: ticket::PublicKey([3; 32]),
                signature: [4; 64],
            }),
            proof: [2; 64],
        })),
        R::PullStatus { group },
        R::Repair(write),
        R::Ping,
        R::Layers(layers()),
        R::Join(Box::new(wire::Join {
            number: 2,
            since: 9,
            proof: [2; 64],
            writes: vec![RequestId(5)],
            others: vec![RequestId(3), RequestId(4)],
        })),
        R::Forward(forward(wire::Action::Write, Bytes::from_static(b"abc"))),
        R::Forward(forward(wire::Action::Read, Bytes::new())),
        R::Confirm(vec![RequestId(5), RequestId(6)]),
        R::Seal(Version::new(4, 9)),
    ]
}

fn forward(action: wire::Action, data: Bytes) -> wire::Forward {
    let data = wire::Payload::from_iter([data]);
    wire::Forward {
        action,
        durable: true,
        offset: 4096,
        length: 3,
        checksum: wire::checksum(&data),
        data,
    }
}

fn forwarded() -> [wire::Forwarded; 4] {
    use wire::Forwarded as F;
    let data = wire::Payload::from_iter([Bytes::from_static(b"abc")]);
    let piece = |zeroes, length| wire::Piece { zeroes, length };
    [
        F::Done,
        F::Data {
            checksum: wire::checksum(&data),
            pieces: vec![piece(true, 16), piece(false, 3)],
            data,
        },
        F::Extents(vec![(4096, true), (8192, false)]),
        F::Failed(wire::Failure::NoSpace),
    ]
}

fn replies() -> Vec<Result<wire::ReplyBody, wire::Status>> {
    use wire::ReplyBody as R;
    let block = |state| wire::BlockInfo {
        state,
        version: version(3),
        checksum: 4,
    };
    let entry = wire::Entry {
        at: cursor(),
        state: wire::BlockState::Tombstone,
        version: version(2),
        checksum: 0,
    };
    let digest = wire::ChunkDigest {
        chunk: ChunkIndex(1),
        digest: 99,
    };
    let mut replies = vec![
        Ok(R::Hello(wire::HelloReply {
            version: 1,
            disk: DiskId([1; 16]),
            challenge: None,
        })),
        Ok(R::Hello(wire::HelloReply {
            version: 2,
            disk: DiskId([1; 16]),
            challenge: Some(ticket::Challenge {
                nonce: [2; 32],
                key: ticket::PublicKey([3; 32]),
            }),
        })),
        Ok(R::Present),
        Ok(R::Fence(wire::FenceReply {
            existed: true,
            suspect: false,
            damaged: true,
            watermark: version(1),
            highest: version(2),
            written: true,
        })),
        Ok(R::Configure),
        Ok(R::Written(wire::WriteOutcome::Superseded)),
        Ok(R::Read(wire::ReadReply {
            range: range(0, 2),
            blocks: [block(wire::BlockState::Data), block(wire::BlockState::Bad)]
                .into_iter()
                .collect(),
            data: [Bytes::from(vec![1; 4096])].into_iter().collect(),
        })),
        Ok(R::Flush),
        Ok(R::Entries(wire::Entries {
            entries: vec![entry; 2],
            next: Some(cursor()),
        })),
        Ok(R::ChunkDigests(wire::ChunkDigestList {
            chunks: vec![digest; 2],
            next: None,
        })),
        Ok(R::PullStart),
        Ok(R::PullStatus(wire::PullProgress {
            rebuild_epoch: Epoch(1),
            state: wire::PullState::Running,
            chunks_done: 1,
            chunks_total: 2,
            blocks_moved: 3,
        })),
        Ok(R::Ping),
        Ok(R::Layers(layers())),
        Ok(R::Join(1 << 30)),
        Err(wire::Status::Fenced),
    ];
    replies.extend(forwarded().map(|answer| Ok(R::Forwarded(answer))));
    replies
}

/// Of the target.
pub fn data_frame() -> Vec<Vec<u8>> {
    let (id, volume, epoch, incarnation) =
        (RequestId(1), VolumeId([2; 16]), Epoch(3), Incarnation(4));
    let mut seeds = Vec::new();
    for body in bodies() {
        let mut parts = Vec::new();
        wire::encode_request(
            &wire::Request {
                id,
                volume,
                epoch,
                incarnation,
                body,
            },
            &mut parts,
        );
        seeds.push([&[3][..], &parts.concat()].concat());
    }
    for result in replies() {
        let mut parts = Vec::new();
        let fence = epoch;
        wire::encode_reply(
            &wire::Reply {
                id,
                volume,
                fence,
                incarnation,
                result,
            },
            &mut parts,
        );
        seeds.push([&[7][..], &parts.concat()].concat());
    }
    seeds
}

/// Of the target.
pub fn descriptors() -> Vec<Vec<u8>> {
    let mut wired = Vec::new();
    descriptor().encode(&mut wired);
    let body = |descriptor| format::Body {
        descriptor,
        layers: layers(),
    };
    let on_disk = |d| format::encode_body(&body(d)).expect("a body");
    let mut old = wired.clone();
    old[0] = 1;
    let mut old_on_disk = on_disk(Some(descriptor()));
    old_on_disk[0] = 2;
    vec![
        wired,
        old,
        on_disk(Some(descriptor())),
        on_disk(None),
        old_on_disk,
    ]
}

/// Of the target.
pub fn log_record() -> Vec<Vec<u8>> {
    use format::RecordKind as K;
    let record = |kind, first, count| format::Record {
        replica: 1,
        range: range(first, count),
        layer: SnapshotNumber(3),
        version: version(5),
        kind,
    };
    let records = [
        record(K::Data([6, 7].into_iter().collect()), 8, 2),
        record(
            K::Redirect {
                physical: 9,
                checksums: [10; 16],
            },
            16,
            16,
        ),
        record(K::Trim, 0, 1024),
        record(K::TrimChunks(0b1011), 0, 1024),
        record(K::Erase, 5, 1),
        record(K::Bad, 6, 1),
        record(K::BadUnversioned, 6, 1),
        record(
            K::Watermark {
                forget_below: version(1),
                highest: version(4),
            },
            0,
            1,
        ),
    ];
    let header = format::BatchHeader {
        sequence: 11,
        previous_sequence: 10,
        previous_chain: 12,
        durable_sequence: 9,
        header_blocks: 1,
        data_blocks: 2,
        chain: 0,
    };
    let mut encoded = vec![0; 4096];
    format::encode_batch(&mut encoded, &header, &records, 0x5a17);
    // What follows the records is made of zeros again where it is needed.
    encoded.truncate(
        64 + records
            .iter()
            .map(format::Record::encoded_bytes)
            .sum::<usize>(),
    );
    let choices: Vec<u8> = (0..=255).collect();
    vec![
        [&[0][..], &encoded].concat(),
        [&[4][..], &encoded].concat(),
        [&[3][..], &choices].concat(),
        [&[0][..], &encoded[..64]].concat(),
    ]
}

/// Of the target.
pub fn page_metadata() -> Vec<Vec<u8>> {
    let mut sector = format::PageSector::free(7, 8);
    let mut free = vec![0; 512];
    sector.encode_into(&mut free, 0x5a17);
    sector.state = format::PageState::Owned;
    (sector.replica, sector.volume, sector.page) = (9, VolumeId([1; 16]), 4);
    for (at, block) in sector.blocks.iter_mut().enumerate() {
        use format::StoredState as S;
        let state = [S::Data, S::Absent, S::Bad, S::BadUnversioned][at % 4];
        *block = format::PageBlock {
            version: version(6),
            checksum: 5,
            state,
        };
    }
    let mut owned = vec![0; 512];
    sector.encode_into(&mut owned, 0x5a17);
    let link = format::Link {
        replica: 1,
        parent: Parent {
            volume: VolumeId([11; 16]),
            number: SnapshotNumber(12),
        },
        whole: true,
    };
    let header = |link| format::ReplicaHeader {
        generation: 1,
        replica: 2,
        volume: VolumeId([3; 16]),
        body_area: 1,
        body_bytes: 8,
        link,
        salt: 0x5a17,
        ..Default::default()
    };
    let slots = [None, Some(link)].map(|l| header(l).encode().to_vec());
    [
        vec![free, owned],
        slots.into(),
        pack_and_frame(&sector.blocks),
        vec![tombstone_block()],
    ]
    .concat()
}

/// The used part of a block of the tombstone table, with every kind of record.
fn tombstone_block() -> Vec<u8> {
    use format::RecordKind as K;
    let records = [K::Trim, K::TrimChunks(5), K::Uncover(3)].map(|kind| format::Record {
        replica: 9,
        range: BlockRange::new(ChunkIndex(2), 0, 1024).expect("a whole chunk"),
        layer: SnapshotNumber(3),
        version: version(6),
        kind,
    });
    let mut block = vec![0; format::IO_BLOCK];
    format::encode_table_block(&mut block, &records, 0, 7, 0x5a17);
    block.truncate(format::TABLE_HEADER_BYTES + 3 * 48);
    block
}

/// A pack sector, and the body of a checkpoint frame with every kind of entry.
fn pack_and_frame(blocks: &[format::PageBlock]) -> Vec<Vec<u8>> {
    use format::CheckpointChange as C;
    let (replica, chunk, layer, page) = (9, 2, 3, 0);
    let mut pack = format::PackSector {
        physical: 7,
        replica,
        generation: 8,
        ..Default::default()
    };
    pack.slots[1] = format::PackedBlock {
        chunk,
        layer,
        block: 1,
        stored: blocks[0],
    };
    let mut sector = vec![0; 512];
    pack.encode_into(&mut sector, 0x5a17);
    let fragments = [
        format::Fragment::data_page(layer, page, 6, blocks),
        format::Fragment::packed(7, 1, &pack.slots[1]),
    ];
    let (highest, fingerprint) = (version(6), format::Fingerprint(5));
    let mut frames = format::FrameBuilder::default();
    for change in [
        C::Bound {
            layer,
            highest,
            stored_highest: highest,
        },
        C::Chunk {
            highest,
            fingerprint,
        },
        C::More,
        C::Page {
            layer,
            page,
            highest,
            before: fingerprint,
            after: fingerprint,
        },
    ] {
        frames.push(&format::CheckpointEntry {
            replica,
            chunk,
            change,
            fragments: fragments.into(),
        });
    }
    vec![
        sector,
        frames
            .finish()
            .remove(0)
            .split_off(format::FRAME_HEADER_BYTES),
    ]
}

/// Of the target.
pub fn superblock() -> Vec<Vec<u8>> {
    let superblock = format::Superblock {
        cluster: ClusterId([1; 16]),
        disk: DiskId([2; 16]),
        boot_id: [3; 16],
        generation: 4,
        incarnation: Incarnation(5),
        damage_incarnation: Incarnation(0),
        tail_offset: 8192,
        tail_sequence: 6,
        tail_chain: 7,
        clean: true,
        durable_sequence: 8,
        page_high_water: 9,
        next_replica: 10,
        format: 1,
        checkpoint: None,
        tombstones: None,
        geometry: format::Geometry::plan(64 << 20, Some(1 << 20), Some(4)).expect("large enough"),
    };
    // A size, the bytes of the log and the number of slots, too.
    let asked = [
        &(64_u64 << 20).to_le_bytes()[..],
        &[1],
        &(1_u64 << 20).to_le_bytes(),
        &[1, 4, 0, 0, 0],
    ]
    .concat();
    let grown = format::Superblock {
        format: format::FORMAT_3,
        tombstones: Some(format::TableRoot::new(2, 17, 12, 8)),
        checkpoint: Some(format::CheckpointRoot {
            first_page: 1,
            frames: 3,
            intent_frames: 1,
            image_frames: 1,
            checksum: 11,
        }),
        geometry: superblock.geometry.grown(256 << 20).expect("more pages"),
        ..superblock
    };
    vec![superblock.encode().to_vec(), grown.encode().to_vec(), asked]
}

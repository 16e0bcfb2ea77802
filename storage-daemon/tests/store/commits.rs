//! Two volumes commit until the power fails, so that write-outs, syncs and direct batches overlap.
//! The disk ignores write-outs, since a power cut may keep any write that is not durable anyway.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;

use ashlar_platform::clock::Time;
use ashlar_platform::mutants::Mutant;
use ashlar_platform::testing::rounds;
use ashlar_proto::ids::*;
use ashlar_proto::wire::{self, BlockState};
use storage_daemon::store::*;

use crate::support::*;

const VOLUMES: [VolumeId; 2] = [VOLUME, VolumeId([8; 16])];
const BLOCKS: usize = 8;

/// The sequence of each block of each volume.
type Sequences = [[u64; BLOCKS]; 2];

enum Request {
    Write {
        block: usize,
        sequence: u64,
        fua: bool,
    },
    /// With what had been acknowledged.
    Flush([u64; BLOCKS]),
}

#[derive(Default)]
struct Clients {
    sequence: u64,
    pending: BTreeMap<u64, (usize, Request)>,
    acknowledged: Sequences,
    durable: Sequences,
}

impl Clients {
    /// Each volume writes to the chunk of its number, so that their contents differ.
    fn write(&mut self, h: &mut Harness, volume: usize, fua: bool) {
        self.sequence += 1;
        let (block, sequence) = (h.rng.below(BLOCKS as u64) as usize, self.sequence);
        let write = write_of(volume as u32, block as u32, 1, Version::new(1, sequence), 0);
        let tag = h.request(StoreRequest::Write {
            volume: VOLUMES[volume],
            write: wire::Write {
                durable: fua,
                ..write
            },
            client: true,
        });
        let request = Request::Write {
            block,
            sequence,
            fua,
        };
        self.pending.insert(tag, (volume, request));
    }

    fn flush(&mut self, h: &mut Harness, volume: usize) {
        let tag = h.request(StoreRequest::Flush {
            volume: VOLUMES[volume],
            watermark: Version::ZERO,
            forget_below: Version::ZERO,
        });
        let request = Request::Flush(self.acknowledged[volume]);
        self.pending.insert(tag, (volume, request));
    }

    fn collect(&mut self, h: &mut Harness) {
        let raise = |known: &mut u64, to: u64| *known = to.max(*known);
        for (tag, result) in std::mem::take(&mut h.replies) {
            let (volume, request) = self.pending.remove(&tag).unwrap();
            match request {
                _ if result.is_err() => assert!(h.poisoned, "{result:?}"),
                Request::Write {
                    block,
                    sequence,
                    fua,
                } => {
                    raise(&mut self.acknowledged[volume][block], sequence);
                    raise(&mut self.durable[volume][block], sequence * u64::from(fua));
                }
                Request::Flush(covered) => (self.durable[volume].iter_mut().zip(covered))
                    .for_each(|(known, to)| raise(known, to)),
            }
        }
    }

    /// One volume works alone for a while, or both do. Each has up to two requests in flight.
    fn run(&mut self, h: &mut Harness, steps: u64) {
        let (mut is_shared, mut volume) = (false, 0);
        for _ in 0..steps {
            is_shared ^= h.rng.below(24) == 0;
            volume ^= usize::from(is_shared && h.rng.below(2) == 0);
            let in_flight = self.pending.values().filter(|(v, _)| *v == volume).count();
            match h.rng.below(8) {
                kind @ 0..3 if in_flight < 2 => self.write(h, volume, kind == 0),
                3 if in_flight < 2 => self.flush(h, volume),
                _ => drop(h.one_io()),
            }
            h.now = Time(h.now.0 + h.rng.below(40_000));
            h.tick();
            self.collect(h);
        }
    }
}

/// Opens the disk, and checks that every block is intact, and at least as new as `oldest`.
fn recover(disk: TestDisk, boot: u8, seed: u64, oldest: &Sequences) -> Harness {
    let mut h = Harness::open(disk, boot, seed);
    let identity = h.ready.unwrap();
    assert!(!identity.damaged && identity.bad_blocks == 0, "seed {seed}");
    for (chunk, (volume, oldest)) in (0..).zip(VOLUMES.into_iter().zip(oldest)) {
        let read = wire::Read {
            range: BlockRange::new(ChunkIndex(chunk), 0, BLOCKS as u32).unwrap(),
            snapshot: SnapshotNumber(0),
            exact_layer: false,
        };
        let Ok(StoreReply::Read(reply)) = h.call(StoreRequest::Read { volume, read }) else {
            panic!("seed {seed}: the read failed");
        };
        let mut expected = Vec::new();
        for (block, (found, oldest)) in (0..).zip(reply.blocks.iter().zip(oldest)) {
            assert!(
                found.state != BlockState::Bad && found.version.sequence.0 >= *oldest,
                "seed {seed}: block {block} of volume {chunk} is {found:?}, not {oldest}"
            );
            if found.state == BlockState::Data {
                expected.extend(content(chunk, block, found.version));
            }
        }
        assert!(reply.data.concat() == expected, "seed {seed}");
    }
    h
}

#[test]
fn a_power_cut_loses_no_commit() {
    let mut first = Harness::open(TestDisk::formatted(&options(10 << 20, 512 << 10)), 1, 3);
    VOLUMES.into_iter().for_each(|v| first.create(v, 1));
    let formatted = first.shutdown();
    for seed in 0..rounds(300, 10_000) {
        let (mut h, mut clients) = (
            Harness::open(formatted.clone(), 1, seed),
            Clients::default(),
        );
        let steps = h.rng.below(120);
        clients.run(&mut h, steps);
        let cut = [Cut::LoseAll, Cut::Writes(seed), Cut::Sectors(seed)][seed as usize % 3];
        match h.rng.below(4) {
            // The daemon dies first, and its successor flushes what it left in the page cache.
            0 => {
                h = recover(h.disk.after_kill(cut), 1, seed, &clients.acknowledged);
                clients.pending.clear();
                clients.run(&mut h, 12);
            }
            // A write-out has failed, which the next sync reports.
            1 => {
                h.disk.fail_syncs = true;
                clients.run(&mut h, 12);
            }
            _ => {}
        }
        recover(h.disk.after_power_cut(cut), 2, seed, &clients.durable);
    }
}

#[test]
fn each_mutant_is_caught() {
    for mutant in [Mutant::WriteOutSyncs, Mutant::SuccessorIsDurable] {
        assert!(
            mutant.is_caught_by(a_power_cut_loses_no_commit),
            "{mutant:?}"
        );
    }
}

#[test]
fn a_direct_batch_is_acknowledged_without_a_sync_of_the_next() {
    let mut h = Harness::open(TestDisk::formatted(&options(10 << 20, 512 << 10)), 1, 1);
    h.create(VOLUME, 1);
    let mut clients = Clients::default();
    for fua in [true, false] {
        clients.write(&mut h, 0, fua);
        h.tick();
    }
    let syncs = h.store.stats().syncs;
    assert_eq!(h.disk.in_flight(), 2);
    h.complete_last();
    h.complete_last();
    assert_eq!((h.replies.len(), h.store.stats().syncs), (2, syncs));
}

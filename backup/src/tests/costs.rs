//! The requests of backups, scheduled runs and restores, and the losses that seals must not hide.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;

use super::store::{Objects, Quirk, Reads};
use super::*;
use crate::BackupError;
use crate::block_reader::BlockReader;
use crate::verify::{Share, record_damage, verify, verify_share};

const BLOCK: u64 = 4096;
/// With small segments. The requests depend on the number of pages, not on their size.
const PAGE: u64 = 4096 * SEGMENT as u64;

/// A sparse volume, and its latest changes.
#[derive(Default)]
struct Sparse {
    size_bytes: u64,
    blocks: BTreeMap<u64, Bytes>,
    changed: Vec<u64>,
}

#[async_trait::async_trait]
impl Source for Sparse {
    async fn read(&self, offset: u64, length: u32) -> std::io::Result<Bytes> {
        let mut data = vec![0; length as usize];
        for (at, block) in self.blocks.range(offset..offset + u64::from(length)) {
            data[(at - offset) as usize..][..block.len()].copy_from_slice(block);
        }
        Ok(data.into())
    }

    async fn changed_blocks(&self, offset: u64, length: u64) -> Option<SegmentSet> {
        let mut set = SegmentSet::none(Geometry {
            size_bytes: length,
            segment_bytes: BLOCK as u32,
        });
        let later = self.changed.iter().filter(|at| **at >= offset);
        later.for_each(|at| set.add(at - offset, BLOCK));
        Some(set)
    }
}

/// Collects the blocks of a restore.
#[derive(Default)]
struct Written(Mutex<BTreeMap<u64, Bytes>>);

#[async_trait::async_trait]
impl reader::Target for Written {
    async fn write(&self, offset: u64, data: Bytes) -> std::io::Result<()> {
        let blocks = data.chunks(BLOCK as usize).map(Bytes::copy_from_slice);
        let offsets = (offset..).step_by(BLOCK as usize);
        self.0.lock().unwrap().extend(offsets.zip(blocks));
        Ok(())
    }

    async fn flush(&self) -> std::io::Result<()> {
        Ok(())
    }
}

struct Rig {
    objects: Objects,
    repo: Repository,
    reads: Arc<Reads>,
    volume: Sparse,
    backups: Vec<Manifest>,
}

impl Rig {
    /// A volume with a block at every `step` bytes, and its first backup.
    async fn new(size_bytes: u64, step: u64, segment_bytes: u32) -> Self {
        let objects = Objects::new();
        let (storage, reads) = objects.watched();
        let repo = Repository::create(storage, None, segment_bytes).await;
        let mut rig = Self {
            objects,
            repo: repo.unwrap(),
            reads,
            volume: Sparse {
                size_bytes,
                ..Sparse::default()
            },
            backups: Vec::new(),
        };
        rig.repo.upgrade().await.unwrap();
        rig.back_up((0..size_bytes).step_by(step as usize)).await;
        rig
    }

    /// Changes the blocks at these offsets, and backs up.
    async fn back_up(&mut self, offsets: impl IntoIterator<Item = u64>) {
        let size_bytes = self.volume.size_bytes;
        let mut segments = SegmentSet::none(Geometry {
            size_bytes,
            segment_bytes: self.repo.description().segment_bytes,
        });
        self.volume.changed = offsets.into_iter().collect();
        for at in &self.volume.changed {
            let block = noise(at + self.backups.len() as u64, BLOCK as usize);
            self.volume.blocks.insert(*at, block.into());
            segments.add(*at, BLOCK);
        }
        let base = self.backups.last().cloned();
        let mut plan = plan(size_bytes as usize, base, Reading::Only(segments));
        plan.compression = Compression::None;
        let backup = writer::backup(&self.repo, &self.volume, plan, &Silent).await;
        self.backups.push(backup.unwrap());
    }

    async fn check_restore(&self) {
        let (target, newest) = (Written::default(), self.backups.last().unwrap());
        let restored = reader::restore(&self.repo, newest, &target, &Silent).await;
        restored.unwrap();
        assert!(*target.0.lock().unwrap() == self.volume.blocks);
    }

    /// The problems that a scheduled run finds.
    async fn verify(&self, share: Share) -> crate::verify::Report {
        let names = self.repo.manifest_names().await.unwrap();
        let report = verify_share(&self.repo, names, share, &Silent).await;
        report.unwrap()
    }

    async fn expire_oldest(&mut self) -> crate::gc::Collected {
        let name = self.backups.remove(0).object_name();
        writer::delete(&self.repo, &name).await.unwrap();
        collect(&self.repo).await.unwrap()
    }

    /// The requests since the last call. A listing counts once, whatever its number of pages.
    fn requests(&self) -> usize {
        self.reads.requests.swap(0, SeqCst) + self.reads.lists.swap(0, SeqCst)
    }

    async fn object(&self, part: &str, suffix: &str) -> String {
        let mut names = self.objects.names().await.into_iter();
        let found = names.find(|name| name.contains(part) && name.ends_with(suffix));
        found.unwrap()
    }
}

/// A scheduled verification whose share is empty.
fn no_share() -> Share {
    Share::after(0, 1, 1000)
}

#[tokio::test]
async fn one_changed_block_costs_the_same_at_any_size() {
    let mut costs = Vec::new();
    // As in volumes of 1 TiB and 10 TiB.
    for pages in [256, 2560] {
        let mut rig = Rig::new(pages * PAGE, PAGE, SEGMENT).await;
        collect(&rig.repo).await.unwrap();
        rig.requests();
        rig.back_up([0]).await;
        let backup = rig.requests();
        assert!(rig.verify(no_share()).await.problems.is_empty());
        let verification = rig.requests();
        let collected = rig.expire_oldest().await;
        assert_eq!(collected.deleted_objects, 2);
        assert_eq!(collected.kept_objects, 2 * pages);
        costs.push([backup, verification, rig.requests()]);
    }
    println!("requests of the backup, its verification and retention: {costs:?}");
    assert_eq!(costs[0][..2], costs[1][..2]);
    assert!(costs.iter().all(|run| run.iter().sum::<usize>() <= 64));
}

/// Twelve pages of 32 MiB, with a block in each.
async fn sealed() -> Rig {
    let mut rig = Rig::new(12 * PAGE, PAGE, SEGMENT).await;
    rig.back_up([0]).await;
    collect(&rig.repo).await.unwrap();
    rig
}

#[tokio::test]
async fn a_seal_hides_no_lost_or_truncated_object() {
    for (suffix, is_lost) in [
        (".pack", true),
        (".pack", false),
        (".map", true),
        (".map", false),
    ] {
        let mut rig = sealed().await;
        let name = rig.object("/7/", suffix).await;
        let bytes = rig.objects.get(&name).await;
        match is_lost {
            true => rig.objects.delete(&name).await,
            false => rig.objects.put(&name, bytes[1..].to_vec()).await,
        }
        assert_eq!(rig.verify(no_share()).await.bad_backups.len(), 2, "{name}");
        rig.back_up([0]).await;
        rig.check_restore().await;
        assert!(rig.verify(Share::ALL).await.problems.is_empty(), "{name}");
    }
}

#[tokio::test]
async fn scheduled_runs_find_corruption_under_a_seal_and_the_next_backup_repairs_it() {
    for suffix in [".pack", ".map"] {
        let mut rig = sealed().await;
        // The second time, the folder has the marker of the first.
        for _ in 0..2 {
            let name = match suffix {
                ".pack" if rig.backups.len() > 2 => rig.object("/7/", ".patch").await,
                _ => rig.object("/7/", suffix).await,
            };
            let mut bytes = rig.objects.get(&name).await;
            *bytes.last_mut().unwrap() ^= 2;
            rig.objects.put(&name, bytes).await;
            let mut found = 0;
            for from_ms in [1000, 1250, 1500, 1750] {
                let report = rig.verify(Share::after(from_ms, from_ms + 250, 1000)).await;
                record_damage(&rig.repo, &report).await.unwrap();
                found += report.problems.len();
            }
            assert!(found > 0, "{name}");
            rig.back_up([0]).await;
            rig.check_restore().await;
        }
    }
}

#[tokio::test]
async fn seals_are_only_a_cache_and_go_with_their_volume() {
    let mut rig = sealed().await;
    let name = rig.object("-", "/seals").await;
    rig.objects.put(&name, b"garbage".to_vec()).await;
    rig.objects.put("packs/seals", b"garbage".to_vec()).await;
    rig.back_up([]).await;
    let unsealed = rig.requests();
    rig.back_up([]).await;
    assert!(rig.requests() < unsealed);
    assert_eq!(rig.expire_oldest().await.deleted_objects, 2);
    rig.check_restore().await;
    let report = verify(&rig.repo, None, true, &Silent).await.unwrap();
    assert!(report.problems.is_empty());
    while !rig.backups.is_empty() {
        rig.expire_oldest().await;
    }
    assert_eq!(
        rig.objects.names().await,
        ["ashlar-repository", "packs/seals"]
    );
}

#[tokio::test]
async fn a_restore_after_100_incrementals_takes_few_requests() {
    const SIZE: u64 = 64 << 20;
    let mut rig = Rig::new(SIZE, BLOCK, 1 << 20).await;
    let mut offsets: Vec<_> = (0..SIZE).step_by(BLOCK as usize).collect();
    let mut rng = ashlar_platform::sim::Rng::new(1);
    for _ in 0..100 {
        rng.shuffle(&mut offsets);
        rig.back_up(offsets[..offsets.len() / 100].to_vec()).await;
    }
    rig.requests();
    rig.reads.bytes.store(0, SeqCst);
    rig.check_restore().await;
    let per_gib = rig.requests() as u64 * (1 << 30) / SIZE;
    let per_byte = rig.reads.bytes.load(SeqCst) as f64 / SIZE as f64;
    println!("{per_gib} requests per GiB, {per_byte:.2} bytes per byte");
    assert!(per_gib <= 2000 && per_byte <= 2.5, "{per_gib}, {per_byte}");
}

#[tokio::test]
async fn only_a_store_without_ranges_sends_a_whole_object_for_one() {
    let (objects, object) = (Objects::new(), noise(1, 9000));
    objects.put("a", object.clone()).await;
    for (refusals, bytes) in [(0, 100), (1, 100), (usize::MAX, 9000)] {
        let (storage, reads) = objects.watched_with(Quirk::RefusesRanges(refusals));
        let part = storage.get_range("a", 100..200, 9000).await.unwrap();
        assert_eq!(part, object[100..200]);
        let beyond = storage.get_range("a", 9000..9100, 9100).await.unwrap();
        assert!(beyond.is_empty());
        let absent = storage.get_range("b", 0..100, 9000).await;
        assert!(matches!(absent, Err(BackupError::Missing(_))));
        assert_eq!(reads.bytes.load(SeqCst), bytes);
    }
}

/// A read costs the table of each pack that it touches. So it grows with the other data that a
/// backup stored beside it, but only until those packs are full.
#[tokio::test]
async fn a_read_costs_the_same_beside_ten_times_the_data_once_packs_are_full() {
    const PACK: u64 = 16 << 20;
    const READ: u32 = 8 * BLOCK as u32;
    let mut downloads = Vec::new();
    for size in [PACK / 10, PACK, 10 * PACK] {
        let size = size.next_multiple_of(BLOCK);
        // With such segments, as with data that compresses, only its number of blocks fills a pack.
        let mut rig = Rig::new(size, BLOCK, 4 << 20).await;
        let others = (u64::from(READ)..size).step_by(BLOCK as usize);
        rig.back_up(others.chain([BLOCK])).await;
        rig.reads.bytes.store(0, SeqCst);
        let reader = BlockReader::new(&rig.repo, &rig.backups[1]).unwrap();
        let expected = rig.volume.read(0, READ).await.unwrap();
        assert!(reader.read(0, READ).await.unwrap() == expected);
        downloads.push(rig.reads.bytes.load(SeqCst) >> 10);
    }
    assert!(downloads[0] * 3 < downloads[1], "{downloads:?} KiB");
    assert!(downloads[2] <= downloads[1] + 2, "{downloads:?} KiB");
}

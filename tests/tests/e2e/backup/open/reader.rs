//! The block reader of the library, in both formats, with losses and a concurrent `gc`.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use ashlar_backup::BackupError;
use ashlar_backup::unstable::BlockReader;
use ashlar_platform::sim::Rng;

use super::*;

const BLOCK: usize = 4096;
/// A page then has 32 MiB, and a pack 32 blocks.
const SEGMENT: u32 = 8192;

impl World {
    fn open(&self, image: &[u8]) -> (Manifest, BlockReader) {
        fs::write(self.path("image"), image).unwrap();
        let manifest = self.back_up();
        let reader = BlockReader::new(&self.repository, &manifest).unwrap();
        (manifest, reader)
    }

    /// The blocks that cannot be read. All others must equal the image.
    fn lost(&self, reader: &BlockReader, image: &[u8]) -> Vec<usize> {
        let is_lost = |block: &usize| {
            let read = reader.read((block * BLOCK) as u64, BLOCK as u32);
            let read = self.runtime.block_on(read);
            read.inspect(|data| assert!(data[..] == image[block * BLOCK..][..BLOCK]))
                .inspect_err(|error| assert!(error.cause.is_damage(), "{error}"))
                .is_err()
        };
        (0..image.len() / BLOCK).filter(is_lost).collect()
    }
}

#[test]
fn any_range_reads_as_the_volume_was() {
    const PAGE: usize = 32 << 20;
    for format in [1, 2] {
        let (world, mut rng) = (World::new(format, SEGMENT), Rng::new(1));
        // Data across the end of a page, an empty page, and a short last segment.
        let mut image = vec![0; 3 * PAGE + 3 * BLOCK];
        let (busy, size) = (PAGE - 64 * BLOCK, image.len());
        image[busy..][..128 * BLOCK].copy_from_slice(&noise(1, 128 * BLOCK));
        image[size - BLOCK..].fill(9);
        world.open(&image);
        for block in image[busy..][..100 * BLOCK].chunks_mut(BLOCK).step_by(3) {
            rng.fill(block);
        }
        image[busy + 10 * BLOCK..][..4 * BLOCK].fill(0);
        let (_, reader) = world.open(&image);
        let before = world.objects("");
        world.runtime.block_on(async {
            let mut ranges = vec![
                (0, 0),
                (size - 1, 1),
                (size, 0),
                (PAGE - (3 << 20), 5 << 20),
            ];
            ranges.extend((0..100).map(|n| (busy - 9000 + n * 5555, n * 777)));
            for (offset, length) in ranges {
                let data = reader.read(offset as u64, length as u32).await.unwrap();
                assert!(data[..] == image[offset..][..length], "{offset} {length}");
            }
            for offset in [size as u64, u64::MAX] {
                let error = reader.read(offset, 1).await.unwrap_err().to_string();
                assert!(error.contains("the volume has only"), "{error}");
            }
            let (mut at, mut stored) = (1, 0);
            while at < size {
                let extent = reader.extent(at as u64, (size - at) as u64).await.unwrap();
                let bytes = &image[at..][..extent.length as usize];
                assert!(extent.is_stored || *bytes == vec![0; bytes.len()], "{at}");
                stored += usize::from(extent.is_stored) * bytes.len();
                at += bytes.len();
            }
            assert_eq!(stored, 125 * BLOCK, "format {format}");
        });
        assert_eq!(world.objects(""), before);
    }
}

#[test]
fn a_lost_block_fails_alone_until_it_is_back() {
    for (format, folder, per_flip, per_object) in [(1, "data", 2, 2), (2, "packs", 1, 32)] {
        let (world, image) = (World::new(format, SEGMENT), noise(1, 96 * BLOCK));
        let (manifest, _) = world.open(&image);
        let lost = || {
            let reader = BlockReader::new(&world.repository, &manifest).unwrap();
            world.lost(&reader, &image).len()
        };
        let object = world.objects(folder).pop().unwrap();
        let intact = fs::read(&object).unwrap();
        flip(&object);
        assert_eq!(lost(), per_flip);
        fs::write(&object, &intact[..intact.len() - 1]).unwrap();
        assert_eq!(lost(), per_flip);
        fs::remove_file(&object).unwrap();
        let reader = BlockReader::new(&world.repository, &manifest).unwrap();
        assert_eq!(world.lost(&reader, &image).len(), per_object);
        fs::write(&object, intact).unwrap();
        assert!(world.lost(&reader, &image).is_empty());

        let is_index = |file: &PathBuf| {
            let name = file.to_string_lossy();
            name.ends_with(".map") || name.contains("/pages/")
        };
        flip(&world.objects("").into_iter().find(is_index).unwrap());
        assert_eq!(lost(), 96);
    }
}

#[test]
fn a_read_waits_for_a_store_that_fails_for_a_while() {
    let (world, image) = (World::new(2, SEGMENT), noise(1, 8 * BLOCK));
    let (_, reader) = world.open(&image);
    assert!(world.lost(&reader, &image[..BLOCK]).is_empty());
    // Every path through this link fails with ELOOP.
    world.sh("mv repository aside; ln -s repository repository");
    let (last, at) = (&image[7 * BLOCK..], 7 * BLOCK as u64);
    world.runtime.block_on(async {
        let mut read = Box::pin(reader.read(at, BLOCK as u32));
        let early = tokio::time::timeout(Duration::from_secs(1), &mut read).await;
        assert!(early.is_err(), "{:?}", early.map(|read| read.map(drop)));
        world.sh("rm repository; mv aside repository");
        assert_eq!(read.await.unwrap(), last);
    });
}

#[test]
fn an_open_backup_outlasts_repacking_and_reports_its_own_deletion() {
    let (world, mut rng) = (World::new(2, SEGMENT), Rng::new(1));
    let mut image = noise(1, 256 * BLOCK);
    let (mut old, _) = world.open(&image);
    for round in 0..2 {
        for block in image.chunks_mut(BLOCK).skip(round).step_by(2 + round % 2) {
            rng.fill(block);
        }
        let (new, reader) = world.open(&image);
        let idle = BlockReader::new(&world.repository, &new).unwrap();
        assert!(world.lost(&idle, &image).is_empty());
        let is_done = AtomicBool::new(false);
        let read = async {
            while !is_done.load(SeqCst) {
                assert!(reader.read(0, image.len() as u32).await.unwrap() == image);
            }
        };
        let collect = async {
            let collected = world.delete(&old).await;
            is_done.store(true, SeqCst);
            collected
        };
        let both = Box::pin(futures::future::join(read, collect));
        let ((), collected) = world.runtime.block_on(both);
        assert!(round > 0 || collected.repacked_objects > 0, "{collected:?}");
        // Its listing and tables are from before the collection.
        assert!(world.lost(&idle, &image).is_empty());
        old = new;
    }
    let reader = BlockReader::new(&world.repository, &old).unwrap();
    assert!(world.lost(&reader, &image).is_empty());
    world.runtime.block_on(world.delete(&old));
    let error = world.runtime.block_on(reader.read(0, 1)).unwrap_err();
    assert!(matches!(error.cause, BackupError::NoBackup(_)), "{error}");
}

//! Repository tests: golden bytes, random histories, corruption, crashes and races.

mod costs;
mod damage;
mod formats;
mod histories;
mod losses;
mod packs;
mod races;
mod store;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use uuid::Uuid;

use crate::repository::key::Secret;
use crate::repository::manifest::{Geometry, Manifest, Origin};
use crate::repository::segments::SegmentSet;
use crate::repository::storage::Storage;
use crate::repository::writer::{Plan, Reading, Source};
use crate::repository::{reader, writer};
use crate::{Compression, Repository, Silent};

/// Small segments, so that a small volume has many.
const SEGMENT: u32 = 8192;

/// A volume in memory.
#[derive(Clone)]
struct Image(Arc<Mutex<Vec<u8>>>);

impl Image {
    fn new(bytes: Vec<u8>) -> Self {
        Self(Arc::new(Mutex::new(bytes)))
    }

    fn zeros(length: usize) -> Self {
        Self::new(vec![0; length])
    }

    fn bytes(&self) -> Vec<u8> {
        self.0.lock().unwrap().clone()
    }
}

#[async_trait::async_trait]
impl Source for Image {
    async fn read(&self, offset: u64, length: u32) -> std::io::Result<Bytes> {
        let all = self.0.lock().unwrap();
        let start = offset as usize;
        Ok(Bytes::copy_from_slice(&all[start..start + length as usize]))
    }
}

#[async_trait::async_trait]
impl reader::Target for Image {
    async fn write(&self, offset: u64, data: Bytes) -> std::io::Result<()> {
        let start = offset as usize;
        self.0.lock().unwrap()[start..start + data.len()].copy_from_slice(&data);
        Ok(())
    }

    async fn flush(&self) -> std::io::Result<()> {
        Ok(())
    }
}

fn secret() -> Secret {
    Secret::Raw([7; 32])
}

fn origin() -> Origin {
    Origin {
        cluster_id: Uuid::from_u128(1),
        volume_id: Uuid::from_u128(2),
        volume_name: "v".into(),
        pool: "default".into(),
        replicas: 3,
        snapshot_id: Uuid::from_u128(3),
        snapshot_name: "s".into(),
        snapshot_unix_ms: 1_700_000_000_000,
        labels: [("a".to_owned(), "b".to_owned())].into(),
    }
}

fn plan(size: usize, base: Option<Manifest>, read: Reading) -> Plan {
    Plan {
        origin: origin(),
        size_bytes: size as u64,
        base,
        read,
        schedule: None,
        compression: Compression::Zstd,
    }
}

/// The segments in which two images differ.
fn difference(old: &[u8], new: &[u8]) -> Reading {
    let mut set = SegmentSet::none(Geometry {
        size_bytes: new.len() as u64,
        segment_bytes: SEGMENT,
    });
    for (index, block) in new.chunks(4096).enumerate() {
        let at = index * 4096;
        // What the volume grew by is zeros until it is written.
        let before = old.get(at..at + block.len()).unwrap_or(&[0; 4096]);
        if before != block {
            set.add(at as u64, block.len() as u64);
        }
    }
    Reading::Only(set)
}

async fn repository(storage: &Storage, secret: Option<&Secret>) -> crate::Result<Repository> {
    match Repository::open(storage.clone(), secret).await {
        Err(crate::BackupError::NoRepository(_)) => {
            Repository::create(storage.clone(), secret, SEGMENT).await
        }
        other => other,
    }
}

async fn incremental(
    repository: &Repository,
    base: &Manifest,
    old: &[u8],
    new: &[u8],
) -> crate::Result<Manifest> {
    let plan = plan(new.len(), Some(base.clone()), difference(old, new));
    writer::backup(repository, &Image::new(new.to_vec()), plan, &Silent).await
}

/// An empty repository. A pack is full with 32 blocks of noise.
async fn of_format(format: u32) -> (store::Objects, Repository) {
    let objects = store::Objects::new();
    let mut repo = repository(&objects.storage(), None).await.unwrap();
    if format == 2 {
        repo.upgrade().await.unwrap();
    }
    (objects, repo)
}

async fn collect(repository: &Repository) -> crate::Result<crate::gc::Collected> {
    let options = crate::gc::Options {
        grace: std::time::Duration::ZERO,
        dry_run: false,
        break_locks: true,
    };
    crate::gc::collect(repository, options).await
}

/// The image with new noise in so many random blocks.
fn scattered(image: &[u8], count: usize, seed: u64) -> Vec<u8> {
    let mut new = image.to_vec();
    let mut blocks: Vec<_> = new.chunks_mut(4096).collect();
    let mut rng = ashlar_platform::sim::Rng::new(seed);
    rng.shuffle(&mut blocks);
    blocks[..count].iter_mut().for_each(|block| rng.fill(block));
    new
}

async fn full(repository: &Repository, bytes: &[u8]) -> crate::Result<Manifest> {
    let plan = plan(bytes.len(), None, Reading::All);
    writer::backup(repository, &Image::new(bytes.to_vec()), plan, &Silent).await
}

async fn restored(repository: &Repository, manifest: &Manifest) -> crate::Result<Vec<u8>> {
    let target = Image::zeros(manifest.size_bytes as usize);
    reader::restore(repository, manifest, &target, &Silent).await?;
    Ok(target.bytes())
}

/// Bytes that do not shrink, the same for the same seed.
fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new_keyed(&[3; 32])
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

//! A repository of format 2. The input has a block map, a pack table, the pack's blocks and a file
//! name. Map and table get correct checksums. The backup is verified, salvaged and repacked.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_backup::repository::codec::{Codec, HEADER_BYTES, Kind};
use ashlar_backup::repository::reader::{Contents, Target};
use ashlar_backup::repository::storage::Storage;
use ashlar_backup::{Compression, Manifest, Repository, Silent, gc, verify};
use bytes::Bytes;
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use serde_json::json;

use super::backup_repository::RUNTIME;
use crate::parts;

const ID: &str = "00000000-0000-0000-0000-000000000000";
const SIZE_BYTES: u64 = 64 * 4096;

/// The restored blocks by offset.
#[derive(Default)]
struct Blocks(Mutex<BTreeMap<u64, Vec<u8>>>);

#[async_trait::async_trait]
impl Target for Blocks {
    async fn write(&self, offset: u64, data: Bytes) -> std::io::Result<()> {
        for (offset, block) in (offset..).step_by(4096).zip(data.chunks(4096)) {
            assert!(offset.is_multiple_of(4096) && offset < SIZE_BYTES && block.len() == 4096);
            assert!(
                self.0
                    .lock()
                    .unwrap()
                    .insert(offset, block.to_vec())
                    .is_none()
            );
        }
        Ok(())
    }

    async fn flush(&self) -> std::io::Result<()> {
        Ok(())
    }
}

async fn salvage(repository: &Repository, manifest: &Manifest) -> BTreeMap<u64, Vec<u8>> {
    let (contents, blocks) = (
        Contents::new(repository, manifest, &Silent).salvage(true),
        Blocks::default(),
    );
    contents.write(&blocks).await.expect("a salvage");
    let report = verify::verify(repository, None, true, &Silent)
        .await
        .expect("a report");
    assert_eq!(contents.lost().is_empty(), report.problems.is_empty());
    blocks.0.into_inner().unwrap()
}

async fn check(map: &[u8], table: &[u8], body: &[u8], stray: &[u8]) {
    let (store, codec) = (Arc::new(InMemory::new()), Codec::new(None));
    let repository = Repository::open_or_create(Storage::new(store.clone(), "memory:"), None);
    let repository = repository.await.expect("a repository");
    let id = codec.id(Kind::Segment, map);
    let manifest = json!({
        "format": 2, "backup_id": ID, "size_bytes": SIZE_BYTES, "segment_bytes": 1 << 20, "pages": [id.to_string()],
        "origin": {
            "cluster_id": ID, "volume_id": ID, "volume_name": "v", "pool": "p", "replicas": 1,
            "snapshot_id": ID, "snapshot_name": "s", "snapshot_unix_ms": 1, "labels": {},
        },
        "began_unix_ms": 1, "finished_unix_ms": 1, "compression": "zstd", "read_bytes": 0, "sent_bytes": 0, "sent_objects": 0,
    });
    let (nil, bytes) = (ID.replace('-', ""), HEADER_BYTES + table.len() + body.len());
    for (kind, name, text, rest) in [
        (
            Kind::Page,
            format!("packs/{ID}/0/{nil}.{}", String::from_utf8_lossy(stray)),
            table,
            body,
        ),
        (
            Kind::Page,
            format!("packs/{ID}/0/{nil}.{nil}.{}.{bytes}.pack", table.len() / 23),
            table,
            body,
        ),
        (Kind::Segment, format!("packs/{ID}/0/{id}.map"), map, &[]),
        (
            Kind::Manifest,
            format!("volumes/{ID}/{ID}.manifest"),
            manifest.to_string().as_bytes(),
            &[],
        ),
    ] {
        let object = codec
            .encode(kind, &name, text, Compression::None)
            .expect("an object");
        store
            .put(&name.into(), [&object, rest].concat().into())
            .await
            .expect("a write");
    }
    let manifest = repository.backup(ID).await.expect("a manifest");
    let before = salvage(&repository, &manifest).await;
    let options = gc::Options {
        grace: Duration::ZERO,
        dry_run: false,
        break_locks: false,
    };
    let _ = gc::collect(&repository, options).await;
    assert!(salvage(&repository, &manifest).await == before);
}

pub fn fuzz(input: &[u8]) {
    if let [map, table, body, stray, ..] = parts(input)[..] {
        RUNTIME.with(|runtime| runtime.block_on(check(map, table, body, stray)));
    }
}

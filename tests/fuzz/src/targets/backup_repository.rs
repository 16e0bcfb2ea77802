//! A repository of backups that somebody else wrote. The first byte chooses: one object as it is and with a right checksum;
//! the text of a manifest; or a list of objects (a kind, then content) that are stored under the names that they should
//! have, and then listed, verified and restored.

use std::sync::Arc;
use std::time::Duration;

use crate::{parts, runtime};
use ashlar_cli::backup::codec::{Codec, Compression, HEADER_BYTES, Kind};
use ashlar_cli::backup::id::ContentId;
use ashlar_cli::backup::manifest::{
    Manifest, content_name, object_name, parse_content_name, parse_object_name,
};
use ashlar_cli::backup::reader::{self, Target};
use ashlar_cli::backup::repository::DESCRIPTION;
use ashlar_cli::backup::storage::Storage;
use ashlar_cli::backup::{Repository, Silent, gc, verify};
use bytes::Bytes;
use object_store::memory::InMemory;
use object_store::{ObjectStore, ObjectStoreExt as _};

const KINDS: [Kind; 5] = [
    Kind::Repository,
    Kind::Segment,
    Kind::Page,
    Kind::Manifest,
    Kind::Lock,
];
/// A volume larger than that is not restored here.
const RESTORED_MAX: u64 = 8 << 20;

fn object(kind: Kind, bytes: &[u8]) {
    let codec = Codec::new(None);
    let name = "data/ab/name";
    let mut sealed = bytes.to_vec();
    if sealed.len() >= HEADER_BYTES {
        sealed[..4].copy_from_slice(b"ASHB");
        let mut hasher = blake3::Hasher::new();
        hasher.update(&sealed[..40]);
        hasher.update(&(name.len() as u32).to_le_bytes());
        hasher.update(name.as_bytes());
        hasher.update(&sealed[HEADER_BYTES..]);
        sealed[40..HEADER_BYTES].copy_from_slice(hasher.finalize().as_bytes());
    }
    for object in [bytes, &sealed[..]] {
        if let Ok(plain) = codec.decode(kind, name, object) {
            assert!(plain.len() <= kind.bytes_max());
            for compression in [Compression::None, Compression::Zstd, Compression::Lz4] {
                let again = codec
                    .encode(kind, name, &plain, compression)
                    .expect("an object");
                assert_eq!(
                    codec.decode(kind, name, &again).expect("its content"),
                    plain
                );
            }
        }
    }
}

/// The name that a manifest should have, if it is one.
fn name_of(text: &[u8]) -> Option<String> {
    let manifest: Manifest = serde_json::from_slice(text).ok()?;
    Some(manifest.object_name())
}

fn manifest(text: &[u8]) {
    let Some(name) = name_of(text) else {
        assert!(Manifest::parse("volumes/x", text).is_err());
        return;
    };
    assert!(parse_object_name(&name).is_some_and(|(v, b)| object_name(v, b) == name));
    let Ok(manifest) = Manifest::parse(&name, text) else {
        return;
    };
    let again = manifest.to_bytes().expect("a text");
    assert_eq!(
        Manifest::parse(&name, &again).expect("a manifest"),
        manifest
    );
    let geometry = manifest.geometry();
    let pages = geometry.pages();
    for page in [0, pages / 2, pages - 1] {
        let range = geometry.segments_of(page);
        assert!(!range.is_empty() && range.end <= geometry.segments());
        let last = range.end - 1;
        let end = geometry.offset(last) + u64::from(geometry.length(last));
        assert!(end <= manifest.size_bytes && geometry.length(last) > 0);
    }
    if let Ok(ids) = manifest.page_ids() {
        for id in ids {
            let name = content_name(Kind::Page, id);
            assert_eq!(parse_content_name(&name), Some((Kind::Page, id)));
        }
    }
}

/// Takes what is restored: whole blocks within the volume.
struct Sink(u64);

#[async_trait::async_trait]
impl Target for Sink {
    async fn write(&self, offset: u64, data: Bytes) -> std::io::Result<()> {
        assert!(offset.is_multiple_of(4096) && data.len().is_multiple_of(4096));
        assert!(offset + data.len() as u64 <= self.0);
        Ok(())
    }

    async fn flush(&self) -> std::io::Result<()> {
        Ok(())
    }
}

async fn repository(objects: Vec<&[u8]>) {
    let store = Arc::new(InMemory::new());
    let codec = Codec::new(None);
    for (at, object) in objects.into_iter().enumerate() {
        let [choice, content @ ..] = object else {
            continue;
        };
        let kind = KINDS[usize::from(choice % 5)];
        let id: ContentId = codec.id(kind, content);
        let name = match kind {
            Kind::Repository => DESCRIPTION.to_owned(),
            Kind::Manifest => name_of(content).unwrap_or_else(|| "volumes/x/y.manifest".into()),
            Kind::Lock => format!("locks/{at}.lock"),
            Kind::Segment | Kind::Page => content_name(kind, id),
        };
        let packing = [Compression::None, Compression::Zstd, Compression::Lz4];
        let packing = packing[usize::from(choice / 5 % 3)];
        let bytes = match choice & 0x80 {
            0 => codec
                .encode(kind, &name, content, packing)
                .unwrap_or_default(),
            _ => content.to_vec(),
        };
        let _ = store.put(&name.as_str().into(), bytes.into()).await;
    }
    let store: Arc<dyn ObjectStore> = store;
    let storage = Storage::new(store, "memory:");
    let Ok(repository) = Repository::open(storage, None).await else {
        return;
    };
    let Ok((backups, _)) = repository.backups().await else {
        return;
    };
    for manifest in &backups {
        let id = manifest.backup_id.to_string();
        if let Ok(found) = repository.backup(&id).await {
            assert_eq!(found.backup_id, manifest.backup_id);
        }
        if manifest.size_bytes <= RESTORED_MAX {
            let sink = Sink(manifest.size_bytes);
            let _ = reader::restore(&repository, manifest, &sink, &Silent).await;
        }
    }
    if backups.iter().all(|m| m.size_bytes <= RESTORED_MAX << 10) {
        let _ = verify::verify(&repository, None, true, &Silent).await;
    }
    let options = gc::Options {
        grace: Duration::ZERO,
        dry_run: false,
        break_locks: false,
    };
    let _ = gc::collect(&repository, options).await;
}

thread_local! {
    // Never dropped: the process ends without it.
    pub(super) static RUNTIME: &'static tokio::runtime::Runtime = Box::leak(Box::new(runtime()));
}

pub fn fuzz(input: &[u8]) {
    let [form, bytes @ ..] = input else {
        return;
    };
    match form % 4 {
        0 => object(KINDS[usize::from(form / 4 % 5)], bytes),
        1 => manifest(bytes),
        _ => RUNTIME.with(|runtime| runtime.block_on(repository(parts(bytes)))),
    }
}

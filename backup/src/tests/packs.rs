//! Format 2: its bytes, its costs, repacking, and a kill at every request.

use std::sync::atomic::Ordering::SeqCst;

use super::store::{Objects, Quirk};
use super::*;
use crate::packed::fetch::{Fetcher, Want};
use crate::packed::folder::{Folder, PackId, PackObject};
use crate::packed::map::Map;
use crate::packed::pack::{self, Block, Builder};
use crate::repository::codec::Codec;
use crate::verify::verify;

const FOLDER: Folder = Folder {
    volume: Uuid::from_u128(2),
    page: 0,
};

async fn open(storage: Storage) -> crate::Result<Repository> {
    Repository::open(storage, None).await
}

/// The pack's hash comes from an independent encoder, with libsodium.
#[test]
fn maps_and_packs_keep_their_bytes() {
    let (id, mut map) = (PackId(Uuid::from_u128(5)), Map::default());
    for (block, pack) in [(1, Some(id)), (2, Some(id)), (9, None)] {
        map.set(block, pack);
    }
    let text = map.to_bytes();
    assert_eq!(
        hex::encode(&text),
        "0a1000000000000000000000000000000005120201021a020001"
    );
    assert_eq!(
        Map::parse(&text, 3).unwrap().needs(),
        [(id, vec![1, 2])].into()
    );
    assert!(Map::parse(&text, 2).is_none());

    let (codec, plain) = (Codec::new(Some(formats::keys())), noise(1, 4096));
    let mut builder = Builder::new(&codec, FOLDER, id, false);
    builder.object.version = Uuid::from_u128(6);
    builder.push(Block::new(
        258,
        pack::hash(&codec, &plain),
        &plain,
        Compression::Zstd,
    ));
    let (object, payload) = builder.seal(&codec).unwrap();
    let name = format!(
        "packs/00000000-0000-0000-0000-000000000002/0/{:032}.{:032}.1.4223.pack",
        5, 6
    );
    assert_eq!(PackObject::parse(&name), Some(object));
    assert_eq!(
        blake3::hash(&Bytes::from(payload)).to_string(),
        "452003a4e09337fc5ab0290071f38284b022329d6824bcd2c5b202fd6946005d"
    );
}

#[tokio::test]
async fn scattered_changes_cost_little_to_upload_restore_and_keep() {
    let (objects, repo) = of_format(2).await;
    let mut image = noise(1, 1000 * 4096);
    let mut last = full(&repo, &image).await.unwrap();
    for round in 0..100 {
        let new = scattered(&image, 10, round);
        let next = incremental(&repo, &last, &image, &new).await.unwrap();
        assert!(next.sent_bytes < 12 * 4096, "{}", next.sent_bytes);
        writer::delete(&repo, &last.object_name()).await.unwrap();
        (image, last) = (new, next);
    }
    let (storage, reads) = objects.watched();
    let watched = open(storage).await.unwrap();
    assert!(restored(&watched, &last).await.unwrap() == image);
    assert!(reads.bytes.load(SeqCst) < image.len() * 5 / 2, "{reads:?}");
    reads.lists.store(0, SeqCst);
    assert!(collect(&watched).await.unwrap().repacked_objects > 0);
    assert_eq!(reads.lists.load(SeqCst), 7);
    let again = collect(&repo).await.unwrap();
    assert!(again.kept_bytes < image.len() as u64 * 3 / 2, "{again:?}");
    assert!(restored(&repo, &last).await.unwrap() == image);
    // Without a base, only the map is uploaded.
    assert_eq!(full(&repo, &image).await.unwrap().sent_objects, 1);
}

#[tokio::test]
async fn a_volume_grows_across_pages() {
    let (_, repo) = of_format(2).await;
    let page = 4096 * SEGMENT as usize;
    let old = scattered(&vec![0; page - 4096], 50, 1);
    let mut new = [old.clone(), noise(2, 8192), vec![0; 2 * page]].concat();
    *new.last_mut().unwrap() = 1;
    let first = full(&repo, &old).await.unwrap();
    let second = incremental(&repo, &first, &old, &new).await.unwrap();
    assert_eq!(
        Vec::from_iter(second.pages.iter().map(String::is_empty)),
        [false, false, true, false]
    );
    writer::delete(&repo, &first.object_name()).await.unwrap();
    assert_eq!(collect(&repo).await.unwrap().deleted_objects, 1);
    assert!(restored(&repo, &second).await.unwrap() == new);
}

/// One backup, whose older packs are mostly garbage.
async fn sparse() -> (Objects, Repository, Manifest, Vec<u8>) {
    let (objects, repo) = of_format(2).await;
    let old = noise(1, 96 * 4096);
    let (first, new) = (full(&repo, &old).await.unwrap(), scattered(&old, 70, 2));
    let second = incremental(&repo, &first, &old, &new).await.unwrap();
    writer::delete(&repo, &first.object_name()).await.unwrap();
    (objects, repo, second, new)
}

#[tokio::test]
async fn a_kill_at_any_request_of_a_backup_a_repair_or_a_repack_spoils_nothing() {
    let (start, repo, base, old) = sparse().await;
    let pack = *FOLDER
        .list(&repo)
        .await
        .unwrap()
        .packs
        .keys()
        .next()
        .unwrap();
    FOLDER.mark_suspect(&repo, pack).await.unwrap();
    let new = scattered(&old, 40, 3);
    for loses_a_pack in [false, true] {
        if loses_a_pack {
            start
                .delete(&FOLDER.list(&repo).await.unwrap().pack(pack).objects[0].name())
                .await;
        }
        for requests in 0.. {
            let objects = start.fork();
            let run = async {
                let mortal = open(objects.killed_after(requests)).await?;
                incremental(&mortal, &base, &old, &new).await?;
                writer::delete(&mortal, &base.object_name()).await?;
                collect(&mortal).await
            };
            let (outcome, repo) = (run.await, open(objects.storage()).await.unwrap());
            let (mut backups, unreadable) = repo.backups().await.unwrap();
            assert!(unreadable.is_empty() && !backups.is_empty());
            backups.retain(|backup| *backup != base || !loses_a_pack);
            for _ in 0..2 {
                for backup in &backups {
                    let expected = if *backup == base { &old } else { &new };
                    assert!(
                        restored(&repo, backup).await.unwrap() == *expected,
                        "{requests}"
                    );
                }
                collect(&repo).await.unwrap();
            }
            let next = full(&repo, &old).await.unwrap();
            assert!(restored(&repo, &next).await.unwrap() == old, "{requests}");
            if let Ok(collected) = outcome {
                assert!(
                    collected.repacked_objects >= 2 && requests > 40,
                    "{requests}: {collected:?}"
                );
                break;
            }
        }
    }
}

#[tokio::test]
async fn an_interrupted_backup_resumes() {
    let (objects, repo) = of_format(2).await;
    let image = noise(1, 5 * 32 * 4096);
    // The lock and three of five packs.
    full(&open(objects.dying(4).0).await.unwrap(), &image)
        .await
        .unwrap_err();
    let resumed = full(&repo, &image).await.unwrap();
    assert_eq!(resumed.sent_objects, 3);
    assert!(restored(&repo, &resumed).await.unwrap() == image);
}

#[tokio::test]
async fn a_pack_stays_if_its_replacement_reads_back_wrong() {
    let (objects, repo, backup, image) = sparse().await;
    collect(&open(objects.odd(Quirk::GarblesPacks)).await.unwrap())
        .await
        .unwrap_err();
    assert!(restored(&repo, &backup).await.unwrap() == image);
    collect(&repo).await.unwrap();
    assert!(
        FOLDER
            .list(&repo)
            .await
            .unwrap()
            .packs
            .values()
            .all(|pack| pack.regular().is_some())
    );
    assert!(
        verify(&repo, None, true, &Silent)
            .await
            .unwrap()
            .problems
            .is_empty()
    );
}

#[tokio::test]
async fn a_reader_follows_a_pack_that_was_repacked_since_its_listing() {
    let (_, repo, backup, _) = sparse().await;
    let listing = FOLDER.list(&repo).await.unwrap();
    assert!(collect(&repo).await.unwrap().repacked_objects > 0);
    let map = Map::read(&repo, FOLDER, backup.page_ids().unwrap()[0], 96)
        .await
        .unwrap();
    for (pack, blocks) in map.needs() {
        for is_ranged in [false, true] {
            let want = Want {
                is_ranged,
                ..Want::whole(pack, listing.pack(pack), &blocks)
            };
            assert!(
                Fetcher::new(&repo, FOLDER)
                    .check(want)
                    .await
                    .unwrap()
                    .is_none()
            );
        }
    }
}

#[tokio::test]
async fn a_collection_of_many_folders_visits_each_once() {
    let (_, repo) = of_format(2).await;
    for volume in 0..300 {
        let mut plan = plan(4096, None, Reading::All);
        plan.origin.volume_id = Uuid::from_u128(volume);
        let backup = writer::backup(&repo, &Image::new(vec![1; 4096]), plan, &Silent)
            .await
            .unwrap();
        if volume % 10 == 0 {
            writer::delete(&repo, &backup.object_name()).await.unwrap();
        }
    }
    let collected = collect(&repo).await.unwrap();
    assert_eq!(
        (collected.kept_objects, collected.deleted_objects),
        (540, 60)
    );
}

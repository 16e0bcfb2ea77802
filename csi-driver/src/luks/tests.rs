//! A volume's life with a real cryptsetup, on plain files.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::PathBuf;

use tempfile::TempDir;
use tonic::Code;

use super::*;
use crate::luks::unlock::unlock;

const A: (&str, &str) = (
    "wrappingKey",
    "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=",
);
const B: (&str, &str) = (
    "wrappingKey",
    "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=",
);
const PEOPLE: (&str, &str) = ("passphrase", "correct horse battery");

fn keys(pairs: &[(&str, &str)]) -> Keys {
    let pairs = pairs
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    Keys::parse(&Secrets::new(pairs.collect()).unwrap()).unwrap()
}

/// An encrypted device; None, loudly, if there is no cryptsetup.
async fn device(pairs: &[(&str, &str)]) -> Option<(TempDir, PathBuf)> {
    if std::process::Command::new("cryptsetup")
        .arg("--version")
        .output()
        .is_err()
    {
        ashlar_platform::testing::skipped("cryptsetup is missing (see .ci/install-tools.sh)");
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("device");
    std::fs::File::create(&path)
        .unwrap()
        .set_len(64 << 20)
        .unwrap();
    format(&path, &keys(pairs)).await.unwrap();
    Some((dir, path))
}

async fn opens(device: &Path, pairs: &[(&str, &str)]) -> Result<Unlocked> {
    let header = cryptsetup::header(device).await?;
    unlock(device, &header, &keys(pairs), None).await
}

#[tokio::test]
async fn only_the_right_secret_opens_a_volume() {
    for right in [A, PEOPLE] {
        let Some((_dir, device)) = device(&[right]).await else {
            return;
        };
        assert!(opens(&device, &[right]).await.unwrap().current);
        let before = std::fs::read(&device).unwrap();
        for wrong in [B, ("passphrase", "correct horse batterie")] {
            let error = opens(&device, &[wrong]).await.unwrap_err();
            assert_eq!(error.code(), Code::FailedPrecondition);
            assert!(error.to_string().contains("cannot unlock"), "{error}");
        }
        assert!(
            std::fs::read(&device).unwrap() == before,
            "a wrong key changes nothing"
        );
    }
}

#[tokio::test]
async fn a_rotation_locks_the_old_key_out_whatever_the_sources_are() {
    let Some((_dir, device)) = device(&[A]).await else {
        return;
    };
    let previous = |key: (&'static str, &'static str)| match key.0 {
        "passphrase" => ("previousPassphrase", key.1),
        _ => ("previousWrappingKey", key.1),
    };
    let other = ("passphrase", "another passphrase");
    for (old, new) in [(A, A), (A, B), (B, PEOPLE), (PEOPLE, other), (other, A)] {
        let both = [new, previous(old)];
        assert_eq!(opens(&device, &both).await.unwrap().current, old == new);
        assert_eq!(
            rotate(&device, &keys(&both)).await.unwrap(),
            Rotated::Changed
        );
        assert!(opens(&device, &[new]).await.unwrap().current);
        assert_eq!(opens(&device, &[old]).await.is_ok(), old == new);
        let header = cryptsetup::header(&device).await.unwrap();
        assert_eq!((header.slots.len(), header.tokens.len()), (1, 1));
    }
    let Some((_dir, device)) = self::device(&[PEOPLE]).await else {
        return;
    };
    assert_eq!(
        rotate(&device, &keys(&[PEOPLE])).await.unwrap(),
        Rotated::AsItWas
    );
}

#[tokio::test]
async fn a_rotation_that_was_cut_off_anywhere_is_finished_by_the_next_one() {
    let (old, new) = (
        keys(&[PEOPLE]),
        keys(&[A, ("previousPassphrase", PEOPLE.1)]),
    );
    for steps in 1..=3 {
        let Some((_dir, device)) = device(&[PEOPLE]).await else {
            return;
        };
        // What a crash after so many steps leaves.
        let drawn = new.draw().await.unwrap();
        let first = old.draw().await.unwrap().secret;
        cryptsetup::add_token(&device, 1, &Token::new(1, drawn.lock))
            .await
            .unwrap();
        if steps > 1 {
            cryptsetup::add_slot(&device, 1, &first, &drawn.secret, drawn.kdf)
                .await
                .unwrap();
        }
        if steps > 2 {
            cryptsetup::remove_slot(&device, 0, &drawn.secret)
                .await
                .unwrap();
        }
        assert_eq!(rotate(&device, &new).await.unwrap(), Rotated::Changed);
        let header = cryptsetup::header(&device).await.unwrap();
        assert_eq!(
            (header.slots.len(), header.tokens.len()),
            (1, 1),
            "after {steps} steps"
        );
        assert!(opens(&device, &[A]).await.is_ok());
        assert!(opens(&device, &[PEOPLE]).await.is_err());
    }
}

#[tokio::test]
async fn a_recovery_key_of_other_hands_survives_a_rotation() {
    let Some((_dir, device)) = device(&[A]).await else {
        return;
    };
    let opened = opens(&device, &[A]).await.unwrap();
    let recovery = Secret::new(b"in the safe".to_vec());
    cryptsetup::add_slot(
        &device,
        5,
        &opened.secret,
        &recovery,
        cryptsetup::Kdf::Costly,
    )
    .await
    .unwrap();
    rotate(&device, &keys(&[B, ("previousWrappingKey", A.1)]))
        .await
        .unwrap();
    assert!(cryptsetup::fits(&device, 5, &recovery).await.unwrap());
}

/// The processes that have a key for a device in `directory`, and are using the CPU.
fn deriving(directory: &Path) -> usize {
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let read =
        |process: &Path, name| std::fs::read_to_string(process.join(name)).unwrap_or_default();
    let ours = processes.map(|entry| entry.path()).filter(|process| {
        let line = read(process, "cmdline");
        line.contains("--key-file")
            && line.contains(directory.to_str().unwrap())
            && read(process, "status").contains("(running)")
    });
    ours.count()
}

#[tokio::test]
async fn concurrent_formats_and_rotations_derive_one_key_at_a_time() {
    let Some((directory, first)) = device(&[A]).await else {
        return;
    };
    let life = async |name: &str| {
        let path = first.with_file_name(name);
        std::fs::File::create(&path)
            .unwrap()
            .set_len(8 << 20)
            .unwrap();
        format(&path, &keys(&[PEOPLE])).await.unwrap();
        let next = keys(&[
            ("passphrase", "another long one"),
            ("previousPassphrase", PEOPLE.1),
        ]);
        assert_eq!(rotate(&path, &next).await.unwrap(), Rotated::Changed);
    };
    let mut lives = Box::pin(async { tokio::join!(life("a"), life("b")) });
    let (pause, mut most) = (std::time::Duration::from_millis(50), 0);
    while tokio::time::timeout(pause, &mut lives).await.is_err() {
        most = most.max(deriving(directory.path()));
    }
    assert_eq!(most, 1);
}

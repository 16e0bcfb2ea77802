//! Restoration of a file that the test writes as a disk's thread would.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs;

use ashlar_platform::disk::{DiskCommand, IoToken, Persistence};
use bytes::Bytes;

use super::*;
use crate::disk_file::FormatRequest;

const DATA: &[u8] = &[7; 8192];

fn served() -> (tempfile::TempDir, HostFile, DiskFile) {
    let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
    let path = dir.path().join("disk");
    let request = FormatRequest {
        size_bytes: Some(64 << 20),
        ..FormatRequest::default()
    };
    disk_file::format(&path, &request).unwrap();
    let host = HostFile::open(&path).unwrap().unwrap();
    (dir, host, disk_file::open_for_service(&path).unwrap())
}

#[test]
fn a_write_that_is_in_flight_throughout_the_copy_is_restored() {
    for is_seen_to_complete in [true, false] {
        let (_dir, host, disk) = served();
        // It spans two pieces.
        let (token, offset) = (IoToken(1), (40 << 20) - 4096);
        let mut tracker = host.tracker();
        tracker.submitted(&DiskCommand::Write {
            token,
            offset,
            data: [Bytes::from_static(DATA)].into_iter().collect(),
            until: Persistence::Device,
        });
        fs::remove_file(&host.path).unwrap();
        assert!(host.is_missing());
        assert_eq!(host.begin_restore().unwrap(), Restore::Copied);
        assert!(!host.path.exists());
        disk.write_at(offset, DATA).unwrap();
        if is_seen_to_complete {
            tracker.completed(token);
        }
        let expected = disk.read_at(0, disk.size() as usize).unwrap();
        drop((tracker, disk));
        host.finish_restore().unwrap();
        assert!(host.is_in_place());
        assert!(fs::read(&host.path).unwrap() == expected);
        assert!(!host.file().is_sparse().unwrap());
    }
}

#[test]
fn a_file_in_the_way_is_kept_and_is_not_moved_while_in_use() {
    let (dir, host, _disk) = served();
    fs::rename(&host.path, dir.path().join("renamed")).unwrap();
    fs::write(&host.path, DATA).unwrap();
    let user = disk_file::open_for_service(&host.path).unwrap();
    host.begin_restore().unwrap_err();
    drop(user);
    assert_eq!(host.begin_restore().unwrap(), Restore::Done);
    assert!(host.is_in_place());
    let mut paths = fs::read_dir(&dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let kept = paths.find(|path| path.to_string_lossy().contains(".replaced-"));
    assert_eq!(fs::read(kept.unwrap()).unwrap(), DATA);
}

#[test]
fn the_original_survives_a_failure_of_the_last_step() {
    let (_dir, host, disk) = served();
    fs::remove_file(&host.path).unwrap();
    host.begin_restore().unwrap();
    drop(disk);
    fs::create_dir(&host.path).unwrap();
    host.finish_restore().unwrap_err();
    assert!(host.is_missing());
    disk_file::open_for_service(&host.descriptor_path()).unwrap();
}

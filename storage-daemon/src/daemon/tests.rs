//! Disks that come and go, in a daemon that reaches no metadata member.
#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::config::DiscardPolicy;
use crate::disk_file::FormatRequest;

/// A daemon that serves nothing yet, with its data in this directory.
pub(crate) fn alone(dir: &Path) -> Arc<Daemon> {
    let anywhere: SocketAddr = "127.0.0.1:0".parse().unwrap();
    // Nobody listens on port 1.
    let metadata = vec!["127.0.0.1:1".to_owned()];
    let config = ServeConfig {
        metadata: metadata.clone(),
        tls: None,
        node_name: "n".into(),
        labels: BTreeMap::new(),
        data_dir: dir.join("node"),
        admin_listen: anywhere,
        data_listen: "127.0.0.1".parse().unwrap(),
        advertise: None,
        local_sockets: None,
        data_tls: false,
        disks: Vec::new(),
        cache_bytes: 1 << 20,
        discard: DiscardPolicy::Off,
        rebuild_bytes_per_second: 0,
    };
    let file = NodeFile::open(&config.data_dir).unwrap();
    let access = Members::new(&metadata, None).unwrap();
    Arc::new(Daemon::new(config, file, access, anywhere))
}

/// A disk of a cluster, in this directory. It was opened by the daemon there before: others wait for metadata.
pub(crate) fn disk_of(cluster: ClusterId, dir: &Path) -> PathBuf {
    let path = dir.join("disk");
    let request = FormatRequest {
        size_bytes: Some(64 << 20),
        ..FormatRequest::default()
    };
    disk_file::format(&path, &request).unwrap();
    let found = disk_file::join_cluster(&path, cluster).unwrap();
    let mut file = NodeFile::open(&dir.join("node")).unwrap();
    file.opened(found.disk, found.generation);
    file.save().unwrap();
    path
}

/// A daemon, and a disk that it does not serve yet.
fn with_disk() -> (tempfile::TempDir, PathBuf, Arc<Daemon>) {
    let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
    let path = disk_of(ClusterId([1; 16]), dir.path());
    let daemon = alone(dir.path());
    (dir, path, daemon)
}

#[tokio::test]
async fn a_disk_of_another_cluster_is_refused_also_if_that_is_known_while_it_is_opened() {
    let (_dir, path, daemon) = with_disk();
    let (owner, opened) = (Arc::clone(&daemon), path.clone());
    let serving = tokio::spawn(async move { owner.serve_disk(&opened).await });
    let slot = async || daemon.disks.lock().await.get(&path).cloned();
    while slot().await.is_none_or(|slot| slot.handle.is_none()) {
        tokio::task::yield_now().await;
    }
    daemon.cluster.set(ClusterId([2; 16])).unwrap();
    daemon.refuse_foreign_disks().await;
    // Whoever looked last has refused it.
    let _ = serving.await.unwrap();
    let slot = slot().await.unwrap();
    assert!(slot.handle.is_none());
    assert!(slot.failure.unwrap().contains("belongs to cluster"));
}

#[tokio::test]
async fn a_disk_that_is_added_again_while_it_is_being_stopped_is_served_after_a_restart() {
    let (_dir, path, daemon) = with_disk();
    let added = daemon.add_disk(&path, None, BTreeMap::new()).await;
    let (owner, disk) = (Arc::clone(&daemon), added.unwrap().disk);
    let removing = tokio::spawn(async move { owner.remove_disk(disk).await });
    while daemon.disk_count().await > 0 {
        tokio::task::yield_now().await;
    }
    daemon.file.lock().await.opened(disk, 0);
    let again = daemon.add_disk(&path, None, BTreeMap::new()).await;
    again.unwrap();
    assert!(removing.await.unwrap().unwrap());
    let file = NodeFile::open(&daemon.config.data_dir).unwrap();
    assert!(file.disks().iter().any(|d| d.path == path && d.added));
    daemon.stop_all().await;
}

#[tokio::test]
async fn nobody_is_told_to_format_a_disk_that_does_not_answer() {
    let (_dir, path, daemon) = with_disk();
    let (owner, added) = (Arc::clone(&daemon), path.clone());
    let adding = tokio::spawn(async move { owner.add_disk(&added, None, BTreeMap::new()).await });
    // It says as little as one that was removed while it was opened.
    while daemon.disks.lock().await.remove(&path).is_none() {
        tokio::task::yield_now().await;
    }
    let error = adding.await.unwrap().unwrap_err();
    assert!(matches!(error, DiskError::Thread { .. }), "{error}");
}

#[tokio::test]
async fn a_disk_that_is_there_only_after_the_start_is_served() {
    let (dir, path, daemon) = with_disk();
    let away = dir.path().join("away");
    std::fs::rename(&path, &away).unwrap();
    let (owner, missing) = (Arc::clone(&daemon), path.clone());
    let pause = Duration::from_millis(1);
    let serving = tokio::spawn(async move { owner.serve_when_there(&missing, pause).await });
    while daemon.reports().await.is_empty() {
        tokio::task::yield_now().await;
    }
    std::fs::rename(&away, &path).unwrap();
    serving.await.unwrap();
    assert_eq!(daemon.reports().await[0].failure, None);
    daemon.stop_all().await;
}

#[tokio::test]
async fn disks_that_are_being_opened_are_among_its_own_and_those_that_cannot_be_are_not() {
    let (_dir, path, daemon) = with_disk();
    let listen = daemon.config.data_listen;
    daemon.file.lock().await.disk(&path, listen, true);
    assert_eq!(daemon.own_disks().await, None, "nobody looked at it yet");
    let disk = daemon.serve_disk(&path).await.unwrap();
    assert_eq!(daemon.own_disks().await, Some(vec![disk]));
    // As while it is opened: its superblock was read, or was not.
    let mut handle = None;
    let take = |slot: &mut Slot| handle = slot.handle.take();
    daemon.update_slot(&path, take).await;
    assert_eq!(daemon.own_disks().await, Some(vec![disk]));
    let forget = |slot: &mut Slot| slot.disk = DiskId::NIL;
    daemon.update_slot(&path, forget).await;
    assert_eq!(daemon.own_disks().await, None);
    handle.unwrap().stop().await;
    // It was taken out.
    std::fs::remove_file(&path).unwrap();
    daemon.disks.lock().await.clear();
    daemon.serve_disk(&path).await.unwrap_err();
    assert_eq!(daemon.own_disks().await, Some(Vec::new()));
}

#[tokio::test]
async fn a_disk_that_cannot_be_recovered_has_failed_and_one_that_is_not_opened_has_not() {
    let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
    let path = disk_of(ClusterId([1; 16]), dir.path());
    let daemon = alone(dir.path());
    // Its end is gone.
    let file = std::fs::OpenOptions::new().write(true).open(&path);
    file.unwrap().set_len(32 << 20).unwrap();
    daemon.serve_disk(&path).await.unwrap_err();
    assert!(daemon.reports().await[0].has_failed());
    daemon.cluster.set(ClusterId([2; 16])).unwrap();
    daemon.serve_disk(&path).await.unwrap_err();
    assert!(!daemon.reports().await[0].has_failed());
}

#[tokio::test]
async fn a_disk_is_served_although_there_is_no_room_to_note_that() {
    let (dir, path, daemon) = with_disk();
    let listen = daemon.config.data_listen;
    daemon.file.lock().await.disk(&path, listen, true);
    // A directory in its place makes every save fail, as a full file system does.
    let file = daemon.config.data_dir.join("node.json");
    std::fs::remove_file(&file).unwrap();
    std::fs::create_dir(&file).unwrap();
    daemon.serve_all().await;
    while daemon.reports().await.is_empty() {
        tokio::task::yield_now().await;
    }
    assert_eq!(daemon.reports().await[0].failure, None);
    daemon.stop_all().await;
    // Likewise if it filled up only while the disk was opened.
    daemon.serve_disk(&path).await.unwrap();
    assert_eq!(daemon.reports().await[0].failure, None);
    let other = dir.path().join("other");
    let refused = daemon.add_disk(&other, None, BTreeMap::new()).await;
    assert!(matches!(refused, Err(DiskError::Identity(_))));
    assert!(daemon.own_disks().await.is_some(), "it is waited for");
    daemon.stop_all().await;
}

/// As `dd` makes one; several paths to one device look the same.
fn copy_of(path: &Path) -> PathBuf {
    let copy = path.with_file_name("copy");
    std::fs::copy(path, &copy).unwrap();
    copy
}

#[tokio::test]
async fn of_a_disk_and_its_copy_one_is_served() {
    let (_dir, path, daemon) = with_disk();
    let copy = copy_of(&path);
    let (one, other) = tokio::join!(daemon.serve_disk(&path), daemon.serve_disk(&copy));
    assert_ne!(one.is_ok(), other.is_ok());
    let refused = one.and(other).unwrap_err();
    assert!(matches!(refused, DiskError::SameDisk { .. }), "{refused}");
    let reports = daemon.reports().await;
    let known: Vec<_> = reports.iter().filter(|r| !r.disk.is_nil()).collect();
    assert_eq!(
        known.len(),
        1,
        "who asks for it by its id finds the right one"
    );
    assert_eq!(known[0].failure, None);
    daemon.stop_all().await;
}

#[tokio::test]
async fn a_copy_of_a_disk_that_is_served_is_not_added() {
    let (_dir, path, daemon) = with_disk();
    let copy = copy_of(&path);
    daemon.serve_disk(&path).await.unwrap();
    let refused = daemon.add_disk(&copy, None, BTreeMap::new()).await;
    assert!(matches!(refused, Err(DiskError::SameDisk { .. })));
    assert_eq!(daemon.paths().await, [path]);
    daemon.stop_all().await;
}

#[tokio::test]
async fn of_two_copies_the_newest_is_served_whatever_their_names_are() {
    let (dir, path, daemon) = with_disk();
    let copy = copy_of(&path);
    daemon.add_disk(&path, None, BTreeMap::new()).await.unwrap();
    daemon.stop_all().await;
    // After a reboot each has the other's name.
    let away = dir.path().join("away");
    for (from, to) in [(&path, &away), (&copy, &path), (&away, &copy)] {
        std::fs::rename(from, to).unwrap();
    }
    let listen = daemon.config.data_listen;
    daemon.file.lock().await.disk(&copy, listen, true);
    daemon.serve_all().await;
    while daemon.reports().await.is_empty() {
        tokio::task::yield_now().await;
    }
    let reports = daemon.reports().await;
    assert_eq!((&reports[0].path, &reports[0].failure), (&copy, &None));
    daemon.stop_all().await;
}

#[tokio::test]
async fn an_old_copy_does_not_take_the_place_of_a_disk_that_is_gone() {
    let (_dir, path, daemon) = with_disk();
    // Its name begins alike: whoever looks for the disk finds it.
    let copy = path.with_file_name("disk-2");
    std::fs::copy(&path, &copy).unwrap();
    daemon.add_disk(&path, None, BTreeMap::new()).await.unwrap();
    daemon.stop_all().await;
    std::fs::remove_file(&path).unwrap();
    let place = daemon.place(&path, &mut paths::Asked::new()).await;
    assert_eq!(place.unwrap(), path);
    let listen = daemon.config.data_listen;
    daemon.file.lock().await.disk(&copy, listen, false);
    daemon.recognize().await;
    let refused = daemon.serve_disk(&copy).await;
    assert!(matches!(refused, Err(DiskError::OldCopy { .. })));
    assert_eq!(daemon.paths().await, [path, copy]);
}

#[tokio::test]
async fn a_disk_that_was_added_is_found_again_under_another_name() {
    let (dir, path, daemon) = with_disk();
    let added = daemon.add_disk(&path, None, BTreeMap::new()).await;
    let disk = added.unwrap().disk;
    daemon.stop_all().await;
    let away = dir.path().join("away");
    std::fs::rename(&path, &away).unwrap();
    std::fs::write(&path, [1; 1 << 16]).unwrap();
    let (owner, former) = (Arc::clone(&daemon), path.clone());
    let pause = Duration::from_millis(1);
    let serving = tokio::spawn(async move { owner.serve_when_there(&former, pause).await });
    while daemon.reports().await.is_empty() {
        tokio::task::yield_now().await;
    }
    let failure = daemon.reports().await.remove(0).failure.unwrap();
    assert!(failure.contains(&disk.to_string()), "{failure}");
    assert!(!failure.contains("format"), "{failure}");
    // Files whose names begin alike stand in for devices of one kind.
    let path = dir.path().join("disk-2");
    std::fs::rename(&away, &path).unwrap();
    serving.await.unwrap();
    let reports = daemon.reports().await;
    assert_eq!(reports.len(), 1);
    assert_eq!((reports[0].disk, &reports[0].path), (disk, &path));
    let file = NodeFile::open(&daemon.config.data_dir).unwrap();
    assert_eq!(file.path_of(disk), Some(path.as_path()));
    daemon.stop_all().await;
}

#[tokio::test]
async fn a_disk_that_was_put_into_another_slot_is_added_there() {
    let (dir, path, daemon) = with_disk();
    let added = daemon.add_disk(&path, None, BTreeMap::new()).await;
    let disk = added.unwrap().disk;
    let handle = daemon.disks.lock().await[&path].handle.clone();
    handle.unwrap().stop().await;
    let other = dir.path().join("other");
    std::fs::rename(&path, &other).unwrap();
    let added = daemon.add_disk(&other, None, BTreeMap::new()).await;
    assert_eq!(added.unwrap().disk, disk);
    assert_eq!(daemon.paths().await, [other]);
    assert_eq!(daemon.disk_count().await, 1);
    daemon.stop_all().await;
}

#[tokio::test]
async fn a_missing_disk_that_is_removed_is_not_looked_for_any_more() {
    let (_dir, path, daemon) = with_disk();
    let added = daemon.add_disk(&path, None, BTreeMap::new()).await;
    let disk = added.unwrap().disk;
    daemon.stop_all().await;
    std::fs::remove_file(&path).unwrap();
    daemon.serve_disk(&path).await.unwrap_err();
    assert!(daemon.remove_disk(disk).await.unwrap());
    assert!(daemon.paths().await.is_empty());
    assert_eq!(daemon.disk_count().await, 0);
}

#[tokio::test]
async fn a_failed_disk_is_reopened_once_it_works_again() {
    let (dir, path, daemon) = with_disk();
    let listen = daemon.config.data_listen;
    daemon.file.lock().await.disk(&path, listen, true);
    daemon.serve_disk(&path).await.unwrap();
    tokio::spawn(Arc::clone(&daemon).reopen_failed_disks(Duration::from_millis(10)));
    let report_where = async |wanted: fn(&DiskReport) -> bool| loop {
        match daemon.reports().await.pop().filter(wanted) {
            Some(report) => break report,
            None => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    };
    let before = report_where(|r| r.failure.is_none()).await;
    // The health probe finds no superblock in an empty file.
    let image = dir.path().join("image");
    std::fs::copy(&path, &image).unwrap();
    std::fs::write(&path, []).unwrap();
    report_where(DiskReport::has_failed).await;
    std::fs::copy(&image, &path).unwrap();
    let after = report_where(|r| r.failure.is_none()).await;
    assert_eq!(after.disk, before.disk);
    assert!(after.incarnation > before.incarnation);
    daemon.stop_all().await;
}

#[tokio::test]
async fn only_a_disk_that_a_volume_waits_for_skips_its_pause() {
    let (_dir, _, daemon) = with_disk();
    let (awaited, other) = (DiskId([1; 16]), DiskId([2; 16]));
    daemon.set_awaited_disks(&[awaited.to_vec()]).await;
    let (pause, step) = (Duration::from_secs(60), Duration::from_millis(1));
    let first = tokio::select! {
        biased;
        () = daemon.pause_unless_awaited(other, pause, step) => other,
        () = daemon.pause_unless_awaited(awaited, 2 * pause, step) => awaited,
    };
    assert_eq!(first, awaited);
}

#[tokio::test]
async fn a_disk_of_the_command_line_is_followed_to_another_device_name() {
    let (dir, path, mut daemon) = with_disk();
    Arc::get_mut(&mut daemon).unwrap().config.disks = vec![path.clone()];
    let listen = daemon.config.data_listen;
    daemon.file.lock().await.disk(&path, listen, false);
    daemon.serve_disk(&path).await.unwrap();
    daemon.stop_all().await;
    assert_eq!(daemon.follow_renamed_devices().await, [path.as_path()]);
    let renamed = dir.path().join("disk-2");
    std::fs::rename(&path, &renamed).unwrap();
    std::fs::write(&path, [1; 1 << 16]).unwrap();
    assert_eq!(daemon.follow_renamed_devices().await, [renamed]);
}

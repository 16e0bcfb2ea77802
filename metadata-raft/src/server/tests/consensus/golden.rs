//! Directories that members of earlier releases wrote are opened, and serve what was in them.
//!
//! `tests/golden/RELEASE/metadata-member.zst` are made once per change of the format, by `make_the_golden_directory` with
//! `GOLDEN_RELEASE=v0.1` (`-- --ignored make_the`): a snapshot, and log entries after it.
//!
//! `metadata-history.zst` is the killed member 1 of a cluster that ran a release's binaries, and the
//! file `backup`, which `ashlar metadata backup` made of that cluster (for 0.2, that of 0.3.0). It is
//! replayed without a server, which would connect to the stored addresses and run the schedules.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::storage::RaftStateMachine as _;
use openraft::{EntryPayload, RaftLogReader as _};

use super::*;
use crate::backup;
use crate::model::{Mutation, Proposal, State, ZoneSpread, check_state};
use crate::raft::state_machine::StateMachine;
use crate::server::data_directory;

/// Names, relative to the directory, and contents.
type Files = Vec<(String, Vec<u8>)>;

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden")
}

fn pack(root: &Path, directory: &Path, files: &mut Files) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            pack(root, &path, files);
        } else {
            let name = path.strip_prefix(root).unwrap().to_str().unwrap();
            files.push((name.to_owned(), fs::read(&path).unwrap()));
        }
    }
}

fn unpack(archive: &Path, root: &Path) {
    let bytes = zstd::decode_all(&*fs::read(archive).unwrap()).unwrap();
    let config = bincode::config::standard();
    let (files, _): (Files, usize) = bincode::serde::decode_from_slice(&bytes, config).unwrap();
    for (name, contents) in files {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }
}

async fn make() -> Cluster {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "in-the-snapshot").await.unwrap();
    client.open_volume(open(&volume, 1)).await.unwrap();
    let member = &cluster.members[&1].member;
    member
        .context
        .consensus
        .raft()
        .trigger()
        .snapshot()
        .await
        .unwrap();
    let directory = cluster.directory.path().join("1/snapshots");
    eventually("the snapshot", || async {
        fs::read_dir(&directory).ok()?.find(|f| {
            let name = f.as_ref().map(|f| f.file_name());
            name.is_ok_and(|n| n.to_string_lossy().ends_with(".snapshot"))
        })
    })
    .await
    .unwrap();
    create(&mut client, "in-the-log").await.unwrap();
    cluster
}

async fn check(cluster: &Cluster) {
    cluster.leader().await;
    let mut client = cluster.client(1);
    let held = get(&mut client, "in-the-snapshot").await.unwrap();
    assert_eq!((held.epoch, held.groups[0].replicas.len()), (1, 3));
    assert_eq!(held.holder.unwrap().client_id, id(1));
    assert_eq!(get(&mut client, "in-the-log").await.unwrap().epoch, 0);
    // And it goes on.
    create(&mut client, "new").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_every_release_start_again() {
    let mut seen = 0;
    for release in fs::read_dir(golden()).unwrap() {
        let archive = release.unwrap().path().join("metadata-member.zst");
        if !archive.exists() {
            continue;
        }
        let mut cluster = Cluster::new(1, Tuning::default());
        unpack(&archive, &cluster.directory.path().join("1"));
        cluster.start_member(1).await;
        check(&cluster).await;
        seen += 1;
    }
    assert!(seen >= 1);
}

/// Applies a release's log to its snapshot. The state must pass through the very bytes of the
/// backup. Returns the snapshot's state, and the names of the commands from level `since` on that
/// led there.
async fn replay(release: &str, since: u32, level: u32) -> (State, Vec<String>) {
    let mut cluster = Cluster::new(1, Tuning::default());
    let options = cluster.options(1);
    unpack(
        &golden().join(release).join("metadata-history.zst"),
        &options.data,
    );
    let released = fs::read(options.data.join("backup")).unwrap();
    let expected = backup::decode(&released).unwrap();

    ashlar_platform::level::check_directory(&options.data).unwrap();
    let mut directory = data_directory::open(&options, &Arc::default()).unwrap();
    assert!(directory.record.recovery.is_none());
    let mut machine = StateMachine::open(directory.snapshots).unwrap();
    let (applied, _) = machine.applied_state().await.unwrap();
    let snapshot = machine.shared().state().clone();
    let mut state = snapshot.clone();
    assert_eq!(state.level().0, level);

    let entries = directory
        .log
        .try_get_log_entries(applied.unwrap().index + 1..);
    let (mut names, mut is_reached) = (BTreeSet::new(), false);
    for entry in entries.await.unwrap() {
        let EntryPayload::Normal(command) = entry.payload else {
            continue;
        };
        let proposal = Proposal::decode(command).unwrap();
        if proposal.apply(&mut state).is_err() || is_reached {
            continue;
        }
        if proposal.mutation.level() >= since {
            let text = match &proposal.mutation {
                Mutation::Released(operation) => format!("{operation:?}"),
                Mutation::Action(action) => format!("{action:?}"),
            };
            names.insert(text.split(['(', ' ']).next().unwrap().to_owned());
        }
        // Comparing the volumes first saves most of the encoding.
        is_reached = state.volumes().eq(expected.state.volumes())
            && backup::encode(&state, expected.created_unix_ms).unwrap() == released;
    }
    assert!(is_reached, "the log of {release} leads to another state");
    check_state(&state).unwrap();
    (snapshot, names.into_iter().collect())
}

#[tokio::test]
async fn the_log_of_level_4_leads_to_the_released_state() {
    let commands = ["ChangeMirror", "MoveGroups", "ReservePoint", "TrashVolume"];
    assert_eq!(replay("v0.2", 4, 4).await.1, commands);
}

#[tokio::test]
async fn the_log_of_level_5_leads_to_the_released_state() {
    let commands = [
        "BeginRevert",
        "ChangeMirror",
        "CloseToReturn",
        "ModifyWeighted",
        "MoveGroups",
        "PurgeVolume",
        "RecordVerification",
        "ReplaceNode",
        "ReservePoint",
        "RestoreVolume",
        "RetakePoint",
        "SetDeparture",
        "SplitVolume",
        "TrashVolume",
    ];
    assert_eq!(replay("v0.3", 4, 5).await.1, commands);
}

#[tokio::test]
async fn the_log_of_level_8_leads_to_the_released_state() {
    let actions = [
        "CutParent",
        "Detach",
        "EndMoves",
        "MigrateFamily",
        "RecordEvents",
        "SpreadZones",
    ];
    let (snapshot, names) = replay("v0.4", 6, 8).await;
    assert_eq!(names, actions);
    let pool = snapshot.pool_by_name("main").unwrap().id;
    assert_eq!(snapshot.zone_spread(pool), ZoneSpread::Off);
    let events = snapshot.events().iter();
    let events: BTreeSet<_> = events.map(|e| e.last.topic.name.as_str()).collect();
    assert!(events.contains("ClientDetached") && events.contains("CloneFlattened"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes the golden directory of a new format"]
async fn make_the_golden_directory() {
    let mut cluster = make().await;
    cluster.kill(1).await;
    let root = cluster.directory.path().join("1");
    let mut files = Files::new();
    pack(&root, &root, &mut files);
    files.sort();
    let bytes = bincode::serde::encode_to_vec(&files, bincode::config::standard()).unwrap();
    let directory = golden().join(std::env::var("GOLDEN_RELEASE").unwrap());
    fs::create_dir_all(&directory).unwrap();
    let bytes = zstd::encode_all(&*bytes, 19).unwrap();
    fs::write(directory.join("metadata-member.zst"), bytes).unwrap();
}

//! Members whose data directories are corrupt.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::RaftLogReader as _;

use super::bootstrap::{copy, end, refusal};
use super::*;
use crate::server::{StartError, data_directory};

/// Flips a bit wherever sled has stored `text`.
fn corrupt(data: &Path, text: &str) {
    let path = data.join("log/db");
    let mut bytes = fs::read(&path).unwrap();
    let windows = bytes.windows(text.len()).enumerate();
    let found = windows.filter(|(_, window)| *window == text.as_bytes());
    let found: Vec<usize> = found.map(|(at, _)| at).collect();
    assert!(!found.is_empty(), "{text} is not in the log");
    found.into_iter().for_each(|at| bytes[at] ^= 1);
    fs::write(path, bytes).unwrap();
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.filter(|path| path.is_file()).collect()
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

/// Creates a volume through any member, even during an election.
async fn add(cluster: &Cluster, name: &str) {
    eventually(name, || async {
        let created = create(&mut cluster.client(cluster.leader().await), name).await;
        created.ok()
    })
    .await;
}

async fn recovered(cluster: &Cluster, i: u64, volumes: usize) {
    let consensus = &cluster.members[&i].member.context.consensus;
    eventually("the recovery", || async {
        consensus.vitals().damage().is_none().then_some(())
    })
    .await;
    assert_eq!(consensus.state().volume_count(), volumes);
    let data = cluster.directory.path().join(i.to_string());
    assert!(!data.join("damaged").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_entries_does_not_elect_one_that_never_had_them() {
    let mut cluster = Cluster::start(3).await;
    cluster.populate().await;
    cluster.kill(3).await;
    add(&cluster, "on-two-members").await;
    cluster.kill(1).await;
    corrupt(&end(&mut cluster, 2).await, "on-two-members");
    cluster.start_member(3).await;
    // The second start finds a consistent log, and must remember why it is empty.
    for _ in 0..2 {
        cluster.start_member(2).await;
        let refused = get(&mut cluster.client(3), "on-two-members").await;
        assert_eq!(refused.unwrap_err().code(), Code::Unavailable);
        let why = cluster.members[&2].member.readiness().unwrap_err();
        assert!(why.contains("corrupt"), "{why}");
        end(&mut cluster, 2).await;
    }
    cluster.start_member(2).await;
    cluster.start_member(1).await;
    recovered(&cluster, 2, 1).await;
    cluster.kill(1).await;
    add(&cluster, "with-its-vote").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_recovers_from_every_kind_of_damage() {
    let tuning = Tuning {
        snapshot_entries: 8,
        kept_entries: 1,
        ..Tuning::default()
    };
    let mut cluster = Cluster::tuned(3, tuning).await;
    cluster.populate().await;
    let damages: [fn(&Path); 6] = [
        |data| fs::remove_dir_all(data.join("log")).unwrap(),
        |data| fs::write(data.join("log/db"), "").unwrap(),
        |data| fs::remove_dir_all(data.join("snapshots")).unwrap(),
        |data| {
            files(&data.join("snapshots"))
                .iter()
                .for_each(|f| flip(f, 9));
        },
        |data| fs::write(data.join("witness"), "").unwrap(),
        |data| {
            fs::write(data.join("witness"), "").unwrap();
            fs::remove_dir_all(data.join("log")).unwrap();
        },
    ];
    for (n, damage) in damages.into_iter().enumerate() {
        add(&cluster, &format!("v{n}")).await;
        let victim = match n % 2 {
            0 => cluster.leader().await,
            _ => cluster.follower().await,
        };
        let raft = cluster.members[&victim].member.context.consensus.raft();
        let wait = raft.wait(Some(PATIENCE));
        wait.metrics(|m| m.purged.is_some(), "purged")
            .await
            .unwrap();
        damage(&end(&mut cluster, victim).await);
        let found = data_directory::open(&cluster.options(victim), &Arc::default());
        assert!(found.unwrap().record.recovery.is_some(), "damage {n}");
        cluster.start_member(victim).await;
        recovered(&cluster, victim, n + 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_replaces_its_corrupt_snapshot_before_it_sends_it() {
    let cluster = Cluster::start(1).await;
    let raft = cluster.members[&1].member.context.consensus.raft();
    raft.trigger().snapshot().await.unwrap();
    let wait = raft.wait(Some(PATIENCE));
    wait.metrics(|m| m.snapshot.is_some(), "built")
        .await
        .unwrap();
    flip(&files(&cluster.directory.path().join("1/snapshots"))[0], 9);
    let sent = raft.get_snapshot().await.unwrap().unwrap();
    crate::raft::snapshot_file::read(&sent.snapshot).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_member_has_its_whole_log_or_names_the_recovery() {
    let mut cluster = Cluster::start(1).await;
    cluster.populate().await;
    add(&cluster, "before").await;
    // Now sled has a recovery file of its own, which covers the first entries.
    end(&mut cluster, 1).await;
    cluster.start_member(1).await;
    add(&cluster, "after").await;
    let data = end(&mut cluster, 1).await;
    let options = cluster.options(1);
    let entries = async |change: &dyn Fn(&Path)| {
        let directory = tempfile::tempdir().unwrap();
        let options = Options {
            data: directory.path().join("copy"),
            ..options.clone()
        };
        copy(&data, &options.data);
        change(&options.data);
        let mut opened = data_directory::open(&options, &Arc::default())?;
        let entries = opened.log.try_get_log_entries(..).await.unwrap();
        Ok::<_, StartError>(format!("{entries:?} {:?}", opened.log.read_vote().await))
    };
    let whole = entries(&|_| ()).await.unwrap();
    let mut refusals = 0;
    for file in files(&data.join("log")) {
        let bytes = fs::read(&file).unwrap();
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let name = file.strip_prefix(&data).unwrap();
        for at in used.iter().step_by(used.len() / 24 + 1) {
            match entries(&|copy| flip(&copy.join(name), *at)).await {
                Ok(found) => assert_eq!(found, whole, "{name:?} at {at}"),
                Err(error) => {
                    let why = error.to_string();
                    assert!(why.contains("metadata recover"), "{name:?} at {at}: {why}");
                    refusals += 1;
                }
            }
        }
    }
    assert!(refusals > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_member_with_a_corrupt_witness_starts_once_that_is_deleted() {
    let mut cluster = Cluster::start(1).await;
    cluster.populate().await;
    add(&cluster, "v").await;
    let witness = end(&mut cluster, 1).await.join("witness");
    fs::write(&witness, "noise").unwrap();
    cluster.start_member(1).await;
    let why = refusal(&cluster, 1).await;
    assert!(
        why.contains(&format!("delete {}", witness.display())),
        "{why}"
    );
    end(&mut cluster, 1).await;
    fs::remove_file(witness).unwrap();
    cluster.start_member(1).await;
    get(&mut cluster.client(cluster.leader().await), "v")
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_truncation_is_not_taken_for_a_loss() {
    use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
    use openraft::testing::{blank_ent, log_id};

    use crate::raft::types::TypeConfig;

    let options = Cluster::new(1, Tuning::default()).options(1);
    let directory = tempfile::tempdir().unwrap();
    let at = |name| Options {
        data: directory.path().join(name),
        ..options.clone()
    };
    let mut log = data_directory::open(&at("running"), &Arc::default())
        .unwrap()
        .log;
    let entries = (0..9).map(|index| blank_ent::<TypeConfig>(1, 1, index));
    log.blocking_append(entries).await.unwrap();
    let last = Some(log_id::<TypeConfig>(1, 1, 4));
    log.truncate_after(last).await.unwrap();
    copy(&at("running").data, &at("crashed").data);
    let opened = data_directory::open(&at("crashed"), &Arc::default()).unwrap();
    assert_eq!(opened.record.position.last, last);
}

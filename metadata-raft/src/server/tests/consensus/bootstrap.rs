//! Admission of new members, and refusal of members that lost data.

use std::path::{Path, PathBuf};

use super::*;
use crate::server::StartError;

/// Starts a member as if its disk had been replaced. Its new directory is there as long as what is returned.
async fn start_empty(cluster: &mut Cluster, i: u64) -> TempDir {
    let old = std::mem::replace(&mut cluster.directory, tempfile::tempdir().unwrap());
    cluster.start_member(i).await;
    std::mem::replace(&mut cluster.directory, old)
}

/// Why a member does not take part.
pub(super) async fn refusal(cluster: &Cluster, i: u64) -> String {
    let refused = cluster.members[&i].ended();
    let refused = tokio::time::timeout(PATIENCE, refused).await;
    refused.expect("it takes part").to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_member_that_lost_its_data_does_not_vote() {
    let mut cluster = Cluster::start(3).await;
    cluster.populate().await;
    create(&mut cluster.client(1), "v").await.unwrap();
    for i in 1..=3 {
        cluster.kill(i).await;
    }
    // It is the first to come back: nobody is there who could tell it.
    let _directory = start_empty(&mut cluster, 2).await;
    cluster.start_member(1).await;
    // With its vote there would be a majority, which may lack what was committed.
    let refused = get(&mut cluster.client(1), "v").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    cluster.start_member(3).await;
    let why = refusal(&cluster, 2).await;
    assert!(why.contains("remove-member 2"), "{why}");
    assert!(!cluster.is_known_to(2));
    eventually("the others go on", || async {
        get(&mut cluster.client(3), "v").await.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn most_members_that_lost_their_data_begin_no_cluster_while_the_last_is_away() {
    let mut cluster = Cluster::start(3).await;
    for i in 1..=3 {
        cluster.kill(i).await;
    }
    let _first = start_empty(&mut cluster, 1).await;
    let _second = start_empty(&mut cluster, 2).await;
    // It would say that there is no such volume, and whoever was to delete one would take it for gone.
    let refused = get(&mut cluster.client(1), "v").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(!cluster.is_known_to(1) && !cluster.is_known_to(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_had_joined_and_lost_its_data_does_not_join_again() {
    let mut cluster = Cluster::start(3).await;
    cluster.start_member(4).await;
    eventually("joined", || async {
        (cluster.voters().await == 4).then_some(())
    })
    .await;
    // Restarted with its data it goes on.
    cluster.kill(4).await;
    cluster.start_member(4).await;
    eventually("it is back", || async {
        cluster.is_known_to(4).then_some(())
    })
    .await;
    cluster.kill(4).await;
    let _directory = start_empty(&mut cluster, 4).await;
    let why = refusal(&cluster, 4).await;
    assert!(why.contains("remove-member 4"), "{why}");
    assert!(!cluster.is_known_to(4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_pool_waits_for_the_last_member_which_may_come_late() {
    let mut cluster = Cluster::start(3).await;
    for i in 1..=3 {
        cluster.kill(i).await;
    }
    cluster.start_member(1).await;
    cluster.start_member(2).await;
    let mut client = cluster.client(cluster.leader().await);
    let pool = pb::CreatePoolRequest {
        request_id: request(),
        name: "p".into(),
        spec: None,
    };
    let refused = client.create_pool(pool.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("member 3"), "{refused}");
    let _directory = start_empty(&mut cluster, 3).await;
    eventually("the pool", || async {
        let mut client = cluster.client(cluster.leader().await);
        client.create_pool(pool.clone()).await.ok()
    })
    .await;
    eventually("it takes part", || async {
        cluster.is_known_to(3).then_some(())
    })
    .await;
}

/// Ends a member and waits until its threads are done with its directory.
pub(super) async fn end(cluster: &mut Cluster, i: u64) -> PathBuf {
    cluster.kill(i).await;
    let data = cluster.directory.path().join(i.to_string());
    let database = std::fs::File::open(data.join("log/db")).unwrap();
    eventually("closed", || async { database.try_lock().ok() }).await;
    data
}

pub(super) fn copy(from: &Path, to: &Path) {
    let mut copy = std::process::Command::new("cp");
    let copied = copy.arg("-r").args([from, to]).status().unwrap();
    assert!(copied.success());
}

/// Starts a member again with a copy of its directory, while one leads to which it had confirmed all it had.
async fn start_with(cluster: &mut Cluster, i: u64, older: &Path) {
    cluster.members[&i]
        .member
        .context
        .consensus
        .step_down()
        .await;
    cluster.leader().await;
    let data = end(cluster, i).await;
    std::fs::remove_dir_all(&data).unwrap();
    copy(older, &data);
    cluster.start_member(i).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_an_older_copy_of_its_data_does_not_vote() {
    // Of two members, so that the leader stays the leader while the other one is away.
    let mut cluster = Cluster::start(2).await;
    let older = cluster.directory.path().join("older");
    copy(&end(&mut cluster, 2).await, &older);
    cluster.start_member(2).await;
    cluster.leader().await;
    register(&mut cluster.client(1), 1).await;

    // If it is not told, it is brought up to date: without it there is no majority.
    cluster.tuning.compare_for = Duration::ZERO;
    start_with(&mut cluster, 2, &older).await;
    cluster.leader().await;
    register(&mut cluster.client(1), 2).await;

    cluster.tuning.compare_for = PATIENCE;
    start_with(&mut cluster, 2, &older).await;
    let why = refusal(&cluster, 2).await;
    assert!(why.contains("older copy"), "{why}");
    // Nor later, when the one that could tell is gone.
    cluster.kill(1).await;
    end(&mut cluster, 2).await;
    let started = Running::start(cluster.options(2)).await;
    assert!(matches!(started.err(), Some(StartError::Refused(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_data_has_to_know_where_it_belongs() {
    let mut cluster = Cluster::start(3).await;
    let i = cluster.leader().await;
    end(&mut cluster, i).await;
    let alone = Options {
        bootstrap: BTreeMap::new(),
        ..cluster.options(i)
    };
    let unmounted = Options {
        data: cluster.directory.path().join("unmounted"),
        ..alone.clone()
    };
    let refused = Running::start(unmounted).await.err();
    let why = refused.expect("it votes again").to_string();
    assert!(why.contains("the directory is mounted"), "{why}");
    // Its data say it.
    let running = Running::start(alone).await.unwrap();
    cluster.members.insert(i, running);
    eventually("it is back", || async {
        cluster.is_known_to(i).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_member_of_a_cluster_that_grew_does_not_go_on_in_it_without_its_data() {
    let mut cluster = Cluster::start(1).await;
    for i in 2..=3 {
        cluster.start_member(i).await;
        eventually("joined", || async {
            (cluster.voters().await == i as usize).then_some(())
        })
        .await;
    }
    cluster.kill(1).await;
    let leader = cluster.leader().await;
    // It begins a cluster of its own, as it was told. That has no name for long if it waits to be recovered, and for a moment otherwise.
    let empty = tempfile::tempdir().unwrap();
    let options = Options {
        data: empty.path().join("1"),
        to_recover: true,
        ..cluster.options(1)
    };
    let running = Running::start(options).await.unwrap();
    cluster.members.insert(1, running);
    cluster.kill(5 - leader).await;
    // With its answer there would be a majority, which may lack what was committed.
    let refused = get(&mut cluster.client(leader), "v").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_waits_alone_to_be_recovered_may_be_restarted() {
    let tuning = Tuning {
        snapshot_entries: 5,
        kept_entries: 1,
        ..Tuning::default()
    };
    let mut cluster = Cluster::new(1, tuning);
    let options = Options {
        to_recover: true,
        ..cluster.options(1)
    };
    let running = Running::start(options.clone()).await.unwrap();
    cluster.members.insert(1, running);
    let mut client = cluster.client(cluster.leader().await);
    for n in 1..=6 {
        register(&mut client, n).await;
    }
    let snapshots = cluster.directory.path().join("1/snapshots");
    eventually("a snapshot", || async {
        let files = std::fs::read_dir(&snapshots).unwrap();
        let mut paths = files.map(|file| file.unwrap().path());
        paths.find(|path| path.extension().is_some_and(|e| e == "snapshot"))
    })
    .await;
    end(&mut cluster, 1).await;
    let running = Running::start(options).await.unwrap();
    cluster.members.insert(1, running);
    cluster.leader().await;
}

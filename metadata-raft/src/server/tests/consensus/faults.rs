//! Members with slow, hung and full disks, wrong clocks and partial partitions.

use super::*;
use crate::health::members::{self, findings};
use crate::health::rules::Rule;
use crate::raft::vitals::Faults;
use crate::server::overviews;

impl Cluster {
    fn inject(&self, i: u64, change: impl FnOnce(&mut Faults)) {
        let vitals = self.members[&i].member.context.consensus.vitals();
        change(&mut vitals.faults.lock().unwrap());
    }

    /// Blocks the messages between two members, in both directions.
    fn cut(&self, a: u64, b: u64) {
        self.inject(a, |faults| faults.cut_off.push(b));
        self.inject(b, |faults| faults.cut_off.push(a));
    }

    /// Waits until a member other than `former` leads.
    async fn successor_of(&self, former: u64) -> u64 {
        eventually("another leader", || async {
            let others = self.members.iter().filter(|(i, _)| **i != former);
            let mut leaders = others.filter(|(_, r)| r.member.context.consensus.is_leader());
            leaders.next().map(|(i, _)| *i)
        })
        .await
    }

    /// Waits until `observer` reports `rule` for member `i`, and returns the subject.
    async fn reported(&self, observer: u64, rule: &Rule, i: u64) -> String {
        eventually(rule.name, || async {
            let found = findings(&self.members[&observer].member.context.consensus);
            let mut subjects = found
                .into_iter()
                .filter(|(r, _)| *r == rule)
                .map(|(_, s)| s.to_string());
            subjects.find(|subject| subject.starts_with(&format!("member {i} at ")))
        })
        .await
    }

    /// Commits a command through member `i`, retrying like a client.
    async fn commit_through(&self, i: u64, name: &str) {
        let create = pb::CreateVolumeRequest {
            request_id: request(),
            name: name.into(),
            size_bytes: 1 << 20,
            pool: "p".into(),
            ..Default::default()
        };
        eventually(name, || async {
            self.client(i).create_volume(create.clone()).await.ok()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_slow_disks_elect_a_leader_and_commit() {
    let mut cluster = Cluster::start(3).await;
    cluster.populate().await;
    // Longer than the election timeout and the leader's lease.
    let delay = Duration::from_millis(1200);
    (1..=3).for_each(|i| cluster.inject(i, |faults| faults.sync_delay = delay));
    let former = cluster.leader().await;
    cluster.commit_through(former, "before").await;
    cluster.kill(former).await;
    let leader = cluster.successor_of(former).await;
    cluster.commit_through(leader, "after").await;
    cluster.reported(leader, &members::DISK_SLOW, leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_keeps_its_earlier_overview() {
    let cluster = Cluster::start(3).await;
    let (leader, cx) = eventually("an overview", || async {
        let leader = cluster.leader().await;
        let cx = &cluster.members[&leader].member.context;
        overviews::refresh(cx).await;
        cx.consensus.vitals().overview().map(|_| (leader, cx))
    })
    .await;
    for other in (1..=3).filter(|other| *other != leader) {
        cluster.cut(leader, other);
    }
    let cut_ms = crate::clock::unix_ms();
    tokio::time::sleep(Duration::from_millis(10)).await;
    overviews::refresh(cx).await;
    assert!(cx.consensus.vitals().overview().unwrap().unix_ms <= cut_ms);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overview_from_a_clock_that_ran_ahead_is_replaced_and_does_not_return() {
    let cluster = Cluster::start(1).await;
    let cx = &cluster.members[&cluster.leader().await].member.context;
    let vitals = cx.consensus.vitals();
    let ahead = ashlar_proto::rpc::raft::Overview {
        unix_ms: crate::clock::unix_ms() + 86_400_000,
        json: Vec::new(),
    };
    vitals.hear_overview(ahead.clone());
    eventually("an overview of the present", || async {
        overviews::refresh(cx).await;
        vitals.overview().filter(|known| *known != ahead)
    })
    .await;
    vitals.hear_overview(ahead.clone());
    assert_ne!(vitals.overview(), Some(ahead));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_outlasts_the_timeout_succeeds_on_retry() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    cluster.inject(1, |faults| faults.sync_delay = Duration::from_secs(3));
    cluster.commit_through(1, "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_hung_disk_is_named_and_replaced_and_still_forwards() {
    let cluster = Cluster::start(3).await;
    cluster.populate().await;
    let hung = cluster.leader().await;
    cluster.inject(hung, |faults| faults.sync_delay = 4 * PATIENCE);
    cluster.commit_through(hung, "before").await;
    let leader = cluster.successor_of(hung).await;
    cluster.reported(leader, &members::DISK_STALLED, hung).await;
    cluster.commit_through(hung, "after").await;
    cluster.inject(hung, |faults| faults.sync_delay = Duration::ZERO);
    eventually("the condition ends", || async {
        let found = findings(&cluster.members[&leader].member.context.consensus);
        (found
            .iter()
            .all(|(rule, _)| **rule != members::DISK_STALLED))
        .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_and_a_wrong_clock_are_named_and_lose_the_leadership() {
    let cluster = Cluster::start(3).await;
    let full = cluster.leader().await;
    let (ahead, sound) = (full % 3 + 1, (full + 1) % 3 + 1);
    cluster.inject(ahead, |faults| faults.clock_offset_ms = 40 * 86_400_000);
    // Even the member itself knows that it is the one in the wrong.
    let subject = cluster.reported(ahead, &members::CLOCK_SKEW, ahead).await;
    assert!(
        subject.ends_with("(its clock is 40 days ahead)"),
        "{subject}"
    );
    cluster.inject(full, |faults| faults.free_bytes = Some(0));
    eventually("the sound member leads", || async {
        (cluster.leader().await == sound).then_some(())
    })
    .await;
    cluster.reported(sound, &members::DISK_FULL, full).await;
    let report = crate::health::cluster_health(&cluster.members[&sound].member.context);
    for rule in [&members::DISK_FULL, &members::CLOCK_SKEW] {
        assert!(report.alerts.iter().any(|alert| alert.name == rule.name));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_member_that_reaches_both_others_takes_the_leadership() {
    let cluster = Cluster::start(3).await;
    let former = cluster.leader().await;
    let (far, middle) = (former % 3 + 1, (former + 1) % 3 + 1);
    cluster.cut(former, far);
    let subject = cluster.reported(middle, &members::PARTITION, former).await;
    assert!(
        subject.contains(&format!("reach member {far}")),
        "{subject}"
    );
    eventually("the member in the middle leads", || async {
        (cluster.leader().await == middle).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_keeps_one_follower_does_not_block_the_majority() {
    let mut cluster = Cluster::start(5).await;
    cluster.populate().await;
    let former = cluster.leader().await;
    let others: Vec<u64> = (1..=5).filter(|i| *i != former).collect();
    cluster.kill(others[0]).await;
    cluster.cut(former, others[1]);
    cluster.cut(former, others[2]);
    // Each read makes the leader send a heartbeat to its last follower.
    let reads = async {
        loop {
            let _ = cluster.members[&former]
                .member
                .context
                .consensus
                .linearize()
                .await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let leader = tokio::select! {
        leader = cluster.successor_of(former) => leader,
        () = reads => unreachable!(),
    };
    cluster.commit_through(leader, "v").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_port_drops_large_packets_is_named_and_replaced() {
    let cluster = Cluster::start(3).await;
    let former = cluster.leader().await;
    for other in (1..=3).filter(|i| *i != former) {
        cluster.inject(former, |faults| faults.lossy.push(other));
        cluster.inject(other, |faults| faults.lossy.push(former));
    }
    let leader = cluster.successor_of(former).await;
    let subject = cluster.reported(leader, &members::PARTITION, former).await;
    assert!(subject.contains("MTU"), "{subject}");
}

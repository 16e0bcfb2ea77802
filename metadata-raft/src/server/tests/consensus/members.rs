//! Interrupted and rejected membership changes.

use std::collections::BTreeSet;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{BasicNode, EntryPayload, Membership};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_was_cut_off_after_its_first_step_is_completed() {
    let cluster = Cluster::start(3).await;
    let (leader, leaves) = (cluster.leader().await, cluster.follower().await);
    let raft = cluster.members[&leader].member.context.consensus.raft();
    let metrics = raft.server_metrics();
    let known = metrics.borrow_watched().membership_config.clone();
    let nodes = known.nodes().map(|(i, node)| (*i, node.clone()));
    let nodes: BTreeMap<u64, BasicNode> = nodes.collect();
    let all = BTreeSet::from([1, 2, 3]);
    let mut stay = all.clone();
    stay.remove(&leaves);
    let half = Membership::new(vec![all, stay], nodes).unwrap();
    let step = raft.append_membership(half, EntryPayload::Blank, []);
    step.await.unwrap();
    eventually("the second step", || async {
        (cluster.voters().await == 2).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_not_taken_out_if_the_others_could_decide_nothing_then() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|i| *i != leader).collect();
    let (dead, alive) = (others[0], others[1]);
    cluster.kill(dead).await;
    let mut client = cluster.client(leader);
    let remove = |id| pb::RemoveMemberRequest {
        request_id: request(),
        id,
    };
    for id in [alive, leader] {
        let refused = client.remove_member(remove(id)).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        let names = format!("do not respond: {dead}.");
        assert!(refused.message().contains(&names), "{refused}");
    }
    client.remove_member(remove(dead)).await.unwrap();
    assert_eq!(cluster.voters().await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_membership_changes_both_succeed() {
    let cluster = Cluster::start(5).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    let remove = |id| {
        let mut client = cluster.client(leader);
        let request = pb::RemoveMemberRequest {
            request_id: request(),
            id,
        };
        async move { client.remove_member(request).await.unwrap() }
    };
    tokio::join!(remove(others[0]), remove(others[1]));
    eventually("both members are removed", || async {
        (cluster.voters().await == 3).then_some(())
    })
    .await;
}

/// Waits until every running member records these addresses.
async fn all_record(cluster: &Cluster, addresses: &BTreeMap<u64, SocketAddr>) {
    let wanted: Vec<_> = addresses.values().map(ToString::to_string).collect();
    let records = |running: &Running| {
        let members = running
            .member
            .context
            .consensus
            .cluster()
            .members
            .into_iter();
        members.map(|m| m.address).collect::<Vec<_>>() == wanted
    };
    eventually("the addresses are recorded", || async {
        cluster.members.values().all(records).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_all_moved_find_each_other_and_record_their_new_addresses() {
    let mut cluster = Cluster::start(3).await;
    cluster.populate().await;
    for i in 1..=3 {
        cluster.kill(i).await;
    }
    // Member 1 takes the former address of member 2.
    let moved = [cluster.addresses[&2], free_address(), free_address()];
    cluster.addresses = (1..).zip(moved).collect();
    for i in 1..=3 {
        cluster.start_member(i).await;
    }
    all_record(&cluster, &cluster.addresses).await;
    for i in 1..=3 {
        let pools = eventually("a forwarded request", || async {
            let request = pb::ListPoolsRequest::default();
            cluster.client(i).list_pools(request).await.ok()
        });
        assert_eq!(pools.await.into_inner().pools[0].name, "p");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_name_leads_to_another_votes_only_after_that_is_corrected() {
    let mut cluster = Cluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    // Like a name, it decides only where new connections go.
    let (resolve, target) = tokio::sync::watch::channel(cluster.addresses[&follower]);
    let name = tokio::net::TcpListener::bind(free_address()).await.unwrap();
    let address = name.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut caller, _)) = name.accept().await {
            let target = *target.borrow();
            tokio::spawn(async move {
                let mut callee = tokio::net::TcpStream::connect(target).await?;
                tokio::io::copy_bidirectional(&mut caller, &mut callee).await
            });
        }
    });
    let options = Options {
        advertise: Some(address.clone()),
        ..cluster.options(4)
    };
    let _joiner = crate::unstable::start_member(options, false).await.unwrap();
    let members = || {
        cluster.members[&leader]
            .member
            .context
            .consensus
            .cluster()
            .members
    };
    eventually("it is listed", || async {
        (members().len() == 4).then_some(())
    })
    .await;
    let add = pb::AddMemberRequest {
        request_id: request(),
        id: 4,
        address: address.clone(),
    };
    let refused = cluster.client(leader).add_member(add).await.unwrap_err();
    assert!(refused.message().contains(&address), "{refused}");
    let voters = || members().iter().filter(|member| member.voter).count();
    assert_eq!(voters(), 3);

    resolve.send_replace(cluster.addresses[&4]);
    eventually("it votes", || async { (voters() == 4).then_some(()) }).await;
}

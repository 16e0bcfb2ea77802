//! The hold of the feature level, and `Finalize`. The storage daemons and clients that the tests
//! play report lower levels than the members.

use ashlar_platform::level::LEVEL;
use ashlar_proto::unstable::control::FinalizeRequest;
use ashlar_proto::unstable::control::upgrade_client::UpgradeClient;
use ashlar_proto::unstable::upgrade::FINISH_UPGRADE;

use super::*;
use crate::context::Context;
use crate::server::tests::volumes::modify::reach_the_second_level;
use crate::workflows::upgrade::{LevelSurvey, UpgradeReport, raise};

impl Cluster {
    /// A cluster at level 2 with the volume `v`, whose members `holders` have the hold set.
    async fn held(members: u64, holders: &[u64]) -> Self {
        let mut cluster = Self::new(members, Tuning::default());
        cluster.holders = holders.to_vec();
        let cluster = cluster.started().await;
        cluster.populate().await;
        // U3: the hold does not apply to the first rise.
        reach_the_second_level(&cluster.client(1), 3).await;
        create(&mut cluster.client(1), "v").await.unwrap();
        cluster
    }

    async fn leading(&self) -> &Context {
        &self.members[&self.leader().await].member.context
    }

    /// Sends a heartbeat of each node, with its level.
    async fn report_levels(&self, levels: &[u32]) {
        let mut client = self.client(self.leader().await);
        for (n, speaks_level) in (1..).zip(levels.iter().copied()) {
            let beat = pb::HeartbeatRequest {
                speaks_level,
                ..heartbeat(n, Vec::new())
            };
            client.heartbeat(beat).await.unwrap();
        }
    }

    async fn report(&self) -> Option<UpgradeReport> {
        let request = pb::GetViewRequest {
            path: "v1/upgrade".into(),
            query: String::new(),
        };
        let view = self.client(self.leader().await).get_view(request).await;
        Some(serde_json::from_slice(&view.ok()?.get_ref().json).unwrap())
    }

    /// Waits until nothing but a hold can keep the level.
    async fn upgraded(&self) -> UpgradeReport {
        eventually("all support the level", || async {
            self.report_levels(&[LEVEL; 3]).await;
            self.report().await.filter(|r| r.waiting_for.is_empty())
        })
        .await
    }

    async fn finalize(&self, member: u64, feature_level: u32) -> Result<u32, tonic::Status> {
        let channel = channel(&self.addresses[&member].to_string(), None).unwrap();
        let request = FinalizeRequest {
            request_id: request(),
            feature_level,
        };
        let response = UpgradeClient::new(channel).finalize(request).await?;
        Ok(response.get_ref().feature_level)
    }

    async fn refusal(&self) -> String {
        let refused = self.finalize(self.leader().await, LEVEL).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
        refused.message().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_feature_says_how_to_get_it_and_works_after_finalize() {
    let cluster = Cluster::held(3, &[1, 2, 3]).await;
    let report = cluster.upgraded().await;
    assert_eq!((report.feature_level, report.held_back), (2, true));
    let follower = cluster.follower().await;
    // The proposal refuses the first, and the handler the second.
    let use_features = async || {
        let mut client = cluster.client(follower);
        let trash = pb::SetTrashRetentionRequest {
            request_id: request(),
            pool: "p".into(),
            seconds: 3600,
        };
        let zones = pb::CreatePoolRequest {
            request_id: request(),
            name: "zones".into(),
            spec: Some(pb::PoolSpec {
                spread_zones: Some(false),
                ..Default::default()
            }),
        };
        let trash = client.set_trash_retention(trash).await;
        [trash, client.create_pool(zones).await]
    };
    for refused in use_features().await.map(Result::unwrap_err) {
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(refused.message().contains(FINISH_UPGRADE), "{refused}");
    }

    let leader = cluster.leader().await;
    let (one, other) = tokio::join!(
        cluster.finalize(follower, LEVEL),
        cluster.finalize(leader, LEVEL)
    );
    assert_eq!((one.unwrap(), other.unwrap()), (LEVEL, LEVEL));
    assert_eq!(cluster.finalize(follower, 3).await.unwrap(), LEVEL);
    for result in use_features().await {
        result.unwrap();
    }
    let report = cluster.upgraded().await;
    assert_eq!((report.held_by, report.held_back), (vec![1, 2, 3], false));
    let events = pb::GetViewRequest {
        path: "v1/events".into(),
        query: String::new(),
    };
    let events = cluster.client(follower).get_view(events).await.unwrap();
    let events = String::from_utf8(events.into_inner().json).unwrap();
    for name in [r#""Finalize""#, r#""FeatureLevelRaised""#] {
        assert!(events.contains(name), "{events}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_holds_under_any_leader_until_it_restarts_without_the_hold() {
    let mut cluster = Cluster::held(3, &[3]).await;
    for _ in 0..2 {
        assert_eq!(cluster.upgraded().await.held_by, [3]);
        let leader = cluster.leading().await;
        assert_eq!(LevelSurvey::take(leader).await.automatic_level(), None);
        leader.consensus.step_down().await;
    }
    // Its absence holds too.
    cluster.kill(3).await;
    cluster.report_levels(&[LEVEL; 3]).await;
    let survey = LevelSurvey::take(cluster.leading().await).await;
    assert_eq!(survey.automatic_level(), None);
    assert_eq!(survey.report().feature_level, 2);

    cluster.holders.clear();
    cluster.start_member(3).await;
    eventually("the level rises", || async {
        (cluster.upgraded().await.feature_level == LEVEL).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finalize_names_each_process_that_is_too_old_or_unreachable() {
    let mut cluster = Cluster::held(3, &[1, 2, 3]).await;
    let (leader, lost) = (cluster.leader().await, cluster.follower().await);
    let mut client = cluster.client(leader);
    let volume = get(&mut client, "v").await.unwrap();
    client.open_volume(open(&volume, 1)).await.unwrap();
    cluster.report_levels(&[LEVEL, 2, LEVEL]).await;
    cluster.kill(lost).await;
    cluster.keep_alive(1..=2);
    let refusal = eventually("node 3 is offline", || async {
        Some(cluster.refusal().await).filter(|text| text.contains("node-3"))
    })
    .await;
    let member = format!(
        "member {lost} at {} is unreachable",
        cluster.addresses[&lost]
    );
    for part in [
        member.as_str(),
        "daemon of node-2 supports only level 2",
        "daemon of node-3 is unreachable",
        "of volume v supports only level 2",
    ] {
        assert!(refusal.contains(part), "{refusal}");
    }
    assert!(!refusal.contains("node-1"), "{refusal}");
    let missing = cluster.finalize(leader, 0).await.unwrap_err();
    assert_eq!(missing.code(), Code::InvalidArgument);

    let report = pb::ReportActivityRequest {
        client_id: id(1),
        speaks_level: LEVEL,
        ..Default::default()
    };
    client.report_activity(report).await.unwrap();
    let remove = pb::RemoveMemberRequest {
        request_id: request(),
        id: lost,
    };
    client.remove_member(remove).await.unwrap();
    cluster.keep_alive(1..=3);
    cluster.upgraded().await;
    let unknown = cluster.finalize(leader, LEVEL + 1).await.unwrap_err();
    assert!(unknown.message().contains("member"), "{unknown}");
    assert_eq!(cluster.finalize(leader, LEVEL).await.unwrap(), LEVEL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_gone_for_good_blocks_only_until_its_replicas_are_replaced() {
    let mut cluster = Cluster::held(1, &[1]).await;
    cluster.kill(1).await;
    cluster.replace_after = Duration::from_secs(1);
    cluster.start_member(1).await;
    cluster.keep_alive(1..=2);
    eventually("node 3 no longer counts", || async {
        cluster.report_levels(&[LEVEL; 2]).await;
        cluster.finalize(1, LEVEL).await.ok()
    })
    .await;
    assert_eq!(cluster.members[&1].member.cluster().feature_level, LEVEL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_rolled_back_during_a_rise_stops_at_it() {
    let cluster = Cluster::start(1).await;
    // As a newer leader commits it.
    let key = crate::model::RequestKey::generate();
    let _ = raise(cluster.leading().await, key, LEVEL + 1).await;
    let running = &cluster.members[&1];
    let why = tokio::time::timeout(PATIENCE, running.ended()).await;
    let why = why.expect("the member stops").to_string();
    assert!(
        why.contains(&format!("feature level {}", LEVEL + 1)),
        "{why}"
    );
    assert!(running.member.cluster().feature_level <= LEVEL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_cluster_can_be_finalized_while_it_awaits_recovery() {
    let mut cluster = Cluster::new(1, Tuning::default());
    let options = Options {
        to_recover: true,
        ..cluster.options(1)
    };
    let running = crate::unstable::start_member(options, true).await.unwrap();
    cluster.members.insert(1, running);
    eventually("the previous release's level", || async {
        let level = cluster.report().await?.feature_level;
        (level == ashlar_platform::unstable::PREVIOUS_LEVEL).then_some(())
    })
    .await;
    assert_eq!(cluster.finalize(1, LEVEL).await.unwrap(), LEVEL);
    assert!(!cluster.is_known_to(1));
}

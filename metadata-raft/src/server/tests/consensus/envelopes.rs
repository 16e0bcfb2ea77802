//! An action's envelope in the Raft log: proposed, replicated, and applied again after a restart.
//! A member stops at one that it cannot decode, and no request can add such a one (X1, X2).

use ashlar_proto::ids::{ClientId, Epoch, VolumeId};

use super::*;
use crate::consensus::fault::Fault;
use crate::model::recovery::RestoreStep;
use crate::model::{
    Action, Command, Feature, Mutation, OpenVolume, Operation, Proposal, RequestKey,
};

const CLIENT: ClientId = ClientId([1; 16]);

async fn propose(cluster: &Cluster, mutation: impl Into<Mutation>) -> Result<RequestKey, Code> {
    let request = RequestKey::generate();
    let proposal = Proposal::new(request, mutation);
    eventually("a response", || async {
        let leader = &cluster.members[&cluster.leader().await].member;
        match leader.context.consensus.propose(proposal.clone()).await {
            Ok(_) => Some(Ok(request)),
            Err(Fault::Status(s)) if s.code() != Code::Unavailable => Some(Err(s.code())),
            Err(_) => None,
        }
    })
    .await
}

/// A new volume whose client is evicted under the grant of epoch 1.
async fn evicted(cluster: &Cluster, name: &str) -> VolumeId {
    let created = create(&mut cluster.client(1), name).await.unwrap();
    let volume = VolumeId(created.volume_id.try_into().unwrap());
    let open = OpenVolume {
        volume,
        client: CLIENT,
        node: NodeId::NIL,
        client_name: "test".into(),
        force: false,
    };
    let evict = Operation::SetAside {
        volume,
        client: CLIENT,
        epoch: Epoch(1),
    };
    for operation in [Operation::OpenToLast(open, Epoch(0)), evict] {
        propose(cluster, operation).await.unwrap();
    }
    volume
}

fn detach(volume: VolumeId, grant: u64) -> Mutation {
    let action = Action::Detach {
        volume,
        client: CLIENT,
        evicted_grant: Some(Epoch(grant)),
    };
    let mutation = action.into();
    assert!(matches!(mutation, Mutation::Action(_)));
    mutation
}

async fn start_with_envelopes(members: u64) -> Cluster {
    let cluster = Cluster::start(members).await;
    cluster.populate().await;
    let raise = Operation::RaiseLevel {
        level: Feature::Extensions.level(),
        release: "test".into(),
    };
    propose(&cluster, raise).await.unwrap();
    cluster
}

/// An envelope of a supported level, with a field that this release does not know.
fn undecodable() -> RestoreStep {
    let proposal = Proposal::new(RequestKey::generate(), detach(VolumeId([1; 16]), 1));
    let Operation::Restore(mut step) = proposal.encode().unwrap().operation else {
        panic!("no envelope");
    };
    let json = String::from_utf8(step.records).unwrap();
    step.records = json.replace(r#""client""#, r#""color":1,"client""#).into();
    step
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guarded_detach_reaches_every_member_and_survives_a_restart() {
    let mut cluster = start_with_envelopes(3).await;
    let spared = evicted(&cluster, "spared").await;
    let detached = evicted(&cluster, "detached").await;

    // A refused command is in the log too, and would succeed there without its guard.
    assert_eq!(
        propose(&cluster, detach(spared, 2)).await,
        Err(Code::Aborted)
    );
    let request = propose(&cluster, detach(detached, 1)).await.unwrap();
    let check = async |cluster: &Cluster| {
        for running in cluster.members.values() {
            let grants = eventually("the detach is applied", || async {
                let state = running.member.context.consensus.state();
                state.remembered(&request)?;
                Some([spared, detached].map(|id| state.absent(id).map(|grant| grant.epoch)))
            });
            assert_eq!(grants.await, [Some(Epoch(1)), None]);
        }
    };
    check(&cluster).await;

    for i in 1..=3 {
        cluster.kill(i).await;
        let snapshots = cluster.directory.path().join(format!("{i}/snapshots"));
        assert_eq!(std::fs::read_dir(snapshots).unwrap().count(), 0);
    }
    for i in 1..=3 {
        cluster.start_member(i).await;
    }
    check(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_stops_at_an_undecodable_command_and_again_after_a_restart() {
    let mut cluster = start_with_envelopes(1).await;
    let context = cluster.members[&1].member.context.clone();
    let raft = context.consensus.raft();
    // As a leader of another build would append them.
    let (request, operation) = (RequestKey::generate(), Operation::Restore(undecodable()));
    let first = raft.client_write(Command { request, operation });
    let (request, operation) = (RequestKey::generate(), Operation::DeletePool("p".into()));
    let later = raft.client_write(Command { request, operation });
    let (first, later) = tokio::join!(biased; first, later);
    assert!(first.is_err() && later.is_err(), "{first:?}, {later:?}");

    let stopped = tokio::time::timeout(PATIENCE, cluster.members[&1].ended());
    let why = stopped.await.unwrap().to_string();
    assert!(why.contains("unknown field `color`"), "{why}");
    assert!(
        why.ends_with("start the release that the cluster runs"),
        "{why}"
    );
    assert!(context.consensus.state().pool_by_name("p").is_some());
    assert!(raft.trigger().snapshot().await.is_err());
    drop(context);
    cluster.kill(1).await;

    let options = cluster.options(1);
    let again = eventually("the log is unlocked", || async {
        // It stops during its start if the entry is known to be committed, and otherwise after it.
        let error = match Running::start(options.clone()).await {
            Ok(running) => tokio::time::timeout(PATIENCE, running.ended())
                .await
                .unwrap(),
            Err(error) => error,
        };
        Some(error.to_string()).filter(|error| !error.contains("lock"))
    });
    assert_eq!(again.await, why);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_request_cannot_carry_an_envelope() {
    let cluster = start_with_envelopes(1).await;
    let (mut client, step) = (cluster.client(1), undecodable());
    for (first, version) in [
        (false, step.version),
        (true, step.version),
        (false, u32::MAX),
    ] {
        let restore = pb::RestoreStateRequest {
            request_id: request(),
            first,
            version,
            records: step.records.clone(),
            ..Default::default()
        };
        let refused = client.restore_state(restore).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    }
    create(&mut client, "v").await.unwrap();
}

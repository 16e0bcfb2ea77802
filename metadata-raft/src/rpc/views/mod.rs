//! The GetView RPC: data for the dashboard and `ashlar top` (docs/operations/dashboard.md).
//!
//! Invariants:
//! - A view makes one pass under the state's read lock, and responses are paged.
//! - No quorum confirms a view, so a leader without one can be inspected (`in_touch`).
//! - Only an unknown view answers an unknown parameter with NOT_FOUND. The CLI relies on that.
//! - The addressed member serves `v1/member` and `v1/member/events` itself.
//! - Version 1 has no health `unknown`. A view that would need it fails as unavailable, and the
//!   router retries it until the new leader has the reports.

mod events;
mod explain;
mod member;
pub(crate) mod nodes;
pub(crate) mod overview;
mod protection;
mod query;
mod usage;
mod volume;
mod volumes;

use std::time::Instant;

use ashlar_proto::ids::ReplicaState;
use ashlar_proto::rpc::metadata as pb;
use serde::{Deserialize, Serialize};
use tonic::{Request, Status};

use self::overview::{history, overview};
use self::volumes::rebuilds;
use super::router::{ATTEMPT_TIMEOUT, route};
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::dashboard::view;
use crate::health::{awaits_reports, cluster_health, members_down};
use crate::leader::liveness::View;
use crate::model::State;
use crate::workflows::upgrade::LevelSurvey;

const VIEWS: &str = "v1/overview, v1/health, v1/history, v1/nodes, v1/volumes, v1/rebuilds, v1/snapshots, \
     v1/schedules, v1/backups, v1/mirrors, v1/audit, v1/usage, v1/volume, v1/trash, v1/explain, \
     v1/unknown-replicas, v1/events, v1/space, v1/upgrade, v1/member and v1/member/events";

pub(crate) fn state_name(state: ReplicaState) -> &'static str {
    match state {
        ReplicaState::Stale => "stale",
        ReplicaState::Rebuilding => "rebuilding",
        ReplicaState::InSync => "in_sync",
    }
}

/// The locked inputs of a view.
pub(crate) struct Scene<'a> {
    state: &'a State,
    view: &'a View<'a>,
    board: &'a crate::leader::io_stats::IoStats,
}

/// `v1/health`. It extends [`view::HealthReport`].
#[derive(Serialize)]
struct Health {
    #[serde(flatten)]
    report: view::HealthReport,
    members_down: Vec<u64>,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct NoQuery {}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct HistoryQuery {
    #[serde(deserialize_with = "query::number")]
    since: Option<u64>,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct SpaceQuery {
    pool: Option<String>,
    #[serde(deserialize_with = "query::number")]
    limit: Option<u64>,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct UsageQuery {
    by: Option<String>,
}

/// Serves a view from this member's own knowledge, or from the leader.
pub(crate) async fn serve(
    cx: &Context,
    request: Request<pb::GetViewRequest>,
) -> Result<pb::View, Status> {
    let pb::GetViewRequest { path, query } = request.get_ref();
    let json = match path.as_str() {
        "v1/member" => query::parse::<NoQuery>(query).and_then(|_| json(&member::report(cx)))?,
        "v1/member/events" => json(&events::list(cx, query)?)?,
        _ => {
            // A recovery may need `ashlar cluster finalize`, which reads this view (U3).
            if path != "v1/upgrade" {
                cx.consensus.check_recovered("get_view")?;
            }
            return route(cx, ATTEMPT_TIMEOUT, request, |cx, r| {
                Box::pin(get_view(cx, r))
            })
            .await;
        }
    };
    Ok(pb::View { json })
}

async fn get_view(cx: &Context, request: pb::GetViewRequest) -> Result<pb::View, Fault> {
    if !cx.consensus.is_leader() {
        return Err(Fault::NotLeader);
    }
    // These are polled, and must not make clients report more often.
    if !["v1/health", "v1/events", "v1/upgrade"].contains(&request.path.as_str()) {
        cx.leader.io_stats.lock().note_viewer(Instant::now());
    }
    let no_query = || query::parse::<NoQuery>(&request.query);
    let json = match request.path.as_str() {
        "v1/health" => {
            no_query()?;
            // Evaluated first, so that a member that is listed also has its condition.
            let members_down = members_down(cx);
            let report = proved(cx, cluster_health, |report| report.health)?;
            json(&Health {
                report,
                members_down,
            })?
        }
        "v1/overview" => {
            no_query()?;
            json(&proved(cx, overview, |overview| overview.health)?)?
        }
        "v1/upgrade" => {
            no_query()?;
            json(&LevelSurvey::take(cx).await.report())?
        }
        "v1/explain" => json(&explain::volume(cx, &request.query)?)?,
        "v1/volume" if awaits_reports(cx) => return Err(too_early().into()),
        "v1/volume" => json(&volume::detail(cx, &request.query)?)?,
        "v1/trash" => no_query().and_then(|_| json(&with_scene(cx, volume::trash)))?,
        "v1/unknown-replicas" => {
            no_query().and_then(|_| json(&with_scene(cx, explain::unknown_replicas)))?
        }
        "v1/nodes" => no_query().and_then(|_| json(&with_scene(cx, nodes::all)))?,
        "v1/rebuilds" => no_query().and_then(|_| json(&rebuilds(cx)))?,
        "v1/snapshots" => {
            json(&cx.with_view(|_, view| protection::snapshots(view, &request.query))?)?
        }
        "v1/schedules" => {
            no_query().and_then(|_| json(&protection::schedules(&cx.consensus.state())))?
        }
        "v1/backups" => no_query().and_then(|_| json(&protection::backups(cx)?))?,
        "v1/mirrors" => no_query().and_then(|_| json(&protection::mirrors(cx)))?,
        "v1/history" => {
            let HistoryQuery { since } = query::parse(&request.query)?;
            json(&history(cx, since.unwrap_or(0)))?
        }
        "v1/volumes" => {
            let wanted = volumes::Wanted::parse(&request.query)?;
            if awaits_reports(cx) {
                return Err(too_early().into());
            }
            json(&with_scene(cx, |s| volumes::page(s, &wanted)))?
        }
        "v1/audit" => json(&events::audit(cx, &request.query)?)?,
        "v1/events" => {
            // A new leader may not have applied all events yet.
            cx.consensus.linearize().await?;
            json(&events::list(cx, &request.query)?)?
        }
        "v1/space" | "v1/usage" if awaits_reports(cx) => return Err(too_early().into()),
        "v1/space" => {
            let SpaceQuery { pool, limit } = query::parse(&request.query)?;
            json(&cx.with_view(|_, view| usage::space(view, pool.as_deref(), limit))?)?
        }
        "v1/usage" => {
            let UsageQuery { by } = query::parse(&request.query)?;
            json(&with_scene(cx, |s| usage::by(s, &by.unwrap_or_default())))?
        }
        _ => return Err(Status::not_found(format!("unknown view; the views are {VIEWS}")).into()),
    };
    Ok(pb::View { json })
}

/// Builds a view, unless it would report `ok` without the evidence.
fn proved<T>(
    cx: &Context,
    build: impl FnOnce(&Context) -> T,
    health: impl FnOnce(&T) -> view::ClusterHealth,
) -> Result<T, Status> {
    let is_early = awaits_reports(cx);
    let built = build(cx);
    match is_early && health(&built) == view::ClusterHealth::Ok {
        true => Err(too_early()),
        false => Ok(built),
    }
}

fn too_early() -> Status {
    Status::unavailable("the new leader has yet to hear of every disk; try again")
}

pub(crate) fn with_scene<T>(cx: &Context, f: impl FnOnce(&Scene<'_>) -> T) -> T {
    cx.with_view(|state, view| {
        let board = cx.leader.io_stats.lock();
        f(&Scene {
            state,
            view,
            board: &board,
        })
    })
}

fn json(view: &impl Serialize) -> Result<Vec<u8>, Status> {
    let json = serde_json::to_vec(view);
    json.map_err(|e| Status::internal(format!("cannot serialize the response: {e}")))
}

//! `ashlar cluster finalize`: raises a held feature level.
//!
//! Invariant: the request carries the level that the user has confirmed, so it never raises more.

use ashlar_platform::os::random::request_id;
use ashlar_proto::unstable::control::FinalizeRequest;
use ashlar_proto::unstable::control::upgrade_client::UpgradeClient;
use metadata_raft::unstable::UpgradeReport;
use serde::Serialize;

use crate::commands::{Context, confirm_that};
use crate::error::{CliError, Kind, Result};

const OPERATION: &str = "finalize the upgrade";

#[derive(Serialize)]
struct FinalizedView {
    previous_level: u32,
    feature_level: u32,
}

/// Runs `cluster finalize`.
pub async fn run(yes: bool, context: &mut Context) -> Result<()> {
    let report = context.metadata.view::<UpgradeReport>("upgrade", &[]).await;
    let report = report.map_err(|error| match error.kind {
        Kind::Conflict => CliError::conflict(format!(
            "cannot {OPERATION}: the metadata leader runs an older release"
        ))
        .hint("upgrade every member first; `ashlar cluster status` shows their releases"),
        _ => error,
    })?;
    let (previous_level, wanted) = (report.feature_level, report.supported_level);
    let mut view = FinalizedView {
        previous_level,
        feature_level: previous_level,
    };
    if wanted <= previous_level {
        let sentence = format!(
            "nothing to finalize: the cluster is at feature level {previous_level}, the highest \
             that its members support"
        );
        return context.output.done(&view, &sentence);
    }
    if !report.waiting_for.is_empty() {
        return Err(CliError::conflict(format!(
            "cannot {OPERATION}: feature level {wanted} waits: {}",
            report.waiting_for.join("; ")
        ))
        .hint(
            "upgrade or start these processes, and try again. A stopped client counts for up to \
             150 s, and an offline node for the members' --replace-after. Remove a lost member \
             with `ashlar cluster remove-member`",
        ));
    }
    let doing = format!(
        "permanently raises the feature level from {previous_level} to {wanted}: older releases \
         can no longer run this cluster"
    );
    confirm_that(&doing, "finalize", yes)?;
    let request = FinalizeRequest {
        request_id: request_id(),
        feature_level: wanted,
    };
    let send = |channel| {
        let request = request.clone();
        async move { UpgradeClient::new(channel).finalize(request).await }
    };
    let response = context.metadata.call_any_service(OPERATION, send).await?;
    view.feature_level = response.feature_level;
    let sentence = format!(
        "raised the feature level from {previous_level} to {}",
        view.feature_level
    );
    context.output.done(&view, &sentence)
}

//! Feature level reconciler. The leader raises the cluster's level, and every member records it in
//! its data directory.
//!
//! Invariant: the loop exits once the cluster has this release's level.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::level;

use crate::context::Context;
use crate::model::RequestKey;
use crate::workflows::upgrade::{LevelSurvey, raise};

/// Poll interval while the cluster is below this release's level.
const PERIOD: Duration = Duration::from_secs(2);

/// Runs for the life of the member.
pub(crate) async fn run(cx: Arc<Context>, directory: PathBuf) {
    let mut role = cx.consensus.watch_role();
    let mut applied = cx.consensus.shared().watch_applied();
    let mut kept = level::FIRST;
    let mut logged = String::new();
    loop {
        let (reached, release) = {
            let state = cx.consensus.state();
            let (reached, release) = state.level();
            (reached, release.to_owned())
        };
        if reached > kept {
            let path = directory.clone();
            let remember = move || level::remember(&path, reached, &release);
            match tokio::task::spawn_blocking(remember).await {
                Ok(Ok(())) => {
                    kept = reached;
                    tracing::info!(level = reached, "recorded the cluster's feature level");
                }
                outcome => tracing::error!(
                    ?outcome,
                    "cannot record the feature level in the data directory"
                ),
            }
        }
        if kept >= level::spoken() {
            // The level never falls, and this release supports no higher one.
            return;
        }
        if role.borrow_and_update().leading_term.is_some() {
            round(&cx, &mut logged).await;
        }
        // Until the level is recorded, an older release would start in this directory.
        let rise = async {
            while cx.consensus.state().level().0 == reached && applied.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(PERIOD, rise).await;
    }
}

/// Raises the level, or logs why it stays unless that is `logged` already.
async fn round(cx: &Context, logged: &mut String) {
    let survey = LevelSurvey::take(cx).await;
    if let Some(level) = survey.automatic_level() {
        // The next round retries after a failure.
        let _ = raise(cx, RequestKey::generate(), level).await;
        return;
    }
    let summary = survey.report().summary;
    if summary != *logged && !summary.is_empty() {
        tracing::info!("{summary}");
        *logged = summary;
    }
}

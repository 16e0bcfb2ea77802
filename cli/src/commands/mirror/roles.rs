//! `ashlar mirror promote`, `demote` and `resync`.

use std::time::{Duration, Instant};

use ashlar_platform::input::duration;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata::{self as pb, MirrorRole, MirrorState};
use clap::Args;

use super::{MirrorView, find};
use crate::commands::{Context, confirm_that};
use crate::error::{CliError, Result};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A demotion does not wait for a peer that has been silent for this long.
const PEER_SILENCE_MS: u64 = 15_000;

/// The mirror whose role changes.
#[derive(Args, Debug)]
pub struct Target {
    /// Select the mirror
    name: String,
    /// Stop waiting after this long, in seconds or with a unit such as 2h, and exit with code 5.
    /// The operation continues
    #[arg(long, value_name = "DURATION", value_parser = duration::timeout_seconds, default_value_t = 3600)]
    wait_timeout: u64,
}

impl Target {
    async fn wait(
        &self,
        context: &Context,
        what: &str,
        is_done: impl Fn(&pb::Mirror) -> bool,
    ) -> Result<pb::Mirror> {
        let (began, mut reported) = (Instant::now(), String::new());
        let mut id = None;
        loop {
            let mirror = find(&self.name, context).await?;
            if *id.get_or_insert_with(|| mirror.mirror_id.clone()) != mirror.mirror_id {
                let message = format!("mirror {} was disabled while waiting for {what}", self.name);
                return Err(CliError::conflict(message));
            }
            if is_done(&mirror) {
                return Ok(mirror);
            }
            if began.elapsed().as_secs() >= self.wait_timeout {
                let message = format!("mirror {} is still waiting for {what}", self.name);
                return Err(CliError::unavailable(message)
                    .hint(format!("see `ashlar mirror status {}`", self.name)));
            }
            if !mirror.problem.is_empty() && mirror.problem != reported {
                ashlar_platform::terminal::report(
                    "warning",
                    &format!("waiting for {what}: {}", mirror.problem),
                );
                reported = mirror.problem;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn is_peer_reachable(mirror: &pb::Mirror) -> bool {
    mirror
        .peer_silence_ms
        .is_some_and(|ms| ms < PEER_SILENCE_MS)
}

pub(super) async fn promote(target: &Target, force: bool, context: &mut Context) -> Result<()> {
    let name = &target.name;
    let has_arrived = |m: &pb::Mirror| {
        let is_own = m.role() != MirrorRole::Standby || m.points.last().is_some_and(|p| p.is_final);
        force || is_own || m.state() != MirrorState::HandingOver
    };
    let before = target
        .wait(context, "the peer's final point", has_arrived)
        .await?;
    let request = pb::PromoteMirrorRequest {
        request_id: request_id(),
        name: name.clone(),
        force,
    };
    let doing = format!("promote mirror {name:?}");
    let promoted = context
        .metadata
        .call(&doing, request, async |mut c, q| c.promote_mirror(q).await)
        .await?;
    let mirror = target
        .wait(context, "its rollback", |m| {
            m.role() != MirrorRole::Promoting
        })
        .await?;
    if mirror.role() != MirrorRole::Primary {
        return Err(CliError::conflict(format!(
            "mirror {name} was demoted again meanwhile"
        )));
    }
    // The worker may have taken a new point since.
    let recovery_point_unix_ms = promoted.points.last().map(|p| p.created_unix_ms);
    let sentence = match recovery_point_unix_ms {
        Some(unix_ms) if force && before.role() != MirrorRole::Primary => format!(
            "promoted mirror {name} to its recovery point of {}; later writes in the peer are not here",
            output::time(unix_ms)
        ),
        _ => format!("mirror {name} is primary"),
    };
    let view = MirrorView {
        recovery_point_unix_ms,
        ..MirrorView::from(&mirror)
    };
    context.output.done(&view, &sentence)
}

pub(super) async fn demote(target: &Target, context: &mut Context) -> Result<()> {
    let name = &target.name;
    let request = pb::DemoteMirrorRequest {
        request_id: request_id(),
        name: name.clone(),
    };
    let doing = format!("demote mirror {name:?}");
    context
        .metadata
        .call(&doing, request, async |mut c, q| c.demote_mirror(q).await)
        .await?;
    let is_done = |m: &pb::Mirror| {
        let is_sending = m.state() == MirrorState::HandingOver && is_peer_reachable(m);
        m.role() != MirrorRole::Demoting && !is_sending
    };
    let mirror = target
        .wait(context, "its final point to be taken and sent", is_done)
        .await?;
    let next = match mirror.state() {
        _ if mirror.role() != MirrorRole::Standby => {
            return Err(CliError::conflict(format!(
                "mirror {name} was promoted again meanwhile"
            )));
        }
        MirrorState::HandedOver => "; the peer has all writes, and can be promoted",
        MirrorState::HandingOver => "; the peer is unreachable, and lacks the last writes",
        MirrorState::SplitBrain => {
            "; to discard its changes and follow the peer, run `ashlar mirror resync`"
        }
        _ => "",
    };
    context.output.done(
        &MirrorView::from(&mirror),
        &format!("mirror {name} is a standby{next}"),
    )
}

pub(super) async fn resync(target: &Target, yes: bool, context: &mut Context) -> Result<()> {
    let name = &target.name;
    let doing = format!("replaces this cluster's volumes of mirror {name:?} with the peer's");
    let before = find(name, context).await?;
    confirm_that(&doing, name, yes)?;
    let request = pb::ResyncMirrorRequest {
        request_id: request_id(),
        name: name.clone(),
    };
    let doing = format!("resync mirror {name:?}");
    context
        .metadata
        .call(&doing, request, async |mut c, q| c.resync_mirror(q).await)
        .await?;
    let mirror = target
        .wait(context, "the peer's point", |m| {
            m.state() != MirrorState::Resyncing
        })
        .await?;
    if mirror.state() == MirrorState::SplitBrain {
        return Err(CliError::conflict(format!(
            "mirror {name} changed its roles during the resync"
        )));
    }
    let kept = before.points.last().into_iter().flat_map(|p| &p.snapshots);
    let kept: Vec<_> = kept
        .map(|s| format!("mirror-{}", output::id_text(&s.snapshot_id)))
        .collect();
    let sentence = format!(
        "mirror {name} follows the peer again; the discarded state stays in these snapshots until you delete them: {}",
        kept.join(", ")
    );
    context.output.done(&MirrorView::from(&mirror), &sentence)
}

//! `ashlar snapshot revert`: in-place rollback of a volume to one of its snapshots.
//!
//! Invariant: this process copies the data as the volume's primary. If it exits early, no other
//! client can attach the volume until a repeated revert completes.

use std::time::Duration;

use ashlar_proto::ids::{ClientId, VolumeId};
use clap::Args;
use nbd_client::client::{HostConfig, HostError};
use nbd_client::revert::{Revert, RevertError};
use serde::Serialize;

use super::diff;
use crate::commands::Context;
use crate::error::{CliError, Result};
use crate::progress;
use crate::size;

/// Arguments of `snapshot revert`.
#[derive(Args, Debug)]
pub struct RevertArgs {
    /// Select the volume by name or ID; it must be detached
    volume: String,
    /// Revert to this snapshot of the volume (name or ID)
    snapshot: String,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    yes: bool,
}

#[derive(Serialize)]
struct RevertedView {
    volume: String,
    volume_id: String,
    snapshot: String,
    snapshot_id: String,
    reverted_bytes: u64,
}

/// Time for the orderly end of the volume.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

const BEGUN: &str = "the volume cannot be attached until a revert completes: repeat the command, or revert to \
     another snapshot";

/// Runs the command.
pub async fn run(args: &RevertArgs, context: &mut Context) -> Result<()> {
    let volume = context.metadata.volume(&args.volume).await?;
    let snapshot = context.metadata.snapshot(&args.snapshot).await?;
    if snapshot.volume_id != volume.volume_id {
        return Err(CliError::conflict(format!(
            "snapshot {:?} belongs to volume {:?}, not {:?}",
            snapshot.name, snapshot.volume_name, volume.name
        ))
        .hint("list a volume's snapshots with `ashlar snapshot list VOLUME`"));
    }
    if !volume.opened_once {
        return Err(CliError::conflict(format!(
            "nothing to revert: volume {:?} was never attached, so it already matches the \
             snapshot",
            volume.name
        )));
    }
    let doing = format!(
        "overwrites volume {:?} with snapshot {:?}; later writes are lost unless another \
         snapshot contains them",
        volume.name, snapshot.name
    );
    crate::commands::confirm_that(&doing, &volume.name, args.yes)?;
    let no_id =
        || CliError::error("the cluster returned a volume without an ID; please report this bug");
    let revert = Revert {
        volume: VolumeId::from_slice(&volume.volume_id).ok_or_else(no_id)?,
        name: volume.name.clone(),
        snapshot: diff::id(&snapshot)?,
        snapshot_bytes: snapshot.size_bytes,
    };
    let host = HostConfig {
        metadata: context.metadata.addresses(),
        tls: context.metadata.tls().cloned(),
        client: ClientId::generate(),
        threads: 1,
        local_sockets: None,
        close_timeout: CLOSE_TIMEOUT,
    };
    let bar = progress::bar(&volume.name, progress::STEPS);
    bar.set_length(volume.size_bytes.max(1));
    let done = revert.run(host, |done| {
        bar.set_position(done.end);
        bar.set_message(format!("{} reverted", size::format(done.bytes)));
    });
    let done = done.await;
    bar.finish_and_clear();
    let done = done.map_err(|error| failure(&volume.name, &error))?;
    let view = RevertedView {
        volume_id: crate::output::id_text(&volume.volume_id),
        volume: volume.name,
        snapshot_id: crate::output::id_text(&snapshot.snapshot_id),
        snapshot: snapshot.name,
        reverted_bytes: done.bytes,
    };
    let sentence = format!(
        "reverted volume {} to snapshot {}; {} rewritten",
        view.volume,
        view.snapshot,
        size::format(done.bytes)
    );
    context.output.done(&view, &sentence)
}

fn failure(volume: &str, error: &RevertError) -> CliError {
    let doing = format!("revert volume {volume:?}");
    match error {
        RevertError::Extents(error) => diff::failure(&doing, error).hint(BEGUN),
        RevertError::Metadata(status) => CliError::from_status(&doing, status),
        RevertError::Host(error @ HostError::Reactor(why)) => CliError::error(format!(
            "cannot {doing}: {error}: {why}; nothing was changed"
        )),
        other => CliError::error(format!("cannot {doing}: {other}")).hint(BEGUN),
    }
}

#[cfg(test)]
mod tests {
    use nbd_client::extents::ExtentsError;

    use super::*;

    #[test]
    fn a_revert_that_cannot_go_on_says_that_the_volume_is_closed_meanwhile() {
        let away = ExtentsError::Unavailable("no replica lists its blocks".to_owned());
        let error = failure("v", &RevertError::Extents(away));
        assert_eq!(error.kind, crate::error::Kind::Unavailable);
        assert_eq!(error.hint.as_deref(), Some(BEGUN));
    }

    #[test]
    fn without_a_reactor_it_is_said_why_and_that_nothing_happened() {
        let refused = std::io::Error::from(std::io::ErrorKind::PermissionDenied);
        let error = RevertError::Host(HostError::Reactor(refused));
        let shown = failure("v", &error);
        assert!(shown.message.contains("permission denied; nothing"));
        assert_eq!(shown.hint, None);
    }
}

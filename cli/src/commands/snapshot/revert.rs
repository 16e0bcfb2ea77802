//! `ashlar snapshot revert`: in-place rollback of a volume to one of its snapshots.
//! The logic is in `ashlar_backup::overwrite`.

use ashlar_backup::overwrite::Overwrite;
use clap::Args;
use serde::Serialize;

use crate::commands::Context;
use crate::commands::backup::Bar;
use crate::error::{CliError, Result};
use crate::signals::termination;
use crate::size;

/// Arguments of `snapshot revert`.
#[derive(Args, Debug)]
pub struct RevertArgs {
    /// Select the volume by name or ID; it must be detached
    volume: String,
    /// Revert to this snapshot of the volume (name or ID)
    snapshot: String,
    /// Reuse the space of the volume's current contents. An interrupted revert then cannot be undone
    #[arg(long)]
    no_undo: bool,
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
    if !volume.opened_once && volume.reverting.is_none() {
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
    let (cluster, bar) = (context.metadata.for_backup(), Bar::new("revert"));
    let revert = Overwrite::revert(&cluster, &snapshot, &bar).undo(!args.no_undo);
    let done = revert.run(termination()?).await?;
    drop(bar);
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

/// Runs `snapshot end-abandoned`, which exits at once when its standard input closes.
pub async fn end_abandoned(snapshot: &str, lock_epoch: u64, context: &mut Context) -> Result<()> {
    let snapshot = context.metadata.snapshot(snapshot).await?;
    let cluster = context.metadata.for_backup();
    let ended =
        ashlar_backup::unstable::end_abandoned(&cluster, &snapshot, lock_epoch, termination()?);
    tokio::select! {
        ended = Box::pin(ended) => Ok(ended?),
        () = crate::signals::end_of_input() => Err(CliError::error("the metadata member has stopped")),
    }
}

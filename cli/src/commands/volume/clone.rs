//! Clones: the source options of `ashlar volume create`, and `ashlar volume flatten`.

use std::time::{Duration, Instant};

use ashlar_platform::input::duration;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use clap::Args;
use pb::create_volume_request::Source;
use serde::Serialize;

use crate::commands::Context;
use crate::error::{CliError, Result};
use crate::{output, progress};

/// Pause between two looks.
const INTERVAL: Duration = Duration::from_millis(300);

/// The source of a clone.
#[derive(Args, Debug)]
pub struct SourceArgs {
    /// Clone this snapshot (name or ID). The clone is available immediately, on the same disks
    #[arg(long, value_name = "SNAPSHOT", conflicts_with = "from_volume")]
    from_snapshot: Option<String>,
    /// Clone the current contents of this volume (name or ID), which may be in use
    #[arg(long, value_name = "VOLUME")]
    from_volume: Option<String>,
}

impl SourceArgs {
    /// As metadata is asked for it.
    pub async fn find(&self, context: &mut Context) -> Result<Option<Source>> {
        Ok(match (&self.from_snapshot, &self.from_volume) {
            (Some(name), _) => {
                let snapshot = context.metadata.snapshot(name).await?;
                Some(Source::SnapshotId(snapshot.snapshot_id))
            }
            (None, Some(name)) => {
                let volume = context.metadata.volume(name).await?;
                Some(Source::VolumeId(volume.volume_id))
            }
            (None, None) => None,
        })
    }
}

/// Arguments of `volume flatten`.
#[derive(Args, Debug)]
pub struct FlattenArgs {
    /// Select the volume by name or ID
    volume: String,
    /// Wait until the clone is independent of its source
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this long, in seconds or with a unit such as 2h, and exit with code 5.
    /// The operation continues
    #[arg(
        long,
        value_name = "DURATION", value_parser = duration::timeout_seconds,
        default_value_t = 3600,
        requires = "wait"
    )]
    wait_timeout: u64,
}

/// What a volume inherits from.
#[derive(Serialize)]
pub struct ParentView {
    volume_id: String,
    volume: String,
    /// It was deleted, and is kept for its copies.
    volume_deleted: bool,
    snapshot: String,
    snapshot_number: u32,
    /// It was deleted, or was only taken for the copy.
    snapshot_deleted: bool,
}

impl ParentView {
    /// From the message.
    pub fn new(parent: &pb::VolumeParent) -> Self {
        Self {
            volume_id: output::id_text(&parent.volume_id),
            volume: parent.volume_name.clone(),
            volume_deleted: parent.volume_deleted,
            snapshot: parent.snapshot_name.clone(),
            snapshot_number: parent.snapshot_number,
            snapshot_deleted: parent.snapshot_deleted,
        }
    }
}

/// How far a copy is with becoming independent.
#[derive(Serialize)]
pub struct FlattenView {
    /// Asked for, or the pool's policy.
    wanted: bool,
    replicas_left: u32,
    chunks_left: u64,
}

impl FlattenView {
    /// From the message.
    pub fn new(flatten: &pb::FlattenProgress) -> Self {
        Self {
            wanted: flatten.wanted,
            replicas_left: flatten.replicas_left,
            chunks_left: flatten.chunks_left,
        }
    }
}

/// What a volume is a copy of, for people.
pub fn text(parent: Option<&ParentView>, flatten: Option<&FlattenView>) -> String {
    let Some(parent) = parent else {
        return "-".to_owned();
    };
    let mut text = parent.volume.clone();
    if parent.volume_deleted {
        text.push_str(" (deleted)");
    }
    if !parent.snapshot_deleted {
        text.push_str(&format!(", snapshot {}", parent.snapshot));
    }
    if let Some(flatten) = flatten.filter(|f| f.wanted) {
        text.push_str(&format!(
            "; flattening: {} chunk(s) remaining on {} disk(s)",
            flatten.chunks_left, flatten.replicas_left
        ));
    }
    text
}

/// What keeps data of a volume that is deleted: how many snapshots it has, and how many copies.
pub async fn keepers(volume: &pb::Volume, context: &mut Context) -> Result<(usize, usize)> {
    // For each copy a snapshot is live, too, which need not be shown.
    if volume.layers.as_ref().is_none_or(|l| l.live.is_empty()) {
        return Ok((0, 0));
    }
    let request = pb::ListSnapshotsRequest {
        volume_id: volume.volume_id.clone(),
        ..pb::ListSnapshotsRequest::default()
    };
    let mut snapshots = context.metadata.snapshots(request).await?;
    snapshots.retain(|s| s.state() != pb::SnapshotState::Deleting);
    let mut copies = context.metadata.volumes().await?;
    copies.retain(|v| (v.parent.as_ref()).is_some_and(|p| p.volume_id == volume.volume_id));
    Ok((snapshots.len(), copies.len()))
}

#[derive(Serialize)]
struct FlattenedView {
    id: String,
    name: String,
    /// It depends on nothing any more.
    independent: bool,
    flatten: Option<FlattenView>,
}

/// Runs `volume flatten`.
pub async fn flatten(args: &FlattenArgs, context: &mut Context) -> Result<()> {
    let volume = context.metadata.volume(&args.volume).await?;
    let request = pb::FlattenVolumeRequest {
        request_id: request_id(),
        volume_id: volume.volume_id,
    };
    let doing = format!("flatten volume {:?}", volume.name);
    let mut volume = context
        .metadata
        .call(&doing, request, async |mut c, q| c.flatten_volume(q).await)
        .await?;
    if args.wait {
        volume = wait_independent(args, &output::id_text(&volume.volume_id), context).await?;
    }
    let view = FlattenedView {
        id: output::id_text(&volume.volume_id),
        name: volume.name,
        independent: volume.parent.is_none(),
        flatten: volume.flatten.as_ref().map(FlattenView::new),
    };
    let sentence = if view.independent {
        format!("volume {} is independent of other volumes", view.name)
    } else if volume.opened_once {
        format!(
            "flattening volume {}; check progress with `ashlar volume show {}`",
            view.name, view.name
        )
    } else {
        format!(
            "volume {} will be flattened after its first attachment, which creates its replicas",
            view.name
        )
    };
    context.output.done(&view, &sentence)
}

async fn wait_independent(
    args: &FlattenArgs,
    id: &str,
    context: &mut Context,
) -> Result<pb::Volume> {
    let deadline = Instant::now() + Duration::from_secs(args.wait_timeout);
    let bar = progress::bar(&args.volume, progress::STEPS);
    let mut most = 1;
    loop {
        let volume = context.metadata.volume(id).await?;
        let Some(flatten) = volume.flatten.filter(|_| volume.parent.is_some()) else {
            bar.finish_and_clear();
            return Ok(volume);
        };
        most = most.max(flatten.chunks_left);
        bar.set_length(most);
        bar.set_position(most - flatten.chunks_left);
        bar.set_message(format!(
            "{} chunk(s) remaining on {} disk(s)",
            flatten.chunks_left, flatten.replicas_left
        ));
        if Instant::now() >= deadline {
            bar.abandon();
            return Err(CliError::unavailable(format!(
                "timed out flattening volume {} after {} s: {} replica(s) still depend on the \
                 source",
                volume.name, args.wait_timeout, flatten.replicas_left
            ))
            .hint(format!(
                "check for offline disks with `ashlar volume show {}`. Flattening pauses on \
                 disks over 87 % full (`ashlar disk list`), and starts only after the volume's \
                 first attachment",
                volume.name
            )));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

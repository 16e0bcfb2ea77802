//! `ashlar mirror drill`: clones of all volumes at a mirror's newest point.

use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::create_volume_request::Source;
use clap::Args;
use serde::Serialize;

use super::find;
use crate::commands::Context;
use crate::error::{CliError, Kind, Result};
use crate::output;

/// A new point can replace the one that is being cloned.
const ATTEMPTS: u32 = 20;

/// The driver's labels that say how to use a volume's data. The others name its claim or schedules.
const KEPT_LABELS: [&str; 7] = [
    "fsType",
    "blockSize",
    "frontend",
    "encryption",
    "encryptionDiscard",
    "shareServer",
    "shareSecret",
];

/// Arguments of `mirror drill`.
#[derive(Args, Debug)]
pub struct DrillArgs {
    /// Select the mirror
    name: String,
    /// Name each clone after its volume, with this suffix
    #[arg(long, default_value = "-drill", allow_hyphen_values = true)]
    suffix: String,
}

#[derive(Serialize)]
struct DrillView {
    point_unix_ms: u64,
    volumes: Vec<String>,
}

pub(super) async fn run(args: &DrillArgs, context: &mut Context) -> Result<()> {
    let mut attempts_left = ATTEMPTS;
    loop {
        let mirror = find(&args.name, context).await?;
        let no_point =
            || CliError::conflict(format!("mirror {} has no complete point yet", args.name));
        let point = mirror.points.last().ok_or_else(no_point)?;
        let mut clones = Vec::new();
        let Err(error) = clone_all(&mirror, point, &args.suffix, &mut clones, context).await else {
            let view = DrillView {
                point_unix_ms: point.created_unix_ms,
                volumes: clones.into_iter().map(|clone| clone.name).collect(),
            };
            let sentence = format!(
                "created {} as of {}",
                view.volumes.join(", "),
                output::time(view.point_unix_ms)
            );
            return context.output.done(&view, &sentence);
        };
        for clone in clones {
            let request = pb::DeleteVolumeRequest {
                request_id: request_id(),
                volume_id: clone.volume_id,
            };
            let doing = format!("delete the incomplete drill's volume {}", clone.name);
            context
                .metadata
                .call(&doing, request, async |mut c, q| c.delete_volume(q).await)
                .await?;
        }
        attempts_left -= 1;
        if error.kind != Kind::NotFound || attempts_left == 0 {
            return Err(error);
        }
    }
}

async fn clone_all(
    mirror: &pb::Mirror,
    point: &pb::MirrorPoint,
    suffix: &str,
    clones: &mut Vec<pb::Volume>,
    context: &mut Context,
) -> Result<()> {
    for (volume, snapshot) in mirror.volumes.iter().zip(&point.snapshots) {
        let mut labels = context
            .metadata
            .volume(&output::id_text(&volume.volume_id))
            .await?
            .labels;
        labels.retain(|name, _| {
            name.strip_prefix("csi.ashlar.io/")
                .is_some_and(|key| KEPT_LABELS.contains(&key))
        });
        let request = pb::CreateVolumeRequest {
            request_id: request_id(),
            name: format!("{}{suffix}", volume.name),
            source: Some(Source::SnapshotId(snapshot.snapshot_id.clone())),
            labels,
            must_be_new: true,
            ..pb::CreateVolumeRequest::default()
        };
        let doing = format!("create volume {:?}", request.name);
        clones.push(
            context
                .metadata
                .call(&doing, request, async |mut c, q| c.create_volume(q).await)
                .await?,
        );
    }
    Ok(())
}

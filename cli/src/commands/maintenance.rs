//! Cordon, uncordon and drain, shared by `ashlar node` and `ashlar disk`.

use std::time::{Duration, Instant};

use ashlar_platform::input::duration;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use serde::Serialize;

use super::Context;
use crate::client::Metadata;
use crate::error::{CliError, Result};
use crate::output;
use crate::progress::bar;
use crate::size;

/// Polling interval.
const INTERVAL: Duration = Duration::from_millis(500);
const IN_USE: &str = "in-use";
/// Progress bar template: bytes moved and the estimated remaining time.
const LEAVING: &str =
    "{prefix} [{bar:30}] {binary_bytes} of {binary_total_bytes} {msg} (about {eta} left)";

/// Options for waiting until a drain completes.
#[derive(clap::Args, Clone, Copy, Debug)]
pub struct DrainArgs {
    /// Wait until all replicas have moved
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this long, in seconds or with a unit such as 2h, and exit with code 5.
    /// The operation continues
    #[arg(
        long,
        value_name = "DURATION", value_parser = duration::timeout_seconds,
        default_value_t = 86_400,
        requires = "wait"
    )]
    pub wait_timeout: u64,
}

/// The name of a scheduling state in JSON.
pub fn name(service: pb::Service) -> &'static str {
    match service {
        pb::Service::InUse | pb::Service::Unspecified => IN_USE,
        pb::Service::Cordoned => "cordoned",
        pb::Service::Draining => "draining",
    }
}

/// The state for tables, followed by the scheduling state if cordoned or draining.
pub fn with_state(state: &str, service: &str) -> String {
    let state = output::liveness(state);
    if service == IN_USE {
        return state.to_owned();
    }
    format!("{state}, {service}")
}

/// The node or disk that a command acts on.
pub struct Target {
    /// Its ID.
    pub part: pb::set_service_request::Part,
    /// `node n1`, `disk 12ab.. (/dev/sdb on n1)`.
    pub text: String,
}

impl Target {
    /// A node.
    pub fn node(node: &pb::Node) -> Self {
        Self {
            part: pb::set_service_request::Part::NodeId(node.node_id.clone()),
            text: format!("node {}", node.name),
        }
    }

    /// A disk.
    pub fn disk(disk: &pb::Disk) -> Self {
        Self {
            part: pb::set_service_request::Part::DiskId(disk.disk_id.clone()),
            text: format!(
                "disk {} ({} on {})",
                output::id_text(&disk.disk_id),
                disk.path,
                disk.node_name
            ),
        }
    }

    fn holds(&self, disk: &pb::Disk) -> bool {
        match &self.part {
            pb::set_service_request::Part::NodeId(id) => disk.node_id == *id,
            pb::set_service_request::Part::DiskId(id) => disk.disk_id == *id,
        }
    }
}

#[derive(Serialize)]
struct ServiceView {
    what: String,
    service: &'static str,
    replicas_left: u32,
}

/// Sets the scheduling state without printing anything.
pub async fn set(
    metadata: &mut Metadata,
    target: &Target,
    service: pb::Service,
    to_disk_id: Vec<u8>,
) -> Result<()> {
    let request = pb::SetServiceRequest {
        request_id: request_id(),
        part: Some(target.part.clone()),
        service: service.into(),
        to_disk_id,
    };
    let doing = format!("mark {} as {}", target.text, name(service));
    metadata
        .call(&doing, request, async |mut c, q| c.set_service(q).await)
        .await?;
    Ok(())
}

/// Sets the scheduling state and prints the result.
pub async fn change(context: &mut Context, target: &Target, service: pb::Service) -> Result<()> {
    set(&mut context.metadata, target, service, Vec::new()).await?;
    let left = left(&mut context.metadata, target).await?;
    let sentence = match service {
        pb::Service::Cordoned => format!(
            "cordoned {}; its {} replica(s) stay in place",
            target.text, left.replicas
        ),
        _ => format!("uncordoned {}", target.text),
    };
    finish(context, target, service, left, &sentence)
}

/// Drains a node or disk, preferring `to_disk_id` as the destination unless it is empty.
pub async fn drain(
    context: &mut Context,
    target: &Target,
    to_disk_id: Vec<u8>,
    wait: DrainArgs,
) -> Result<()> {
    let draining = pb::Service::Draining;
    set(&mut context.metadata, target, draining, to_disk_id).await?;
    let mut left = left(&mut context.metadata, target).await?;
    if wait.wait {
        left = wait_drained(context, target, left, wait).await?;
    }
    let sentence = if left.replicas == 0 {
        format!("drained {}: it holds no replicas", target.text)
    } else {
        format!(
            "moving {} replica(s) ({}) off {}; check progress with `ashlar cluster repairs`",
            left.replicas,
            size::format(left.bytes),
            target.text
        )
    };
    finish(context, target, draining, left, &sentence)
}

fn finish(
    context: &mut Context,
    target: &Target,
    service: pb::Service,
    left: Left,
    sentence: &str,
) -> Result<()> {
    let view = ServiceView {
        what: target.text.clone(),
        service: name(service),
        replicas_left: left.replicas,
    };
    context.output.done(&view, sentence)
}

#[derive(Clone, Copy, Default)]
struct Left {
    replicas: u32,
    bytes: u64,
    /// Whether a disk with replicas is still marked as draining.
    is_draining: bool,
}

async fn left(metadata: &mut Metadata, target: &Target) -> Result<Left> {
    let disks = metadata.disks().await?;
    let mine = disks.iter().filter(|d| target.holds(d));
    Ok(mine.fold(Left::default(), |sum, d| Left {
        replicas: sum.replicas + d.replica_count,
        bytes: sum.bytes + if d.replica_count > 0 { d.used_bytes } else { 0 },
        is_draining: sum.is_draining
            || (d.replica_count > 0 && d.service() == pb::Service::Draining),
    }))
}

async fn wait_drained(
    context: &mut Context,
    target: &Target,
    first: Left,
    wait: DrainArgs,
) -> Result<Left> {
    let deadline = Instant::now() + Duration::from_secs(wait.wait_timeout);
    let bar = bar(&target.text, LEAVING);
    bar.set_length(first.bytes.max(1));
    let mut told = false;
    loop {
        let now = left(&mut context.metadata, target).await?;
        if now.replicas == 0 {
            bar.finish_and_clear();
            return Ok(now);
        }
        if !now.is_draining {
            bar.abandon();
            return Err(CliError::conflict(format!(
                "the drain of {} was cancelled: {} replica(s) remain",
                target.text, now.replicas
            )));
        }
        bar.set_position(first.bytes.saturating_sub(now.bytes));
        bar.set_message(format!(
            "moved, {} of {} replicas",
            first.replicas.saturating_sub(now.replicas),
            first.replicas
        ));
        let repairs = repairs(&mut context.metadata).await?;
        let stuck = repairs.unplaced.first();
        if let Some(one) = stuck.filter(|_| !told) {
            told = true;
            bar.suspend(|| eprintln!("waiting: {}", unplaced(&repairs, one)));
        }
        if Instant::now() >= deadline {
            bar.abandon();
            let error = CliError::unavailable(format!(
                "timed out draining {} after {} s: {} replica(s) remain",
                target.text, wait.wait_timeout, now.replicas
            ));
            return Err(match stuck {
                Some(one) => error.hint(unplaced(&repairs, one)),
                None => {
                    error.hint("the drain continues; check progress with `ashlar cluster repairs`")
                }
            });
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Fetches the leader's rebuild status.
pub async fn repairs(metadata: &mut Metadata) -> Result<pb::Repairs> {
    let request = pb::GetRepairsRequest {};
    metadata
        .call("get the rebuild status", request, async |mut c, q| {
            c.get_repairs(q).await
        })
        .await
}

fn unplaced(repairs: &pb::Repairs, one: &pb::Unplaced) -> String {
    let more = match repairs.unplaced_total.saturating_sub(1) {
        0 => String::new(),
        more => format!(" (and {more} more unschedulable replica(s))"),
    };
    format!("volume {}: {}{more}", one.volume_name, one.reason)
}

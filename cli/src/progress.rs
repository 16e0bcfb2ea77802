//! Progress bars on standard error, for a terminal or the dashboard, and waiting with one until all
//! replicas of a volume are in sync.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use ashlar_platform::input::duration;
use ashlar_proto::ids::CHUNK_SIZE;
use ashlar_proto::rpc::daemon as daemon_pb;
use ashlar_proto::rpc::metadata as pb;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle, TermLike};
use tonic::Streaming;

use crate::client::Metadata;
use crate::error::{CliError, Result};
use crate::volume_state::{Redundancy, redundancy};

/// Between two looks, unless the metadata tell of a change.
const PAUSE: Duration = Duration::from_millis(300);

/// Of steps that are counted and otherwise said in words.
pub const STEPS: &str = "{prefix} [{bar:30}] {percent:>3}% {msg} ({elapsed})";

/// A bar of this template; `about`: what it is the progress of.
pub fn bar(about: &str, template: &str) -> ProgressBar {
    let target = match std::env::var_os("ASHLAR_PROGRESS").is_some_and(|mode| mode == "lines") {
        true => ProgressDrawTarget::term_like_with_hz(Box::new(Lines), 2),
        false => ProgressDrawTarget::stderr(),
    };
    let bar = ProgressBar::with_draw_target(Some(1), target);
    bar.set_style(
        ProgressStyle::with_template(template)
            .unwrap_or_else(|_| ProgressStyle::default_bar())
            .progress_chars("=> "),
    );
    bar.set_prefix(about.to_owned());
    bar
}

/// Writes each state of a bar as a line `progress: ...`, which the dashboard reads.
#[derive(Debug)]
struct Lines;

impl TermLike for Lines {
    fn width(&self) -> u16 {
        500
    }

    fn write_str(&self, text: &str) -> io::Result<()> {
        match text.trim() {
            "" => Ok(()),
            text => io::stderr().write_all(format!("progress: {text}\n").as_bytes()),
        }
    }

    fn write_line(&self, text: &str) -> io::Result<()> {
        self.write_str(text)
    }

    fn move_cursor_up(&self, _: usize) -> io::Result<()> {
        Ok(())
    }

    fn move_cursor_down(&self, _: usize) -> io::Result<()> {
        Ok(())
    }

    fn move_cursor_right(&self, _: usize) -> io::Result<()> {
        Ok(())
    }

    fn move_cursor_left(&self, _: usize) -> io::Result<()> {
        Ok(())
    }

    fn clear_line(&self) -> io::Result<()> {
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

/// How long to wait for replicas.
#[derive(clap::Args, Clone, Copy, Debug)]
pub struct WaitArgs {
    /// Wait until every replica is in sync
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this long, in seconds or with a unit such as 2h, and exit with code 5.
    /// The operation continues
    #[arg(
        long,
        value_name = "DURATION", value_parser = duration::timeout_seconds,
        default_value_t = 3600,
        requires = "wait"
    )]
    pub wait_timeout: u64,
}

/// Changes of a volume, if they can be had: they only make pauses shorter.
async fn watch(metadata: &mut Metadata, volume: &pb::Volume) -> Option<Streaming<pb::VolumeEvent>> {
    let request = pb::WatchVolumesRequest {
        volume_ids: vec![volume.volume_id.clone()],
    };
    let asking = metadata.call("watch the volume", request, async |mut c, q| {
        c.watch_volumes(q).await
    });
    asking.await.ok()
}

/// Waits for the next change, or for [`PAUSE`].
async fn pause(changes: Option<&mut Streaming<pb::VolumeEvent>>) {
    let change = async {
        if let Some(changes) = changes
            && let Ok(Some(_)) = changes.message().await
        {
            return;
        }
        std::future::pending().await
    };
    // Either way it is looked again.
    let _ = tokio::time::timeout(PAUSE, change).await;
}

/// Bytes of the volume that each of its groups has at most.
pub fn share(volume: &pb::Volume) -> u64 {
    let groups = volume.groups.len().max(1) as u64;
    let chunks = volume.size_bytes.div_ceil(CHUNK_SIZE);
    chunks.div_ceil(groups).saturating_mul(CHUNK_SIZE)
}

/// How much of a running rebuild is done, in parts of 1, from what its daemon says.
pub fn done(info: &daemon_pb::ReplicaInfo, share: u64) -> Option<f64> {
    let total = share.saturating_mul(u64::from(info.rebuild_groups));
    (total > 0).then(|| info.rebuild_bytes_compared.min(total) as f64 / total as f64)
}

/// How much is done of what there was to do at first, and how much that is, in thousandths of a replica; `running`: what is done of those under way.
fn parts(first: Redundancy, now: Redundancy, running: f64) -> (u64, u64) {
    let behind = now.total.saturating_sub(first.in_sync).max(1);
    let done = now.in_sync.saturating_sub(first.in_sync) as f64 + running;
    ((done * 1000.0) as u64, behind as u64 * 1000)
}

/// Waits until every replica of the volume is in sync; shows how far those are that were not.
pub async fn wait_in_sync(
    metadata: &mut Metadata,
    volume: &pb::Volume,
    wait: WaitArgs,
) -> Result<pb::Volume> {
    let (name, id) = (&volume.name, crate::output::id_text(&volume.volume_id));
    let deadline = Instant::now() + Duration::from_secs(wait.wait_timeout);
    let bar = bar(name, STEPS);
    let (mut first, mut changes) = (None, None);
    loop {
        let volume = metadata.volume(&id).await?;
        let now = redundancy(&volume);
        let is_first = first.is_none();
        let first = *first.get_or_insert(now);
        if now.in_sync == now.total {
            bar.finish_and_clear();
            return Ok(volume);
        }
        if Instant::now() >= deadline {
            bar.abandon();
            return Err(CliError::unavailable(format!(
                "timed out waiting for volume {name} after {} s: {} of {} replicas are in sync",
                wait.wait_timeout, now.in_sync, now.total
            ))
            .hint(format!(
                "check the replicas with `ashlar volume show {name}` and their disks with \
                 `ashlar disk list`"
            )));
        }
        // All daemons are asked for it.
        if !bar.is_hidden() {
            show(&bar, metadata, &volume, first, now).await;
        }
        if is_first {
            changes = watch(metadata, &volume).await;
        }
        pause(changes.as_mut()).await;
    }
}

async fn show(
    bar: &ProgressBar,
    metadata: &mut Metadata,
    volume: &pb::Volume,
    first: Redundancy,
    now: Redundancy,
) {
    let pulls = rebuilds(metadata, volume).await;
    let share = share(volume);
    let replicas = |r: &daemon_pb::ReplicaInfo| Some(done(r, share)? * f64::from(r.rebuild_groups));
    let (done, all) = parts(first, now, pulls.values().filter_map(replicas).sum());
    let moved: u64 = pulls.values().map(|r| r.rebuild_blocks_moved).sum();
    bar.set_length(all);
    bar.set_position(done.min(all));
    bar.set_message(format!(
        "{} of {} replicas in sync, {moved} blocks moved",
        now.in_sync, now.total
    ));
}

/// What the daemons say of the volume's rebuilding replicas, by disk. Daemons that do not answer are
/// left out: this only feeds a progress bar.
async fn rebuilds(
    metadata: &mut Metadata,
    volume: &pb::Volume,
) -> BTreeMap<Vec<u8>, daemon_pb::ReplicaInfo> {
    let mut result = BTreeMap::new();
    let Ok(usage) = replica_infos(metadata).await else {
        return result;
    };
    for replica in volume.groups.iter().flat_map(|g| &g.replicas) {
        if replica.state() != pb::ReplicaState::Rebuilding {
            continue;
        }
        let key = (replica.disk_id.clone(), volume.volume_id.clone());
        if let Some(info) = usage.get(&key) {
            result.insert(replica.disk_id.clone(), info.clone());
        }
    }
    result
}

/// Replicas by (disk id, volume id).
pub type ReplicaInfos = BTreeMap<(Vec<u8>, Vec<u8>), daemon_pb::ReplicaInfo>;

/// Asks every daemon that is alive for its replicas.
pub async fn replica_infos(metadata: &mut Metadata) -> Result<ReplicaInfos> {
    let mut infos = ReplicaInfos::new();
    for node in metadata.nodes().await?.into_iter().filter(|n| n.alive) {
        let Ok(mut daemon) = metadata.daemon(&node.admin_address).await else {
            continue;
        };
        let request = daemon_pb::ListReplicasRequest {
            disk_id: Vec::new(),
            descriptors: false,
        };
        if let Ok(answer) = daemon.list_replicas(request).await {
            for info in answer.into_inner().replicas {
                infos.insert((info.disk_id.clone(), info.volume_id.clone()), info);
            }
        }
    }
    Ok(infos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebuild_is_as_far_as_what_it_compared_of_the_replicas_share() {
        let info = daemon_pb::ReplicaInfo {
            rebuild_groups: 2,
            rebuild_bytes_compared: 32 << 20,
            ..Default::default()
        };
        assert_eq!(done(&info, 64 << 20), Some(0.25));
        assert_eq!(done(&daemon_pb::ReplicaInfo::default(), 64 << 20), None);
        let volume = pb::Volume {
            size_bytes: 100 << 20,
            groups: vec![pb::Group::default(); 2],
            ..Default::default()
        };
        assert_eq!(share(&volume), 52 << 20);
    }

    #[test]
    fn a_wait_counts_what_was_behind_when_it_began() {
        let of = |in_sync, total| Redundancy { in_sync, total };
        assert_eq!(parts(of(4, 6), of(4, 6), 0.25), (250, 2000));
        assert_eq!(parts(of(4, 6), of(5, 6), 0.5), (1500, 2000));
        // Another one was lost meanwhile.
        assert_eq!(parts(of(4, 6), of(3, 6), 0.0), (0, 2000));
    }
}

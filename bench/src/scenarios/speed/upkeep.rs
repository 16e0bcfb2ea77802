//! Peak memory and failover stalls of the cluster that ran the I/O comparison, and idle CPU.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use ashlar_bench::machine;
use ashlar_platform::sizing::Resources;

use crate::harness::cluster::{Cluster, Server, Transport};
use crate::harness::fio::Running;
use crate::harness::series;
use crate::host::disk_idle;
use crate::report::{Row, limit_row};
use crate::scenarios::compare::ashlar::{Ashlar, VOLUME};
use crate::scenarios::compare::plan::Plan;
use crate::scenarios::{STALL_DEATH_SECONDS_MAX, STALL_SILENCE_SECONDS_MAX};

const MIB: f64 = 1_048_576.0;
/// With the smallest write buffer. Larger machines retain more unflushed writes.
const CLIENT_MIB_MAX: f64 = 80.0;
/// Volumes that are exported and not used, for the idle cost.
const IDLE_VOLUMES: usize = 50;
const IDLE_VOLUME_SIZE: &str = "64MiB";
/// Idle share of one core, in percent.
const IDLE_PERCENT_MAX: f64 = 2.0;
const RESYNC_LIMIT: Duration = Duration::from_secs(60);

/// Measures memory first, because a failover restarts a daemon.
pub fn measure(ashlar: &mut Ashlar, plan: Plan, work: &Path) -> Result<Vec<Row>> {
    let mut rows = memory_rows(ashlar, plan)?;
    println!("failover");
    rows.extend(failover_rows(ashlar, plan, work)?);
    println!("{IDLE_VOLUMES} idle volumes");
    rows.push(idle_row(plan, work)?);
    Ok(rows)
}

fn memory_rows(ashlar: &Ashlar, plan: Plan) -> Result<Vec<Row>> {
    // The most that they ever had: what they have now, after all the work, is not what they need for it.
    let largest = |pids: Vec<u32>| -> Result<f64> {
        let mut largest: f64 = 0.0;
        for pid in pids {
            largest = largest.max(machine::process_peak_bytes(pid)? as f64 / MIB);
        }
        Ok(largest)
    };
    let daemon = largest(ashlar.cluster.pids("daemon-")?)?;
    let metadata = largest(ashlar.cluster.pids("metadata-")?)?;
    let client = ashlar.client_peak_bytes()? as f64 / MIB;
    // 256 MiB and 1 GiB per TiB stored on each disk.
    let daemon_max = 256.0 + plan.bytes as f64 / MIB / 1024.0;
    Ok(vec![
        limit_row(
            "rss-daemon",
            "peak memory of a storage daemon (largest)",
            "MiB",
            daemon,
            daemon_max,
        ),
        limit_row(
            "rss-client",
            "peak memory of nbd-client, 1 busy volume",
            "MiB",
            client,
            CLIENT_MIB_MAX * Resources::available().write_buffer_factor() as f64,
        ),
        limit_row(
            "rss-metadata",
            "peak memory of a metadata member (largest)",
            "MiB",
            metadata,
            128.0,
        ),
    ])
}

fn failover_rows(ashlar: &mut Ashlar, plan: Plan, work: &Path) -> Result<Vec<Row>> {
    let death = longest_stall(ashlar, plan, work, "stall-death", |cluster| {
        cluster.ashlar(&["dev", "kill", "daemon-2"])?;
        std::thread::sleep(Duration::from_secs(3));
        cluster.ashlar(&["dev", "start", "daemon-2"]).map(drop)
    })?;
    let silence = longest_stall(ashlar, plan, work, "stall-silence", |cluster| {
        cluster.ashlar(&["dev", "pause", "daemon-3"])?;
        std::thread::sleep(Duration::from_secs(4));
        cluster.ashlar(&["dev", "resume", "daemon-3"]).map(drop)
    })?;
    let node = longest_stall(ashlar, plan, work, "stall-node", |cluster| {
        let node = [cluster.leader()?, "daemon-3".to_owned()];
        for process in &node {
            cluster.ashlar(&["dev", "pause", process])?;
        }
        std::thread::sleep(Duration::from_secs(4));
        for process in &node {
            cluster.ashlar(&["dev", "resume", process])?;
        }
        Ok(())
    })?;
    let (death_max, silence_max) = (STALL_DEATH_SECONDS_MAX, STALL_SILENCE_SECONDS_MAX);
    Ok(vec![
        limit_row(
            "stall-death",
            "longest stall, daemon killed",
            "s",
            death,
            death_max,
        ),
        limit_row(
            "stall-silence",
            "longest stall, daemon frozen",
            "s",
            silence,
            silence_max,
        ),
        limit_row(
            "stall-node",
            "longest stall, daemon and metadata leader frozen",
            "s",
            node,
            silence_max,
        ),
    ])
}

/// The longest latency of 4k writes while something happens to a daemon.
fn longest_stall(
    ashlar: &mut Ashlar,
    plan: Plan,
    work: &Path,
    name: &str,
    misfortune: impl FnOnce(&Cluster) -> Result<()>,
) -> Result<f64> {
    let mut options = ashlar.serve(Transport::Unix)?.options();
    options.extend(
        [
            "--rw=randwrite",
            "--bs=4k",
            "--iodepth=8",
            "--time_based",
            "--runtime=10",
            "--log_avg_msec=100",
            "--log_max_value=1",
            "--log_unix_epoch=1",
        ]
        .map(str::to_owned),
    );
    options.extend([
        format!("--name={name}"),
        format!("--size={}", plan.bytes),
        format!("--write_lat_log={name}"),
    ]);
    disk_idle::wait(work);
    let load = Running::start(work, name, &options)?;
    std::thread::sleep(Duration::from_secs(3));
    let since_ms = series::now_ms();
    misfortune(&ashlar.cluster)?;
    let finished = load.finish()?;
    anyhow::ensure!(
        finished.success,
        "{name}: fio failed: {}",
        finished.messages
    );
    ashlar.cluster.wait_redundant(VOLUME, RESYNC_LIMIT)?;
    series::longest_since(work, name, since_ms)
}

fn idle_row(plan: Plan, work: &Path) -> Result<Row> {
    let sockets = tempfile::tempdir()?;
    // The comparison's disks may have too few replica slots.
    let mut cluster = Cluster::measured(work, "idle", &["--disk-size=4GiB", "--sparse"])?;
    cluster.ashlar(&["pool", "create", "main"])?;
    let mut exports = Vec::new();
    for n in 0..IDLE_VOLUMES {
        let name = format!("idle-{n}");
        cluster.ashlar(&["volume", "create", &name, "--size", IDLE_VOLUME_SIZE])?;
        exports.push((name, sockets.path().join(format!("{n}.sock"))));
    }
    let client = Server::nbd_client(&cluster, &exports, &work.join("nbd-client-idle.log"))?;
    let mut pids = cluster.pids("")?;
    pids.push(client.pid());
    // Opening has its aftermath (write-back, watches); then it is idle.
    disk_idle::wait(work);
    let seconds = if plan.quick { 5 } else { 20 };
    cluster.discard_data();
    let percent = 100.0 * machine::share_of_core(&pids, Duration::from_secs(seconds))?;
    Ok(limit_row(
        "idle-cpu",
        "idle cluster, 50 exported volumes",
        "% core",
        percent,
        IDLE_PERCENT_MAX,
    ))
}

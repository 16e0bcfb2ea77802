//! What must be true when nothing is wrong any more: everything heals by itself, every volume holds what it should, every disk is
//! sound.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::cluster::{Cluster, DAEMONS};
use super::faults::Driver;
use super::ledger::Ledger;
use super::process::Process;
use super::snapshots::Photographer;
use super::timeline::Timeline;

/// Everything is redundant again within this time: several rebuilds that wait for each other, on a slow machine.
pub const HEALED_WITHIN: Duration = Duration::from_secs(300);
/// Longest time for a process to end in order.
const STOP_LIMIT: Duration = Duration::from_secs(60);
/// Pause between two looks.
const POLL: Duration = Duration::from_millis(500);

/// Waits until all replicas are good, and reads everything.
///
/// # Errors
/// If the machine fails.
pub fn settle(
    cluster: &Cluster,
    timeline: &Timeline,
    driver: &mut Driver,
    ledgers: &[Arc<Ledger>],
    photographer: &mut Photographer,
) -> Result<()> {
    let begun = Instant::now();
    while let Some(missing) = not_healed(cluster) {
        if begun.elapsed() > HEALED_WITHIN {
            timeline.violation(format!("not healed after {HEALED_WITHIN:?}: {missing}"));
            break;
        }
        driver.tend()?;
        std::thread::sleep(POLL);
    }
    let took = begun.elapsed().as_secs_f64();
    timeline.say(format!("all replicas are in sync after {took:.1} s"));
    for ledger in ledgers {
        if !ledger.settle() {
            timeline.violation(format!("{} cannot be read", ledger.name));
        }
        timeline.say(format!(
            "{}: {} requests judged",
            ledger.name,
            ledger.answered()
        ));
    }
    photographer.settle();
    Ok(())
}

/// What keeps the cluster from being whole.
fn not_healed(cluster: &Cluster) -> Option<String> {
    let status = match cluster.ashlar(&["cluster", "status"]) {
        Ok(status) => status,
        Err(error) => return Some(format!("{error:#}")),
    };
    if status["disks_alive"] != DAEMONS {
        return Some(format!("{} disks are alive", status["disks_alive"]));
    }
    let replicas = match cluster.ashlar(&["replica", "list"]) {
        Ok(replicas) => replicas,
        Err(error) => return Some(format!("{error:#}")),
    };
    let bad: Vec<String> = replicas
        .as_array()
        .into_iter()
        .flatten()
        .filter(|r| r["state"] != "in-sync")
        .map(|r| format!("{} on {} is {}", r["volume"], r["node"], r["state"]))
        .collect();
    (!bad.is_empty()).then(|| bad.join(", "))
}

/// Ends all processes in order, and checks what they leave on the disks.
///
/// # Errors
/// If a check cannot be started.
pub fn close(
    cluster: &Cluster,
    timeline: &Timeline,
    driver: Driver,
    fio_client: &mut Process,
) -> Result<()> {
    match fio_client.stop(STOP_LIMIT) {
        Ok(Some(status)) if status.success() => {}
        other => timeline.violation(format!("{} ended with {other:?}", fio_client.name)),
    }
    driver.stop(STOP_LIMIT);
    for panic in cluster.panics()? {
        timeline.violation(panic);
    }
    for daemon in 0..DAEMONS {
        let disk = cluster.disk(daemon);
        let output = Command::new(cluster.program("storage-daemon")?)
            .args(["check", "--data"])
            .arg(&disk)
            .stdin(Stdio::null())
            .output()?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stdout);
            let error = String::from_utf8_lossy(&output.stderr);
            timeline.violation(format!("{}:\n{said}{error}", disk.display()));
        }
    }
    timeline.say(format!("{DAEMONS} disks checked"));
    Ok(())
}

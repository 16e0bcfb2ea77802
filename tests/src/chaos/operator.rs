//! What people do to a cluster while it suffers: nodes are drained, disks evacuated, replicas moved, volumes grown, made, scrubbed and
//! deleted; and a volume is written until the disks are full.
//!
//! Invariant: what was taken out of service is back when the time is over.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use ashlar_platform::sim::Rng;
use serde_json::Value;

use super::cluster::{Cluster, DAEMONS};
use super::ledger::{Ledger, STUCK, is_no_space};
use super::network::Host;
use super::process::Process;
use super::timeline::Timeline;
use crate::e2e::NbdClient;

/// Pause between two actions, in seconds.
const PAUSE: (u64, u64) = (3, 15);
/// Pause between two fillings of the disks, in seconds.
const FULL_PAUSE: (u64, u64) = (60, 150);
/// Bytes by which a volume grows.
const GROWTH: u64 = 8 << 20;
/// Bytes of one write that fills disks.
const PIECE: u64 = 1 << 20;
/// Full disks: how long it stays so.
const FULL_LASTS: Duration = Duration::from_secs(5);
/// A write for which there is no space has to be refused within this time.
const REFUSED_WITHIN: Duration = Duration::from_secs(90);
/// Longest time for freed space to come back.
const FREED_WITHIN: Duration = Duration::from_secs(120);
/// Longest time for a client to open its volume.
const OPEN_LIMIT: Duration = Duration::from_secs(30);
/// Longest time for a client to close its volume.
const CLOSE_LIMIT: Duration = Duration::from_secs(30);
/// Pause before another try.
const POLL: Duration = Duration::from_millis(500);
/// Share of a disk, in percent, below which it is not full.
const NOT_FULL: u64 = 60;

/// Acts at random until the time is over.
pub fn work(cluster: &Cluster, timeline: &Timeline, ledgers: &[Arc<Ledger>], seed: u64) {
    let mut rng = Rng::new(seed);
    let mut sizes = vec![super::ledger::VOLUME_BYTES; ledgers.len()];
    let mut made = 0;
    while timeline.pause(Duration::from_secs(rng.between(PAUSE.0, PAUSE.1))) {
        let index = rng.index(ledgers.len());
        let (volume, size) = (ledgers[index].name.as_str(), &mut sizes[index]);
        let outcome = match rng.below(6) {
            0 => out_of_service(cluster, timeline, &mut rng, "node", "drain"),
            1 => out_of_service(cluster, timeline, &mut rng, "disk", "evacuate"),
            2 => moved(cluster, volume, &mut rng),
            3 => {
                *size += GROWTH;
                act(cluster, &["volume", "resize", volume, &size.to_string()])
            }
            4 => act(cluster, &["scrub", "start", volume]),
            _ => {
                made += 1;
                short_lived(cluster, &format!("passing-{made}"))
            }
        };
        match outcome {
            Ok(told) => timeline.say(format!("operator: {told}")),
            // The metadata may have no leader, or the state forbid it.
            Err(error) => timeline.say(format!("operator: {error:#}")),
        }
    }
}

fn act(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    cluster.ashlar(arguments)?;
    Ok(arguments.join(" "))
}

/// Empties a node or a disk for a while.
fn out_of_service(
    cluster: &Cluster,
    timeline: &Timeline,
    rng: &mut Rng,
    noun: &str,
    verb: &str,
) -> Result<String> {
    let index = rng.index(DAEMONS);
    let node = format!("node-{}", index + 1);
    let target = match noun {
        "disk" => format!("{node}:{}", cluster.disk(index).display()),
        _ => node,
    };
    let told = act(cluster, &[noun, verb, &target])?;
    timeline.say(format!("operator: {told}"));
    timeline.pause(Duration::from_secs(rng.between(1, 15)));
    back_in_service(cluster, noun, &target);
    Ok(format!("{noun} uncordon {target}"))
}

/// Until it works: a drained node that is forgotten would be missing at the end.
fn back_in_service(cluster: &Cluster, noun: &str, target: &str) {
    let begun = Instant::now();
    while act(cluster, &[noun, "uncordon", target]).is_err() && begun.elapsed() < STUCK {
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn moved(cluster: &Cluster, volume: &str, rng: &mut Rng) -> Result<String> {
    let replicas = cluster.ashlar(&["replica", "list", volume])?;
    let disks: Vec<&str> = replicas
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|r| r["disk_id"].as_str())
        .collect();
    ensure!(!disks.is_empty(), "{volume} has no replicas");
    act(
        cluster,
        &["replica", "move", volume, disks[rng.index(disks.len())]],
    )
}

fn short_lived(cluster: &Cluster, name: &str) -> Result<String> {
    cluster.ashlar(&["volume", "create", name, "--size", "64MiB"])?;
    act(cluster, &["volume", "delete", name, "--yes"])
}

/// Fills disks, and frees them, until the time is over. `full` is set as long as writes may fail for that.
///
/// # Errors
/// If the program of a client is missing.
pub fn fill(
    cluster: &Cluster,
    timeline: &Timeline,
    full: &AtomicBool,
    host: Host,
    seed: u64,
) -> Result<()> {
    let mut rng = Rng::new(seed);
    let mut filled = 0;
    while timeline.pause(Duration::from_secs(rng.between(FULL_PAUSE.0, FULL_PAUSE.1))) {
        filled += 1;
        let name = format!("ballast-{filled}");
        if let Err(error) = cluster.ashlar(&["volume", "create", &name, "--size", "2GiB"]) {
            timeline.say(format!("{error:#}"));
            continue;
        }
        let socket = cluster.directory().join(format!("{name}.sock"));
        let mut client = cluster.client(&name, ["--volume", &name], &socket)?;
        client.start(cluster.starter(host)?)?;
        full.store(true, Ordering::Relaxed);
        match write_until_full(timeline, &name, &socket) {
            Ok(written) => timeline.say(format!("disks are full after {written} MiB of {name}")),
            Err(error) => timeline.say(format!("disks are not filled: {error:#}")),
        }
        timeline.pause(FULL_LASTS);
        if filled % 2 == 1 {
            // Whoever wants the space back has to open the volume on full disks then.
            client.kill();
            timeline.say(format!("the client of {name} is killed"));
        }
        let begun = Instant::now();
        while let Err(error) = closed_and_deleted(cluster, &mut client, host, &name, &socket) {
            if begun.elapsed() > FREED_WITHIN {
                timeline.violation(format!("{name} cannot be deleted: {error:#}"));
                break;
            }
            std::thread::sleep(POLL);
        }
        while !has_room(cluster) {
            if begun.elapsed() > 2 * FREED_WITHIN {
                timeline.violation(format!("the space of {name} does not come back"));
                break;
            }
            std::thread::sleep(POLL);
        }
        timeline.say(format!("{name} is deleted, and its space free"));
        full.store(false, Ordering::Relaxed);
    }
    Ok(())
}

/// Ends the client in order, so that the volume is nobody's, and deletes the volume.
fn closed_and_deleted(
    cluster: &Cluster,
    client: &mut Process,
    host: Host,
    name: &str,
    socket: &Path,
) -> Result<()> {
    // After an end that was none (a kill, no metadata at that moment) it has to be opened to be closed.
    if !client.is_there() {
        client.start(cluster.starter(host)?)?;
        // One that is stopped before it has opened the volume closes nothing. Whatever becomes of it, the deletion tells.
        let _ = client.served(socket, name, OPEN_LIMIT);
    }
    let ended = client.stop(CLOSE_LIMIT)?;
    match act(cluster, &["volume", "delete", name, "--yes"]) {
        // An earlier try was carried out, and its answer lost.
        Err(_) if is_gone(cluster, name) => Ok(()),
        Err(error) => Err(error.context(format!("its client ended with {ended:?}"))),
        Ok(_) => Ok(()),
    }
}

fn is_gone(cluster: &Cluster, name: &str) -> bool {
    let Ok(Value::Array(volumes)) = cluster.ashlar(&["volume", "list"]) else {
        return false;
    };
    volumes.iter().all(|volume| volume["name"] != name)
}

/// Whether every disk that answers has.
fn has_room(cluster: &Cluster) -> bool {
    let Ok(Value::Array(disks)) = cluster.ashlar(&["disk", "list"]) else {
        return false;
    };
    disks.iter().all(|disk| {
        let number = |key: &str| disk[key].as_u64().unwrap_or_default();
        number("used_bytes") * 100 < number("capacity_bytes").max(1) * NOT_FULL
    })
}

/// MiB that were written until there was no space left.
fn write_until_full(timeline: &Timeline, name: &str, socket: &Path) -> Result<u64> {
    let begun = Instant::now();
    let mut nbd = loop {
        match NbdClient::connect_unix(socket, name) {
            Ok(nbd) => break nbd,
            Err(_) => ensure!(begun.elapsed() < STUCK, "{name} is not served"),
        }
        ensure!(!timeline.is_over(), "the time is over");
        std::thread::sleep(Duration::from_millis(50));
    };
    nbd.wait_at_most(REFUSED_WITHIN)?;
    let piece = vec![0x5a; PIECE as usize];
    let mut written = 0;
    while !timeline.is_over() {
        match nbd.write(written * PIECE, &piece) {
            Ok(()) => written += 1,
            Err(error) if is_no_space(&error) => return Ok(written),
            Err(error) => {
                timeline.violation(format!(
                    "{name}, MiB {written}: neither done nor refused: {error}"
                ));
                return Err(error.into());
            }
        }
    }
    Ok(written)
}

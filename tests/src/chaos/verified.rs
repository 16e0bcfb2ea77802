//! A volume that fio writes and verifies, pass after pass, while the cluster suffers. Its client is never killed (fio would end with
//! it): whatever becomes of daemons, metadata and network, fio must see no error.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::cluster::Cluster;
use super::ledger::STUCK;
use super::network::Host;
use super::process::Process;
use super::timeline::Timeline;

/// The volume's name.
pub const VOLUME: &str = "verified";
/// Bytes that a pass writes and reads, in MiB.
const PASS_MIB: u32 = 16;
/// Longest pass: several of the longest waits.
const PASS_MAX: Duration = Duration::from_secs(600);
/// Pause between two looks at fio.
const POLL: Duration = Duration::from_millis(200);

/// Starts the client, and waits until it serves.
///
/// # Errors
/// If it does not.
pub fn serve(cluster: &Cluster, host: Host) -> Result<Process> {
    let socket = cluster.directory().join("verified.sock");
    let mut client = cluster.client("verified-client", ["--volume", VOLUME], &socket)?;
    client.start(cluster.starter(host)?)?;
    client.served(&socket, VOLUME, STUCK)?;
    Ok(client)
}

/// Passes until the time is over; the last one is brought to its end.
///
/// # Errors
/// If fio cannot be started.
pub fn work(cluster: &Cluster, timeline: &Timeline, full: &AtomicBool, seed: u64) -> Result<()> {
    let mut passes = 0;
    while !timeline.is_over() {
        let was_full = full.load(Ordering::Relaxed);
        let failure = pass(cluster, seed.wrapping_add(passes))?;
        let excused = was_full || full.load(Ordering::Relaxed);
        match failure {
            Some(text) if excused && text.contains("No space left") => {}
            Some(text) => timeline.violation(format!("fio, pass {passes}: {text}")),
            None => passes += 1,
        }
    }
    timeline.say(format!("fio verified {passes} passes of {PASS_MIB} MiB"));
    Ok(())
}

/// Writes everything once, in another order and with other contents than before, and reads it back. What failed, if anything.
fn pass(cluster: &Cluster, seed: u64) -> Result<Option<String>> {
    let directory = cluster.directory();
    let socket = directory.join("verified.sock");
    let messages = directory.join("logs/fio.log");
    let log = std::fs::File::create(&messages)?;
    let mut fio = Command::new("fio")
        .args(["--name=verified", "--ioengine=nbd", "--rw=randwrite"])
        .args(["--bsrange=4k-64k", "--iodepth=8", "--rate_iops=400"])
        .args(["--verify=crc32c", "--verify_fatal=1", "--do_verify=1"])
        .arg(format!("--size={PASS_MIB}m"))
        .arg(format!("--randseed={seed}"))
        .arg(format!(
            "--uri=nbd+unix:///{VOLUME}?socket={}",
            socket.display()
        ))
        .arg(format!("--aux-path={}", directory.display()))
        .arg("--thread")
        .current_dir(directory)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("cannot start fio")?;
    let begun = Instant::now();
    let status = loop {
        if let Some(status) = fio.try_wait()? {
            break status;
        }
        if begun.elapsed() > PASS_MAX {
            fio.kill()?;
            fio.wait()?;
            return Ok(Some(format!("stuck: not over after {PASS_MAX:?}")));
        }
        std::thread::sleep(POLL);
    };
    if status.success() {
        return Ok(None);
    }
    let said = std::fs::read(&messages)?;
    let said = String::from_utf8_lossy(&said);
    let lines: Vec<&str> = said.lines().take(12).collect();
    Ok(Some(format!("{status}\n{}", lines.join("\n"))))
}

//! The trim of a large, nearly empty volume, while a neighbor on the same disks trims too.
//!
//! A dropped trim still succeeds. Both volumes therefore hold probe blocks, whose space must return.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::rig::Rig;
use super::row;
use crate::report::Row;

/// An unclean open follows the trim of this much.
pub(super) const FIRST_GIB: u64 = 100;
/// After each such step the neighbor trims a chunk, and memory is sampled.
const STEP_GIB: u64 = 128;
/// One chunk less than a GiB, so that the probes reach every replica group.
const PROBE_STRIDE_KIB: u64 = 1020 << 10;
/// The time for write-back and heartbeats to show a change in used space.
const SPACE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn measure(work: &Path, gib: u64) -> Result<[Row; 3]> {
    let mut rig = Rig::start(&work.join(format!("trims-{gib}")), gib / 32 + 8)?;
    rig.ashlar(&format!("volume create t --size {gib}GiB --groups 64"))?;
    rig.ashlar("volume create neighbor --size 4GiB")?;
    rig.attach("t")?;
    let (_server, neighbor) = rig.serve("neighbor")?;
    let steps = gib.div_ceil(STEP_GIB);
    rig.fio(&format!(
        "--rw=write:{}k --size={gib}G --io_size={}k --end_fsync=1",
        PROBE_STRIDE_KIB - 4,
        4 * gib
    ))?;
    rig.fio_on(
        &neighbor,
        &format!(
            "--rw=write:4092k --size=4G --io_size={}k --end_fsync=1",
            4 * steps
        ),
    )?;
    let probes = ((gib + steps) * 4096) as f64;
    ensure!(
        wait_for_space(&rig, |used| used >= probes)? >= probes,
        "the disks do not report the space of the probe blocks"
    );
    let idle_memory = rig.at_rest()?.memory;

    let plain_open = unclean_open(&mut rig)?;
    trim(&rig, 0, FIRST_GIB)?;
    let open_delay = unclean_open(&mut rig)? - plain_open;

    let mut memory = idle_memory;
    for step in 0..steps {
        let from = step * STEP_GIB;
        trim(&rig, from, STEP_GIB.min(gib - from))?;
        rig.fio_on(
            &neighbor,
            &format!("--rw=trim --bs=4M --size=4M --offset={}M", 4 * step),
        )?;
        memory = memory.max(rig.counters()?.memory);
    }
    let left = wait_for_space(&rig, |used| used == 0.0)?;
    let growth = (memory - idle_memory) / f64::from(1 << 20);
    rig.cluster.discard_data();
    Ok([
        row(
            gib,
            "trim-dropped",
            "left after its trim and a neighbor's",
            "bytes",
            left,
            1.0,
        ),
        row(
            gib,
            "trim-memory",
            "memory growth during the trim",
            "MiB",
            growth,
            64.0,
        ),
        row(
            gib,
            "trim-open",
            "delay of an unclean open by a 100 GiB trim",
            "s",
            open_delay,
            1.0,
        ),
    ])
}

fn trim(rig: &Rig, from_gib: u64, gib: u64) -> Result<()> {
    rig.fio(&format!(
        "--rw=trim --bs=1G --iodepth=1 --offset={from_gib}G --size={gib}G"
    ))
}

/// Kills the client. Returns the seconds until the next one has read a block.
fn unclean_open(rig: &mut Rig) -> Result<f64> {
    rig.kill_client();
    let start = Instant::now();
    rig.ashlar("volume detach t --yes")?;
    rig.attach("t")?;
    rig.fio("--rw=read --size=4k")?;
    Ok(start.elapsed().as_secs_f64())
}

/// The used bytes, once they are as expected or the time is up.
fn wait_for_space(rig: &Rig, is_expected: impl Fn(f64) -> bool) -> Result<f64> {
    let start = Instant::now();
    loop {
        let used = rig.used_bytes()?;
        if is_expected(used) || start.elapsed() > SPACE_TIMEOUT {
            return Ok(used);
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

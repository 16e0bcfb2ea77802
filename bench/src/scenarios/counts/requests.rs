//! The cost of a 4 KiB request in counts, which have far less noise than timings.
//!
//! One client serves a volume with one replica. Instructions and system calls are counted by
//! callgrind, in all threads of the client and of the daemon. Context switches and device requests
//! are counted in a second run at full speed. Writes include their write-back.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use procfs::CurrentSI as _;
use serde::Serialize;
use tempfile::TempDir;

use super::WRITE_BACK_TIME;
use super::rig::Rig;
use crate::harness::programs::Programs;
use crate::host::disk_idle;
use crate::report::{Row, limit_row, number};

/// The ids of the rows, with their jobs.
const JOBS: [(&str, &str); 2] = [
    ("instructions-read", "randread"),
    ("instructions-write", "randwrite"),
];
const INSTRUCTIONS_MAX: f64 = 0.7;
/// Valgrind unmaps the vDSO, but only `/proc/self/auxv` says so. Without `prctl`, rustix reads that.
const WITHOUT_PRCTL: &str =
    "strace -D -f -o /dev/null --seccomp-bpf -e trace=prctl -e inject=prctl:error=EINVAL";

/// Counts per request. The pairs are of the client and the daemon, at depth 32.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Counts {
    instructions: [f64; 2],
    system_calls: [f64; 2],
    /// Of the whole machine, including fio, at depths 1 and 32.
    context_switches: [f64; 2],
    /// Of the device below the daemon's file, at depth 32.
    device_requests: f64,
}

/// The counts of reads and of writes, by build.
pub type Report = BTreeMap<&'static str, [Counts; 2]>;

/// Measures this build and the baseline, with the tools in the directory `valgrind`.
pub fn measure(quick: bool, baseline: &Programs, valgrind: &Path, work: &Path) -> Result<Report> {
    let requests = if quick { 2000 } else { 20_000 };
    let mut report = BTreeMap::new();
    for (name, build) in [("baseline", baseline), ("ashlar", &Programs::own()?)] {
        let mut counts = [Counts::default(); 2];
        count_instructions(valgrind, build, work, (name, requests), &mut counts)?;
        count_natively(build, work, (name, requests), &mut counts)?;
        report.insert(name, counts);
    }
    Ok(report)
}

/// The rows with their targets, and a table of all counts.
pub fn summarize(report: &Report) -> (Vec<Row>, String) {
    let mut text = format!(
        "{:<20}{:>22}{:>18}{:>20}{:>10}\n",
        "per request", "instructions", "system calls", "switches", "device"
    );
    text += &format!(
        "{:20}{:>22}{:>18}{:>20}{:>10}\n",
        "", "client, daemon", "client, daemon", "depth 1, 32", "requests"
    );
    let mut rows: Vec<Row> = Vec::new();
    for (index, (id, job)) in JOBS.into_iter().enumerate() {
        for (name, counts) in report {
            let Counts {
                instructions,
                system_calls,
                context_switches,
                device_requests,
            } = counts[index];
            let [a, b, c] = [instructions, system_calls, context_switches]
                .map(|pair| pair.map(number).join(", "));
            text += &format!(
                "{job:<10}{name:<10}{a:>22}{b:>18}{c:>20}{:>10}\n",
                number(device_requests)
            );
        }
        let total = |name| report[name][index].instructions.iter().sum::<f64>();
        let (title, ratio) = (
            format!("Instructions per 4k {job}"),
            total("ashlar") / total("baseline"),
        );
        rows.push(limit_row(id, title, "of base", ratio, INSTRUCTIONS_MAX));
    }
    (rows, text)
}

fn count_instructions(
    valgrind: &Path,
    build: &Programs,
    work: &Path,
    (name, requests): (&str, u32),
    counts: &mut [Counts; 2],
) -> Result<()> {
    let (tools, profiles) = (
        std::path::absolute(valgrind)?,
        work.join(format!("{name}-callgrind")),
    );
    // The profiles stay, for `callgrind_annotate`.
    let _ = std::fs::remove_dir_all(&profiles);
    std::fs::create_dir(&profiles)?;
    let launcher = format!(
        "{WITHOUT_PRCTL} '{}' --tool=callgrind --fair-sched=yes --instr-atstart=no \
         --collect-systime=yes '--callgrind-out-file={}/%p'",
        tools.join("valgrind").display(),
        profiles.display()
    );
    let directory = TempDir::with_prefix_in("programs.", work)?;
    let programs = build.with_launcher(&launcher, directory.path())?;
    let rig = Rig::start(programs, work, &format!("{name}-counted"), 1)?;
    let pids = [rig.client.pid(), rig.daemon_pid()?];
    let order = |command: &str| {
        pids.iter().try_for_each(|pid| {
            let mut vgdb = Command::new(tools.join("vgdb"));
            vgdb.args(["--max-invoke-ms=0", &format!("--pid={pid}")]);
            let output = vgdb.args(command.split(' ')).output()?;
            let said = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "vgdb {command}: {said}");
            Ok(())
        })
    };
    order("instrumentation on")?;
    for (dump, ((_, job), counts)) in (1..).zip(JOBS.into_iter().zip(counts)) {
        order("zero")?;
        rig.request(work, job, 32, requests)?;
        if job == "randwrite" {
            std::thread::sleep(WRITE_BACK_TIME);
        }
        order("dump")?;
        for (process, pid) in pids.iter().enumerate() {
            let profile = std::fs::read_to_string(profiles.join(format!("{pid}.{dump}")))?;
            let [instructions, calls] = totals(&profile).context("callgrind wrote no totals")?;
            counts.instructions[process] = instructions / f64::from(requests);
            counts.system_calls[process] = calls / f64::from(requests);
        }
    }
    Ok(())
}

/// The instructions and system calls of a callgrind profile.
fn totals(profile: &str) -> Option<[f64; 2]> {
    let line = profile
        .lines()
        .find_map(|line| line.strip_prefix("totals: "))?;
    let mut numbers = line.split(' ').map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??])
}

fn count_natively(
    build: &Programs,
    work: &Path,
    (name, requests): (&str, u32),
    counts: &mut [Counts; 2],
) -> Result<()> {
    let rig = Rig::start(build.clone(), work, name, 1)?;
    let switches = || anyhow::Ok(procfs::KernelStats::current()?.ctxt as f64);
    for ((_, job), counts) in JOBS.into_iter().zip(counts) {
        for (index, depth) in [1, 32].into_iter().enumerate() {
            let before = (switches()?, device_requests(work)?);
            rig.request(work, job, depth, requests)?;
            counts.context_switches[index] = (switches()? - before.0) / f64::from(requests);
            disk_idle::wait(work);
            counts.device_requests = (device_requests(work)? - before.1) / f64::from(requests);
        }
    }
    Ok(())
}

/// The reads and writes so far of the device below a directory; NaN if there is none.
fn device_requests(directory: &Path) -> Result<f64> {
    let device = std::fs::metadata(directory)?.dev();
    let number = (
        rustix::fs::major(device) as i32,
        rustix::fs::minor(device) as i32,
    );
    let mut disks = procfs::diskstats()?.into_iter();
    let disk = disks.find(|disk| (disk.major, disk.minor) == number);
    Ok(disk.map_or(f64::NAN, |disk| (disk.reads + disk.writes) as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_has_instructions_and_system_calls() {
        let profile = "events: Ir sysCount sysTime\nfn=(1) main\n3 5\ntotals: 900 12 40\n";
        assert_eq!(totals(profile), Some([900.0, 12.0]));
        assert_eq!(totals("events: Ir\n"), None);
    }
}

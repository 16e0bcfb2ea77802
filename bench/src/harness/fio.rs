//! fio runner and parser for its JSON results.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use ashlar_platform::reactor::backend::{self, Backend};
use serde::Deserialize;

use crate::harness::ceph;

/// Files of [`Target::Thrice`].
const COPIES: u8 = 3;
/// Time for a run besides what it is told to take. With a server that answers no more it would never end.
const PATIENCE: Duration = Duration::from_secs(300);
/// Between two looks whether it has ended.
const POLL: Duration = Duration::from_millis(10);

/// What fio does its I/O on.
#[derive(Clone, Debug)]
pub enum Target {
    /// A file, with O_DIRECT.
    File(PathBuf),
    /// The same with three files at once, in the directory where fio runs: what a disk has to do for three replicas, whoever asks it to.
    Thrice,
    /// The image of the Ceph cluster in the directory where fio runs, through librbd.
    Rbd,
    /// An export on a unix socket, by fio's nbd engine.
    Nbd {
        /// The socket.
        socket: PathBuf,
        /// The export's name.
        export: String,
    },
}

/// The engine that matches the back end of the daemons.
fn file_engine() -> &'static str {
    match backend::selected().backend() {
        Backend::IoUring => "--ioengine=io_uring",
        _ => "--ioengine=libaio",
    }
}

impl Target {
    /// The options that name it.
    pub fn options(&self) -> Vec<String> {
        match self {
            Self::File(path) => vec![
                file_engine().into(),
                "--direct=1".into(),
                format!("--filename={}", path.display()),
            ],
            Self::Thrice => vec![
                file_engine().into(),
                "--direct=1".into(),
                format!("--numjobs={COPIES}"),
                "--group_reporting".into(),
                "--filename_format=thrice-$jobnum.img".into(),
            ],
            Self::Rbd => vec![
                "--ioengine=rbd".into(),
                format!("--pool={}", ceph::NAME),
                format!("--rbdname={}", ceph::NAME),
            ],
            Self::Nbd { .. } => vec!["--ioengine=nbd".into(), format!("--uri={}", self.uri())],
        }
    }

    /// Times that each operation is done and counted.
    pub fn copies(&self) -> f64 {
        match self {
            Self::Thrice => COPIES.into(),
            Self::File(_) | Self::Rbd | Self::Nbd { .. } => 1.0,
        }
    }

    /// The NBD URI; empty for other targets.
    pub fn uri(&self) -> String {
        match self {
            Self::File(_) | Self::Thrice | Self::Rbd => String::new(),
            Self::Nbd { socket, export } => {
                format!("nbd+unix:///{export}?socket={}", socket.display())
            }
        }
    }
}

/// One direction of fio's result.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Direction {
    /// Operations.
    pub total_ios: u64,
    /// Operations per second.
    pub iops: f64,
    /// Bytes per second.
    pub bw_bytes: f64,
    /// Submission to completion.
    #[serde(default)]
    pub lat_ns: Latency,
    /// With percentiles.
    #[serde(default)]
    pub clat_ns: Latency,
}

/// A latency distribution, in nanoseconds.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Latency {
    /// Mean.
    pub mean: f64,
    /// By percentile, as in "99.000000".
    #[serde(default)]
    pub percentile: std::collections::BTreeMap<String, f64>,
}

/// One job's result.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Job {
    /// The first error number, 0 for none.
    pub error: i64,
    /// Errors that were counted and passed over.
    #[serde(default)]
    pub total_err: u64,
    /// Reads.
    pub read: Direction,
    /// Writes.
    pub write: Direction,
}

impl Job {
    /// Reads and writes together. The percentiles are those of the more frequent direction.
    pub fn both_directions(&self) -> Direction {
        let (read, write) = (&self.read, &self.write);
        let total_ios = read.total_ios + write.total_ios;
        let time = |d: &Direction| d.lat_ns.mean * d.total_ios as f64;
        let frequent = if read.total_ios > write.total_ios {
            read
        } else {
            write
        };
        Direction {
            total_ios,
            iops: read.iops + write.iops,
            bw_bytes: read.bw_bytes + write.bw_bytes,
            lat_ns: Latency {
                mean: (time(read) + time(write)) / total_ios.max(1) as f64,
                ..Latency::default()
            },
            clat_ns: frequent.clat_ns.clone(),
        }
    }
}

/// The options of a job on a target. `rest` contains no spaces within an option.
pub fn job(target: &Target, rest: &str) -> Vec<String> {
    let mut options = target.options();
    options.push("--name=job".to_owned());
    options.extend(rest.split(' ').map(str::to_owned));
    options
}

#[derive(Deserialize)]
struct Output {
    jobs: Vec<Job>,
}

/// Reads fio's JSON; lines before it are messages.
pub fn parse(text: &str) -> Result<Vec<Job>> {
    let start = text.find('{').context("fio wrote no JSON")?;
    let output: Output =
        serde_json::from_str(&text[start..]).context("cannot parse fio's JSON output")?;
    Ok(output.jobs)
}

/// A fio that runs; killed when dropped.
#[derive(Debug)]
pub struct Running {
    child: Child,
    output: PathBuf,
    messages: PathBuf,
    /// When it has failed if it still runs.
    deadline: Instant,
}

/// What a finished fio left.
#[derive(Debug)]
pub struct Finished {
    /// Its jobs; empty if it wrote no result.
    pub jobs: Vec<Job>,
    /// Whether it exited with 0.
    pub success: bool,
    /// What it said on standard error.
    pub messages: String,
}

impl Running {
    /// Starts fio; its files are `directory/name.*`.
    pub fn start(directory: &Path, name: &str, options: &[String]) -> Result<Self> {
        let output = directory.join(format!("{name}.json"));
        let messages = directory.join(format!("{name}.messages"));
        // The JSON of an earlier run must not be taken for this one's.
        let _ = std::fs::remove_file(&output);
        let log = File::create(&messages)?;
        // Buffers for a disk lie in huge pages, as a storage daemon's do: a virtual disk takes those at up to twice the speed of scattered ones.
        let is_direct = options.iter().any(|option| option == "--direct=1");
        let huge_pages = is_direct.then_some(("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1"));
        let mut command = Command::new("fio");
        ceph::configure(&mut command, directory);
        // Threads: a job that is a process of its own would outlive the one that is killed.
        let child = command
            .arg("--thread")
            .arg("--output-format=json")
            .arg(format!("--output={}", output.display()))
            // Each run goes to other places. With the same ones in the same order, a store's log would hold nothing but what the next run
            // has written again since, and nothing would ever have to go home.
            .arg("--randrepeat=0")
            .args(options)
            .envs(huge_pages)
            .current_dir(directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("cannot start fio (Debian: apt-get install fio)")?;
        Ok(Self {
            child,
            output,
            messages,
            deadline: Instant::now() + told_to_take(options) + PATIENCE,
        })
    }

    /// Whether it has ended.
    pub fn has_ended(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Waits for the end; an error if it does not come.
    pub fn finish(mut self) -> Result<Finished> {
        let status = loop {
            if let Some(status) = self.child.try_wait()? {
                break status;
            }
            if Instant::now() > self.deadline {
                bail!(
                    "fio timed out: the device under test is not responding (see {})",
                    self.messages.display()
                );
            }
            std::thread::sleep(POLL);
        };
        let messages = std::fs::read_to_string(&self.messages).unwrap_or_default();
        let text = std::fs::read_to_string(&self.output).unwrap_or_default();
        let jobs = parse(&text).unwrap_or_default();
        Ok(Finished {
            jobs,
            success: status.success(),
            messages,
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Fails only if it has ended, which is as good.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// What the jobs among these options may take in turn.
fn told_to_take(options: &[String]) -> Duration {
    let times = options.iter().filter_map(|o| o.strip_prefix("--runtime="));
    Duration::from_secs(times.filter_map(|t| t.parse::<u64>().ok()).sum())
}

/// Runs fio to its end; an error if it fails.
pub fn run(directory: &Path, name: &str, options: &[String]) -> Result<Vec<Job>> {
    let finished = Running::start(directory, name, options)?.finish()?;
    let error = finished
        .jobs
        .iter()
        .any(|j| j.error != 0 || j.total_err != 0);
    if !finished.success || error || finished.jobs.is_empty() {
        let tail: Vec<&str> = finished.messages.lines().rev().take(10).collect();
        let tail: Vec<&str> = tail.into_iter().rev().collect();
        bail!("fio {name} failed: {}", tail.join("\n"));
    }
    Ok(finished.jobs)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn messages_before_the_json_are_passed_over() {
        let text = r#"fio: a note
{"jobs":[{"jobname":"a","error":5,"read":{"total_ios":1,"iops":2.5,"bw_bytes":3,
"lat_ns":{"mean":4.0,"max":6}},"write":{"total_ios":0,"iops":0,"bw_bytes":0}}]}"#;
        let jobs = parse(text).unwrap();
        assert_eq!((jobs[0].error, jobs[0].read.total_ios), (5, 1));
        assert_eq!(jobs[0].read.lat_ns.mean, 4.0);
        assert!(parse("nothing").is_err());
    }

    #[test]
    fn a_run_has_the_time_that_it_is_told_to_take() {
        let options = ["--runtime=3", "--size=7", "--runtime=40"].map(str::to_owned);
        assert_eq!(told_to_take(&options), Duration::from_secs(43));
    }

    #[test]
    fn an_export_is_named_by_its_uri() {
        let target = Target::Nbd {
            socket: "/run/a.sock".into(),
            export: "v".into(),
        };
        assert_eq!(target.uri(), "nbd+unix:///v?socket=/run/a.sock");
    }
}

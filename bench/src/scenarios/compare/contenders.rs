//! The systems under test, and one measurement on any of them.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ashlar_bench::machine;
use tempfile::TempDir;

use super::ashlar::{Ashlar, VOLUME};
use super::plan::{Plan, Settings};
use super::threads::{Sample, ThreadTimes};
use crate::harness::ceph::{Ceph, Packages};
use crate::harness::cluster::{Server, Transport};
use crate::harness::fio::Target;
use crate::harness::matrix::{self, Job, Measurement};
use crate::harness::programs::Programs;
use crate::host::disk_idle;
use crate::host::loop_device::LoopDevice;

const RAW_FILE: &str = "raw.img";
/// Daemons that together use less of a core have finished their background work.
const IDLE_SHARE: f64 = 0.15;
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_POLLS_MAX: u32 = 120;
const RESYNC_TIMEOUT: Duration = Duration::from_secs(120);

/// A system under test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contender {
    /// fio on one file.
    Raw,
    /// fio on three files at once, counted per file.
    Thrice,
    /// qemu-nbd on one file.
    Qemu,
    /// librbd, with three replicas over TCP.
    Ceph,
    /// An earlier release, with three replicas over unix sockets.
    Baseline,
    /// This build, likewise.
    Ashlar,
    /// This build, with three replicas over TCP.
    AshlarTcp,
}

impl Contender {
    /// In the order of a report's columns.
    pub const ALL: [Self; 7] = [
        Self::Raw,
        Self::Thrice,
        Self::Qemu,
        Self::Ceph,
        Self::Baseline,
        Self::Ashlar,
        Self::AshlarTcp,
    ];

    /// Its name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Thrice => "thrice",
            Self::Qemu => "qemu-nbd",
            Self::Ceph => "ceph",
            Self::Baseline => "baseline",
            Self::Ashlar => "ashlar",
            Self::AshlarTcp => "ashlar-tcp",
        }
    }
}

/// The running systems.
pub struct Contenders<'a> {
    plan: Plan,
    work: &'a Path,
    qemu: Qemu,
    ceph: Option<Ceph>,
    baseline: Option<Ashlar>,
    ashlar: Option<Ashlar>,
    /// The storage daemons and OSDs.
    daemons: Vec<u32>,
    /// Nothing was written since they were last idle.
    is_settled: bool,
}

impl<'a> Contenders<'a> {
    /// Starts and preconditions the systems that the settings name.
    pub fn start(settings: &Settings, plan: Plan, work: &'a Path) -> Result<Self> {
        let space = rustix::fs::statvfs(work)?;
        ensure!(
            space.f_bavail * space.f_frsize >= plan.total_bytes,
            "{} needs {} MiB of free space; lower --size-mib or choose another --out",
            work.display(),
            plan.total_bytes >> 20
        );
        let precondition = |contender: Contender, target: &Target| {
            matrix::precondition(work, contender.name(), target, plan.bytes)
        };
        precondition(Contender::Raw, &Target::File(work.join(RAW_FILE)))?;
        precondition(Contender::Thrice, &Target::Thrice)?;
        let qemu = Qemu::start(work, plan)?;
        let ceph = settings.ceph.as_ref();
        let ceph = ceph
            .map(|packages| start_ceph(packages, plan, work))
            .transpose()?;
        let mut daemons = ceph.as_ref().map(Ceph::pids).unwrap_or_default();
        let mut start = |contender: Contender, build: &Programs| -> Result<Ashlar> {
            let out = &settings.options.out;
            let mut ashlar = Ashlar::start(contender.name(), build, plan, work, out)?;
            precondition(contender, &ashlar.serve(Transport::Unix)?)?;
            daemons.extend(ashlar.cluster.pids("daemon-")?);
            Ok(ashlar)
        };
        let baseline = settings.baseline.as_ref();
        let baseline = baseline
            .map(|build| start(Contender::Baseline, build))
            .transpose()?;
        let own = (!settings.only_baselines).then_some(Programs::own()?);
        let ashlar = own
            .map(|build| start(Contender::Ashlar, &build))
            .transpose()?;
        Ok(Self {
            plan,
            work,
            qemu,
            ceph,
            baseline,
            ashlar,
            daemons,
            is_settled: false,
        })
    }

    /// Runs a job once. For [`Contender::Ashlar`] it also returns the thread times of the client
    /// and of the daemon on the client's node.
    pub fn measure(
        &mut self,
        contender: Contender,
        job: &Job,
    ) -> Result<(Measurement, Vec<(&'static str, ThreadTimes)>)> {
        let (plan, work) = (self.plan, self.work);
        let target = self.target(contender)?;
        self.settle()?;
        self.is_settled = job.is_read();
        let mut processes = Vec::new();
        if let Some(ashlar) = self.cluster(contender) {
            if contender == Contender::Ashlar {
                processes.extend(ashlar.client_pid().map(|pid| ("client", pid)));
                let daemon = ashlar.cluster.pids("daemon-1")?.pop();
                processes.extend(daemon.map(|pid| ("daemon", pid)));
            }
            if job.is_small_write() {
                // Write-back starts at half the WAL, so the job begins in the middle of a cycle.
                matrix::scatter(work, &target, plan.bytes, plan.wal_bytes / 4)?;
            }
        }
        let before = processes.iter().map(|(_, pid)| Sample::take(*pid));
        let before: Vec<Sample> = before.collect::<Result<_>>()?;
        let result = job.run(&target, plan.bytes, plan.seconds_of(job), work)?;
        let operations = result.iops * plan.seconds_of(job) as f64;
        let mut threads = Vec::new();
        for ((process, pid), before) in processes.into_iter().zip(before) {
            threads.push((process, Sample::take(pid)?.since(&before, operations)));
        }
        Ok((result, threads))
    }

    /// Ceph's version, if it runs.
    pub fn ceph_version(&self) -> Result<Option<String>> {
        self.ceph.as_ref().map(Ceph::version).transpose()
    }

    /// Stops everything except this build's cluster.
    pub fn into_ashlar(mut self) -> Option<Ashlar> {
        if let Some(baseline) = &mut self.baseline {
            baseline.cluster.discard_data();
        }
        self.ashlar
    }

    fn cluster(&mut self, contender: Contender) -> Option<&mut Ashlar> {
        match contender {
            Contender::Raw | Contender::Thrice | Contender::Qemu | Contender::Ceph => None,
            Contender::Baseline => self.baseline.as_mut(),
            Contender::Ashlar | Contender::AshlarTcp => self.ashlar.as_mut(),
        }
    }

    fn target(&mut self, contender: Contender) -> Result<Target> {
        let transport = match contender {
            Contender::Raw => return Ok(Target::File(self.work.join(RAW_FILE))),
            Contender::Thrice => return Ok(Target::Thrice),
            Contender::Qemu => return Ok(self.qemu.target.clone()),
            Contender::Ceph => return Ok(Target::Rbd),
            Contender::Baseline | Contender::Ashlar => Transport::Unix,
            Contender::AshlarTcp => Transport::Tcp,
        };
        let ashlar = self
            .cluster(contender)
            .context("its cluster is not running")?;
        let target = ashlar.serve(transport)?;
        // A volume with an excluded replica would look faster.
        ashlar.cluster.wait_redundant(VOLUME, RESYNC_TIMEOUT)?;
        Ok(target)
    }

    /// Waits for write-back and compaction. On tmpfs they show only as CPU time.
    fn settle(&self) -> Result<()> {
        if self.is_settled {
            return Ok(());
        }
        disk_idle::wait(self.work);
        for _ in 0..IDLE_POLLS_MAX {
            if machine::share_of_core(&self.daemons, IDLE_INTERVAL)? < IDLE_SHARE {
                return Ok(());
            }
        }
        println!("  (the daemons are still busy; the next results are unreliable)");
        Ok(())
    }
}

fn start_ceph(packages: &Packages, plan: Plan, work: &Path) -> Result<Ceph> {
    for device in Ceph::devices(work) {
        // Like Ashlar's disks, so that writes do not pay for the file system's allocation.
        // A tiny working set never reaches most of the device.
        let written = plan.osd_bytes.min(4 * plan.bytes);
        matrix::zero(work, &Target::File(device.clone()), written)?;
        File::options()
            .write(true)
            .open(device)?
            .set_len(plan.osd_bytes)?;
    }
    let ceph = Ceph::start(packages, work, plan.bytes)?;
    matrix::precondition(work, Contender::Ceph.name(), &Target::Rbd, plan.bytes)?;
    Ok(ceph)
}

/// qemu-nbd on the raw file.
struct Qemu {
    target: Target,
    _server: Server,
    _device: Option<LoopDevice>,
    _sockets: TempDir,
}

impl Qemu {
    fn start(work: &Path, plan: Plan) -> Result<Self> {
        let file = work.join(RAW_FILE);
        let device = plan
            .loop_sector_bytes
            .map(|bytes| LoopDevice::attach(&file, bytes));
        let device = device.transpose()?;
        let sockets = tempfile::tempdir()?;
        let socket = sockets.path().join("qemu.sock");
        // With O_DIRECT, native AIO was faster than io_uring and threads.
        let arguments = [
            "--persistent".to_owned(),
            "--format=raw".into(),
            "--cache=none".into(),
            "--aio=native".into(),
            "--shared=8".into(),
            format!("--socket={}", socket.display()),
            "--export-name=raw".into(),
            (device.as_ref().map_or(&*file, LoopDevice::path).display()).to_string(),
        ];
        let program = Path::new("qemu-nbd");
        let mut server = Server::start(program, &arguments, &work.join("qemu-nbd.log"))
            .context("qemu-nbd is required (Debian: apt-get install qemu-utils)")?;
        server.wait_nbd(&socket, Duration::from_secs(10))?;
        let export = "raw".into();
        Ok(Self {
            target: Target::Nbd { socket, export },
            _server: server,
            _device: device,
            _sockets: sockets,
        })
    }
}

//! `ashlar-bench backups`: what the backups of a volume with scattered changes cost on S3.
//!
//! The data does not compress, and the repository is encrypted. Uniformly random changes are the
//! worst case for packs.

mod files;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use ashlar_platform::os::random::request_id;
use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use clap::{Args, ValueEnum};
use procfs::process::Process;
use serde_json::Value;
use tempfile::{NamedTempFile, TempDir};
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use crate::harness::cluster::{Cluster, Server};
use crate::harness::fio::{self, Target};
use crate::harness::programs::Programs;
use crate::harness::s3::{S3, Traffic};
use crate::report::{self, Options, Row, figure_row, limit_row};

const BLOCK: u64 = 4096;
const KEEP: usize = 7;
const POLL: Duration = Duration::from_millis(20);
const RUN_WAIT_MAX: Duration = Duration::from_secs(3600);

#[derive(Args, Debug)]
pub struct BackupsArgs {
    #[command(flatten)]
    options: Options,
    /// Use this SeaweedFS binary
    #[arg(long, value_name = "FILE")]
    weed: PathBuf,
    /// Measure volumes of these sizes. With --quick, only the first
    #[arg(long, value_delimiter = ',', default_value = "512,5120", value_parser = clap::value_parser!(u64).range(16..=1 << 20))]
    mib: Vec<u64>,
    /// Measure only this part
    #[arg(long, value_enum)]
    only: Option<Part>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Part {
    /// Backups, restores and garbage collection
    Blocks,
    /// Single files from a mounted backup, and its NBD export
    Files,
}

pub fn run(args: &BackupsArgs) -> Result<bool> {
    let only = args.only;
    let (work, mut rows) = (report::begin(&args.options)?, Vec::new());
    let (sizes, incrementals) = if args.options.quick {
        (1, 10)
    } else {
        (args.mib.len(), 100)
    };
    let (weed, sizes) = (std::path::absolute(&args.weed)?, &args.mib[..sizes]);
    for mib in sizes.iter().filter(|_| only != Some(Part::Files)) {
        let mut rig = Rig::start(&work, &weed, "backups", *mib)?;
        rig.first_backup()?;
        rig.incrementals("upload-1-percent", 100, incrementals, 2.0)?;
        rig.restore()?;
        rig.worker_restores()?;
        // Now, when the block maps are largest.
        rig.incrementals("upload-0.1-percent", 1000, 3, 4.0)?;
        rig.retention()?;
        rig.worker_backups()?;
        rig.cluster.discard_data();
        rows.append(&mut rig.rows);
    }
    let mut first = None;
    for mib in sizes.iter().filter(|_| only != Some(Part::Blocks)) {
        if *mib < files::VOLUME_MIB_MIN || !rustix::process::geteuid().is_root() {
            let least = files::VOLUME_MIB_MIN;
            println!("{mib} MiB: skipping the mounts, which need root and {least} MiB");
            continue;
        }
        let mut rig = Rig::start(&work, &weed, "files", *mib)?;
        let download = rig.files(incrementals)?;
        if let Some((first_mib, first)) = first {
            let title = format!("download for the large file, relative to {first_mib} MiB");
            rig.record("file-growth", &title, "", download / first, Some(1.25));
        }
        first = first.or(Some((mib, download)));
        rig.cluster.discard_data();
        rows.append(&mut rig.rows);
    }
    report::conclude(
        &args.options,
        "backups.json",
        &rows,
        &rows,
        "Bytes on the network include HTTP headers.",
    )
}

struct Rig {
    _client: Server,
    cluster: Cluster,
    directory: PathBuf,
    s3: S3,
    scratch: TempDir,
    key: NamedTempFile,
    volume: Target,
    size_bytes: u64,
    /// The id of each backup, and the bytes that changed before it.
    backups: Vec<(String, u64)>,
    /// Of all commands so far.
    peak_mib: f64,
    rows: Vec<Row>,
}

fn peak_mib(pid: u32) -> Option<f64> {
    Some(Process::new(pid as i32).ok()?.status().ok()?.vmhwm? as f64 / 1024.0)
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

impl Rig {
    fn start(work: &Path, weed: &Path, name: &str, mib: u64) -> Result<Self> {
        let options = format!(
            "--daemons 1 --members 1 --preallocate --disk-size {}MiB --log-size 256MiB --scrub-interval 0",
            mib * 7 / 2 + 512
        );
        let directory = work.join(format!("{name}-{mib}"));
        let cluster = Cluster::up(&directory, &words(&options))?;
        cluster.ashlar(&words("pool create main --replicas 1"))?;
        cluster.ashlar(&words(&format!("volume create v --size {mib}MiB")))?;
        let (scratch, key) = (TempDir::new_in(work)?, NamedTempFile::new()?);
        fs::write(&key, "a passphrase, whose stretching takes memory")?;
        let (export, socket) = ("v".to_owned(), key.path().with_extension("sock"));
        Ok(Self {
            _client: Server::nbd_client(
                &cluster,
                &[(export.clone(), socket.clone())],
                &work.join("backups-client.log"),
            )?,
            cluster,
            directory,
            s3: S3::start(weed, scratch.path())?,
            scratch,
            key,
            volume: Target::Nbd { socket, export },
            size_bytes: mib << 20,
            backups: Vec::new(),
            peak_mib: 0.0,
            rows: Vec::new(),
        })
    }

    fn record(
        &mut self,
        id: &'static str,
        title: &str,
        unit: &'static str,
        value: f64,
        limit: Option<f64>,
    ) {
        let title = format!("{} MiB: {title}", self.size_bytes >> 20);
        println!("{title}: {} {unit}", report::number(value));
        self.rows.push(match limit {
            Some(limit) => limit_row(id, title, unit, value, limit),
            None => figure_row(id, title, unit, value),
        });
    }

    fn command(&self, line: &str) -> Result<Command> {
        let mut command = Command::new(Programs::own()?.path("ashlar")?);
        self.s3.configure(&mut command);
        command
            .env("ASHLAR_BACKUP_REPOSITORY", "s3://bench/main")
            .env("ASHLAR_BACKUP_KEY_FILE", self.key.path());
        command
            .args(["-o", "json", "--metadata", &self.cluster.metadata])
            .args(words(line))
            .current_dir(&self.scratch);
        Ok(command)
    }

    fn ashlar(&mut self, line: &str) -> Result<(Value, Traffic<f64>)> {
        let output = self.scratch.path().join("output.json");
        let mut child = self.command(line)?.stdout(File::create(&output)?).spawn()?;
        while child.try_wait()?.is_none() {
            self.peak_mib = self.peak_mib.max(peak_mib(child.id()).unwrap_or(0.0));
            std::thread::sleep(POLL);
        }
        ensure!(child.wait()?.success(), "`ashlar {line}` failed");
        Ok((
            serde_json::from_slice(&fs::read(output)?)?,
            self.s3.take_traffic(),
        ))
    }

    /// Writes new data to distinct blocks, and backs the volume up.
    fn change_and_back_up(&mut self, pattern: &str, bytes: u64) -> Result<Traffic<f64>> {
        let job = format!(
            "--name=change {pattern} --size={} --io_size={bytes} --iodepth=16 --refill_buffers --end_fsync=1",
            self.size_bytes
        );
        let options: Vec<_> = job
            .split(' ')
            .map(str::to_owned)
            .chain(self.volume.options())
            .collect();
        fio::run(self.scratch.path(), "change", &options)?;
        let (backup, traffic) = self.ashlar("backup create --volume v")?;
        self.backups.push((
            backup["id"]
                .as_str()
                .context("the backup has no id")?
                .to_owned(),
            bytes,
        ));
        Ok(traffic)
    }

    fn per_gib(&self, count: f64) -> f64 {
        count * f64::from(1 << 30) / self.size_bytes as f64
    }

    fn first_backup(&mut self) -> Result<()> {
        let requests = self
            .change_and_back_up("--rw=write --bs=1M", self.size_bytes)?
            .requests;
        self.record(
            "first-requests",
            "requests of the first backup",
            "per GiB",
            self.per_gib(requests),
            Some(150.0),
        );
        Ok(())
    }

    fn incrementals(
        &mut self,
        id: &'static str,
        one_in: u64,
        count: u32,
        limit: f64,
    ) -> Result<()> {
        let (bytes, mut worst) = (self.size_bytes / BLOCK / one_in * BLOCK, 0.0_f64);
        for _ in 0..count {
            worst = worst.max(
                self.change_and_back_up("--rw=randwrite --bs=4k", bytes)?
                    .uploaded,
            );
        }
        let title = format!("upload for 1 block in {one_in}, worst of {count}");
        self.record(id, &title, "per byte", worst / bytes as f64, Some(limit));
        Ok(())
    }

    /// Restores the newest backup, and compares it with the volume.
    fn restore(&mut self) -> Result<()> {
        let began = Instant::now();
        let (_, traffic) = self.ashlar("backup restore --latest v --file restored.img")?;
        let (seconds, image) = (
            began.elapsed().as_secs_f64(),
            self.scratch.path().join("restored.img"),
        );
        let mut compare = Command::new("qemu-img");
        compare
            .args(words("compare -q -f raw -F raw"))
            .arg(&image)
            .arg(self.volume.uri());
        ensure!(
            compare.status()?.success(),
            "the restored image differs from the volume"
        );
        fs::remove_file(image)?;
        let title = format!("restore with {} backups kept", self.backups.len());
        self.record(
            "restore-bytes",
            &format!("{title}, download"),
            "per byte",
            traffic.downloaded / self.size_bytes as f64,
            Some(2.5),
        );
        self.record(
            "restore-requests",
            &format!("{title}, requests"),
            "per GiB",
            self.per_gib(traffic.requests),
            Some(2000.0),
        );
        self.record(
            "restore-time",
            &format!("{title}, time"),
            "s per GiB",
            self.per_gib(seconds),
            None,
        );
        Ok(())
    }

    fn retention(&mut self) -> Result<()> {
        let expired: Vec<_> = self
            .backups
            .drain(..self.backups.len() - KEEP)
            .map(|(id, _)| id)
            .collect();
        self.ashlar(&format!("backup delete --yes {}", expired.join(" ")))?;
        let (first, traffic) = self.ashlar("backup gc --grace-hours 0")?;
        // A second collection reports what the server lists now.
        let (second, _) = self.ashlar("backup gc --grace-hours 0 --dry-run")?;
        let total = |found: &Value, what: &str| -> Result<f64> {
            let parts = ["kept", "deleted"].map(|part| found[format!("{part}_{what}")].as_f64());
            parts
                .into_iter()
                .sum::<Option<f64>>()
                .context("`ashlar backup gc` returned no counts")
        };
        let live = (self.size_bytes
            + self.backups[1..]
                .iter()
                .map(|(_, bytes)| bytes)
                .sum::<u64>()) as f64;
        self.record(
            "size",
            "repository after retention and gc",
            "per live byte",
            total(&second, "bytes")? / live,
            Some(1.5),
        );
        self.record(
            "gc-upload",
            "upload of that gc",
            "per live byte",
            traffic.uploaded / live,
            None,
        );
        self.record(
            "gc-download",
            "download of that gc",
            "per live byte",
            traffic.downloaded / live,
            None,
        );
        // One listing for each of five prefixes, and a page per 1,000 objects.
        let objects = total(&first, "objects")?;
        self.record(
            "gc-lists",
            &format!("LIST calls of gc for {objects} objects"),
            "",
            traffic.lists,
            Some(5.0 + (objects / 1000.0).ceil()),
        );
        self.restore()?;
        self.record(
            "command-memory",
            "peak memory of any command",
            "MiB",
            self.peak_mib,
            Some(256.0),
        );
        Ok(())
    }

    fn start_worker(&self) -> Result<Server> {
        // Otherwise the member's own worker would claim the runs.
        self.cluster.ashlar(&words("dev kill metadata-1"))?;
        let mut start = self.command("dev start metadata-1 --dir")?;
        start
            .arg(&self.directory)
            .env("ASHLAR_BACKUP_WORKER", "external");
        ensure!(
            start.output()?.status.success(),
            "cannot restart the metadata member"
        );
        // Waits for its election.
        self.cluster.ashlar(&words("volume list"))?;
        Server::spawn(
            self.command("backup worker")?,
            &self.scratch.path().join("worker.log"),
        )
    }

    fn record_worker(&mut self, id: &'static str, runs: &str, worker: &Server) -> Result<()> {
        let peak = peak_mib(worker.pid()).context("the worker has exited")?;
        let title = format!("peak memory of a worker with two {runs}");
        self.record(id, &title, "MiB", peak, Some(256.0));
        self.s3.take_traffic();
        Ok(())
    }

    /// A worker at its default concurrency restores the newest backup twice at once, as for claims.
    fn worker_restores(&mut self) -> Result<()> {
        let (worker, runtime) = (self.start_worker()?, Runtime::new()?);
        let (id, _) = self.backups.last().context("there is no backup")?;
        let client = self.cluster.client(&runtime)?;
        let restore = |name| request_restore(client.clone(), name, self.size_bytes, id);
        runtime.block_on(async { tokio::try_join!(restore("a"), restore("b")) })?;
        self.record_worker("worker-restore-memory", "restores", &worker)
    }

    /// The same with two first backups.
    fn worker_backups(&mut self) -> Result<()> {
        let worker = self.start_worker()?;
        for name in ["a", "b"] {
            let mut create = self.command(&format!(
                "schedule create {name} --volume v --keep 1 --backup-to s3://bench/{name}"
            ))?;
            ensure!(
                create
                    .args(["--cron", "* * * * *"])
                    .output()?
                    .status
                    .success(),
                "cannot create a schedule"
            );
        }
        let began = Instant::now();
        for name in ["a", "b"] {
            loop {
                let shown = self.cluster.ashlar(&["schedule", "show", name])?;
                ensure!(
                    shown["failures"] == 0 && began.elapsed() < RUN_WAIT_MAX,
                    "a scheduled backup failed: {}",
                    shown["last"]
                );
                if shown["succeeded_unix_ms"] != 0 {
                    break;
                }
                std::thread::sleep(Duration::from_secs(1));
            }
        }
        self.record_worker("worker-memory", "first backups", &worker)
    }
}

/// Restores a backup to a new volume, with the requests of the CSI driver.
async fn request_restore(
    mut client: MetadataClient<Channel>,
    name: &str,
    size_bytes: u64,
    backup: &str,
) -> Result<()> {
    let create = pb::CreateVolumeRequest {
        request_id: request_id(),
        name: name.to_owned(),
        size_bytes,
        labels: [(SOURCE_LABEL.to_owned(), backup.to_owned())].into(),
        restore: true,
        ..pb::CreateVolumeRequest::default()
    };
    let request = pb::RequestBackupRequest {
        request_id: request_id(),
        request: Some(pb::BackupRequest {
            action: pb::BackupAction::Restore.into(),
            id: backup.parse::<SnapshotId>()?.to_vec(),
            volume_id: client.create_volume(create).await?.into_inner().volume_id,
            query: None,
        }),
    };
    let began = Instant::now();
    while began.elapsed() < RUN_WAIT_MAX {
        let response = client.request_backup(request.clone()).await?;
        if let Some(result) = response.into_inner().result {
            let is_done = result.outcome() == pb::BackupRunOutcome::Done;
            ensure!(is_done, "a restore failed: {}", result.message);
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    bail!("a restore timed out")
}

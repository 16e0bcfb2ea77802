//! Snapshot and clone benchmark: creation latency, and the effect on the volume's reads and writes.
//!
//! Invariants:
//! - Creation latency is that of the metadata RPC over an established connection.
//! - Writes before and after a snapshot are measured back to back on one volume. Measurements
//!   further apart alternate with a control volume that has no snapshots. Their result is the ratio
//!   to the control afterwards, divided by the ratio before.
//! - Each series of snapshots and each round of reads waits for low CPU steal. Writes do not wait,
//!   because a pause would end their steady state.
//! - Both volumes are read in full before their reads are compared. A virtual disk serves cold data
//!   fifty times more slowly, and the volumes are seldom equally cold.
//! - In the test with many snapshots, every chunk is written between snapshots, so each chunk has
//!   one layer per snapshot.

mod results;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use ashlar_bench::machine::Demand;
use ashlar_cli::backup::nbd::NbdClient;
use ashlar_cli::backup::reader::Target as _;
use ashlar_proto::ids::{BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use clap::Args;
use serde::Serialize;
use tonic::Code;
use tonic::transport::Channel;

use crate::harness::cluster::{Cluster, Server};
use crate::harness::fio::{self, Running, Target};
use crate::host::cpu_steal::Calm;
use crate::host::disk_idle;
use crate::host::disk_stall::Standstill;
use crate::report::paired::in_turns;
use crate::report::{self, Options};
pub use results::{Part, Report};
use results::{Sides, Timed};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// Most bytes of a volume that the load is on.
const HOT_BYTES_MAX: u64 = GIB;
const MANY: u64 = 500;
/// One turn of one of two volumes. The disk changes its mood within seconds, and a short turn is hardly less exact than a long one: what counts is
/// how many there are.
const TURN: Duration = Duration::from_millis(500);
/// From a block to the one that is written in its chunk after the next snapshot: it comes to all of them, and to another page each time.
const BLOCK_STEP: u64 = 37;
/// Pause between snapshots under load.
const PAUSE: Duration = Duration::from_millis(60);
/// Snapshots under load after which it ends until they are gone. Small writes after each take a page apiece, faster than pages come free beside them:
/// in the end they would wait for space, and with them each snapshot.
const IN_A_ROW: usize = 40;
/// A snapshot is refused while a disk stands still for a second. It is asked for again for so long, after this pause.
const AGAIN_LIMIT: Duration = Duration::from_secs(60);
const AGAIN_PAUSE: Duration = Duration::from_millis(100);
const GONE_LIMIT: Duration = Duration::from_secs(120);

/// Arguments of `snapshots`.
#[derive(Args, Debug)]
pub struct SnapshotsArgs {
    #[command(flatten)]
    options: Options,
    /// Number of snapshots per volume under load. With 200, p99 is the second slowest, and slow
    /// snapshots cluster. For a stable p99, use 1000 (30 minutes longer) and several runs [default:
    /// 200, quick: 60]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    snapshots: Option<u16>,
    /// Number of rounds per comparison. Each takes several minutes [default: 3, quick: 1]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: Option<u16>,
    /// Measure only these parts, for example to repeat one that is close to its target [default:
    /// all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "PART")]
    only: Vec<Part>,
}

/// How much is measured.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Size {
    seconds: u64,
    rounds: usize,
    snapshots: usize,
    clones: usize,
    /// Chunks of the volume with many snapshots: each is written to [`MANY`] times, and takes a page of every disk for that.
    chunks: u64,
    /// Whether all that is compared waits until the disk is at rest, not only reads with many snapshots. Most of the time goes there.
    rests: bool,
    /// Seconds that all waits for a calm host may take together.
    patience_seconds: u64,
}

impl Size {
    /// The one of `make bench`.
    pub fn of_bench(quick: bool) -> Self {
        if quick {
            Self {
                seconds: 2,
                rounds: 1,
                snapshots: 60,
                clones: 10,
                chunks: 16,
                rests: false,
                patience_seconds: 0,
            }
        } else {
            Self {
                seconds: 6,
                rounds: 3,
                snapshots: 200,
                clones: 20,
                chunks: 64,
                rests: true,
                patience_seconds: 600,
            }
        }
    }
}

/// Only this; true unless strict and a row falls short.
pub fn run(args: &SnapshotsArgs) -> Result<bool> {
    let options = &args.options;
    let work = report::begin(options)?;
    let mut size = Size::of_bench(options.quick);
    if let Some(count) = args.snapshots.map(usize::from) {
        // Each series may have to wait as long as it does otherwise.
        size.patience_seconds *= count.div_ceil(size.snapshots) as u64;
        size.snapshots = count;
    }
    size.rounds = args.rounds.map_or(size.rounds, usize::from);
    let mut parts = Part::all().to_vec();
    parts.retain(|part| args.only.is_empty() || args.only.contains(part));
    let report = measure(&size, &parts, &work)?;
    let (rows, text) = (report.rows(), report.table());
    report::conclude(options, "snapshots.json", &report, &rows, &text)
}

/// A cluster with volumes and their exports, and a client of its metadata.
struct Bench<'a> {
    size: &'a Size,
    work: &'a Path,
    cluster: Cluster,
    runtime: tokio::runtime::Runtime,
    client: MetadataClient<Channel>,
    calm: Calm,
    standstill: Standstill,
    /// The longest during a turn of reads, in milliseconds.
    reads_stood_ms: f64,
    count: usize,
}

/// One volume and what is done to it.
struct Volume {
    id: Vec<u8>,
    target: Target,
    /// From its beginning: what the load is on.
    hot_bytes: u64,
    // Fields are dropped in this order: the server last.
    _server: Server,
}

/// These parts, on a cluster of its own.
pub fn measure(size: &Size, parts: &[Part], work: &Path) -> Result<Report> {
    println!("snapshots and clones");
    let sockets = tempfile::tempdir()?;
    let options = [
        "--disk-size",
        "12GiB",
        "--preallocate",
        "--ready-timeout",
        "120",
        "--scrub-interval",
        "0",
    ];
    let cluster = Cluster::measured(work, "snapshots", &options)?;
    cluster.ashlar(&["pool", "create", "main", "--overprovision", "100000"])?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let client = cluster.client(&runtime)?;
    let mut bench = Bench {
        size,
        work,
        cluster,
        runtime,
        client,
        calm: Calm::new(work, Duration::from_secs(size.patience_seconds)),
        standstill: Standstill::watch(work),
        reads_stood_ms: 0.0,
        count: 0,
    };
    let mut report = Report {
        parts: parts.to_vec(),
        ..Report::default()
    };
    if parts.contains(&Part::Clones) {
        println!("  clones of 100 GiB");
        bench.clones(sockets.path(), &mut report)?;
    }
    if parts.contains(&Part::Writes) || parts.contains(&Part::Reads) {
        println!("  before and after a snapshot");
        bench.before_and_after(sockets.path(), &mut report)?;
    }
    // Not earlier: a virtual disk was seen to stand still for tenths of a second, most often in the minutes after it was filled with zeros.
    if parts.contains(&Part::Creation) {
        bench.creations(sockets.path(), &mut report)?;
    }
    if parts.contains(&Part::Many) {
        println!("  {MANY} snapshots of one volume");
        bench.many(sockets.path(), &mut report)?;
    }
    report.reads_stood_ms = bench.reads_stood_ms;
    report.waited_seconds = bench.calm.waited().as_secs();
    bench.cluster.discard_data();
    Ok(report)
}

impl Bench<'_> {
    fn volume(&self, sockets: &Path, name: &str, bytes: u64) -> Result<Volume> {
        let size = bytes.to_string();
        let made =
            self.cluster
                .ashlar(&["volume", "create", name, "--replicas", "3", "--size", &size])?;
        let id = made["id"]
            .as_str()
            .context("`ashlar volume create` returned no ID")?;
        let id = parse_id(id)?;
        let socket = sockets.join(format!("{name}.sock"));
        let exports = [(name.to_owned(), socket.clone())];
        let log = self.work.join(format!("nbd-client-{name}.log"));
        let server = Server::nbd_client(&self.cluster, &exports, &log)?;
        let target = Target::Nbd {
            socket,
            export: name.to_owned(),
        };
        Ok(Volume {
            id,
            target,
            hot_bytes: bytes.min(HOT_BYTES_MAX),
            _server: server,
        })
    }

    fn options(target: &Target, rw: &str, rest: &[String]) -> Vec<String> {
        let mut options = target.options();
        options.push(format!("--name={rw}"));
        options.push(format!("--rw={rw}"));
        options.extend_from_slice(rest);
        options
    }

    /// Reads or writes all that the load is on, from end to end.
    fn pass(&self, volume: &Volume, rw: &str) -> Result<()> {
        let rest = [
            "--bs=1M".to_owned(),
            "--iodepth=8".into(),
            format!("--size={}", volume.hot_bytes),
        ];
        fio::run(self.work, "pass", &Self::options(&volume.target, rw, &rest))?;
        Ok(())
    }

    fn load(volume: &Volume, time: Duration) -> [String; 7] {
        [
            "--bs=4k".into(),
            "--iodepth=32".into(),
            "--time_based".into(),
            "--norandommap".into(),
            // Else each turn would be on the same few blocks, and reads on those that were written last.
            "--randrepeat=0".into(),
            format!("--runtime={}ms", time.as_millis()),
            format!("--size={}", volume.hot_bytes),
        ]
    }

    fn iops(&self, volume: &Volume, rw: &str) -> Result<f64> {
        self.iops_for(Duration::from_secs(self.size.seconds), volume, rw)
    }

    fn iops_for(&self, time: Duration, volume: &Volume, rw: &str) -> Result<f64> {
        let options = Self::options(&volume.target, rw, &Self::load(volume, time));
        let jobs = fio::run(self.work, rw, &options)?;
        let job = jobs.first().context("fio reported no job")?;
        let iops = if rw == "randread" {
            job.read.iops
        } else {
            job.write.iops
        };
        ensure!(iops > 0.0, "{rw}: fio completed no I/O");
        Ok(iops)
    }

    /// Takes a snapshot; its identity, and how long it took in milliseconds, with all tries.
    fn snapshot(&mut self, volume: &[u8]) -> Result<(Vec<u8>, f64)> {
        self.count += 1;
        let request = pb::CreateSnapshotsRequest {
            request_id: format!("{:016}", self.count).into_bytes(),
            items: vec![pb::CreateSnapshotItem {
                name: format!("s{}", self.count),
                volume_id: volume.to_vec(),
                labels: Default::default(),
            }],
            group_name: String::new(),
            must_be_new: false,
            freeze_wait_seconds: 0,
        };
        let began = Instant::now();
        let answer = loop {
            let asking = self.client.create_snapshots(request.clone());
            match self.runtime.block_on(asking) {
                Err(status)
                    if matches!(status.code(), Code::Aborted | Code::Unavailable)
                        && began.elapsed() < AGAIN_LIMIT =>
                {
                    println!("  (retrying a snapshot: {})", status.message());
                    std::thread::sleep(AGAIN_PAUSE);
                }
                answer => break answer?,
            }
        };
        let took = began.elapsed().as_secs_f64() * 1e3;
        let snapshots = answer.into_inner().snapshots;
        let snapshot = snapshots
            .into_iter()
            .next()
            .context("CreateSnapshots returned no snapshot")?;
        Ok((snapshot.snapshot_id, took))
    }

    fn delete(&mut self, snapshots: Vec<Vec<u8>>) -> Result<()> {
        self.count += 1;
        let request = pb::DeleteSnapshotsRequest {
            request_id: format!("{:016}", self.count).into_bytes(),
            snapshot_ids: snapshots,
        };
        self.runtime
            .block_on(self.client.delete_snapshots(request))?;
        Ok(())
    }

    fn wait_gone(&self) -> Result<()> {
        let began = Instant::now();
        while began.elapsed() < GONE_LIMIT {
            let left = self.cluster.ashlar(&["snapshot", "list"])?;
            if left.as_array().is_some_and(Vec::is_empty) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        anyhow::bail!("deleted snapshots are still listed after {GONE_LIMIT:?}")
    }

    /// Snapshots of a volume that is written at depth 32; their times, in the order in which they were taken.
    fn under_load(&mut self, volume: &Volume) -> Result<Vec<Timed>> {
        let load = Self::load(volume, Duration::from_secs(3600));
        let load = Self::options(&volume.target, "randwrite", &load);
        let mut times = Vec::new();
        while times.len() < self.size.snapshots {
            self.wait_gone()?;
            disk_idle::wait(self.work);
            self.calm.wait()?;
            let mut fio = Running::start(self.work, "load", &load)?;
            std::thread::sleep(Duration::from_secs(1));
            for _ in 0..IN_A_ROW.min(self.size.snapshots - times.len()) {
                let stolen = Demand::now().stolen;
                self.standstill.take_ms();
                let (id, ms) = self.snapshot(&volume.id)?;
                let stolen_ms = (Demand::now().stolen - stolen) * 1e3;
                times.push(Timed {
                    ms,
                    stolen_ms,
                    stood_ms: self.standstill.take_ms(),
                });
                self.delete(vec![id])?;
                std::thread::sleep(PAUSE);
                ensure!(
                    !fio.has_ended()?,
                    "fio exited while snapshots were being taken"
                );
            }
        }
        Ok(times)
    }

    /// Those times, of a large volume and a small one.
    fn creations(&mut self, sockets: &Path, report: &mut Report) -> Result<()> {
        for (index, (name, bytes)) in [("big", 1024 * GIB), ("small", GIB)].iter().enumerate() {
            println!("  snapshots of {} GiB", bytes / GIB);
            let volume = self.volume(sockets, name, *bytes)?;
            self.pass(&volume, "write")?;
            report.creations[index] = self.under_load(&volume)?;
            // With it goes what its snapshots left: nobody has to wait until that is merged.
            drop(volume);
            self.cluster.ashlar(&["volume", "delete", name, "--yes"])?;
        }
        Ok(())
    }

    fn rest(&self) {
        if self.size.rests {
            disk_idle::wait(self.work);
        }
    }

    /// Brings the volume from rest to where write-back goes on all the time, as it does under lasting load.
    fn warm(&self, volume: &Volume) -> Result<()> {
        self.rest();
        for _ in 0..2 {
            self.iops(volume, "randwrite")?;
        }
        Ok(())
    }

    /// Reads of two volumes that were written alike, while everything is home.
    fn settled_reads(&mut self, volumes: &[Volume; 2]) -> Result<Vec<Sides>> {
        for volume in volumes.iter().chain(volumes) {
            self.iops(volume, "randwrite")?;
        }
        self.rest();
        self.sides(volumes, "randread")
    }

    fn before_and_after(&mut self, sockets: &Path, report: &mut Report) -> Result<()> {
        let names = ["twin", "kept"];
        let volumes = self.filled(sockets, names, GIB)?;
        let volume = &volumes[1];
        if report.parts.contains(&Part::Writes) {
            for _ in 0..self.size.rounds {
                self.warm(volume)?;
                let before = self.iops(volume, "randwrite")?;
                let (id, _) = self.snapshot(&volume.id)?;
                let after = self.iops(volume, "randwrite")?;
                report.writes.push([before, after]);
                self.delete(vec![id])?;
                self.wait_gone()?;
            }
        }
        if report.parts.contains(&Part::Reads) {
            // Of a head of which half lies in another layer.
            let before = self.settled_reads(&volumes)?;
            let (id, _) = self.snapshot(&volume.id)?;
            report.reads = [before, self.settled_reads(&volumes)?];
            self.delete(vec![id])?;
        }
        drop(volumes);
        for name in names {
            self.cluster.ashlar(&["volume", "delete", name, "--yes"])?;
        }
        self.wait_gone()
    }

    /// Two volumes that are written from end to end.
    fn filled(&self, sockets: &Path, names: [&str; 2], bytes: u64) -> Result<[Volume; 2]> {
        let [first, second] = names.map(|name| self.volume(sockets, name, bytes));
        let volumes = [first?, second?];
        volumes
            .iter()
            .try_for_each(|volume| self.pass(volume, "write"))?;
        Ok(volumes)
    }

    /// IOPS of two volumes, round by round.
    fn sides(&mut self, volumes: &[Volume; 2], rw: &str) -> Result<Vec<Sides>> {
        let turns = Duration::from_secs(self.size.seconds).as_millis() / TURN.as_millis();
        let rounds = 0..self.size.rounds * turns as usize;
        let reads = rw == "randread";
        if reads {
            volumes
                .iter()
                .try_for_each(|volume| self.pass(volume, "read"))?;
        }
        let measure = |round| {
            if reads {
                self.calm.keep()?;
                self.standstill.take_ms();
            }
            let sides = in_turns(round, |side| self.iops_for(TURN, &volumes[side], rw));
            if reads {
                self.reads_stood_ms = self.reads_stood_ms.max(self.standstill.take_ms());
            }
            sides
        };
        rounds.map(measure).collect()
    }

    /// Writes and reads of two volumes.
    fn beside(&mut self, volumes: &[Volume; 2]) -> Result<[Vec<Sides>; 2]> {
        // Reads come first, when everything is home, also where nothing else waits for that: what is written now lies in one layer.
        disk_idle::wait(self.work);
        let reads = self.sides(volumes, "randread")?;
        // Both share the disks' logs: what was written to one goes home beside the load on the other. So both are written before either counts.
        for volume in volumes {
            self.iops(volume, "randwrite")?;
        }
        Ok([self.sides(volumes, "randwrite")?, reads])
    }

    /// Takes many snapshots of a volume; each chunk is written to before each.
    fn take_many(&mut self, volume: &Volume) -> Result<()> {
        let Target::Nbd { socket, export } = &volume.target else {
            bail!("{:?} is not an NBD export", volume.target);
        };
        let connecting = NbdClient::connect(socket, export);
        let client = self.runtime.block_on(connecting)?;
        for number in 0..MANY {
            let writing = write_to_each_chunk(&client, number);
            self.runtime.block_on(writing)?;
            self.snapshot(&volume.id)?;
        }
        self.runtime.block_on(client.disconnect());
        Ok(())
    }

    /// What many snapshots of a volume do to it.
    fn many(&mut self, sockets: &Path, report: &mut Report) -> Result<()> {
        let bytes = self.size.chunks * CHUNK_SIZE;
        let volumes = self.filled(sockets, ["plain", "many"], bytes)?;
        let [writes, reads] = self.beside(&volumes)?;
        self.take_many(&volumes[1])?;
        let [writes_after, reads_after] = self.beside(&volumes)?;
        report.many_writes = [writes, writes_after];
        report.many_reads = [reads, reads_after];
        Ok(())
    }

    /// Clones of a volume of 100 GiB with something in every chunk.
    fn clones(&mut self, sockets: &Path, report: &mut Report) -> Result<()> {
        let volume = self.volume(sockets, "origin", 100 * GIB)?;
        let skip = 4 * MIB - 4096;
        let rest = [
            "--bs=4k".to_owned(),
            "--iodepth=32".into(),
            format!("--size={}", 100 * GIB),
            // Without it fio begins again until it has written the size.
            format!("--io_size={}", 100 * GIB / (4 * MIB) * 4096),
        ];
        let mut options = Self::options(&volume.target, "write", &rest);
        options.retain(|o| !o.starts_with("--rw="));
        options.push(format!("--rw=write:{}", skip));
        fio::run(self.work, "sparse", &options)?;
        self.rest();
        let (snapshot, _) = self.snapshot(&volume.id)?;
        for i in 0..self.size.clones {
            self.count += 1;
            let request = pb::CreateVolumeRequest {
                request_id: format!("{:016}", self.count).into_bytes(),
                name: format!("clone-{i}"),
                source: Some(pb::create_volume_request::Source::SnapshotId(
                    snapshot.clone(),
                )),
                ..pb::CreateVolumeRequest::default()
            };
            let began = Instant::now();
            self.runtime.block_on(self.client.create_volume(request))?;
            report.clone_ms.push(began.elapsed().as_secs_f64() * 1e3);
        }
        report.clone_ms.sort_by(f64::total_cmp);
        drop(volume);
        for i in 0..self.size.clones {
            let name = format!("clone-{i}");
            self.cluster.ashlar(&["volume", "delete", &name, "--yes"])?;
        }
        let named = format!("s{}", self.count - self.size.clones);
        self.cluster
            .ashlar(&["snapshot", "delete", &named, "--yes"])?;
        self.cluster
            .ashlar(&["volume", "delete", "origin", "--yes"])?;
        Ok(())
    }
}

/// Writes one block of each chunk of a volume, in another place for each number.
async fn write_to_each_chunk(client: &NbdClient, number: u64) -> Result<()> {
    let block = number * BLOCK_STEP % u64::from(BLOCKS_PER_CHUNK);
    for chunk in 0..client.size_bytes() / CHUNK_SIZE {
        let offset = chunk * CHUNK_SIZE + block * BLOCK_SIZE as u64;
        let data = vec![0x5a_u8; BLOCK_SIZE];
        client.write(offset, data.into()).await?;
    }
    Ok(())
}

/// Bytes of an identity as it is printed.
fn parse_id(text: &str) -> Result<Vec<u8>> {
    let digits: Vec<char> = text.chars().filter(|c| *c != '-').collect();
    ensure!(
        digits.len() == 32,
        "invalid ID {text}: expected 32 hex digits"
    );
    let bytes = digits.chunks(2).map(|pair| {
        let pair: String = pair.iter().collect();
        u8::from_str_radix(&pair, 16)
    });
    bytes
        .collect::<Result<_, _>>()
        .context("invalid hex digit in an ID")
}

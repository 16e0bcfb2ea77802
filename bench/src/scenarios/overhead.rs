//! Overhead benchmark: an unthrottled volume with QoS limits, tracing and the dashboard all
//! enabled, compared with all disabled.
//!
//! Invariants:
//! - Both sides start by restarting the cluster and the client, since tracing is set at startup.
//! - Disks are in memory where possible. The overhead is CPU time only, which a real disk would
//!   hide, and disk noise far exceeds the target's margin.
//! - Each side is the median of several runs, so brief interference spoils only one run.
//! - The enabled features are active: QoS limits are set far above the disk's speed, a collector
//!   receives traces, and the leader serves dashboard requests.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use opentelemetry_proto::tonic::collector::trace::v1 as otlp;
use otlp::trace_service_server::{TraceService, TraceServiceServer};
use serde::Serialize;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tonic::transport::Channel;
use tonic::transport::server::{Server as Listener, TcpIncoming};
use tonic::{Request, Response, Status};

use crate::harness::cluster::{Cluster, Server};
use crate::harness::fio::Target;
use crate::harness::matrix::{JOBS, Measurement, precondition};
use crate::host::tmpfs;
use crate::report::paired::{Compared, in_turns};
use crate::report::{self, Options, Row, floor_row};

const VOLUME: &str = "plain";
const VOLUME_BYTES: u64 = 1 << 30;
const DISK_SIZE: &str = "2GiB";
/// Space for three disks on tmpfs.
const MEMORY_BYTES: u64 = 7 << 30;
/// Operations per second with everything on, of those with everything off.
const KEPT_MIN: f64 = 0.97;
/// Jobs, in their order, with the names of their rows.
const MEASURED: [(&str, &str, &str); 2] = [
    (
        "write-4k-32",
        "overhead-write-4k-32",
        "4k random write, QoS, tracing and dashboard on",
    ),
    (
        "read-4k-32",
        "overhead-read-4k-32",
        "4k random read, QoS, tracing and dashboard on",
    ),
];
/// Operations and bytes per second that no disk gives, and no limits.
const LIMITS: [[&str; 2]; 2] = [["none", "none"], ["10000000", "100GiB"]];
/// Between two questions of who looks, as `ashlar top` asks; the page does so every 5 s.
const LOOK: Duration = Duration::from_secs(2);
/// Runs of each job in a row, of which the median counts.
const RUNS: usize = 3;
/// Time for the replicas to be in sync after a start.
const READY_LIMIT: Duration = Duration::from_secs(60);

/// How much is measured.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Of each run.
    seconds: u64,
    rounds: usize,
}

impl Size {
    /// The one of `make bench`.
    pub fn of_bench(quick: bool) -> Self {
        // An even number: each side comes first as often as the other.
        let (seconds, rounds) = if quick { (1, 2) } else { (1, 12) };
        Self { seconds, rounds }
    }
}

/// What was measured.
#[derive(Debug, Serialize)]
pub struct Report {
    /// All off, and all on.
    jobs: Vec<Compared>,
    /// That the collector got.
    spans: u64,
}

impl Report {
    /// The rows with a bar.
    pub fn rows(&self) -> Vec<Row> {
        let rows = self.jobs.iter().zip(MEASURED);
        rows.map(|(sides, (_, id, title))| floor_row(id, title, "of off", sides.ratio(), KEPT_MIN))
            .collect()
    }

    /// All of it, for people.
    pub fn table(&self) -> String {
        let lines = self.jobs.iter();
        let lines = lines.map(|sides| sides.line("QoS, tracing, dashboard", ["off", "on"]));
        lines.collect()
    }
}

/// Only this; true unless strict and a row falls short.
pub fn run(options: &Options) -> Result<bool> {
    let work = report::begin(options)?;
    let report = measure(Size::of_bench(options.quick), &work)?;
    let (rows, text) = (report.rows(), report.table());
    report::conclude(options, "overhead.json", &report, &rows, &text)
}

/// All of it, on a cluster of its own.
pub fn measure(size: Size, work: &Path) -> Result<Report> {
    println!("overhead of QoS limits, tracing and the dashboard");
    let memory = tmpfs::directory(work, MEMORY_BYTES);
    if let Err(error) = &memory {
        println!("  using the disk, whose noise may hide a 3 % overhead: {error:#}");
    }
    let work = memory.as_ref().map_or(work, TempDir::path);
    let options = ["--disk-size", DISK_SIZE, "--scrub-interval", "0"];
    let cluster = Cluster::measured(work, "overhead", &options)?;
    cluster.ashlar(&["pool", "create", "main"])?;
    let bytes = VOLUME_BYTES.to_string();
    let volume = ["--replicas", "3", "--size", &bytes];
    cluster.ashlar(&[&["volume", "create", VOLUME][..], &volume].concat())?;
    let sockets = tempfile::tempdir()?;
    let mut bench = Bench {
        size,
        work,
        cluster,
        socket: sockets.path().join(VOLUME),
        collector: Collector::start()?,
    };
    let (client, target) = bench.serve()?;
    precondition(work, "the volume", &target, VOLUME_BYTES)?;
    drop(client);
    let mut jobs = MEASURED.map(|(job, ..)| Compared {
        job,
        rounds: Vec::new(),
    });
    for round in 0..size.rounds {
        println!("  round {}", round + 1);
        let [off, on] = in_turns(round, |side| bench.side(side))?;
        for (job, sides) in jobs.iter_mut().zip(off.into_iter().zip(on)) {
            job.rounds.push(sides.into());
        }
    }
    let spans = bench.collector.spans.load(Ordering::Relaxed);
    ensure!(
        spans > 0,
        "tracing was not active: the collector received no spans"
    );
    bench.cluster.discard_data();
    Ok(Report {
        jobs: jobs.into(),
        spans,
    })
}

struct Bench<'a> {
    size: Size,
    work: &'a Path,
    cluster: Cluster,
    socket: PathBuf,
    // After the cluster: fields are dropped in this order, and it sends its last traces when it ends.
    collector: Collector,
}

impl Bench<'_> {
    /// A client that serves the volume.
    fn serve(&self) -> Result<(Server, Target)> {
        let exports = [(VOLUME.to_owned(), self.socket.clone())];
        let log = self.work.join("nbd-client-overhead.log");
        let client = Server::nbd_client(&self.cluster, &exports, &log)?;
        let [(export, socket)] = exports;
        Ok((client, Target::Nbd { socket, export }))
    }

    /// All jobs with everything off (0) or on (1).
    fn side(&mut self, side: usize) -> Result<Vec<Measurement>> {
        let on = side == 1;
        let collector = on.then_some(self.collector.address.as_str());
        self.cluster.restart(collector)?;
        let [operations, bytes] = LIMITS[side];
        let limits = [
            ("--read-iops", operations),
            ("--write-iops", operations),
            ("--read-bandwidth", bytes),
            ("--write-bandwidth", bytes),
        ];
        let limits = limits.iter().flat_map(|(option, limit)| [*option, *limit]);
        let change: Vec<&str> = ["volume", "set", VOLUME]
            .into_iter()
            .chain(limits)
            .collect();
        self.cluster.ashlar(&change)?;
        let (_client, target) = self.serve()?;
        self.cluster.wait_redundant(VOLUME, READY_LIMIT)?;
        let _looking = on.then(|| look(&self.cluster)).transpose()?;
        let jobs = JOBS.iter();
        let jobs = jobs.filter(|job| MEASURED.iter().any(|(id, ..)| *id == job.id));
        let runs = (RUNS, self.size.seconds);
        jobs.map(|job| job.measure_runs(&target, VOLUME_BYTES, runs, self.work))
            .collect()
    }
}

fn runtime() -> std::io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
}

/// Asks the leader for what a dashboard shows until what is returned is dropped.
fn look(cluster: &Cluster) -> Result<Runtime> {
    let runtime = runtime()?;
    let mut client = cluster.client(&runtime)?;
    runtime.block_on(ask(&mut client))?;
    runtime.spawn(keep_asking(client));
    Ok(runtime)
}

async fn ask(client: &mut MetadataClient<Channel>) -> Result<()> {
    for path in ["v1/overview", "v1/volumes"] {
        let question = pb::GetViewRequest {
            path: path.to_owned(),
            query: String::new(),
        };
        client.get_view(question).await?;
    }
    Ok(())
}

async fn keep_asking(mut client: MetadataClient<Channel>) {
    loop {
        tokio::time::sleep(LOOK).await;
        // As the page does: what was not answered is asked again.
        let _ = ask(&mut client).await;
    }
}

/// Takes traces, as a collector of OpenTelemetry does, and counts them.
struct Collector {
    address: String,
    spans: Arc<AtomicU64>,
    _runtime: Runtime,
}

struct Count(Arc<AtomicU64>);

#[tonic::async_trait]
impl TraceService for Count {
    async fn export(
        &self,
        request: Request<otlp::ExportTraceServiceRequest>,
    ) -> Result<Response<otlp::ExportTraceServiceResponse>, Status> {
        let resources = request.into_inner().resource_spans;
        let scopes = resources.iter().flat_map(|resource| &resource.scope_spans);
        let spans: usize = scopes.map(|scope| scope.spans.len()).sum();
        self.0.fetch_add(spans as u64, Ordering::Relaxed);
        Ok(Response::new(otlp::ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    fn start() -> Result<Self> {
        let (runtime, spans) = (runtime()?, Arc::new(AtomicU64::new(0)));
        let entered = runtime.enter();
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into())?;
        drop(entered);
        let address = format!("http://{}", incoming.local_addr()?);
        let service = TraceServiceServer::new(Count(spans.clone()));
        let listener = Listener::builder().add_service(service);
        runtime.spawn(listener.serve_with_incoming(incoming));
        Ok(Self {
            address,
            spans,
            _runtime: runtime,
        })
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span};
    use otlp::trace_service_client::TraceServiceClient;

    use super::*;

    #[test]
    fn what_is_on_may_cost_three_per_cent() {
        let at = |iops| Measurement {
            iops,
            mib_per_second: 1.0,
            latency_us: 1.0,
            p99_us: 1.0,
            cpu_us_per_op: 1.0,
        };
        let report = |on| Report {
            spans: 1,
            jobs: MEASURED
                .map(|(job, ..)| Compared {
                    job,
                    rounds: vec![[at(10_000.0), at(on)]],
                })
                .into(),
        };
        assert!(report(9_800.0).rows().iter().all(|row| row.passes));
        assert!(report(9_600.0).rows().iter().all(|row| !row.passes));
        assert_eq!(report(9_600.0).rows().len(), 2);
    }

    #[test]
    fn the_jobs_are_those_that_have_rows() {
        let jobs = JOBS.iter().map(|job| job.id);
        let jobs: Vec<_> = jobs
            .filter(|id| MEASURED.iter().any(|(job, ..)| job == id))
            .collect();
        assert_eq!(jobs, MEASURED.map(|(job, ..)| job));
    }

    #[test]
    fn a_collector_counts_what_it_gets() {
        let collector = Collector::start().unwrap();
        let request = otlp::ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans {
                scope_spans: vec![ScopeSpans {
                    spans: vec![Span::default(); 2],
                    ..Default::default()
                }],
                ..Default::default()
            }],
        };
        runtime().unwrap().block_on(async {
            let client = TraceServiceClient::connect(collector.address.clone());
            client.await.unwrap().export(request).await.unwrap();
        });
        assert_eq!(collector.spans.load(Ordering::Relaxed), 2);
    }
}

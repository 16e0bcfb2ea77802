//! Periodic I/O reports to the metadata leader, for health, the dashboard and `ashlar top`.
//!
//! A client without volumes also reports: its supported feature level caps that of the cluster.
//!
//! Invariants:
//! - A report is tried once, at one member, and blocks nothing. The next report includes the counts
//!   of a failed one.
//! - A report costs one query per worker, and nothing per request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_platform::level;
use ashlar_proto::ids::{ClientId, DiskId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Code;

use super::host::Host;
use super::stats::{BUCKET_BOUNDS_US, Histogram, VolumeStats};

/// Until the leader says otherwise.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(5);
/// Bounds of what it may say.
const INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// After a refusal: members of an older release do not know reports.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);
/// Time for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a failed request is reported. The alert `AshlarVolumeErrors` has the same window.
const ERRORS_REPORTED: Duration = Duration::from_secs(600);

/// Reports until it is dropped.
pub struct Reporting(JoinHandle<()>);

impl Drop for Reporting {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Begins to report a host's volumes; `client` is who holds them.
pub fn report(host: &Host, client: ClientId) -> Reporting {
    report_except(host, client, BTreeSet::new())
}

/// Omits the snapshots with these indexes, whose reports would replace those of their volumes.
pub(crate) fn report_except(
    host: &Host,
    client: ClientId,
    snapshots: BTreeSet<usize>,
) -> Reporting {
    Reporting(tokio::spawn(run(host.clone(), client, snapshots)))
}

/// What was told last, by the place of a volume in the process: a volume that is opened again begins anew.
#[derive(Default)]
struct Baseline(BTreeMap<usize, VolumeStats>);

/// By the place of a volume: its count of failed requests, and when that last grew.
#[derive(Default)]
struct LastErrors(BTreeMap<usize, (u64, Instant)>);

impl LastErrors {
    fn update(&mut self, now: Instant, volumes: &[VolumeStats]) {
        let failed = volumes.iter().filter(|volume| volume.errors > 0);
        let last = failed.map(|volume| match self.0.get(&volume.index) {
            Some(known) if known.0 == volume.errors => (volume.index, *known),
            _ => (volume.index, (volume.errors, now)),
        });
        self.0 = last.collect();
    }

    fn is_recent(&self, now: Instant, index: usize) -> bool {
        let last = self.0.get(&index);
        last.is_some_and(|(_, at)| now - *at < ERRORS_REPORTED)
    }
}

async fn run(host: Host, client: ClientId, snapshots: BTreeSet<usize>) {
    let (mut told, mut since) = (Baseline::default(), Instant::now());
    let (mut pause, mut last_errors) = (INTERVAL_DEFAULT, LastErrors::default());
    loop {
        tokio::time::sleep(pause).await;
        let now = Instant::now();
        let mut volumes = host.stats(false).await.volumes;
        volumes.retain(|volume| !snapshots.contains(&volume.index));
        last_errors.update(now, &volumes);
        let activity = |volume: &VolumeStats| {
            Some(pb::VolumeActivity {
                recent_errors: last_errors.is_recent(now, volume.index),
                ..told.news(volume)?
            })
        };
        let request = pb::ReportActivityRequest {
            client_id: client.to_vec(),
            period_ms: u32::try_from((now - since).as_millis()).unwrap_or(u32::MAX),
            volumes: volumes.iter().filter_map(activity).collect(),
            certificate: ashlar_platform::identity::validity_report(),
            speaks_level: level::spoken(),
        };
        let (at, mut member) = host.members().client();
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, member.report_activity(request)).await;
        pause = match answer {
            Ok(Ok(answer)) => {
                (told, since) = (Baseline::of(volumes), now);
                let wanted = Duration::from_millis(answer.into_inner().interval_ms.into());
                wanted.clamp(INTERVAL_BOUNDS.0, INTERVAL_BOUNDS.1)
            }
            Ok(Err(status)) if status.code() != Code::Unavailable => {
                tracing::debug!(%status, "the metadata cluster rejected the I/O statistics");
                REFUSED_PAUSE
            }
            Ok(Err(_)) | Err(_) => {
                host.members().pass_over(at);
                INTERVAL_DEFAULT
            }
        };
    }
}

impl Baseline {
    fn of(volumes: Vec<VolumeStats>) -> Self {
        Self(volumes.into_iter().map(|v| (v.index, v)).collect())
    }

    /// What happened since; `None` for what has no identity.
    fn news(&self, now: &VolumeStats) -> Option<pb::VolumeActivity> {
        let none = VolumeStats::default();
        let before = self.0.get(&now.index).unwrap_or(&none);
        let (reads, read_us, read_p99_us) = since(&before.latencies.read, &now.latencies.read);
        let (writes, write_us, write_p99_us) = since(&before.latencies.write, &now.latencies.write);
        Some(pb::VolumeActivity {
            volume_id: now.volume_id.parse::<VolumeId>().ok()?.to_vec(),
            reads,
            read_bytes: now.read_bytes.saturating_sub(before.read_bytes),
            writes,
            written_bytes: now.written_bytes.saturating_sub(before.written_bytes),
            read_us,
            write_us,
            read_p99_us,
            write_p99_us,
            in_flight: u32::try_from(now.requests_in_flight).unwrap_or(u32::MAX),
            stall_us: now.current_stall_us,
            errors: now.errors.saturating_sub(before.errors),
            unconnected_disk_ids: unconnected(now),
            opening: !now.serving,
            recent_errors: false,
        })
    }
}

/// The disks that the volume needs and has no connection to. A secondary connects to none.
fn unconnected(stats: &VolumeStats) -> Vec<Vec<u8>> {
    let needed = stats.replicas.iter().filter(|r| r.state != "stale");
    let missing = needed.filter(|r| !r.connected && stats.sharing != "forwarder");
    let disks: BTreeSet<DiskId> = missing.filter_map(|r| r.disk_id.parse().ok()).collect();
    disks.into_iter().map(DiskId::to_vec).collect()
}

/// Number of requests between two looks at a histogram, the sum of their times, and the bound that 99 of 100 kept.
fn since(before: &Histogram, now: &Histogram) -> (u64, u64, u64) {
    let buckets = now.buckets.iter().zip(&before.buckets);
    let grown: Vec<u64> = buckets.map(|(n, b)| n.saturating_sub(*b)).collect();
    let count: u64 = grown.iter().sum();
    let (mut seen, mut p99) = (0, 0);
    for (bucket, grown) in grown.iter().enumerate() {
        seen += grown;
        if count > 0 && seen * 100 >= count * 99 {
            // What is above all bounds took longer than the last one: nothing better is known.
            p99 = BUCKET_BOUNDS_US[bucket.min(BUCKET_BOUNDS_US.len() - 1)];
            break;
        }
    }
    (count, now.sum_us.saturating_sub(before.sum_us), p99)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_reported_for_ten_minutes_or_until_the_volume_is_reopened() {
        let (mut last, began) = (LastErrors::default(), Instant::now());
        let mut is_recent = |seconds, errors| {
            let now = began + Duration::from_secs(seconds);
            let volume = VolumeStats {
                errors,
                ..VolumeStats::default()
            };
            last.update(now, &[volume]);
            last.is_recent(now, 0)
        };
        let steps = [(0, 0), (1, 1), (600, 1), (601, 1), (700, 2), (701, 0)];
        let found = steps.map(|(seconds, errors)| is_recent(seconds, errors));
        assert_eq!(found, [false, true, true, false, true, false]);
    }

    fn stats(index: usize, writes: &[u64]) -> VolumeStats {
        let mut stats = VolumeStats {
            index,
            volume_id: VolumeId([7; 16]).to_string(),
            written_bytes: 4096 * writes.len() as u64,
            ..VolumeStats::default()
        };
        for us in writes {
            stats.latencies.write.record(Duration::from_micros(*us));
        }
        stats
    }

    #[test]
    fn only_what_is_new_is_told() {
        let told = Baseline::of(vec![stats(3, &[90, 90])]);
        let news = told.news(&stats(3, &[90, 90, 300, 310, 320])).unwrap();
        assert_eq!(
            (news.writes, news.written_bytes, news.write_us),
            (3, 3 * 4096, 930)
        );
        assert_eq!(
            (news.write_p99_us, news.reads, news.read_p99_us),
            (350, 0, 0)
        );
        // Opened again, under another number.
        assert_eq!(told.news(&stats(4, &[90])).unwrap().writes, 1);
        assert_eq!(told.news(&stats(3, &[90, 90])).unwrap().writes, 0);
    }

    #[test]
    fn one_slow_request_of_two_hundred_is_not_the_99th() {
        let mut many = vec![90; 199];
        many.push(2_000_000);
        let news = |v: &[u64]| Baseline::default().news(&stats(0, v)).unwrap().write_p99_us;
        assert_eq!(news(&many), 100);
        assert_eq!(news(&[2_000_000]), 3_000_000);
        assert_eq!(news(&[60_000_000]), 10_000_000);
    }
}

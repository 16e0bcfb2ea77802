//! I/O statistics of volumes and disks: the latest reports and a history.
//!
//! Invariants:
//! - The history has at most [`SAMPLES_MAX`] samples. Reports are kept only for attached volumes
//!   and registered disks.
//! - A report counts only for its client's attachments, and expires after [`FRESH`].
//! - No other lock is taken under this board's lock.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ashlar_proto::ids::{ClientId, DiskId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::control::CacheShortage;

use crate::dashboard::view::{Rates, Sample};
use crate::model::{State, Volume};

/// Sampling interval of the history.
pub const SAMPLE_PERIOD: Duration = Duration::from_secs(10);

/// Two hours.
pub const SAMPLES_MAX: usize = 720;

/// Client report interval: the default, and while a viewer is active.
const REPORT_MS: (u32, u32) = (10_000, 2000);

/// A viewer counts as active for this long after its last request.
const VIEWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Older reports are ignored.
const FRESH: Duration = Duration::from_secs(25);

/// Minimum window for disk rates.
const DISK_PERIOD: Duration = Duration::from_secs(2);

/// [`IoStats`] behind its lock.
#[derive(Default)]
pub struct IoStatsBoard(Mutex<IoStats>);

/// Current rates and their history.
#[derive(Default)]
pub struct IoStats {
    volumes: BTreeMap<VolumeId, BTreeMap<ClientId, (Instant, Rates)>>,
    disks: BTreeMap<DiskId, Meter>,
    /// Oldest first.
    history: VecDeque<Sample>,

    /// Start of this leader's term.
    since: Option<Instant>,
    last_viewed: Option<Instant>,
}

/// A disk's counters since it was opened.
#[derive(Clone, Copy, Default)]
struct Counters {
    reads: u64,
    read_bytes: u64,
    writes: u64,
    written_bytes: u64,
}

struct Meter {
    base: (Instant, Counters),
    rates: Rates,
    bad_blocks: u64,
    /// When the bad block count last rose.
    last_bad_block: Option<Instant>,
    rebuilds: Vec<pb::RebuildPace>,
    cache_shortage: Option<(Instant, CacheShortage)>,
}

impl IoStatsBoard {
    /// Discards the statistics of earlier terms.
    pub fn begin_term(&self, now: Instant) {
        *self.lock() = IoStats {
            since: Some(now),
            ..IoStats::default()
        };
    }

    /// Records a client's report, and returns the milliseconds until its next one is due.
    pub fn hear_client(
        &self,
        now: Instant,
        client: ClientId,
        period: Duration,
        volumes: &[(VolumeId, &pb::VolumeActivity)],
    ) -> u32 {
        let mut stats = self.lock();
        for (volume, report) in volumes {
            stats.hear(now, client, *volume, rates(report, period));
        }
        stats.report_interval_ms(now)
    }

    pub fn lock(&self) -> MutexGuard<'_, IoStats> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the heartbeat of a registered disk.
    pub fn hear_disk(&self, now: Instant, disk: DiskId, status: &pb::DiskStatus) {
        let counters = Counters {
            reads: status.reads,
            read_bytes: status.read_bytes,
            writes: status.writes,
            written_bytes: status.written_bytes,
        };
        let mut board = self.lock();
        let meter = board.disks.entry(disk).or_insert_with(|| Meter {
            base: (now, counters),
            rates: Rates::default(),
            bad_blocks: status.bad_blocks_found,
            last_bad_block: None,
            rebuilds: Vec::new(),
            cache_shortage: None,
        });
        meter.hear(now, counters, status);
    }

    /// Replaces the cache shortages of a node's disks.
    pub(crate) fn hear_caches(&self, now: Instant, disks: &[DiskId], shortages: &[CacheShortage]) {
        let mut board = self.lock();
        for disk in disks {
            if let Some(meter) = board.disks.get_mut(disk) {
                let shortage = shortages.iter().find(|s| s.disk_id == disk.0);
                meter.cache_shortage = shortage.map(|shortage| (now, shortage.clone()));
            }
        }
    }
}

impl Meter {
    fn hear(&mut self, now: Instant, counters: Counters, status: &pb::DiskStatus) {
        let (since, base) = self.base;
        let period = now.saturating_duration_since(since);
        if period >= DISK_PERIOD {
            // Counters restart when the disk is reopened.
            let rate =
                |now: u64, before: u64| now.saturating_sub(before) as f64 / period.as_secs_f64();
            self.rates = Rates {
                read_iops: rate(counters.reads, base.reads),
                write_iops: rate(counters.writes, base.writes),
                read_bytes_per_second: rate(counters.read_bytes, base.read_bytes),
                write_bytes_per_second: rate(counters.written_bytes, base.written_bytes),
                ..Rates::default()
            };
            self.base = (now, counters);
        }
        if status.bad_blocks_found > self.bad_blocks {
            self.last_bad_block = Some(now);
        }
        self.bad_blocks = status.bad_blocks_found;
        self.rebuilds.clone_from(&status.rebuilds);
    }
}

impl IoStats {
    /// Samples after a time, oldest first.
    pub fn samples_since(&self, unix_ms: u64) -> Vec<Sample> {
        let newer = self.history.iter().filter(|s| s.unix_ms > unix_ms);
        newer.copied().collect()
    }

    /// Time since this member became the leader.
    pub fn term_age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since.unwrap_or(now))
    }

    /// A volume's rates, summed over its clients.
    pub fn volume(&self, now: Instant, volume: VolumeId) -> Rates {
        let reported = self.volumes.get(&volume).into_iter().flatten();
        let fresh = reported.filter(|(_, (at, _))| now.saturating_duration_since(*at) < FRESH);
        fresh.fold(Rates::default(), |all, (_, (_, rates))| all.and(*rates))
    }

    /// A disk's rates, and its bad blocks since it was opened.
    pub fn disk(&self, disk: DiskId) -> (Rates, u64) {
        let meter = self.disks.get(&disk);
        meter.map_or_else(Default::default, |m| (m.rates, m.bad_blocks))
    }

    /// A disk's recently reported cache shortage.
    pub(crate) fn cache_shortage(&self, now: Instant, disk: DiskId) -> Option<&CacheShortage> {
        let (at, shortage) = self.disks.get(&disk)?.cache_shortage.as_ref()?;
        (now.saturating_duration_since(*at) < FRESH).then_some(shortage)
    }

    /// Whether a disk found bad blocks within a time.
    pub fn has_new_bad_blocks(&self, now: Instant, disk: DiskId, within: Duration) -> bool {
        let last_bad_block = self.disks.get(&disk).and_then(|m| m.last_bad_block);
        last_bad_block.is_some_and(|at| now.saturating_duration_since(at) < within)
    }

    /// Progress of a running rebuild.
    pub fn rebuild(&self, disk: DiskId, volume: VolumeId) -> Option<&pb::RebuildPace> {
        let rebuilds = &self.disks.get(&disk)?.rebuilds;
        rebuilds.iter().find(|r| r.volume_id == volume.0)
    }

    /// Records an active viewer, which shortens the report interval.
    pub fn note_viewer(&mut self, now: Instant) {
        self.last_viewed = Some(now);
    }

    fn hear(&mut self, now: Instant, client: ClientId, volume: VolumeId, rates: Rates) {
        let clients = self.volumes.entry(volume).or_default();
        clients.insert(client, (now, rates));
    }

    fn report_interval_ms(&self, now: Instant) -> u32 {
        let looks = |at: Instant| now.saturating_duration_since(at) < VIEWER_TIMEOUT;
        match self.last_viewed.is_some_and(looks) {
            true => REPORT_MS.1,
            false => REPORT_MS.0,
        }
    }

    /// Drops detached clients and removed disks, and appends a sample.
    pub fn sample(&mut self, now: Instant, unix_ms: u64, state: &State, used_bytes: u64) {
        self.volumes.retain(|id, clients| {
            let volume = state.volume(*id);
            clients.retain(|client, _| volume.is_some_and(|v| is_attached(state, v, *client)));
            !clients.is_empty()
        });
        self.disks.retain(|id, _| state.disk(*id).is_some());
        let all = self.volumes.keys().map(|id| self.volume(now, *id));
        let rates = all.fold(Rates::default(), Rates::and);
        if self.history.len() >= SAMPLES_MAX {
            self.history.pop_front();
        }
        self.history.push_back(Sample {
            unix_ms,
            used_bytes,
            rates,
        });
    }
}

pub(crate) fn is_attached(state: &State, volume: &Volume, client: ClientId) -> bool {
    let mut all = state.attachments(volume);
    all.any(|a| a.client == client)
}

fn rates(reported: &pb::VolumeActivity, period: Duration) -> Rates {
    let seconds = period.as_secs_f64();
    let ms = |us: u64| us as f64 / 1000.0;
    let mean = |us: u64, count: u64| ms(us) / count.max(1) as f64;
    Rates {
        read_iops: reported.reads as f64 / seconds,
        write_iops: reported.writes as f64 / seconds,
        read_bytes_per_second: reported.read_bytes as f64 / seconds,
        write_bytes_per_second: reported.written_bytes as f64 / seconds,
        read_ms: mean(reported.read_us, reported.reads),
        write_ms: mean(reported.write_us, reported.writes),
        read_p99_ms: ms(reported.read_p99_us),
        write_p99_ms: ms(reported.write_p99_us),
        in_flight: reported.in_flight.into(),
        stall_seconds: reported.stall_us as f64 / 1e6,
        errors_per_second: reported.errors as f64 / seconds,
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn clients_of_a_volume_count_together_while_they_report() {
        let (began, volume) = (Instant::now(), VolumeId([1; 16]));
        let reported = pb::VolumeActivity {
            reads: 100,
            read_us: 50_000,
            read_p99_us: 2000,
            ..Default::default()
        };
        let mut board = IoStats::default();
        board.hear(began, ClientId([1; 16]), volume, rates(&reported, SECOND));
        let later = began + 20 * SECOND;
        board.hear(
            later,
            ClientId([2; 16]),
            volume,
            rates(&reported, SECOND / 3),
        );
        let both = board.volume(later, volume);
        assert!((both.read_iops - 400.0).abs() < 1e-6, "{both:?}");
        assert!((both.read_ms - 0.5).abs() < 1e-9, "{both:?}");
        assert_eq!(both.read_p99_ms, 2.0);
        let one = board.volume(began + FRESH, volume);
        assert!((one.read_iops - 300.0).abs() < 1e-6, "{one:?}");
        assert_eq!(board.volume(later + FRESH, volume), Rates::default());
    }

    #[test]
    fn the_ring_is_bounded_and_forgets_who_left() {
        let now = Instant::now();
        let mut board = IoStats::default();
        board.hear(now, ClientId([1; 16]), VolumeId([1; 16]), Rates::default());
        for n in 0..SAMPLES_MAX as u64 + 5 {
            board.sample(now, n, &State::new(), n);
        }
        assert!(board.volumes.is_empty());
        assert_eq!(board.history.len(), SAMPLES_MAX);
        assert_eq!(board.history.front().unwrap().unix_ms, 5);
    }

    #[test]
    fn a_disk_that_is_opened_anew_counts_from_nothing() {
        let (began, disk) = (Instant::now(), DiskId([1; 16]));
        let reported = |writes, bad_blocks_found| pb::DiskStatus {
            writes,
            bad_blocks_found,
            ..Default::default()
        };
        let board = IoStatsBoard::default();
        board.hear_disk(began, disk, &reported(1000, 4));
        assert_eq!(board.lock().disk(disk), (Rates::default(), 4));
        board.hear_disk(began + 2 * SECOND, disk, &reported(1500, 4));
        assert_eq!(board.lock().disk(disk).0.write_iops, 250.0);
        assert!(
            !board
                .lock()
                .has_new_bad_blocks(began + 2 * SECOND, disk, SECOND)
        );
        board.hear_disk(began + 4 * SECOND, disk, &reported(10, 0));
        assert_eq!(board.lock().disk(disk).0.write_iops, 0.0);
        board.hear_disk(began + 5 * SECOND, disk, &reported(10, 1));
        assert!(
            board
                .lock()
                .has_new_bad_blocks(began + 5 * SECOND, disk, SECOND)
        );
        assert!(
            !board
                .lock()
                .has_new_bad_blocks(began + 7 * SECOND, disk, SECOND)
        );
    }

    #[test]
    fn a_cache_shortage_ends_with_its_nodes_next_report_or_expires() {
        let (now, disk, other) = (Instant::now(), DiskId([1; 16]), DiskId([2; 16]));
        let board = IoStatsBoard::default();
        board.hear_disk(now, disk, &pb::DiskStatus::default());
        let report = [CacheShortage {
            disk_id: disk.to_vec(),
            ..CacheShortage::default()
        }];
        let is_short = |at| board.lock().cache_shortage(at, disk).is_some();
        board.hear_caches(now, &[other], &report);
        assert!(!is_short(now), "the disk is another node's");
        board.hear_caches(now, &[disk], &report);
        assert!(is_short(now) && !is_short(now + FRESH));
        board.hear_caches(now, &[disk], &[]);
        assert!(!is_short(now));
    }

    #[test]
    fn reports_come_more_often_while_somebody_looks() {
        let now = Instant::now();
        let mut board = IoStats::default();
        assert_eq!(board.report_interval_ms(now), REPORT_MS.0);
        board.note_viewer(now);
        assert_eq!(board.report_interval_ms(now + SECOND), REPORT_MS.1);
        assert_eq!(board.report_interval_ms(now + VIEWER_TIMEOUT), REPORT_MS.0);
    }
}

//! Start times of the health conditions and of the waits that currently hold.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ashlar_proto::ids::{DiskId, VolumeId};

/// Shortest time between two updates of the waits, each of which visits every volume.
const WAITS_PERIOD: Duration = Duration::from_secs(2);

/// The name of a waiting operation, and the disk that it concerns.
pub type WaitKey = (&'static str, Option<DiskId>);

#[derive(Default, Debug)]
pub struct Onsets(Mutex<Board>);

#[derive(Default, Debug)]
struct Board {
    /// By condition name.
    conditions: BTreeMap<&'static str, Instant>,
    waits: BTreeMap<(VolumeId, WaitKey), Onset>,
    waits_updated: Option<Instant>,
}

/// When this leader first saw a wait, and how long it had lasted by then.
#[derive(Clone, Copy, Debug)]
struct Onset(Instant, Duration);

impl Onset {
    fn lasted(self, now: Instant) -> Duration {
        now.saturating_duration_since(self.0).saturating_add(self.1)
    }
}

impl Onsets {
    /// Replaces the current conditions, and returns how long each has lasted.
    pub fn update(&self, now: Instant, conditions: &[&'static str]) -> Vec<Duration> {
        let onsets = &mut self.lock().conditions;
        onsets.retain(|name, _| conditions.contains(name));
        let since = conditions
            .iter()
            .map(|name| *onsets.entry(name).or_insert(now));
        since.map(|at| now.saturating_duration_since(at)).collect()
    }

    pub fn are_waits_due(&self, now: Instant) -> bool {
        let updated = self.lock().waits_updated;
        updated.is_none_or(|at| now.saturating_duration_since(at) >= WAITS_PERIOD)
    }

    /// Replaces the current waits. Each comes with the time that it is known to have lasted.
    pub fn update_waits(&self, now: Instant, waits: Vec<(VolumeId, WaitKey, Duration)>) {
        let mut board = self.lock();
        let before = std::mem::take(&mut board.waits);
        let onsets = waits.into_iter().map(|(volume, key, known)| {
            let observed = before.get(&(volume, key)).map(|onset| onset.lasted(now));
            let lasted = observed.unwrap_or_default().max(known);
            ((volume, key), Onset(now, lasted))
        });
        board.waits = onsets.collect();
        board.waits_updated = Some(now);
    }

    /// Records one wait if it is new, and returns how long it has lasted.
    pub fn observe(&self, now: Instant, volume: VolumeId, key: WaitKey) -> Duration {
        let waits = &mut self.lock().waits;
        let onset = waits.entry((volume, key));
        onset.or_insert(Onset(now, Duration::ZERO)).lasted(now)
    }

    /// By operation: the number of waits, and the longest.
    pub fn waits(&self, now: Instant) -> BTreeMap<&'static str, (u64, Duration)> {
        let mut found = BTreeMap::<_, (u64, Duration)>::new();
        for ((_, (operation, _)), onset) in &self.lock().waits {
            let (count, longest) = found.entry(*operation).or_default();
            *count += 1;
            *longest = onset.lasted(now).max(*longest);
        }
        found
    }

    pub fn clear(&self) {
        *self.lock() = Board::default();
    }

    fn lock(&self) -> MutexGuard<'_, Board> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

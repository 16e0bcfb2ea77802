//! The share of a repository's data that one verification reads (J11).
//!
//! Each object has a fixed moment in a repeating period, by a hash of its id. A share is a span of
//! time, so adjoining spans read every object once per period, however often they come.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Share {
    from_ms: u64,
    pub until_ms: u64,
    period_ms: u64,
    /// Other shares read the rest, so this one may rely on seals (B10).
    pub is_partial: bool,
}

impl Share {
    pub const ALL: Self = Self {
        from_ms: 0,
        until_ms: 1,
        period_ms: 1,
        is_partial: false,
    };
    pub const NONE: Self = Self {
        until_ms: 0,
        ..Self::ALL
    };

    /// The share after the one that ended at `from_ms`, which is 0 if unknown. It has at most a
    /// quarter of the data, so that a run after a long pause stays short.
    pub fn after(from_ms: u64, now_ms: u64, period_ms: u64) -> Self {
        if from_ms == 0 || from_ms > now_ms || period_ms == 0 {
            return Self {
                from_ms: now_ms,
                until_ms: now_ms,
                is_partial: true,
                ..Self::NONE
            };
        }
        // Whole periods that were missed are not made up for.
        let from_ms = from_ms + ((now_ms - from_ms) / period_ms).saturating_sub(1) * period_ms;
        Self {
            from_ms,
            until_ms: now_ms.min(from_ms + period_ms.div_ceil(4)),
            period_ms,
            is_partial: true,
        }
    }

    pub fn includes(self, id: &[u8]) -> bool {
        let hash = blake3::hash(id);
        let moment = u64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]));
        let wait_ms =
            (i128::from(moment) - i128::from(self.from_ms)).rem_euclid(self.period_ms.into());
        wait_ms < i128::from(self.until_ms - self.from_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_at_any_interval_read_every_object_once_per_round() {
        for (interval, runs) in [(10, 100), (250, 4), (1000, 4), (77_777, 4)] {
            let (mut from, mut reads) = (123_456, [0; 256]);
            for run in 1..=runs {
                let share = Share::after(from, 123_456 + run * interval, 1000);
                (0..=255).for_each(|id| reads[usize::from(id)] += u32::from(share.includes(&[id])));
                from = share.until_ms;
            }
            assert_eq!(reads, [1; 256], "every {interval} ms");
        }
    }

    #[test]
    fn a_clock_that_was_ahead_does_not_stop_verification() {
        assert_eq!(Share::after(u64::MAX, 5000, 1000).until_ms, 5000);
    }
}

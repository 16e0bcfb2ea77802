//! When a reactor uses its I/O threads.
//!
//! A hand-off adds two wake-ups to a request, so it pays only for large batches. Batches grow as
//! the reactor falls behind, which makes their size a measure of load that needs no clock.

/// Iterations with socket traffic that are averaged.
const WINDOW: usize = 64;
/// Average socket bytes per iteration from which copying costs more than a hand-off.
const BYTES_MIN: usize = 32 << 10;
/// Windows for which offloading continues. It shrinks the batches that started it.
const HOLD: u32 = 32;

#[derive(Default)]
pub(super) struct Policy {
    bytes: usize,
    iterations: usize,
    has_traffic: bool,
    windows_left: u32,
}

impl Policy {
    #[cfg(test)]
    pub fn always() -> Self {
        Self {
            windows_left: u32::MAX,
            ..Self::default()
        }
    }

    pub fn offloads(&self) -> bool {
        self.windows_left > 0
    }

    pub fn count(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.has_traffic = true;
    }

    pub fn end_iteration(&mut self) {
        self.iterations += usize::from(std::mem::take(&mut self.has_traffic));
        if self.iterations == WINDOW {
            let hold = if self.bytes >= WINDOW * BYTES_MIN {
                HOLD
            } else {
                0
            };
            self.windows_left = self.windows_left.saturating_sub(1).max(hold);
            (self.bytes, self.iterations) = (0, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_batches_are_offloaded_and_single_small_requests_are_not() {
        let mut policy = Policy::default();
        let mut run = |windows: u32, bytes| {
            for _ in 0..windows as usize * WINDOW {
                policy.count(bytes);
                policy.end_iteration();
                policy.end_iteration();
            }
            policy.offloads()
        };
        assert!(!run(100, 4 * 4200), "a 4 KiB write and its three replicas");
        assert!(run(1, BYTES_MIN));
        assert!(run(HOLD - 1, 4096));
        assert!(!run(1, 4096));
    }
}

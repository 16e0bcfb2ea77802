//! The scheduler's targets (docs/internals/scheduling.md), in simulated time on three kinds of
//! hardware. `--nocapture` shows the figures.
#![expect(clippy::unwrap_used, reason = "tests")]

/// Defines a test of a scenario for each kind of hardware.
macro_rules! on_all_hardware {
    ($($scenario:ident),* $(,)?) => {$(
        mod $scenario {
            #[test]
            fn nvme() {
                super::$scenario(crate::device::NVME);
            }

            #[test]
            fn sata() {
                super::$scenario(crate::device::SATA);
            }

            #[test]
            fn cloud() {
                super::$scenario(crate::device::CLOUD);
            }
        }
    )*};
}

mod background;
mod commits;
mod device;
mod experiment;
mod latency;
mod load;
mod neighbors;
mod shares;
mod slow_disks;
mod sync_bounds;
mod volume;
mod world;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const US: u64 = 1000;
const MS: u64 = 1_000_000;

/// Figures and their targets. A test shows all of them before it fails.
#[derive(Default)]
struct Figures {
    missed: Vec<String>,
}

impl Figures {
    fn at_least(&mut self, title: &str, value: f64, target: f64) {
        self.record(
            format!("{title}: {value:.2} (at least {target})"),
            value >= target,
        );
    }

    fn at_most(&mut self, title: &str, value: f64, target: f64) {
        self.record(
            format!("{title}: {value:.2} (at most {target})"),
            value <= target,
        );
    }

    fn record(&mut self, line: String, is_met: bool) {
        println!("{line}{}", if is_met { "" } else { " MISSED" });
        self.missed.extend((!is_met).then_some(line));
    }

    #[track_caller]
    fn check(self) {
        assert!(self.missed.is_empty(), "{:#?}", self.missed);
    }
}

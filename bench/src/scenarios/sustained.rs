//! Ten minutes of random 4 KiB writes on disks that are 80 % full, second by second.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use plotters::prelude::*;
use serde::Serialize;

use crate::harness::cluster::{Cluster, Server};
use crate::harness::fio::{self, Target};
use crate::harness::matrix::precondition;
use crate::harness::series::{self, Sample};
use crate::report::{self, Options, Row, figure_row, paired};

const FULL_PERCENT: u64 = 80;

/// The writes that completed in one second.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
struct Second {
    iops: f64,
    p999_ms: f64,
}

/// What was measured.
#[derive(Debug, Serialize)]
pub struct Report {
    volume_bytes: u64,
    p999_ms: f64,
    longest_ms: f64,
    seconds: Vec<Second>,
}

/// The 99.9th percentile of latencies in nanoseconds, in milliseconds.
fn p999_ms(latencies: &mut [f64]) -> f64 {
    latencies.sort_unstable_by(f64::total_cmp);
    latencies
        .get(latencies.len() * 999 / 1000)
        .map_or(0.0, |ns| ns / 1e6)
}

impl Report {
    /// `samples` are latencies, timed from the start of a run of `seconds`.
    fn of(volume_bytes: u64, samples: &[Sample], seconds: u64) -> Self {
        let mut by_second = vec![Vec::new(); seconds as usize];
        for sample in samples {
            if let Some(second) = by_second.get_mut(sample.time_ms as usize / 1000) {
                second.push(sample.value);
            }
        }
        let mut all: Vec<f64> = samples.iter().map(|sample| sample.value).collect();
        let seconds = by_second.iter_mut().map(|latencies| Second {
            iops: latencies.len() as f64,
            p999_ms: p999_ms(latencies),
        });
        Self {
            volume_bytes,
            p999_ms: p999_ms(&mut all),
            longest_ms: all.last().map_or(0.0, |ns| ns / 1e6),
            seconds: seconds.collect(),
        }
    }

    /// Its figures, which have no targets.
    pub fn rows(&self) -> Vec<Row> {
        let mean =
            |seconds: &[Second]| seconds.iter().map(|s| s.iops).sum::<f64>() / seconds.len() as f64;
        let (all, tenth) = (&self.seconds[..], self.seconds.len().div_ceil(10));
        let rates = all.iter().map(|second| second.iops);
        let row = |id, what: &str, unit, value| {
            figure_row(
                id,
                format!("4k writes at {FULL_PERCENT} % full: {what}"),
                unit,
                value,
            )
        };
        vec![
            row("sustained-mean", "mean", "IOPS", mean(all)),
            row(
                "sustained-first",
                "first tenth",
                "IOPS",
                mean(&all[..tenth]),
            ),
            row(
                "sustained-last",
                "last tenth",
                "IOPS",
                mean(&all[all.len() - tenth..]),
            ),
            row(
                "sustained-median",
                "median second",
                "IOPS",
                paired::median(rates.clone()),
            ),
            row(
                "sustained-worst",
                "worst second",
                "IOPS",
                rates.fold(f64::INFINITY, f64::min),
            ),
            row("sustained-p999", "p99.9", "ms", self.p999_ms),
            row("sustained-longest", "longest write", "ms", self.longest_ms),
        ]
    }

    /// Draws the rate above the p99.9 latency.
    fn draw(&self, path: &Path) -> Result<()> {
        let failed =
            |error: DrawingAreaErrorKind<_>| anyhow!("cannot draw {}: {error}", path.display());
        let root = SVGBackend::new(path, (900, 480)).into_drawing_area();
        root.fill(&WHITE).map_err(failed)?;
        let rates = self.seconds.iter().map(|s| s.iops).collect::<Vec<_>>();
        let latencies = self.seconds.iter().map(|s| s.p999_ms).collect();
        let plots = [
            ("Writes per second", rates),
            ("p99.9 latency, ms", latencies),
        ];
        for (area, (title, values)) in root.split_evenly((2, 1)).iter().zip(plots) {
            let top = values.iter().fold(1.0, |top: f64, value| top.max(*value)) * 1.05;
            let mut chart = ChartBuilder::on(area)
                .margin(10)
                .x_label_area_size(35)
                .y_label_area_size(65)
                .build_cartesian_2d(0.0..values.len() as f64, 0.0..top)
                .map_err(failed)?;
            let mut mesh = chart.configure_mesh();
            mesh.light_line_style(TRANSPARENT)
                .x_label_formatter(&|value| format!("{value:.0}"))
                .y_labels(6)
                .y_label_formatter(&|value| format!("{value:.0}"));
            mesh.x_desc("Seconds")
                .y_desc(title)
                .draw()
                .map_err(failed)?;
            let line = LineSeries::new((0u32..).map(f64::from).zip(values), RGBColor(40, 90, 160));
            chart.draw_series(line).map_err(failed)?;
        }
        root.present().map_err(failed)
    }
}

/// Runs only this benchmark.
pub fn run(options: &Options) -> Result<bool> {
    let work = report::begin(options)?;
    let report = measure(options, &work)?;
    let text = format!("Plot: {}\n", options.out.join(PLOT).display());
    report::conclude(options, "sustained.json", &report, &report.rows(), &text)
}

const PLOT: &str = "sustained.svg";

/// Measures on a cluster of its own, and plots the result.
pub fn measure(options: &Options, work: &Path) -> Result<Report> {
    let seconds = if options.quick { 20 } else { 600 };
    println!("{seconds} s of random writes at {FULL_PERCENT} % full");
    let mut cluster = Cluster::with_pool(work, "sustained")?;
    let capacity = cluster.run("disk list")?[0]["capacity_bytes"].as_u64();
    let capacity = capacity.context("`ashlar disk list` returned no capacity")?;
    let bytes = (capacity * FULL_PERCENT / 100).next_multiple_of(1 << 20);
    cluster.run(&format!("volume create v --size={bytes}"))?;
    let sockets = tempfile::tempdir()?;
    let (export, socket) = ("v".to_owned(), sockets.path().join("v"));
    let exports = [(export.clone(), socket.clone())];
    let server = Server::nbd_client(&cluster, &exports, &work.join("nbd-client.log"))?;
    let target = Target::Nbd { socket, export };
    precondition(work, "the volume", &target, bytes)?;
    let job = format!(
        "--rw=randwrite --bs=4k --iodepth=32 --norandommap --time_based --runtime={seconds} \
         --write_lat_log=sustained --disable_clat=1 --disable_slat=1"
    );
    fio::run(work, "sustained", &fio::job(&target, &job))?;
    let log = work.join("sustained_lat.1.log");
    let report = Report::of(bytes, &series::read(&log)?, seconds);
    std::fs::remove_file(log)?;
    report.draw(&options.out.join(PLOT))?;
    drop(server);
    cluster.discard_data();
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_minutes_are_plotted() -> Result<()> {
        let sample = |second: u32| Sample {
            time_ms: (second * 1000).into(),
            value: 1e6,
            direction: 1,
        };
        let samples: Vec<Sample> = (0..600).map(sample).collect();
        let file = tempfile::NamedTempFile::new()?;
        Report::of(0, &samples, 600).draw(file.path())?;
        assert!(std::fs::read_to_string(file.path())?.contains("<polyline"));
        Ok(())
    }

    #[test]
    fn a_stall_shows_as_an_empty_second_and_a_long_write() {
        let samples = [(100, 1e6), (900, 1e6), (2100, 1.2e9)].map(|(time_ms, value)| Sample {
            time_ms,
            value,
            direction: 1,
        });
        let report = Report::of(0, &samples, 3);
        let seconds: Vec<_> = report.seconds.iter().map(|s| (s.iops, s.p999_ms)).collect();
        assert_eq!(seconds, [(2.0, 1.0), (0.0, 0.0), (1.0, 1200.0)]);
        assert_eq!(report.longest_ms, 1200.0);
    }
}

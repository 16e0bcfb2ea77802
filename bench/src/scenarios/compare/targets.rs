//! The figures of a comparison, and the timing targets.

use std::collections::BTreeMap;

use super::Contender::{self, Ashlar, AshlarTcp, Baseline, Qemu, Raw, Thrice};
use crate::harness::matrix::{Measurement, Rounds};
use crate::report::{Medians, Row, number, paired};

/// One figure of Ashlar, relative to another contender.
struct Figure {
    id: &'static str,
    title: &'static str,
    job: &'static str,
    metric: Metric,
    subject: Contender,
    reference: Contender,
    /// The worst acceptable ratio.
    target: Option<f64>,
}

const FIGURES: [Figure; 17] = [
    Figure::new("write-4k-1", "4k random write, depth 1", Metric::Latency),
    Figure::new("read-4k-1", "4k random read, depth 1", Metric::Latency),
    Figure {
        id: "tcp-write-4k-1",
        subject: AshlarTcp,
        ..Figure::new(
            "write-4k-1",
            "4k random write, depth 1, TCP",
            Metric::Latency,
        )
    },
    Figure {
        id: "tcp-read-4k-1",
        subject: AshlarTcp,
        ..Figure::new("read-4k-1", "4k random read, depth 1, TCP", Metric::Latency)
            .target(1.25, Qemu)
    },
    Figure::new("write-4k-32", "4k random write, depth 32", Metric::Iops).target(0.6, Qemu),
    Figure::new("read-4k-32", "4k random read, depth 32", Metric::Iops),
    Figure::new("mixed-4k-32", "4k 70/30 mix, depth 32", Metric::Iops),
    Figure {
        reference: Thrice,
        ..Figure::new("write-1m-8", "1 MiB write, depth 8", Metric::Bandwidth)
    },
    Figure::new("read-1m-8", "1 MiB read, depth 8", Metric::Bandwidth),
    Figure {
        id: "cpu-write-4k-32",
        reference: Baseline,
        ..Figure::new("write-4k-32", "CPU per 4k write, depth 32", Metric::Cpu)
    },
    Figure {
        id: "cpu-read-4k-32",
        reference: Baseline,
        ..Figure::new("read-4k-32", "CPU per 4k read, depth 32", Metric::Cpu)
    },
    Figure::kept(
        "kept-write-4k-32",
        "write-4k-32",
        "4k writes, to the baseline",
    ),
    Figure::kept("kept-read-4k-32", "read-4k-32", "4k reads, to the baseline"),
    Figure::kept(
        "kept-mixed-4k-32",
        "mixed-4k-32",
        "70/30 mix, to the baseline",
    ),
    Figure::kept(
        "kept-write-1m-8",
        "write-1m-8",
        "1 MiB writes, to the baseline",
    ),
    Figure::kept(
        "kept-write-flush-4k-1",
        "write-flush-4k-1",
        "Commits, to the baseline",
    ),
    Figure {
        reference: Raw,
        ..Figure::new(
            "write-flush-4k-1",
            "4k write + flush, depth 1",
            Metric::Latency,
        )
    },
];

/// Whether a target compares this contender's result of the job.
pub fn needs(contender: Contender, job: &str) -> bool {
    FIGURES
        .iter()
        .filter(|figure| figure.target.is_some() && figure.job == job)
        .any(|figure| [figure.subject, figure.reference].contains(&contender))
}

/// A row for each figure that Ashlar was measured for.
pub fn rows(rounds: &BTreeMap<&str, Rounds>) -> Vec<Row> {
    FIGURES
        .iter()
        .filter_map(|figure| figure.row(rounds))
        .collect()
}

/// The medians of all contenders, and the targets that could not be judged.
pub fn table(medians: &BTreeMap<&str, Medians>) -> String {
    let find = |contender: Contender, job: &str| medians.get(contender.name())?.get(job).copied();
    let names = Contender::ALL.map(|contender| format!("{:>11}", contender.name()));
    let mut text = format!("{:<28}{:>7}{}\n", "median", "unit", names.concat());
    let is_against_baseline =
        |figure: &&Figure| figure.reference == Baseline && figure.target.is_some();
    for figure in FIGURES
        .iter()
        .filter(|figure| figure.subject == Ashlar && !is_against_baseline(figure))
    {
        let cells = Contender::ALL.map(|contender| {
            let value = find(contender, figure.job).map(|m| number(figure.metric.of(&m)));
            format!("{:>11}", value.as_deref().unwrap_or("-"))
        });
        text += &format!(
            "{:<28}{:>7}{}\n",
            figure.title,
            figure.metric.unit(),
            cells.concat()
        );
    }
    for figure in FIGURES.iter().filter(is_against_baseline) {
        if find(Ashlar, figure.job).is_some() && find(Baseline, figure.job).is_none() {
            text += &format!("NOT JUDGED without --baseline: {}\n", figure.title);
        }
    }
    text
}

#[derive(Clone, Copy)]
enum Metric {
    Latency,
    Iops,
    Bandwidth,
    Cpu,
}

impl Metric {
    fn of(self, measurement: &Measurement) -> f64 {
        match self {
            Self::Latency => measurement.latency_us,
            Self::Iops => measurement.iops,
            Self::Bandwidth => measurement.mib_per_second,
            Self::Cpu => measurement.cpu_us_per_op,
        }
    }

    fn unit(self) -> &'static str {
        match self {
            Self::Latency => "µs",
            Self::Iops => "IOPS",
            Self::Bandwidth => "MiB/s",
            Self::Cpu => "CPU µs",
        }
    }
}

impl Figure {
    const fn new(job: &'static str, title: &'static str, metric: Metric) -> Self {
        Self {
            id: job,
            title,
            job,
            metric,
            subject: Ashlar,
            reference: Qemu,
            target: None,
        }
    }

    /// A volume that is alone must keep the speed of the baseline.
    const fn kept(id: &'static str, job: &'static str, title: &'static str) -> Self {
        Self {
            id,
            ..Self::new(job, title, Metric::Iops).target(0.95, Baseline)
        }
    }

    const fn target(self, ratio: f64, reference: Contender) -> Self {
        Self {
            reference,
            target: Some(ratio),
            ..self
        }
    }

    fn row(&self, rounds: &BTreeMap<&str, Rounds>) -> Option<Row> {
        let values = |contender: Contender| -> Option<Vec<f64>> {
            let rounds = rounds.get(contender.name())?.get(self.job)?;
            Some(rounds.iter().map(|round| self.metric.of(round)).collect())
        };
        let subject = values(self.subject)?;
        let ratio = values(self.reference)
            .map(|reference| paired::ratio(reference.iter().zip(&subject).map(|(a, b)| [*a, *b])));
        let name = self.reference.name();
        let (bar, passes) = match (ratio.zip(self.target), self.metric) {
            (None, _) => (String::new(), true),
            (Some((ratio, target)), Metric::Latency | Metric::Cpu) => {
                (format!("≤ {target} × {name}"), ratio <= target)
            }
            (Some((ratio, target)), Metric::Iops | Metric::Bandwidth) => {
                (format!("≥ {target} × {name}"), ratio >= target)
            }
        };
        Some(Row {
            id: self.id,
            title: self.title.into(),
            unit: self.metric.unit(),
            raw: values(Raw).map(paired::median),
            qemu_nbd: values(Qemu).map(paired::median),
            ashlar: paired::median(subject),
            ratio,
            bar,
            passes,
        })
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::harness::matrix::JOBS;

    /// The rows if each contender has these values, one per round, for every job and metric.
    fn rows_of(values: &[(Contender, &[f64])]) -> Vec<Row> {
        let measurement = |&value: &f64| Measurement {
            iops: value,
            mib_per_second: value,
            latency_us: value,
            p99_us: value,
            cpu_us_per_op: value,
        };
        let rounds = values.iter().map(|(contender, values)| {
            let jobs = JOBS.map(|job| (job.id, values.iter().map(measurement).collect()));
            (contender.name(), Rounds::from(jobs))
        });
        rows(&rounds.collect())
    }

    #[test]
    fn each_target_has_its_own_reference() {
        let rows = rows_of(&[
            (Qemu, &[70.0]),
            (Thrice, &[175.0]),
            (Baseline, &[200.0]),
            (Ashlar, &[140.0]),
            (AshlarTcp, &[91.0]),
        ]);
        let judged = rows.iter().filter(|row| row.has_target());
        let judged: Vec<_> = judged
            .map(|row| (row.id, row.ratio.unwrap(), row.passes))
            .collect();
        let expected = [
            ("tcp-read-4k-1", 1.3, false),
            ("write-4k-32", 2.0, true),
            ("kept-write-4k-32", 0.7, false),
            ("kept-read-4k-32", 0.7, false),
            ("kept-mixed-4k-32", 0.7, false),
            ("kept-write-1m-8", 0.7, false),
            ("kept-write-flush-4k-1", 0.7, false),
        ];
        assert_eq!(judged, expected);
    }

    #[test]
    fn a_ratio_pairs_values_of_the_same_round() {
        let rows = rows_of(&[
            (Qemu, &[200.0, 100.0, 300.0]),
            (Ashlar, &[180.0, 90.0, 90.0]),
        ]);
        let row = rows.iter().find(|row| row.id == "read-4k-32").unwrap();
        assert_eq!((row.qemu_nbd, row.ashlar), (Some(200.0), 90.0));
        assert_eq!(row.ratio, Some(0.9));
    }

    #[test]
    fn a_target_without_its_reference_gets_no_verdict() {
        let text = crate::report::table(&rows_of(&[(Ashlar, &[1.0])]));
        assert!(text.contains("CPU per 4k write"), "{text}");
        assert!(!text.contains("pass") && !text.contains("MISSED"), "{text}");
    }
}

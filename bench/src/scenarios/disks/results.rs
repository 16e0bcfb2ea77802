//! The figures of `disks`, as rows with targets and as tables.

use std::collections::BTreeMap;

use clap::ValueEnum as _;
use serde::Serialize;

use super::jobs::{Goal, JOBS, Job, Sample};
use crate::host::profile::Profile;
use crate::report::{Row, figure_row, floor_row, limit_row, number, paired};

const SYSTEMS: [&str; 4] = ["bare", "ashlar", "baseline", "ceph"];

#[derive(Serialize)]
struct Figure {
    profile: Profile,
    job: &'static str,
    system: &'static str,
    #[serde(flatten)]
    sample: Sample,
}

/// Everything that was measured.
#[derive(Default, Serialize)]
pub struct Results {
    /// In the order of the rounds.
    figures: Vec<Figure>,
    /// Per commit, by job and system.
    round_trips: BTreeMap<&'static str, BTreeMap<&'static str, f64>>,
}

/// The rounds of one job on one profile, for each of [`SYSTEMS`].
struct Line {
    profile: Profile,
    job: &'static Job,
    rounds: [Vec<Sample>; 4],
}

impl Results {
    /// Records and prints a run.
    pub fn add(&mut self, profile: Profile, job: &Job, system: &'static str, sample: Sample) {
        println!(
            "{system:<9} {:<13} {:<17} {:>7} {:<8} {:>5} device requests each",
            profile.name(),
            job.id,
            number(sample.rate),
            job.unit(),
            number(sample.device_requests)
        );
        self.figures.push(Figure {
            profile,
            job: job.id,
            system,
            sample,
        });
    }

    /// Records the round trips of a job's commit.
    pub fn add_round_trips(&mut self, job: &Job, system: &'static str, count: f64) {
        let systems = self.round_trips.entry(job.id).or_default();
        systems.insert(system, count);
    }

    /// Ashlar, relative to the bare disk.
    pub fn rates(&self) -> Vec<Row> {
        self.lines().map(|line| line.rate_row()).collect()
    }

    /// The targets that do not refer to the bare disk.
    pub fn other_targets(&self) -> Vec<Row> {
        self.lines().flat_map(|line| line.other_rows()).collect()
    }

    /// All systems, in Markdown.
    pub fn tables(&self) -> String {
        let mut text = format!(
            "| Disk | Job | {} | Relative to the baseline (range) | Device requests: ashlar, baseline |\n{}|\n",
            SYSTEMS.join(" | "),
            "|---".repeat(8)
        );
        text.extend(self.lines().map(|line| line.markdown()));
        if !self.round_trips.is_empty() {
            text += "\n| Round trips per commit | ashlar | baseline |\n|---|---|---|\n";
        }
        for (job, systems) in &self.round_trips {
            let [ashlar, baseline] = ["ashlar", "baseline"]
                .map(|system| systems.get(system).copied().map(number).unwrap_or_default());
            text += &format!("| {job} | {ashlar} | {baseline} |\n");
        }
        text
    }

    fn lines(&self) -> impl Iterator<Item = Line> {
        let profiles = Profile::value_variants().iter();
        let all = profiles.flat_map(|profile| JOBS.iter().map(move |job| (*profile, job)));
        let lines = all.map(|(profile, job)| Line {
            profile,
            job,
            rounds: SYSTEMS.map(|system| {
                (self.figures.iter())
                    .filter(|f| (f.profile, f.job, f.system) == (profile, job.id, system))
                    .map(|f| f.sample)
                    .collect()
            }),
        });
        lines.filter(|line| !line.rounds[0].is_empty())
    }
}

impl Line {
    fn title(&self) -> String {
        format!("{}: {}", self.profile.name(), self.job.title)
    }

    fn goals(&self) -> &'static [Goal] {
        match self.profile {
            Profile::Cloud => self.job.goals,
            _ => &[],
        }
    }

    /// Ashlar's rate relative to the baseline's, in each round.
    fn ratios(&self) -> Vec<f64> {
        let [_, ashlar, baseline, _] = &self.rounds;
        let rounds = ashlar.iter().zip(baseline);
        rounds.map(|(new, old)| new.rate / old.rate).collect()
    }

    fn rate_row(&self) -> Row {
        let [bare, ashlar, ..] = &self.rounds;
        let ratio = rate(ashlar) / rate(bare);
        let least = self.goals().iter().find_map(|goal| match goal {
            Goal::OfBare(least) => Some(*least),
            _ => None,
        });
        Row {
            raw: Some(rate(bare)),
            ratio: Some(ratio),
            bar: least.map(|least| format!("≥ {least}")).unwrap_or_default(),
            passes: !is_degraded(ashlar) && least.is_none_or(|least| ratio >= least),
            ..figure_row(self.job.id, self.title(), self.job.unit(), rate(ashlar))
        }
    }

    fn other_rows(&self) -> Vec<Row> {
        let (id, [_, ashlar, baseline, _]) = (self.job.id, &self.rounds);
        let rows = self.goals().iter().filter_map(|goal| match *goal {
            Goal::OfBare(_) => None,
            Goal::OfBaseline(_) if baseline.is_empty() => None,
            Goal::OfBaseline(least) => {
                let ratio = paired::median(self.ratios());
                Some(floor_row(id, self.title(), "of base", ratio, least))
            }
            Goal::DeviceRequests(most) => {
                let count = device_requests(ashlar);
                Some(limit_row(id, self.title(), "requests", count, most))
            }
        });
        rows.collect()
    }

    fn markdown(&self) -> String {
        let rates = self.rounds.each_ref().map(|rounds| match rounds[..] {
            [] => String::new(),
            _ if is_degraded(rounds) => number(rate(rounds)) + ", degraded",
            _ => number(rate(rounds)),
        });
        let mut ratios = self.ratios();
        ratios.sort_by(f64::total_cmp);
        let median = paired::median(ratios.iter().copied());
        let ratio = (ratios.first().zip(ratios.last()))
            .map(|(least, most)| format!("{median:.2} ({least:.2} to {most:.2})"));
        let releases = self.rounds[1..3].iter().filter(|rounds| !rounds.is_empty());
        let requests = Vec::from_iter(releases.map(|rounds| number(device_requests(rounds))));
        format!(
            "| {} | {}, {} | {} | {} | {} |\n",
            self.profile.name(),
            self.job.title,
            self.job.unit(),
            rates.join(" | "),
            ratio.unwrap_or_default(),
            requests.join(", ")
        )
    }
}

fn rate(rounds: &[Sample]) -> f64 {
    paired::median(rounds.iter().map(|sample| sample.rate))
}

fn device_requests(rounds: &[Sample]) -> f64 {
    paired::median(rounds.iter().map(|sample| sample.device_requests))
}

fn is_degraded(rounds: &[Sample]) -> bool {
    rounds.iter().any(|sample| sample.degraded)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn eight_databases_are_judged_by_the_median_of_the_rounds_ratios() {
        let job = JOBS.iter().find(|job| job.databases() == 8).unwrap();
        let mut results = Results::default();
        // The ratio of the medians would be 0.5.
        for (system, rates) in [
            ("bare", &[200.0][..]),
            ("ashlar", &[96.0, 48.0, 50.0]),
            ("baseline", &[100.0, 50.0, 100.0]),
        ] {
            for &rate in rates {
                let sample = Sample {
                    rate,
                    device_requests: 1.0,
                    degraded: false,
                };
                results.add(Profile::Cloud, job, system, sample);
            }
        }
        let rows = results.other_targets();
        assert_eq!((rows[0].ashlar, rows[0].passes), (0.96, true));
        assert!(results.tables().contains("| 0.96 (0.50 to 0.96) |"));
    }
}

//! The figures of `disks`, as rows with targets and as a table.

use std::collections::BTreeMap;

use clap::ValueEnum as _;
use serde::Serialize;

use super::{JOBS, Job};
use crate::host::profile::Profile;
use crate::report::{Row, figure_row, number};

const SYSTEMS: [&str; 4] = ["bare", "ashlar", "baseline", "ceph"];

#[derive(Serialize)]
struct Figure {
    profile: Profile,
    job: &'static str,
    system: &'static str,
    value: f64,
    /// A replica was out of sync at the end.
    degraded: bool,
}

/// Everything that was measured.
#[derive(Default, Serialize)]
pub struct Results {
    figures: Vec<Figure>,
    /// Of an ext4 journal commit, by system.
    pub round_trips: BTreeMap<&'static str, u32>,
}

impl Results {
    pub(super) fn add(
        &mut self,
        profile: Profile,
        job: &Job,
        system: &'static str,
        value: f64,
        degraded: bool,
    ) {
        println!(
            "{system:<9} {:<13} {:<17} {:>7} {}",
            profile.name(),
            job.id,
            number(value),
            job.unit
        );
        self.figures.push(Figure {
            profile,
            job: job.id,
            system,
            value,
            degraded,
        });
    }

    /// Each job that ran, with the figures of [`SYSTEMS`].
    fn lines(&self) -> impl Iterator<Item = (Profile, &'static Job, [Option<&Figure>; 4])> {
        let all = Profile::value_variants()
            .iter()
            .flat_map(|p| JOBS.iter().map(move |job| (*p, job)));
        let lines = all.map(|(profile, job)| {
            let find = |system| {
                (self.figures.iter())
                    .find(|f| (f.profile, f.job, f.system) == (profile, job.id, system))
            };
            (profile, job, SYSTEMS.map(find))
        });
        lines.filter(|(.., figures)| figures[0].is_some())
    }

    /// Ashlar, relative to the bare disk.
    pub fn rows(&self) -> Vec<Row> {
        let rows = self
            .lines()
            .filter_map(|(profile, job, [bare, ashlar, ..])| {
                let (bare, ashlar) = (bare?.value, ashlar?);
                let (ratio, target) = (
                    ashlar.value / bare,
                    job.target.filter(|_| profile == Profile::Cloud),
                );
                Some(Row {
                    raw: Some(bare),
                    ratio: Some(ratio),
                    bar: target.map(|least| format!("≥ {least}")).unwrap_or_default(),
                    passes: !ashlar.degraded && target.is_none_or(|least| ratio >= least),
                    ..figure_row(
                        job.id,
                        format!("{}: {}", profile.name(), job.title),
                        job.unit,
                        ashlar.value,
                    )
                })
            });
        rows.collect()
    }

    /// All systems, in Markdown.
    pub fn table(&self) -> String {
        let mut text = format!(
            "| Disk | Job | {} |\n|---|---|---|---|---|---|\n",
            SYSTEMS.join(" | ")
        );
        for (profile, job, figures) in self.lines() {
            let cell = |f: &Figure| number(f.value) + if f.degraded { ", degraded" } else { "" };
            let cells = figures.map(|figure| figure.map(cell).unwrap_or_default());
            text += &format!(
                "| {} | {}, {} | {} |\n",
                profile.name(),
                job.title,
                job.unit,
                cells.join(" | ")
            );
        }
        for (system, count) in &self.round_trips {
            text += &format!("\nAn ext4 journal commit takes {count} round trips on {system}.");
        }
        text
    }
}

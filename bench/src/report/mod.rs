//! Options and reporting common to all benchmarks. Each result row has a target and a verdict.

pub mod chart;
pub mod paired;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::Result;
use ashlar_bench::machine::{self, Demand};
use clap::Args;
use serde::Serialize;

use crate::harness::cluster;
use crate::harness::matrix::Measurement;
use crate::host::tmpfs;

/// Options common to all benchmarks.
#[derive(Args, Debug)]
pub struct Options {
    /// Directory for results and working files
    #[arg(long, default_value = "bench/out")]
    pub out: PathBuf,
    /// Run a short smoke test. Its results are not representative
    #[arg(long)]
    pub quick: bool,
    /// Exit with 1 if a target is missed
    #[arg(long)]
    pub strict: bool,
}

/// Medians by job id, for one target.
pub type Medians = BTreeMap<&'static str, Measurement>;

/// One row.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// Name for programs.
    pub id: &'static str,
    /// Name for people.
    pub title: Cow<'static, str>,
    /// Unit of the three values.
    pub unit: &'static str,
    /// The raw file.
    pub raw: Option<f64>,
    /// qemu-nbd with one raw copy.
    pub qemu_nbd: Option<f64>,
    /// Ashlar with three copies.
    pub ashlar: f64,
    /// Ashlar's value by the one that it is held against: the median of the rounds' ratios, not the ratio of the medians above.
    pub ratio: Option<f64>,
    /// What must hold, in words; empty without a target.
    pub bar: String,
    /// Whether it does.
    pub passes: bool,
}

impl Row {
    /// Whether the row has a verdict. Other rows only inform.
    pub fn has_target(&self) -> bool {
        !self.bar.is_empty()
    }
}

/// The directory for working files below the one for results, without the data that an earlier run left.
pub fn work_directory(options: &Options) -> Result<PathBuf> {
    let work = options.out.join("work");
    std::fs::create_dir_all(&work)?;
    let work = work.canonicalize()?;
    clear(&work, true)?;
    if let Some(memory) = tmpfs::leftover(&work) {
        cluster::delete(&memory, true)?;
        std::fs::remove_dir_all(memory)?;
    }
    Ok(work)
}

/// Deletes what was measured, when everything is over; with `all` also clusters that were left to be looked at.
pub fn clear(work: &Path, all: bool) -> Result<()> {
    cluster::delete(work, all)?;
    for entry in std::fs::read_dir(work)? {
        let path = entry?.path();
        if path.extension().is_some_and(|ending| ending == "img") {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// When the measuring began.
static AT_BEGIN: LazyLock<Demand> = LazyLock::new(Demand::now);

/// The same as [`work_directory`], after the first line of a report: on which machine.
pub fn begin(options: &Options) -> Result<PathBuf> {
    let work = work_directory(options)?;
    LazyLock::force(&AT_BEGIN);
    println!(
        "{}, load {:.1}\n",
        machine::description(),
        machine::load_average()
    );
    Ok(work)
}

/// The end of a report of one kind of measurement: its rows and its text for people, and all of it as JSON in the file `name`. True unless
/// rows must not fall short and one does.
pub fn conclude(
    options: &Options,
    name: &str,
    report: &impl Serialize,
    rows: &[Row],
    text: &str,
) -> Result<bool> {
    let json = options.out.join(name);
    std::fs::write(&json, serde_json::to_string_pretty(report)?)?;
    println!("\n{}\n{text}", table(rows));
    let percent = 100.0 * Demand::now().stolen_share_since(*AT_BEGIN);
    if percent > 0.0 {
        println!(
            "CPU steal was {percent:.0} % of non-idle time. Timings are inflated by that much on average, some by far more."
        );
    }
    println!("Results: {}", json.display());
    clear(&options.out.join("work"), false)?;
    Ok(!options.strict || rows.iter().all(|r| r.passes))
}

/// A row that is held against a number.
pub fn limit_row(
    id: &'static str,
    title: impl Into<Cow<'static, str>>,
    unit: &'static str,
    value: f64,
    below: f64,
) -> Row {
    Row {
        id,
        title: title.into(),
        unit,
        raw: None,
        qemu_nbd: None,
        ashlar: value,
        ratio: None,
        bar: format!("< {}", number(below)),
        passes: value < below,
    }
}

/// A row without a target.
pub(crate) fn figure_row(
    id: &'static str,
    title: impl Into<Cow<'static, str>>,
    unit: &'static str,
    value: f64,
) -> Row {
    Row {
        bar: String::new(),
        ..limit_row(id, title, unit, value, f64::INFINITY)
    }
}

/// A row whose value must not be lower than this.
pub fn floor_row(
    id: &'static str,
    title: impl Into<Cow<'static, str>>,
    unit: &'static str,
    value: f64,
    least: f64,
) -> Row {
    Row {
        bar: format!("≥ {}", number(least)),
        passes: value >= least,
        ..limit_row(id, title, unit, value, least)
    }
}

/// A number with about three digits.
pub fn number(value: f64) -> String {
    match value.abs() {
        v if v >= 10_000.0 => format!("{:.1}k", value / 1000.0),
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// The table, for people.
pub fn table(rows: &[Row]) -> String {
    let dash = |v: Option<f64>| v.map_or_else(|| "-".to_owned(), number);
    let mut text = format!(
        "{:<52} {:>8} {:>9} {:>9} {:>9} {:>7}  {:<26} {}\n",
        "benchmark", "unit", "raw", "qemu-nbd", "ashlar", "ratio", "target", "verdict"
    );
    for row in rows {
        text += &format!(
            "{:<52} {:>8} {:>9} {:>9} {:>9} {:>7}  {:<26} {}\n",
            row.title,
            row.unit,
            dash(row.raw),
            dash(row.qemu_nbd),
            number(row.ashlar),
            row.ratio
                .map_or_else(|| "-".to_owned(), |r| format!("{r:.2}")),
            row.bar,
            match (row.has_target(), row.passes) {
                (false, _) => "-",
                (true, true) => "pass",
                (true, false) => "MISSED",
            }
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_that_falls_short_says_so() {
        let rows = [
            limit_row("a", "A", "s", 0.6, 0.5),
            limit_row("b", "B", "s", 0.4, 0.5),
        ];
        let text = table(&rows);
        assert_eq!(text.matches("MISSED").count(), 1);
        assert_eq!(text.matches("pass").count(), 1);
    }
}

//! The volume and disk tables of `top`.
//!
//! Invariant: no value is truncated. A long name gets lines of its own, as in `df`. All columns fit
//! in 80 characters; a narrower terminal loses whole columns from the right.

use ashlar_platform::terminal::escape;
use metadata_raft::dashboard::view::Rates;
use ratatui::layout::Rect;
use ratatui::style::Stylize as _;
use ratatui::text::{Line, Span};
use ratatui::widgets::{Cell, Row, Table};

use super::sample::Sample;
use crate::error::Result;
use crate::output::{self, Column, Output};
use crate::size;

const COLUMNS: usize = 9;
/// The name and the state are left-aligned. The remaining columns are numbers.
const TEXT_COLUMNS: usize = 2;

/// Formatted cells under their headings.
pub struct Grid {
    headings: [&'static str; COLUMNS],
    rows: Vec<[String; COLUMNS]>,
}

impl Grid {
    /// One row per volume.
    pub fn volumes(sample: &Sample) -> Self {
        let rows = sample.volumes.iter().map(|volume| {
            let activity = &volume.activity;
            let [reads, writes, read, written] = rates(activity);
            [
                escape(&volume.name),
                format!("{:?}", volume.health).to_lowercase(),
                reads,
                writes,
                read,
                written,
                format!("{:.1}", activity.read_p99_ms.max(activity.write_p99_ms)),
                activity.in_flight.to_string(),
                size::format(volume.used_bytes),
            ]
        });
        Self {
            headings: [
                "VOLUME", "HEALTH", "R-IOPS", "W-IOPS", "READ/S", "WRITE/S", "P99-MS", "QUEUE",
                "USED",
            ],
            rows: rows.collect(),
        }
    }

    /// One row per disk.
    pub fn disks(sample: &Sample) -> Self {
        let rows = sample.disks.iter().map(|row| {
            let disk = &row.disk;
            let [reads, writes, read, written] = rates(&disk.activity);
            [
                escape(&format!("{}:{}", row.node, disk.path)),
                escape(output::liveness(&disk.state)),
                reads,
                writes,
                read,
                written,
                disk.replicas.to_string(),
                size::format(disk.used_bytes),
                size::format(disk.capacity_bytes),
            ]
        });
        Self {
            headings: [
                "DISK", "STATE", "R-IOPS", "W-IOPS", "READ/S", "WRITE/S", "REPL", "USED",
                "CAPACITY",
            ],
            rows: rows.collect(),
        }
    }

    /// Prints every row at full width.
    pub fn print(&self, output: Output) -> Result<()> {
        let header: [_; COLUMNS] = std::array::from_fn(|column| match column {
            ..TEXT_COLUMNS => Column::Left(self.headings[column]),
            _ => Column::Right(self.headings[column]),
        });
        let rows = self
            .rows
            .iter()
            .map(|row| row.iter().map(output::cell).collect());
        output.table(&header, rows.collect())
    }

    /// Lays out the rows that fit completely in `area`.
    pub fn widget(&self, area: Rect) -> Table<'_> {
        let (widths, spacing) = self.layout(area.width.into());
        let mut rows = Vec::new();
        for values in &self.rows {
            let mut values = values.each_ref().map(String::as_str);
            let mut lines = Vec::new();
            if width(values[0]) > widths[0] {
                for part in wrap(std::mem::take(&mut values[0]), area.width.into()) {
                    lines.push(Row::new([Cell::new(part).column_span(widths.len() as u16)]));
                }
            }
            lines.push(row(&values[..widths.len()]));
            if 1 + rows.len() + lines.len() > area.height.into() {
                break;
            }
            let healthy = matches!(values[1], "ok" | "online");
            rows.extend(
                lines
                    .into_iter()
                    .map(|line| if healthy { line } else { line.red() }),
            );
        }
        Table::new(rows, widths.iter().map(|width| *width as u16))
            .header(row(&self.headings[..widths.len()]).reversed())
            .column_spacing(spacing as u16)
    }

    /// The widths of the visible columns, and their spacing. Names get all the spare width.
    fn layout(&self, available: usize) -> (Vec<usize>, usize) {
        let mut widths = self.headings.map(width).to_vec();
        for row in &self.rows {
            for (widest, value) in widths.iter_mut().zip(row).skip(1) {
                *widest = width(value).max(*widest);
            }
        }
        let total = |widths: &[usize], spacing: usize| {
            widths.iter().sum::<usize>() + spacing * (widths.len() - 1)
        };
        let spacing = if total(&widths, 2) <= available { 2 } else { 1 };
        while widths.len() > 1 && total(&widths, spacing) > available {
            widths.pop();
        }
        widths[0] = widths[0] + available - total(&widths, spacing);
        (widths, spacing)
    }
}

/// Read IOPS, write IOPS, bytes read and bytes written per second.
pub fn rates(rates: &Rates) -> [String; 4] {
    [
        format!("{:.0}", rates.read_iops),
        format!("{:.0}", rates.write_iops),
        size::format(rates.read_bytes_per_second as u64),
        size::format(rates.write_bytes_per_second as u64),
    ]
}

fn row<'a>(values: &[&'a str]) -> Row<'a> {
    Row::new(
        values
            .iter()
            .enumerate()
            .map(|(column, value)| match column {
                ..TEXT_COLUMNS => Line::raw(*value),
                _ => Line::raw(*value).right_aligned(),
            }),
    )
}

fn width(text: &str) -> usize {
    Span::raw(text).width()
}

fn wrap(text: &str, available: usize) -> Vec<&str> {
    let (mut lines, mut start) = (Vec::new(), 0);
    for (at, c) in text.char_indices() {
        if width(&text[start..at + c.len_utf8()]) > available {
            lines.push(&text[start..at]);
            start = at;
        }
    }
    lines.push(&text[start..]);
    lines
}

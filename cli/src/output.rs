//! Results on standard output, as tables, JSON or YAML.
//!
//! Invariant: human-readable output contains no terminal control sequences except colours. Paths,
//! labels and messages come from nodes and repositories, which may be compromised.

use std::io::Write as _;

use ashlar_platform::terminal::{self, escape, escape_lines};
use comfy_table::{Cell, CellAlignment, Color, ContentArrangement, Table, presets};
use serde::Serialize;

use crate::error::{Context as _, Result};

/// The output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Format {
    /// Print human-readable tables and messages
    Table,
    /// Print JSON for scripts; later releases only add fields
    Json,
    /// Print the same fields as YAML
    Yaml,
}

/// Writes results in the chosen form.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    format: Format,
}

impl Output {
    /// An output of a form.
    pub fn new(format: Format) -> Self {
        Self { format }
    }

    /// Whether programs read it.
    pub fn is_structured(self) -> bool {
        self.format != Format::Table
    }

    /// A list: one row per item, or a JSON array.
    pub fn list<T: Serialize>(
        self,
        items: &[T],
        header: &[Column],
        row: impl Fn(&T) -> Vec<Cell>,
    ) -> Result<()> {
        if self.is_structured() {
            return self.structured(&items);
        }
        let mut table = new_table(header);
        for item in items {
            table.add_row(row(item));
        }
        print(&table.trim_fmt())
    }

    /// One object: `name: value` lines, or a JSON object.
    pub fn object<T: Serialize>(self, item: &T, fields: &[(&str, String)]) -> Result<()> {
        if self.is_structured() {
            return self.structured(item);
        }
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        for (name, value) in fields {
            table.add_row(vec![
                Cell::new(format!("{name}:")),
                Cell::new(escape_lines(value)),
            ]);
        }
        print(&table.trim_fmt())
    }

    /// A sentence for people; programs get the object.
    pub fn done<T: Serialize>(self, item: &T, sentence: &str) -> Result<()> {
        if self.is_structured() {
            self.structured(item)
        } else {
            show(sentence)
        }
    }

    /// A further table or line for people only.
    pub fn text(self, text: &str) -> Result<()> {
        if self.is_structured() {
            Ok(())
        } else {
            show(text)
        }
    }

    /// A further table for people only.
    pub fn table(self, header: &[Column], rows: Vec<Vec<Cell>>) -> Result<()> {
        if self.is_structured() {
            return Ok(());
        }
        let mut table = new_table(header);
        table.add_rows(rows);
        print(&table.trim_fmt())
    }

    /// A list that is written while it is found out; `header` and the lines of the rows are for people.
    /// YAML output uses the flow style, which is JSON.
    pub fn rows(self, header: &str) -> Result<Rows> {
        let mut rows = Rows {
            json: self.is_structured(),
            first: true,
            out: std::io::BufWriter::new(std::io::stdout().lock()),
        };
        rows.write(if rows.json { "[" } else { header })?;
        Ok(rows)
    }

    /// One item of an endless stream: a line of text or JSON, or a YAML document. Returns false once
    /// the reader has exited.
    pub fn line<T: Serialize>(self, item: &T, text: &str) -> Result<bool> {
        let json = serde_json::to_value(item).context(|| "write JSON".to_owned())?;
        let text = match self.format {
            Format::Table => format!("{}\n", escape(text)),
            Format::Json => format!("{json}\n"),
            Format::Yaml => format!("---\n{}", yaml(&json)?),
        };
        match std::io::stdout().lock().write_all(text.as_bytes()) {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
            written => written
                .map(|()| true)
                .context(|| "write to standard output".to_owned()),
        }
    }

    fn structured<T: Serialize>(self, value: &T) -> Result<()> {
        let doing = || "write JSON".to_owned();
        match self.format {
            Format::Yaml => write(yaml(&serde_json::to_value(value).context(doing)?)?.as_bytes()),
            Format::Json | Format::Table => {
                print(&serde_json::to_string_pretty(value).context(doing)?)
            }
        }
    }
}

/// Renders YAML with every string quoted: Kubernetes parses YAML 1.1, in which a bare `no` or
/// `1_000` is not a string.
pub fn yaml(value: &serde_json::Value) -> Result<String> {
    let options = serde_saphyr::ser_options! { quote_all: true };
    serde_saphyr::to_string_with_options(value, options).context(|| "write YAML".to_owned())
}

/// See [`Output::rows`].
pub struct Rows {
    json: bool,
    first: bool,
    out: std::io::BufWriter<std::io::StdoutLock<'static>>,
}

impl Rows {
    /// The next row; false: the reader had enough.
    pub fn row<T: Serialize>(&mut self, item: &T, line: &str) -> Result<bool> {
        if !self.json {
            return self.write(&format!("\n{line}"));
        }
        let text = serde_json::to_string(item).context(|| "write JSON".to_owned())?;
        let comma = if std::mem::take(&mut self.first) {
            ""
        } else {
            ","
        };
        self.write(&format!("{comma}\n  {text}"))
    }

    /// The end, with a sentence for people.
    pub fn end(mut self, sentence: &str) -> Result<()> {
        let last = if self.json {
            "\n]\n".to_owned()
        } else {
            format!("\n{sentence}\n")
        };
        if self.write(&last)? {
            end_of_output(self.out.flush())?;
        }
        Ok(())
    }

    fn write(&mut self, text: &str) -> Result<bool> {
        end_of_output(self.out.write_all(text.as_bytes()))
    }
}

/// False: a reader that has seen enough went away.
fn end_of_output(result: std::io::Result<()>) -> Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        Err(e) => Err(e).context(|| "write to standard output".to_owned()),
    }
}

/// A column's title and how its values are aligned.
#[derive(Clone, Copy, Debug)]
pub enum Column {
    /// Words.
    Left(&'static str),
    /// Numbers.
    Right(&'static str),
}

fn new_table(header: &[Column]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().map(|c| match c {
        Column::Left(t) | Column::Right(t) => Cell::new(t.to_uppercase()),
    }));
    for (index, column) in header.iter().enumerate() {
        if let (Column::Right(_), Some(c)) = (column, table.column_mut(index)) {
            c.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

fn show(text: &str) -> Result<()> {
    print(&escape_lines(text))
}

fn print(text: &str) -> Result<()> {
    write(format!("{text}\n").as_bytes())
}

/// Writes bytes to standard output unchanged.
pub fn write(bytes: &[u8]) -> Result<()> {
    terminal::write(bytes).context(|| "write to standard output".to_owned())
}

/// A table cell of one line.
pub fn cell(value: impl ToString) -> Cell {
    Cell::new(escape(&value.to_string()))
}

/// A cell that is green when all is well, red when not (colours only on a terminal).
pub fn health(value: impl ToString, well: bool) -> Cell {
    cell(value).fg(if well { Color::Green } else { Color::Red })
}

/// The table wording for a node or disk state. JSON keeps the released names.
pub fn liveness(state: &str) -> &str {
    match state {
        "alive" => "online",
        "silent" => "offline",
        other => other,
    }
}

/// Labels in the order of their names: `a=b,c=d`, or `-`.
pub fn labels(labels: &std::collections::BTreeMap<String, String>) -> String {
    if labels.is_empty() {
        return "-".to_owned();
    }
    let pairs: Vec<String> = labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
    escape(&pairs.join(","))
}

/// A time in UTC, as `2026-11-27 01:50:05 UTC`; `-` for none.
pub fn time(unix_ms: u64) -> String {
    i64::try_from(unix_ms)
        .ok()
        .filter(|ms| *ms > 0)
        .and_then(chrono::DateTime::from_timestamp_millis)
        .map_or_else(
            || "-".to_owned(),
            |time| time.format("%F %T UTC").to_string(),
        )
}

/// An id's 16 bytes as text; empty for none.
pub fn id_text(bytes: &[u8]) -> String {
    uuid::Uuid::from_slice(bytes)
        .ok()
        .filter(|u| !u.is_nil())
        .map(|u| u.hyphenated().to_string())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_dates_in_utc() {
        for (seconds, text) in [
            (1, "1970-01-01 00:00:01"),
            (951_782_399, "2000-02-28 23:59:59"),
            (951_782_400, "2000-02-29 00:00:00"),
            (1_700_000_000, "2023-11-14 22:13:20"),
            (4_107_542_399, "2100-02-28 23:59:59"),
            (4_107_542_400, "2100-03-01 00:00:00"),
        ] {
            assert_eq!(time(seconds * 1000), format!("{text} UTC"));
        }
        assert_eq!(time(0), "-");
        assert_eq!(time(u64::MAX), "-");
    }
}

//! The state of the live view: key handling and rendering, without I/O.

use ashlar_platform::terminal::escape;
use ratatui::Frame;
use ratatui::crossterm::event::{Event, KeyCode, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::Stylize as _;
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Wrap};

use super::sample::{Sample, Sort};
use super::table::{Grid, rates};
use crate::error::Result;

const SORT_KEYS: [(char, Sort); 5] = [
    ('i', Sort::Iops),
    ('b', Sort::Bytes),
    ('l', Sort::Latency),
    ('u', Sort::Used),
    ('n', Sort::Name),
];

/// The event loop's next step.
#[derive(PartialEq, Eq, Debug)]
pub enum Action {
    /// Draw the current sample again.
    Redraw,
    /// Fetch a new sample now.
    Refresh,
    /// Exit.
    Quit,
}

/// The latest sample or error, and the user's choice of table and order.
pub struct Screen {
    sample: Result<Sample>,
    sort: Sort,
    show_disks: bool,
}

impl Screen {
    /// Starts with the volume table.
    pub fn new(sample: Sample, sort: Sort) -> Self {
        Self {
            sample: Ok(sample),
            sort,
            show_disks: false,
        }
    }

    /// The order to request for the next sample.
    pub fn sort(&self) -> Sort {
        self.sort
    }

    /// Replaces the sample. An error hides the old figures, which would look current.
    pub fn update(&mut self, sample: Result<Sample>) {
        self.sample = sample;
    }

    /// Applies a terminal event.
    pub fn handle(&mut self, event: &Event) -> Action {
        let key = match event {
            Event::Key(key) => key,
            Event::Resize(..) => return Action::Refresh,
            _ => return Action::Redraw,
        };
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return Action::Quit,
            KeyCode::Char('c') if key.modifiers == KeyModifiers::CONTROL => return Action::Quit,
            KeyCode::Char('d') | KeyCode::Tab => self.show_disks = !self.show_disks,
            code => {
                if let Some((_, sort)) = SORT_KEYS.iter().find(|(key, _)| code.is_char(*key)) {
                    self.sort = *sort;
                    return Action::Refresh;
                }
            }
        }
        Action::Redraw
    }

    /// Draws the totals, the table and the key bindings.
    pub fn render(&self, frame: &mut Frame<'_>) {
        let [body, footer] =
            Layout::vertical([Constraint::Fill(1), Constraint::Length(1)]).areas(frame.area());
        frame.render_widget(self.key_bindings(), footer);
        let wrapped = |text: String| Paragraph::new(text).wrap(Wrap { trim: true });
        let sample = match &self.sample {
            Ok(sample) => sample,
            Err(error) => {
                let text = escape(&format!("{error} (retrying)"));
                return frame.render_widget(wrapped(text).red(), body);
            }
        };
        let hint = sample.cache_hint().unwrap_or_default();
        // Wrapping at words may take one more line.
        let hint_lines = match hint.len() as u16 {
            0 => 0,
            length => length.div_ceil(body.width.max(1)) + 1,
        };
        let [header, advice, table] = Layout::vertical([
            Constraint::Length(2),
            Constraint::Length(hint_lines),
            Constraint::Fill(1),
        ])
        .areas(body);
        frame.render_widget(wrapped(hint).yellow(), advice);
        let (grid, count) = match self.show_disks {
            true => (
                Grid::disks(sample),
                format!("Disks: {}", sample.disks.len()),
            ),
            false => (
                Grid::volumes(sample),
                format!("Volumes: {}", sample.volumes_total),
            ),
        };
        let [reads, writes, read, written] = rates(&sample.activity);
        let totals =
            format!("{count}   Read: {reads} IOPS, {read}/s   Write: {writes} IOPS, {written}/s");
        frame.render_widget(wrapped(totals).bold(), header);
        frame.render_widget(grid.widget(table), table);
    }

    fn key_bindings(&self) -> Line<'static> {
        let other = if self.show_disks { "volumes" } else { "disks" };
        let mut line = Line::raw(format!("q quit  Tab {other}  Sort: "));
        for (key, sort) in SORT_KEYS {
            line.push_span(match sort == self.sort {
                true => format!("[{key} {}]", sort.name()).bold(),
                false => format!(" {key} {} ", sort.name()).into(),
            });
        }
        line
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use metadata_raft::dashboard::view::{Disk, Health, Rates, Volume};
    use metadata_raft::unstable::CacheShortage;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::super::sample::DiskRow;
    use super::*;
    use crate::error::CliError;

    /// A screen on which every value is as wide as it realistically gets.
    fn busy(name: &str) -> Screen {
        let bytes: u64 = 2047 << 19;
        let activity = || Rates {
            read_iops: 1_234_567.0,
            write_iops: 7_654_321.0,
            read_bytes_per_second: bytes as f64,
            write_bytes_per_second: bytes as f64,
            write_p99_ms: 30_000.0,
            in_flight: 16_384,
            ..Rates::default()
        };
        let volume = Volume {
            name: name.to_owned(),
            health: Health::Degraded,
            used_bytes: bytes << 10,
            activity: activity(),
            ..Volume::default()
        };
        let disk = Disk {
            path: name.to_owned(),
            state: "silent".to_owned(),
            replicas: 10_000,
            used_bytes: bytes << 10,
            capacity_bytes: bytes << 20,
            activity: activity(),
            ..Disk::default()
        };
        let node = "node-1".to_owned();
        let sample = Sample {
            activity: activity(),
            volumes_total: 100,
            volumes: vec![volume; 100],
            disks: vec![DiskRow { node, disk }],
            cache_shortages: Vec::new(),
        };
        Screen::new(sample, Sort::Iops)
    }

    /// The screen's lines joined together, with runs of spaces collapsed.
    fn render(screen: &Screen, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        let frame = terminal.draw(|frame| screen.render(frame)).unwrap();
        let text: String = frame.buffer.content.iter().map(|c| c.symbol()).collect();
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn press(screen: &mut Screen, code: KeyCode) -> Action {
        screen.handle(&Event::Key(code.into()))
    }

    #[test]
    fn no_value_is_truncated_at_80_columns() {
        let io = "1234567 7654321 1023.5 MiB 1023.5 MiB";
        for name in [
            "v",
            "pvc-0198c0de-1111-2222-3333-444455556666",
            &"x".repeat(200),
        ] {
            let mut screen = busy(name);
            let text = render(&screen, 80, 24);
            let row = format!("{name} degraded {io} 30000.0 16384 1023.5 GiB");
            assert!(text.contains(&row) && text.ends_with("n name"), "{text}");
            press(&mut screen, KeyCode::Tab);
            let text = render(&screen, 80, 24);
            let row = format!("node-1:{name} offline {io} 10000 1023.5 GiB 1023.5 TiB");
            assert!(text.contains(&row), "{text}");
        }
    }

    #[test]
    fn the_cache_hint_is_shown_whole_above_the_table() {
        let shortage = CacheShortage {
            node: "node-1".to_owned(),
            path: "/dev/nvme1n1".to_owned(),
            miss_percent: 43,
            active_bytes: 200 << 30,
            cache_bytes: 128 << 20,
            needed_cache_bytes: 576 << 20,
            ..CacheShortage::default()
        };
        let mut screen = busy("data");
        screen.sample.as_mut().unwrap().cache_shortages = vec![shortage; 3];
        let hint = "Cache misses take 43% of the requests of node-1:/dev/nvme1n1. To cover its \
                    200 GiB in use, raise --cache-mib (chart: storage.cacheMiBPerDisk) from 128 to \
                    576. That also suffices for 2 other disks with misses. VOLUME";
        let text = render(&screen, 80, 24);
        assert!(text.contains(hint), "{text}");
        for size in 0..12 {
            render(&screen, size, size);
        }
    }

    #[test]
    fn a_narrow_terminal_drops_whole_columns() {
        let screen = busy("data");
        for size in 0..12 {
            render(&screen, size, size);
        }
        let text = render(&screen, 40, 5);
        assert!(
            text.contains("data degraded 1234567 7654321q quit"),
            "{text}"
        );
    }

    #[test]
    fn control_characters_do_not_reach_the_terminal() {
        let text = render(&busy("data\x1b[31m"), 80, 24);
        assert!(text.contains(r"data\u{1b}[31m") && !text.contains('\x1b'));
    }

    #[test]
    fn an_unreachable_cluster_is_reported_and_keys_still_work() {
        let mut screen = busy("data");
        screen.update(Err(CliError::unavailable("no quorum")));
        assert_eq!(press(&mut screen, KeyCode::Char('u')), Action::Refresh);
        let text = render(&screen, 80, 24);
        assert!(text.starts_with("no quorum (retrying) q quit"), "{text}");
        assert!(text.contains("[u used]"), "{text}");
        assert_eq!(press(&mut screen, KeyCode::Esc), Action::Quit);
    }
}

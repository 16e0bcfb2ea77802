//! `ashlar top`: I/O statistics of volumes and disks, live on a terminal or printed once.
//!
//! Invariant: keys, resizes and signals are handled even while the cluster does not respond.

mod sample;
mod screen;
mod table;
mod terminal;

use std::io::{self, IsTerminal as _};
use std::pin::pin;
use std::time::Duration;

use ashlar_platform::input::duration;

use self::sample::{Sample, Sort, VOLUMES_MAX};
use self::screen::{Action, Screen};
use self::table::Grid;
use self::terminal::Terminal;
use super::Context;
use crate::client::Metadata;
use crate::error::{Context as _, Result};

/// Arguments of `top`.
#[derive(clap::Args, Debug)]
pub struct TopArgs {
    /// Print one sample and exit. Implied for JSON, and if the output is not a terminal
    #[arg(long)]
    once: bool,
    /// Sort by this metric
    #[arg(long, value_enum, default_value_t = Sort::Iops)]
    sort: Sort,
    /// Show only volumes whose name, label, pool or node contains this text
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    filter: String,
    /// Print at most this many volumes with --once
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=VOLUMES_MAX))]
    limit: u64,
    /// Refresh at this interval, in seconds or with a unit such as 1m
    #[arg(long, value_name = "DURATION", default_value_t = 2, value_parser = duration::seconds_at_least::<1>)]
    interval: u64,
}

/// Runs `top`.
pub async fn run(args: &TopArgs, context: &mut Context) -> Result<()> {
    let Context { metadata, output } = context;
    let sample = Sample::fetch(metadata, args.sort, &args.filter, args.limit).await?;
    if output.is_structured() {
        return output.done(&sample, "");
    }
    if args.once || !io::stdout().is_terminal() {
        Grid::volumes(&sample).print(*output)?;
        output.text("")?;
        Grid::disks(&sample).print(*output)?;
        if let Some(hint) = sample.cache_hint() {
            output.text("")?;
            output.text(&hint)?;
        }
        return Ok(());
    }
    let result = live(args, metadata, Screen::new(sample, args.sort)).await;
    result.context(|| "use the terminal".to_owned())
}

async fn live(args: &TopArgs, metadata: &mut Metadata, mut screen: Screen) -> io::Result<()> {
    let mut terminal = Terminal::enter()?;
    // The first sample has only `--limit` volumes, which may not fill the screen.
    let mut delay = Duration::ZERO;
    loop {
        let (sort, rows) = (screen.sort(), terminal.height()?);
        let metadata = &mut *metadata;
        let mut refresh = pin!(async move {
            tokio::time::sleep(delay).await;
            Sample::fetch(metadata, sort, &args.filter, rows.into()).await
        });
        delay = loop {
            terminal.draw(|frame| screen.render(frame))?;
            tokio::select! {
                sample = &mut refresh => {
                    screen.update(sample);
                    break Duration::from_secs(args.interval);
                }
                event = terminal.event() => match screen.handle(&event?) {
                    Action::Quit => return Ok(()),
                    Action::Refresh => break Duration::ZERO,
                    Action::Redraw => {}
                },
            }
        };
    }
}

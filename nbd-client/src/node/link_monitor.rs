//! Logging and counting of the kernel's LINK_DEAD events. Reconnection does not depend on them.

use std::convert::Infallible;
use std::time::Duration;

use super::attachment::record::Kind;
use super::attachment::table::Attachments;
use super::device;
use super::device::netlink::{Nbd, NetlinkError};
use crate::metrics::DEAD_CONNECTIONS;

/// Between two attempts to watch for dead connections.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

/// Logs and counts the connections that the kernel gives up. The workers notice by themselves.
pub(super) fn watch_links(attachments: &Attachments) {
    let attachments = attachments.clone();
    // The module may be loaded only by the first attachment, and a burst of events overflows the
    // socket. Neither ends the watch.
    let watch = move || {
        let mut last_error = String::new();
        loop {
            let Err(error) = report_dead_links(&attachments);
            let error = error.to_string();
            if error != last_error {
                tracing::info!(error, "cannot watch for dead connections now; retrying");
                last_error = error;
            }
            std::thread::sleep(WATCH_PAUSE);
        }
    };
    let thread = std::thread::Builder::new().name("link-dead".into());
    if let Err(error) = thread.spawn(watch) {
        tracing::warn!(%error, "cannot start the thread that watches for dead connections");
    }
}

fn report_dead_links(attachments: &Attachments) -> Result<Infallible, NetlinkError> {
    let listener = Nbd::open()?;
    listener.listen()?;
    tracing::debug!("watching for dead connections");
    loop {
        let index = listener.next_dead()?;
        DEAD_CONNECTIONS.counter_of(&[]).increment(1);
        let all = attachments.list(None);
        let volume = all
            .iter()
            .find(|a| a.record.kind == Kind::Nbd && a.record.index == Some(index));
        if let Some(volume) = volume.map(|a| &a.record.volume) {
            let device = device::path(index);
            tracing::warn!(volume, device = %device.display(), "a connection is dead");
        }
    }
}

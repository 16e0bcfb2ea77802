//! The events that ask a command to stop, so that it can clean up first.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::error::{Context as _, Result};

/// Catches SIGINT, SIGTERM and SIGHUP from now on. The future completes at the first one. Under
/// `nohup`, SIGHUP stays ignored.
pub fn termination() -> Result<impl Future<Output = ()>> {
    let listen = |kind| signal(kind).context(|| "listen for signals".to_owned());
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let hangup = (!ignores_hangup()).then(|| listen(SignalKind::hangup()));
    let mut hangup = hangup.transpose()?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
        }
    })
}

fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is signal 1, and so the lowest bit.
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 != 0)
}

/// Completes at the end of standard input.
pub async fn end_of_input() {
    let (open, closed) = oneshot::channel::<()>();
    // A blocking task would keep the runtime from shutting down.
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        drop(open);
    });
    let _ = closed.await;
}

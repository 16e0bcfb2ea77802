//! The loop that runs a controller, and its record of successes and failures.
//!
//! Invariant: a controller that fails, hangs or never starts shows in the same metric. Once started, the
//! pod stays ready, because the other controllers still work.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ashlar_kube::objects::name_of;
use ashlar_kube::{ApiError, Object};
use ashlar_platform::observe::Scrape;
use futures::StreamExt as _;

use crate::metrics::{FAILURES, SUCCESS_AGE};

/// Pause before an unchanged error is logged again.
const LOG_PAUSE: Duration = Duration::from_secs(300);
/// Errors of one round that are named. The others are counted.
const NAMED_MAX: usize = 10;
/// Objects that [`Errors::note_each`] handles at once.
const AT_ONCE_MAX: usize = 16;

/// Each controller's last success, or its start.
fn successes() -> MutexGuard<'static, BTreeMap<&'static str, Instant>> {
    static SUCCESSES: Mutex<BTreeMap<&str, Instant>> = Mutex::new(BTreeMap::new());
    SUCCESSES.lock().unwrap_or_else(PoisonError::into_inner)
}

pub async fn report(scrape: Scrape) {
    for (controller, at) in successes().iter() {
        scrape.set(&SUCCESS_AGE, &[controller], at.elapsed().as_secs_f64());
    }
}

/// Runs a step that the controllers wait for. Until it ends, it shows as a controller that hangs.
pub async fn once<T>(name: &'static str, step: impl Future<Output = T>) -> T {
    successes().insert(name, Instant::now());
    let outcome = step.await;
    successes().remove(name);
    outcome
}

/// Runs rounds for ever. A controller waits for its caches within a round.
pub async fn repeat(
    controller: &'static str,
    pause: Duration,
    mut round: impl AsyncFnMut() -> anyhow::Result<()>,
) {
    let failures = FAILURES.counter_of(&[controller]);
    successes().insert(controller, Instant::now());
    let mut logged: Option<(String, Instant)> = None;
    loop {
        match Box::pin(round()).await {
            Ok(()) => {
                successes().insert(controller, Instant::now());
                if logged.take().is_some() {
                    tracing::info!(controller, "a controller has recovered");
                }
            }
            Err(error) if is_race(&error) => {}
            Err(error) => {
                failures.increment(1);
                let error = format!("{error:#}");
                if logged
                    .as_ref()
                    .is_none_or(|(last, at)| *last != error || at.elapsed() >= LOG_PAUSE)
                {
                    tracing::warn!(controller, error, "a controller failed; retrying");
                    logged = Some((error, Instant::now()));
                }
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Whether a cache was behind. The next round sees the current object.
fn is_race(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(ApiError::Conflict | ApiError::Exists)
    )
}

/// The outcome of a round that goes on after an error, so that one object cannot block the others.
#[derive(Default)]
pub struct Errors {
    named: Vec<String>,
    others: usize,
}

impl Errors {
    pub fn note<T>(&mut self, object: &str, outcome: anyhow::Result<T>) -> Option<T> {
        match outcome {
            Ok(value) => return Some(value),
            Err(error) if is_race(&error) => {}
            Err(_) if self.named.len() == NAMED_MAX => self.others += 1,
            Err(error) => self.named.push(format!("{object}: {error:#}")),
        }
        None
    }

    /// Runs a step for several objects at once, so that a slow one does not delay the others.
    pub async fn note_each<K: Object>(
        &mut self,
        objects: &[Arc<K>],
        step: impl AsyncFn(&K) -> anyhow::Result<()>,
    ) {
        let steps = objects.iter().map(|object| Box::pin(step(object)));
        let outcomes: Vec<_> = (futures::stream::iter(steps).buffered(AT_ONCE_MAX).collect()).await;
        for (object, outcome) in objects.iter().zip(outcomes) {
            self.note(name_of(&**object), outcome);
        }
    }

    pub fn finish(mut self) -> anyhow::Result<()> {
        if self.others > 0 {
            self.named.push(format!("and {} more", self.others));
        }
        anyhow::ensure!(self.named.is_empty(), self.named.join("; "));
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_round_reports_every_error_but_races() {
        let mut errors = Errors::default();
        errors.note::<()>("stale", Err(ApiError::Conflict.into()));
        for n in 0..NAMED_MAX + 2 {
            errors.note::<()>(&format!("v{n}"), Err(anyhow::anyhow!("denied")));
        }
        let text = errors.finish().unwrap_err().to_string();
        assert!(text.starts_with("v0: denied; v1: denied"), "{text}");
        assert!(text.ends_with("v9: denied; and 2 more"), "{text}");
    }
}

//! The last listing of the default repository, and when to list it again.
//!
//! Invariant: listings take at most a tenth of the time, and become rare while nothing is backed up.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use ashlar_proto::ids::SnapshotId;

use super::fetch::Search;
use super::point::Backup;
use crate::context::Context;
use crate::status::Condition;

/// The pause after a listing doubles between these. A backup that begins or ends resets it.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(1800);
/// While listings fail.
const FAILED_PAUSE_MAX: Duration = Duration::from_secs(300);
/// Longer than the leader waits for a worker (J6).
const PATIENCE: Duration = Duration::from_secs(600);

/// Backups by `NAMESPACE/NAME`.
pub type ByClaim = BTreeMap<String, Vec<Backup>>;

#[derive(Clone)]
pub struct Listing {
    /// `None` until a listing has succeeded.
    pub backups: Option<Rc<ByClaim>>,
    /// `None` until one has ended.
    pub condition: Option<Condition>,
}

pub struct Catalog {
    listing: RefCell<Listing>,
    pause: Cell<Duration>,
}

fn condition(holds: bool, reason: &'static str, message: &str) -> Option<Condition> {
    Some(Condition::new("BackupsListed", holds, reason, message))
}

impl Catalog {
    pub fn new(cx: &Context) -> Self {
        let has_none = cx.config.restore_arguments.is_none();
        let none = condition(
            true,
            "NoRepository",
            "the cluster has no default repository",
        );
        Self {
            listing: RefCell::new(Listing {
                backups: has_none.then(Rc::default),
                condition: none.filter(|_| has_none),
            }),
            pause: Cell::new(PAUSE_MIN),
        }
    }

    pub fn listing(&self) -> Listing {
        self.listing.borrow().clone()
    }

    pub fn expect_changes(&self) {
        self.pause.set(PAUSE_MIN);
    }

    /// A repository that cannot be read is a condition of each list, and no fault of the operator.
    pub async fn run(&self, cx: &Context) {
        while cx.config.restore_arguments.is_some() {
            let began = Instant::now();
            let limit = match self.refresh(cx).await {
                true => PAUSE_MAX,
                false => FAILED_PAUSE_MAX,
            };
            let ended = Instant::now();
            tokio::time::sleep(limit.min(began.elapsed() * 9)).await;
            while ended.elapsed() < self.pause.get().min(limit) {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            self.pause.set(limit.min(self.pause.get() * 2));
        }
    }

    async fn refresh(&self, cx: &Context) -> bool {
        let search = Search {
            cx,
            id: SnapshotId::generate(),
            patience: PATIENCE,
        };
        let history = search.history("").await;
        let mut listing = self.listing.borrow_mut();
        let history = match history {
            Ok(history) => history,
            Err(error) => {
                // The cause may differ each time, and is not for the users of a namespace.
                let message = "the backup repository cannot be read, or does not exist yet; an \
                               administrator sees the cause with `kubectl ashlar backup claims`";
                let failed = condition(false, "RepositoryUnavailable", message);
                if std::mem::replace(&mut listing.condition, failed.clone()) != failed {
                    tracing::warn!(error = format!("{error:#}"), "cannot list the backups");
                }
                return false;
            }
        };
        let mut by_claim = ByClaim::new();
        for backup in history.backups {
            let all = by_claim.entry(backup.claim.clone()).or_default();
            all.push(backup);
        }
        listing.backups = Some(Rc::new(by_claim));
        listing.condition = match history.is_incomplete {
            true => condition(
                false,
                "UnreadableBackup",
                "a backup of some claim is corrupt",
            ),
            false => condition(true, "Listed", ""),
        };
        true
    }
}

//! A local copy of Kubernetes objects, kept current by a watch.
//!
//! Invariants:
//! - A watch on a dead connection is replaced within 15 s: the API server may have run on the very
//!   node whose loss a controller waits to see.
//! - After an error the objects are listed again. So a controller whose role lacks the verb `watch`
//!   still works, by polling, and logs the refusal.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{self, Store};
use kube::runtime::watcher::{self, Event};
use kube::{Api, ResourceExt as _};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::client::{Object, Objects};

/// The API server ends a watch after this time. `kube` abandons a silent one 5 s later.
const WATCH_SECONDS: u32 = 10;
/// Pause after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(3);

/// Watched objects of one kind. Dropping the cache ends the watch.
pub struct Cache<K: Object> {
    store: Store<K>,
    task: JoinHandle<()>,
}

impl<K: Object> Cache<K> {
    /// Watches the objects that match a label selector, or all if it is empty.
    ///
    /// `trim` drops the fields that the controller does not read, to save memory. `changed` is
    /// notified after each change.
    pub fn watch(
        objects: Objects<K>,
        labels: &str,
        trim: fn(&mut K),
        changed: Option<Arc<Notify>>,
    ) -> Self {
        let (store, writer) = reflector::store();
        let mut config = watcher::Config::default().timeout(WATCH_SECONDS);
        config.label_selector = (!labels.is_empty()).then(|| labels.to_owned());
        let task = tokio::spawn(follow(objects.0, config, trim, writer, changed));
        Self { store, task }
    }

    /// Waits for the first complete list.
    pub async fn ready(&self) {
        // The writer lives as long as the cache.
        let _ = self.store.wait_until_ready().await;
    }

    /// The objects as last seen.
    pub fn objects(&self) -> Vec<Arc<K>> {
        self.store.state()
    }
}

impl<K: Object> Drop for Cache<K> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn follow<K: Object>(
    api: Api<K>,
    config: watcher::Config,
    trim: fn(&mut K),
    mut writer: Writer<K>,
    changed: Option<Arc<Notify>>,
) {
    loop {
        let events = watcher::watcher(api.clone(), config.clone()).modify(|object| {
            object.managed_fields_mut().clear();
            trim(object);
        });
        let mut events = pin!(events);
        while let Some(event) = events.next().await {
            let event = match event {
                Ok(event) => event,
                Err(error) => {
                    let kind = K::plural(&());
                    tracing::warn!(%kind, %error, "cannot watch Kubernetes objects; retrying");
                    break;
                }
            };
            writer.apply_watcher_event(&event);
            if let Some(changed) = &changed
                && !matches!(event, Event::Init | Event::InitApply(_))
            {
                changed.notify_one();
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

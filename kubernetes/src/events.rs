//! A queue of Kubernetes Events.
//!
//! Invariant: Events are written in the background, so a slow or refused write never delays a
//! controller. They outlast a short outage of the API server, in order. When the queue is full they
//! are dropped.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
pub use kube::runtime::events::EventType;
use kube::runtime::events::{Event, Recorder};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::client::limited;
use crate::{ApiError, Client};

/// Events that may wait to be written.
const QUEUE_MAX: usize = 4096;
/// Notes whose repetitions are counted in their first Event.
const SERIES_MAX: usize = 1024;
/// The age up to which an Event is retried. It bears the time of its write, so a late one misleads.
const RETRY_AGE_MAX: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The API server refuses a note of more than 1 KiB.
const NOTE_BYTES_MAX: usize = 1000;

/// The Events of one controller.
pub struct EventQueue {
    sender: mpsc::Sender<Queued>,
    action: &'static str,
}

struct Queued {
    event: Event,
    object: ObjectReference,
    since: Instant,
}

impl Queued {
    /// A write whose response is lost may leave the Event twice.
    async fn write(&self, recorder: &Recorder) -> Result<(), ApiError> {
        loop {
            match limited(recorder.publish(&self.event, &self.object)).await {
                Err(ApiError::Unavailable(_)) if self.since.elapsed() < RETRY_AGE_MAX => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                result => return result,
            }
        }
    }
}

impl EventQueue {
    /// Starts the writer, which ends when the queue is dropped.
    pub fn start(api: &Client, controller: &str, action: &'static str) -> Self {
        let (api, controller) = (api.clone(), controller.to_owned());
        let (sender, mut queue) = mpsc::channel::<Queued>(QUEUE_MAX);
        tokio::spawn(async move {
            // A recorder merges Events that differ only in their notes, and keeps the first note.
            let mut recorders = HashMap::new();
            while let Some(queued) = queue.recv().await {
                if recorders.len() == SERIES_MAX {
                    recorders.clear();
                }
                let recorder = recorders
                    .entry(queued.event.note.clone())
                    .or_insert_with(|| api.recorder(&controller));
                if let Err(error) = queued.write(recorder).await {
                    tracing::warn!(%error, reason = queued.event.reason, "cannot write an Event");
                }
            }
        });
        Self { sender, action }
    }

    /// Queues an Event about an object.
    pub fn send(&self, object: ObjectReference, type_: EventType, reason: &str, mut note: String) {
        while note.len() > NOTE_BYTES_MAX {
            note.pop();
        }
        let event = Event {
            type_,
            reason: reason.to_owned(),
            note: Some(note),
            action: self.action.to_owned(),
            secondary: None,
        };
        let queued = Queued {
            event,
            object,
            since: Instant::now(),
        };
        if self.sender.try_send(queued).is_err() {
            tracing::warn!(reason, "too many Events are queued; dropping one");
        }
    }
}

/// The name serves as the UID, as in kubelet's Events: `kubectl describe node` finds those.
pub fn node_reference(node: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Node".to_owned()),
        name: Some(node.to_owned()),
        uid: Some(node.to_owned()),
        ..ObjectReference::default()
    }
}

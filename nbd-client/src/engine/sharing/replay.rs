//! The replay of a device's requests after a crash (docs/internals/multi-attach.md, W14).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether the kernel may still resend requests that a crashed process had received. The owner of
/// the device ends it, and it never starts again.
#[derive(Clone, Default, Debug)]
pub(crate) struct Replay(Arc<AtomicBool>);

impl Replay {
    pub fn start() -> Self {
        Self(Arc::new(AtomicBool::new(true)))
    }

    pub fn end(&self) {
        self.0.store(false, Ordering::Release);
    }

    pub fn is_running(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

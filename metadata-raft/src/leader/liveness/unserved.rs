//! The disks that storage daemons are given but do not serve, with their reasons.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A daemon repeats its report every 10 s.
const LIFETIME: Duration = Duration::from_secs(35);
const NODES_MAX: usize = 4096;
const DISKS_MAX: usize = 64;
const REASON_CHARS_MAX: usize = 512;

/// By node name, because such a node may not be registered.
#[derive(Default, Debug)]
pub(crate) struct Unserved(BTreeMap<String, (Instant, Vec<String>)>);

impl Unserved {
    pub fn hear(&mut self, now: Instant, node: String, reasons: &[String]) {
        self.0
            .retain(|name, (at, _)| *name != node && now - *at < LIFETIME);
        if !reasons.is_empty() && self.0.len() < NODES_MAX {
            let bounded = |reason: &String| reason.chars().take(REASON_CHARS_MAX).collect();
            let reasons = reasons.iter().take(DISKS_MAX).map(bounded).collect();
            self.0.insert(node, (now, reasons));
        }
    }

    /// Each node's name with each of its reasons.
    pub fn current(&self, now: Instant) -> impl Iterator<Item = (&str, &str)> {
        let recent = self
            .0
            .iter()
            .filter(move |(_, (at, _))| now - *at < LIFETIME);
        recent.flat_map(|(node, (_, all))| all.iter().map(move |why| (&**node, &**why)))
    }
}

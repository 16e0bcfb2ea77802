//! The inputs of read selection: a replica's distance and its measured read latency.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::NodeId;
use ashlar_proto::volume::DiskEndpoint;

/// A replica with at most this latency is never avoided.
pub const QUICK: Duration = Duration::from_millis(5);
/// Shortest time between two latency probes of a replica.
const PROBE_PAUSE_MIN: Duration = Duration::from_secs(1);
/// Time between two latency probes of a replica, as a multiple of its read latency.
const PROBE_PAUSE_FACTOR: u32 = 20;
/// Weight of the moving average relative to a new sample.
const HISTORY_WEIGHT: u32 = 7;

/// Reads spill over only from this depth and latency on. A faster disk gains less than a network hop costs.
const SPILL_DEPTH: u32 = 4;
const SPILL_LATENCY: Duration = Duration::from_millis(2);

/// How far a replica is from this client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Distance {
    Node,
    Zone,
    /// Either zone is unknown, or the volume allows reads across zones.
    Far,
    /// Traffic to it may be billed.
    OtherZone,
}

impl Distance {
    pub fn of(node: NodeId, zone: &str, endpoint: &DiskEndpoint) -> Self {
        if !node.is_nil() && endpoint.node == node {
            Self::Node
        } else if zone.is_empty() || endpoint.zone.is_empty() {
            Self::Far
        } else if endpoint.zone == zone {
            Self::Zone
        } else {
            Self::OtherZone
        }
    }
}

/// The read latency of a replica.
#[derive(Clone, Copy, Default, Debug)]
pub struct ReadLatency {
    /// Moving average; `None` before the first response.
    average: Option<Duration>,
    last_read: Option<Time>,
    /// The average is outdated, and a read is in flight to replace it.
    is_probing: bool,
    outstanding: u32,
    /// The lowest latency since a read was last sent to an empty queue.
    unloaded: Option<Duration>,
}

impl ReadLatency {
    pub fn record(&mut self, took: Duration) {
        self.outstanding = self.outstanding.saturating_sub(1);
        self.unloaded = Some(self.unloaded.map_or(took, |known| known.min(took)));
        let is_probe = std::mem::take(&mut self.is_probing);
        self.average = Some(match self.average {
            // One fast probe ends the avoidance; one slow read after a pause does not start it.
            Some(before) if is_probe && took < before => took,
            Some(before) => (before * HISTORY_WEIGHT + took) / (HISTORY_WEIGHT + 1),
            None => took,
        });
    }

    pub fn on_read_sent(&mut self, now: Time) {
        self.is_probing |= self.is_probe_due(now);
        self.last_read = Some(now);
        self.unloaded = self.unloaded.filter(|_| self.outstanding > 0);
        self.outstanding += 1;
    }

    pub fn on_closed(&mut self) {
        self.outstanding = 0;
    }

    /// Whether it keeps its reads, however many they are.
    pub fn is_fast(&self) -> bool {
        self.average.is_none_or(|average| average <= SPILL_LATENCY)
    }

    /// Whether reads spend most of their time in its queue (Q8).
    pub fn is_saturated(&self) -> bool {
        self.outstanding >= SPILL_DEPTH
            && (self.average.zip(self.unloaded))
                .is_some_and(|(average, unloaded)| average > 2 * unloaded)
    }

    /// The product of its latency and its reads, with one more. A replica that is due a probe gets it.
    pub fn load(&self, now: Time) -> Duration {
        match self.average {
            _ if self.outstanding == 0 && self.is_probe_due(now) => Duration::ZERO,
            Some(average) => average * (self.outstanding + 1),
            None => Duration::MAX,
        }
    }

    pub fn average(&self) -> Option<Duration> {
        self.average
    }

    pub fn is_quick(&self) -> bool {
        self.average.is_none_or(|average| average <= QUICK)
    }

    pub fn is_probe_due(&self, now: Time) -> bool {
        let pause = self.average.unwrap_or_default() * PROBE_PAUSE_FACTOR;
        let pause = pause.max(PROBE_PAUSE_MIN);
        self.last_read.is_none_or(|at| now.since(at) >= pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_node_is_nearer_than_the_same_zone() {
        let endpoint = |node, zone: &str| DiskEndpoint {
            disk: Default::default(),
            node: NodeId([node; 16]),
            address: String::new(),
            alive: true,
            zone: zone.into(),
        };
        let of = |node, zone| Distance::of(NodeId([1; 16]), "a", &endpoint(node, zone));
        assert!(of(1, "b") < of(2, "a") && of(2, "a") < of(2, "b"));
        let unknown = Distance::of(NodeId::NIL, "", &endpoint(0, ""));
        assert_eq!(unknown, Distance::Far);
    }
}

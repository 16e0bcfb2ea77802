//! Failure detector of pod failover: which nodes are lost, and whether this is a mass outage.
//!
//! Pure: the caller supplies the time and both systems' view of the nodes.
//!
//! Invariants:
//! - A node is lost only if both Kubernetes and Ashlar have lost it. A node that Ashlar does not
//!   know by its name is never lost.
//! - Durations are measured on the local clock, never from timestamps in Kubernetes objects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Ashlar has lost a node after this much silence. Clients report every 10 s, and need up to 7 s
/// more for each of two metadata members that may be down. Kubernetes takes 40 s or more.
pub const SILENCE: Duration = Duration::from_secs(25);
/// How long a node must stay NotReady. Kubernetes checks the nodes at this interval, so the other
/// victims of a mass outage have time to show.
const SETTLE: Duration = Duration::from_secs(5);
/// Failover stays suspended for this long after a mass outage, as nodes return one by one.
const RECOVERY: Duration = Duration::from_secs(60);

/// Ashlar's view of a node.
#[derive(Clone, Copy, Debug)]
pub struct AshlarNode {
    /// Time since the metadata leader heard from its storage daemon or a volume client on it.
    pub silence: Duration,
    /// Whether it has disks. Without disks and volumes a healthy node is silent, too.
    pub has_disks: bool,
}

/// What to do about a suspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Ashlar still hears from the node, or does not know it.
    Alive,
    /// The node is lost, but so are most others.
    Suspended,
    /// Fail its pods over.
    Lost,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Detector {
    /// Whether each Node object is Ready.
    ready: BTreeMap<String, bool>,
    /// Nodes with attachments that are NotReady or deleted, and since when.
    not_ready: BTreeMap<String, Instant>,
    /// When a mass outage was last seen.
    outage: Option<Instant>,
}

impl Detector {
    /// Records Kubernetes' view: whether each node is Ready, and the nodes that have attachments.
    pub fn observe(
        &mut self,
        now: Instant,
        ready: BTreeMap<String, bool>,
        attached: &BTreeSet<&str>,
    ) {
        let not_ready = attached.iter().filter(|n| ready.get(**n) != Some(&true));
        let since = |node: &str| self.not_ready.get(node).copied().unwrap_or(now);
        self.not_ready = not_ready.map(|n| ((*n).to_owned(), since(n))).collect();
        self.ready = ready;
    }

    /// The nodes with attachments that Kubernetes has lost.
    pub fn suspects(&self, now: Instant) -> Vec<String> {
        let all = self.not_ready.iter();
        let settled = all.filter(|(_, since)| now.duration_since(**since) >= SETTLE);
        settled.map(|(node, _)| node.clone()).collect()
    }

    /// Judges each suspect by Ashlar's view of the nodes.
    pub fn judge(
        &mut self,
        now: Instant,
        ashlar: &BTreeMap<String, AshlarNode>,
    ) -> BTreeMap<String, Verdict> {
        if self.is_mass_outage(ashlar) {
            self.outage = Some(now);
        }
        let is_suspended = self
            .outage
            .is_some_and(|at| now.duration_since(at) < RECOVERY);
        let verdict = |node: &str| match ashlar.get(node).is_some_and(|n| n.silence >= SILENCE) {
            false => Verdict::Alive,
            true if is_suspended => Verdict::Suspended,
            true => Verdict::Lost,
        };
        let suspects = self.suspects(now).into_iter();
        suspects.map(|n| (n.clone(), verdict(&n))).collect()
    }

    /// Whether more than half of the nodes that both systems know are down for either of them.
    fn is_mass_outage(&self, ashlar: &BTreeMap<String, AshlarNode>) -> bool {
        let (mut known, mut down) = (0_usize, 0);
        for (name, node) in ashlar {
            if let Some(ready) = self.ready.get(name) {
                known += 1;
                down += usize::from(!ready || (node.has_disks && node.silence >= SILENCE));
            }
        }
        down * 2 > known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cluster with one letter per node, named by its position. All nodes have attachments.
    ///
    /// | letter | Kubernetes | Ashlar |
    /// |---|---|---|
    /// | `.` | Ready | heard |
    /// | `k` | NotReady | heard |
    /// | `a` | Ready | silent |
    /// | `i` | Ready | silent, no disks |
    /// | `x` | NotReady | silent |
    /// | `d` | deleted | silent |
    /// | `u` | NotReady | unknown |
    struct Cluster(Detector, Instant);

    impl Cluster {
        fn new() -> Self {
            Self(Detector::default(), Instant::now())
        }

        /// The nodes that are lost or suspended at this second.
        fn at(&mut self, second: u64, letters: &str) -> Vec<(String, Verdict)> {
            let now = self.1 + Duration::from_secs(second);
            let nodes = letters.chars().enumerate();
            let nodes: Vec<_> = nodes.map(|(n, c)| (n.to_string(), c)).collect();
            let existing = nodes.iter().filter(|(_, c)| *c != 'd');
            let ready = existing.map(|(n, c)| (n.clone(), ".ai".contains(*c)));
            let attached = nodes.iter().map(|(n, _)| n.as_str()).collect();
            self.0.observe(now, ready.collect(), &attached);
            let view = |c: char| AshlarNode {
                silence: SILENCE - Duration::from_millis(".k".contains(c).into()),
                has_disks: c != 'i',
            };
            let known = nodes.iter().filter(|(_, c)| *c != 'u');
            let ashlar = known.map(|(n, c)| (n.clone(), view(*c))).collect();
            let verdicts = self.0.judge(now, &ashlar).into_iter();
            verdicts.filter(|(_, v)| *v != Verdict::Alive).collect()
        }
    }

    fn settled(letters: &str) -> Vec<(String, Verdict)> {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.at(0, letters), []);
        cluster.at(5, letters)
    }

    fn first(verdict: Verdict) -> [(String, Verdict); 1] {
        [("0".to_owned(), verdict)]
    }

    #[test]
    fn a_node_is_lost_only_when_both_systems_have_lost_it() {
        for letters in ["x..", "d.."] {
            assert_eq!(settled(letters), first(Verdict::Lost), "{letters}");
        }
        for letters in ["...", "k..", "a..", "i..", "u.."] {
            assert_eq!(settled(letters), [], "{letters}");
        }
    }

    #[test]
    fn a_node_that_was_ready_in_between_settles_again() {
        let mut cluster = Cluster::new();
        for (second, letters) in [(0, "x.."), (3, "a.."), (4, "x.."), (8, "x..")] {
            assert_eq!(cluster.at(second, letters), []);
        }
        assert_eq!(cluster.at(9, "x.."), first(Verdict::Lost));
    }

    #[test]
    fn a_mass_outage_is_more_than_half_of_the_nodes_that_both_systems_know() {
        for letters in ["x", "xk.", "xa.", "xka.."] {
            assert_eq!(settled(letters), first(Verdict::Suspended), "{letters}");
        }
        for letters in ["x.", "xk..", "xii", "xuu.."] {
            assert_eq!(settled(letters), first(Verdict::Lost), "{letters}");
        }
        // Nodes that an autoscaler removed stay registered with Ashlar for a day.
        assert!(settled("xddd..").iter().all(|(_, v)| *v == Verdict::Lost));
    }

    #[test]
    fn stragglers_get_time_to_return_after_a_mass_outage() {
        let mut cluster = Cluster::new();
        cluster.at(0, "xxx");
        cluster.at(100, "xxx");
        assert_eq!(cluster.at(159, "x.."), first(Verdict::Suspended));
        assert_eq!(cluster.at(160, "x.."), first(Verdict::Lost));
    }
}

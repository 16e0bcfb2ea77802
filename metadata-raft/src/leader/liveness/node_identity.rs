//! Node identity: which storage daemon may act for a node id.
//!
//! A cloned machine has the data directory of its original, and so its node id. The leader keeps
//! in memory which daemon instance owns each id.
//!
//! Invariants:
//! - An owner that sends heartbeats keeps the id.
//! - A daemon that restarts on the same kernel and data directory is the same instance. It is
//!   admitted at once, at any address.
//! - A new leader knows no owner. It prefers the daemon with the registered name and address: any
//!   other must first wait [`TAKEOVER_AFTER`] for that one's heartbeats.
//! - A conflict is confirmed by heartbeats of the owner during one unbroken series of claims, never
//!   by time alone, because the refused daemon then stops until an operator acts.
//! - A daemon with a new id takes a node's name only after that node has gone silent. The wait is
//!   much longer if the two ran at the same time, so that a reboot does not hand a node's name to a
//!   misconfigured machine.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_proto::identity_conflict::IdentityConflict;
use ashlar_proto::ids::NodeId;
use ashlar_proto::rpc::metadata::DaemonInstance;

use super::DEAD_AFTER;
use crate::model::Node;

/// Silence of a node after which a daemon with another name or address may take its id. It covers
/// the time that a running daemon needs to find a new leader.
const TAKEOVER_AFTER: Duration = Duration::from_secs(5);

/// Heartbeats of the owner that confirm a conflict. A daemon may send its last heartbeat to each of
/// seven members, so that fewer could arrive after it has stopped.
const CONFIRMING_HEARTBEATS: u64 = 8;

/// A pause between two claims after which the earlier ones prove nothing: an operator may have
/// stopped the owner meanwhile.
const CHALLENGE_EXPIRES: Duration = DEAD_AFTER;

/// Silence of a node after which a reinstalled machine takes its name.
const REINSTALLED_AFTER: Duration = Duration::from_secs(10);

/// The same for a machine that asked for the name while the node was running.
const NAMESAKE_AFTER: Duration = Duration::from_secs(600);

/// Refused instances remembered per node.
const CHALLENGERS_MAX: usize = 64;

/// The owners of registered node ids.
#[derive(Default, Debug)]
pub struct Owners(BTreeMap<NodeId, Ownership>);

#[derive(Default, Debug)]
struct Ownership {
    /// `None`: this leader has not heard the owner yet, or it runs an older release.
    owner: Option<DaemonInstance>,
    heartbeats: u64,
    /// By instance key.
    challengers: BTreeMap<Vec<u8>, Challenge>,
    /// Other node ids that asked for this node's name, with `heartbeats` at their first request.
    namesakes: BTreeMap<NodeId, u64>,
}

/// A series of refused claims of one instance.
#[derive(Debug)]
struct Challenge {
    /// The owner's heartbeat count at the first refusal.
    heartbeats_before: u64,
    last_refused: Instant,
}

/// The outcome of an admitted claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Admitted {
    Owner,
    NewOwner,
}

impl Owners {
    /// Judges a daemon that acts for `node`, which has been silent for `silence`.
    pub(crate) fn claim(
        &mut self,
        now: Instant,
        node: &Node,
        instance: &DaemonInstance,
        silence: Duration,
    ) -> Result<Admitted, IdentityConflict> {
        let entry = self.0.entry(node.id).or_default();
        let admitted = match &entry.owner {
            Some(owner) if owner.key == instance.key && owner.name == instance.name => {
                Some(Admitted::Owner)
            }
            None if is_registered(node, instance) => Some(Admitted::NewOwner),
            // The machine has rebooted.
            _ if is_registered(node, instance) => {
                (silence >= DEAD_AFTER).then_some(Admitted::NewOwner)
            }
            _ => (silence >= TAKEOVER_AFTER).then_some(Admitted::NewOwner),
        };
        if let Some(admitted) = admitted {
            if admitted == Admitted::NewOwner {
                entry.challengers.remove(&instance.key);
            }
            if entry.owner.as_ref() != Some(instance) {
                entry.owner = Some(instance.clone());
            }
            return Ok(admitted);
        }
        let challengers = &mut entry.challengers;
        challengers.retain(|_, c| now.duration_since(c.last_refused) < CHALLENGE_EXPIRES);
        if challengers.len() >= CHALLENGERS_MAX {
            challengers.pop_first();
        }
        let first = Challenge {
            heartbeats_before: entry.heartbeats,
            last_refused: now,
        };
        let challenge = challengers.entry(instance.key.clone()).or_insert(first);
        challenge.last_refused = now;
        let since = entry.heartbeats - challenge.heartbeats_before;
        Err(match since >= CONFIRMING_HEARTBEATS {
            true => IdentityConflict::Confirmed,
            false => IdentityConflict::Pending,
        })
    }

    /// How much longer `claimant` must wait for the name of `node`, which has been silent for
    /// `silence`.
    pub(crate) fn claim_name(
        &mut self,
        node: NodeId,
        claimant: NodeId,
        silence: Duration,
    ) -> Duration {
        let entry = self.0.entry(node).or_default();
        if entry.namesakes.len() >= CHALLENGERS_MAX && !entry.namesakes.contains_key(&claimant) {
            entry.namesakes.pop_first();
        }
        let before = *entry.namesakes.entry(claimant).or_insert(entry.heartbeats);
        let wait = match entry.heartbeats - before >= CONFIRMING_HEARTBEATS {
            true => NAMESAKE_AFTER,
            false => REINSTALLED_AFTER,
        };
        wait.saturating_sub(silence)
    }

    /// Counts an admitted heartbeat. One without an instance is from an older release.
    pub(crate) fn count_heartbeat(&mut self, node: NodeId, has_instance: bool) {
        let entry = self.0.entry(node).or_default();
        entry.heartbeats += 1;
        if !has_instance {
            entry.owner = None;
        }
    }

    /// Whether a registration would replace the name or address of an owner that may be running.
    pub(crate) fn is_displaced_by(&self, wanted: &Node, silence: Duration) -> bool {
        let owner = self.0.get(&wanted.id).and_then(|e| e.owner.as_ref());
        silence < TAKEOVER_AFTER && owner.is_some_and(|owner| !is_registered(wanted, owner))
    }

    /// Forgets a node that was removed.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }
}

/// Whether a node's record has the name and address of this daemon.
pub(crate) fn is_registered(node: &Node, instance: &DaemonInstance) -> bool {
    node.name == instance.name && node.admin_address == instance.admin_address
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use IdentityConflict::{Confirmed, Pending};

    use super::*;

    const HEARD: Duration = Duration::from_millis(300);
    static NOW: LazyLock<Instant> = LazyLock::new(Instant::now);

    fn instance(key: u8, address: &str) -> DaemonInstance {
        DaemonInstance {
            key: vec![key],
            name: "n".to_owned(),
            admin_address: address.to_owned(),
        }
    }

    fn node_at(address: &str) -> Node {
        Node {
            id: NodeId([1; 16]),
            name: "n".to_owned(),
            labels: BTreeMap::new(),
            admin_address: address.to_owned(),
        }
    }

    /// A node at address `a`, owned by instance 1.
    fn owned() -> (Owners, Node) {
        let (mut owners, node) = (Owners::default(), node_at("a"));
        let first = owners.claim(*NOW, &node, &instance(1, "a"), HEARD);
        assert_eq!(first, Ok(Admitted::NewOwner));
        (owners, node)
    }

    #[test]
    fn a_clone_is_confirmed_by_the_heartbeats_of_the_owner_even_at_the_same_address() {
        for address in ["a", "b"] {
            let (mut owners, node) = owned();
            let clone = instance(2, address);
            for _ in 0..CONFIRMING_HEARTBEATS {
                assert_eq!(owners.claim(*NOW, &node, &clone, HEARD), Err(Pending));
                owners.count_heartbeat(node.id, true);
            }
            assert_eq!(owners.claim(*NOW, &node, &clone, HEARD), Err(Confirmed));
            let owner = owners.claim(*NOW, &node, &instance(1, "a"), HEARD);
            assert_eq!(owner, Ok(Admitted::Owner));
        }
    }

    #[test]
    fn an_earlier_conflict_does_not_confirm_one_with_an_owner_that_has_just_stopped() {
        let (mut owners, node) = owned();
        let other = instance(2, "b");
        assert_eq!(owners.claim(*NOW, &node, &other, HEARD), Err(Pending));
        for _ in 0..CONFIRMING_HEARTBEATS {
            owners.count_heartbeat(node.id, true);
        }
        assert_eq!(owners.claim(*NOW, &node, &other, HEARD), Err(Confirmed));
        let later = *NOW + CHALLENGE_EXPIRES;
        assert_eq!(owners.claim(later, &node, &other, HEARD), Err(Pending));
    }

    #[test]
    fn a_name_passes_to_a_reinstalled_machine_but_not_to_a_namesake_during_a_reboot() {
        let (mut owners, node) = owned();
        let (namesake, reinstalled) = (NodeId([2; 16]), NodeId([3; 16]));
        for _ in 0..CONFIRMING_HEARTBEATS {
            assert!(!owners.claim_name(node.id, namesake, HEARD).is_zero());
            owners.count_heartbeat(node.id, true);
        }
        let mut gets = |claimant, silence| owners.claim_name(node.id, claimant, silence).is_zero();
        assert!(!gets(reinstalled, DEAD_AFTER) && gets(reinstalled, REINSTALLED_AFTER));
        assert!(!gets(namesake, NAMESAKE_AFTER / 2) && gets(namesake, NAMESAKE_AFTER));
    }

    #[test]
    fn a_restarted_daemon_registers_a_new_address_at_once() {
        let (mut owners, node) = owned();
        assert!(owners.is_displaced_by(&node_at("b"), HEARD));
        let restarted = owners.claim(*NOW, &node, &instance(1, "b"), HEARD);
        assert_eq!(restarted, Ok(Admitted::Owner));
        assert!(!owners.is_displaced_by(&node_at("b"), HEARD));
    }

    #[test]
    fn a_rebooted_daemon_waits_only_until_its_predecessor_is_silent() {
        for (address, wait) in [("a", DEAD_AFTER), ("b", TAKEOVER_AFTER)] {
            let (mut owners, node) = owned();
            let rebooted = instance(2, address);
            for _ in 0..100 {
                assert_eq!(
                    owners.claim(*NOW, &node, &rebooted, wait - HEARD),
                    Err(Pending)
                );
            }
            assert_eq!(
                owners.claim(*NOW, &node, &rebooted, wait),
                Ok(Admitted::NewOwner)
            );
            assert_eq!(
                owners.claim(*NOW, &node, &instance(1, "a"), HEARD),
                Err(Pending)
            );
        }
    }

    #[test]
    fn a_new_leader_keeps_the_identity_for_the_registered_daemon() {
        let (mut owners, node) = (Owners::default(), node_at("a"));
        let clone = owners.claim(*NOW, &node, &instance(2, "b"), DEAD_AFTER);
        assert_eq!(clone, Err(Pending));
        let original = owners.claim(*NOW, &node, &instance(1, "a"), DEAD_AFTER);
        assert_eq!(original, Ok(Admitted::NewOwner));
    }

    #[test]
    fn a_daemon_of_an_older_release_is_replaced_in_place_at_once() {
        let (mut owners, node) = owned();
        owners.count_heartbeat(node.id, false);
        assert_eq!(
            owners.claim(*NOW, &node, &instance(3, "b"), HEARD),
            Err(Pending)
        );
        let upgraded = owners.claim(*NOW, &node, &instance(2, "a"), HEARD);
        assert_eq!(upgraded, Ok(Admitted::NewOwner));
    }
}

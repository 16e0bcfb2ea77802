//! Planner of pod failover: which pods and attachments leave a lost node. A pure function.
//!
//! Invariants:
//! - A pod moves together with all of its attachments, or stays with all of them.
//! - An attachment is never taken from a pod that stays.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::VolumeId;
use serde::{Deserialize, Serialize};

/// A pod on the lost node that has not ended.
#[derive(Clone, Debug)]
pub struct Pod {
    /// Its UID.
    pub uid: String,
    /// The Ashlar volumes that it uses and that can be fenced.
    pub volumes: BTreeSet<VolumeId>,
    /// Whether it mounts an Ashlar RWX file system.
    pub mounts_rwx: bool,
    /// What in its own spec keeps it on the node.
    pub obstacle: Option<Obstacle>,
}

/// A VolumeAttachment of the lost node, for a volume that can be fenced.
#[derive(Clone, Debug)]
pub struct Attachment {
    /// Its UID.
    pub uid: String,
    /// The volume.
    pub volume: VolumeId,
    /// Whether each replica group has an in-sync replica on a live disk.
    pub is_available: bool,
}

/// Why a pod stays on a lost node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// No controller would recreate it on another node.
    Unmanaged,
    /// It tolerates an unreachable node without a time limit.
    Tolerates,
    /// It has a single-node volume of another driver, or a claim that cannot be resolved.
    ForeignVolume,
    /// Its only Ashlar volumes are RWX file systems.
    OnlyRwx,
    /// One of its volumes could not be opened on another node.
    VolumeUnavailable,
    /// One of its volumes is also used by a pod that stays.
    SharesVolume,
}

impl Obstacle {
    /// The explanation in the pod's Event.
    pub const fn explanation(self) -> &'static str {
        match self {
            Self::Unmanaged => "no controller would recreate it on another node",
            Self::Tolerates => "it tolerates node.kubernetes.io/unreachable without a time limit",
            Self::ForeignVolume => "it has a single-node volume that Ashlar cannot fence",
            Self::OnlyRwx => "it only mounts RWX file systems, whose NFS clients cannot be fenced",
            Self::VolumeUnavailable => "one of its volumes has no in-sync replica on a live disk",
            Self::SharesVolume => "it shares a volume with another pod that stays",
        }
    }
}

/// The objects to remove from a node, by UID. Stored as JSON while the failover is in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The pods to delete.
    pub pods: BTreeSet<String>,
    /// The VolumeAttachments to fence and delete.
    pub attachments: BTreeSet<String>,
}

/// The plan for a lost node, and the pods with Ashlar volumes that stay, by UID.
pub fn plan(pods: &[Pod], attachments: &[Attachment]) -> (Plan, BTreeMap<String, Obstacle>) {
    let unavailable = attachments.iter().filter(|a| !a.is_available);
    let unavailable: BTreeSet<VolumeId> = unavailable.map(|a| a.volume).collect();
    let mut kept = unavailable.clone();
    let mut staying = BTreeMap::new();
    let ours = pods
        .iter()
        .filter(|p| p.mounts_rwx || !p.volumes.is_empty());
    let mut moving: Vec<&Pod> = ours.collect();
    // A pod that stays keeps its volumes, which may hold back further pods.
    loop {
        let before = moving.len();
        moving.retain(|pod| {
            let Some(obstacle) = obstacle(pod, &unavailable, &kept) else {
                return true;
            };
            kept.extend(&pod.volumes);
            staying.insert(pod.uid.clone(), obstacle);
            false
        });
        if moving.len() == before {
            break;
        }
    }
    // This includes attachments that no pod uses any more, as after a forced deletion.
    let released: Vec<_> = attachments
        .iter()
        .filter(|a| !kept.contains(&a.volume))
        .collect();
    // A pod whose attachments are still to be created moves in a later round, with them.
    moving.retain(|pod| released.iter().any(|a| pod.volumes.contains(&a.volume)));
    let plan = Plan {
        pods: moving.iter().map(|pod| pod.uid.clone()).collect(),
        attachments: released.iter().map(|a| a.uid.clone()).collect(),
    };
    (plan, staying)
}

fn obstacle(
    pod: &Pod,
    unavailable: &BTreeSet<VolumeId>,
    kept: &BTreeSet<VolumeId>,
) -> Option<Obstacle> {
    if pod.obstacle.is_some() {
        pod.obstacle
    } else if pod.volumes.is_empty() {
        Some(Obstacle::OnlyRwx)
    } else if !pod.volumes.is_disjoint(unavailable) {
        Some(Obstacle::VolumeUnavailable)
    } else if !pod.volumes.is_disjoint(kept) {
        Some(Obstacle::SharesVolume)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn pod(uid: &str, volumes: &[u8], obstacle: Option<Obstacle>) -> Pod {
        Pod {
            uid: uid.to_owned(),
            volumes: volumes.iter().map(|v| VolumeId([*v; 16])).collect(),
            mounts_rwx: false,
            obstacle,
        }
    }

    fn attachment(volume: u8) -> Attachment {
        Attachment {
            uid: volume.to_string(),
            volume: VolumeId([volume; 16]),
            is_available: true,
        }
    }

    fn removing(pods: &[&str], attachments: &[u8]) -> Plan {
        Plan {
            pods: pods.iter().map(|p| (*p).to_owned()).collect(),
            attachments: attachments.iter().map(u8::to_string).collect(),
        }
    }

    #[test]
    fn pods_move_with_their_attachments_and_unused_attachments_are_released() {
        let pods = [
            pod("a", &[1, 2], None),
            pod("b", &[2], None),
            pod("stateless", &[], None),
        ];
        let (plan, staying) = plan(&pods, &[1, 2, 3].map(attachment));
        assert_eq!(plan, removing(&["a", "b"], &[1, 2, 3]));
        assert!(staying.is_empty());
    }

    #[test]
    fn a_pod_that_stays_holds_back_every_pod_linked_to_it_by_volumes() {
        let pods = [
            pod("a", &[1, 2], None),
            pod("b", &[2, 3], None),
            pod("c", &[3], Some(Obstacle::ForeignVolume)),
            pod("d", &[4], None),
        ];
        let (plan, staying) = plan(&pods, &[1, 2, 3, 4].map(attachment));
        assert_eq!(plan, removing(&["d"], &[4]));
        assert_eq!(staying["a"], Obstacle::SharesVolume);
        assert_eq!(staying["c"], Obstacle::ForeignVolume);
    }

    #[test]
    fn a_pod_stays_if_a_volume_has_no_replica_elsewhere() {
        let mut attachments = [1, 2].map(attachment);
        attachments[0].is_available = false;
        let (plan, staying) = plan(&[pod("a", &[1, 2], None)], &attachments);
        assert_eq!(plan, Plan::default());
        assert_eq!(staying["a"], Obstacle::VolumeUnavailable);
    }

    #[test]
    fn an_rwx_file_system_neither_moves_a_pod_nor_holds_it_back() {
        let mut pods = [pod("only", &[], None), pod("both", &[1], None)];
        for pod in &mut pods {
            pod.mounts_rwx = true;
        }
        let (plan, staying) = plan(&pods, &[attachment(1)]);
        assert_eq!(plan, removing(&["both"], &[1]));
        assert_eq!(staying["only"], Obstacle::OnlyRwx);
    }

    proptest! {
        #[test]
        fn a_pod_and_its_attachments_always_go_or_stay_together(
            specs in vec((vec(0_u8..8, 0..3), proptest::bool::weighted(0.2)), 0..8),
            attached in proptest::collection::btree_set(0_u8..8, 0..8),
        ) {
            let pods: Vec<Pod> = specs.iter().enumerate().map(|(n, (volumes, stays))| {
                pod(&n.to_string(), volumes, stays.then_some(Obstacle::Unmanaged))
            }).collect();
            let attachments: Vec<_> = attached.into_iter().map(attachment).collect();
            let (plan, _) = plan(&pods, &attachments);
            for pod in &pods {
                let moves = plan.pods.contains(&pod.uid);
                prop_assert!(!(moves && pod.obstacle.is_some()));
                for used in attachments.iter().filter(|a| pod.volumes.contains(&a.volume)) {
                    prop_assert_eq!(plan.attachments.contains(&used.uid), moves);
                }
            }
        }
    }
}

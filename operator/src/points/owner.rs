//! The namespace that owns a snapshot or a backup (docs/internals/operator.md, RP1 to RP3).
//!
//! Invariant: a namespace is its uid. A successor of the same name owns nothing of its predecessor,
//! unless an administrator says so on the Namespace.

use std::fmt;

use ashlar_kube::objects::{name_of, uid_of};
use ashlar_proto::ids::VolumeId;
use ashlar_proto::labels::{BOUND_VOLUME, CLAIM_NAMESPACE};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::claims::OWNER_LABEL;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume};
use kube::ResourceExt as _;

use super::point::{Backup, Labels, Snapshot};
use crate::context::annotation;

/// With the value `true`, on a Namespace: it also owns the points of its predecessors.
pub const INHERIT: &str = "ashlar.io/inherit-restore-points";

/// The namespace that a volume is bound in.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Owner {
    pub namespace_uid: String,
    /// Snapshots up to this number were taken for another namespace.
    after: u32,
}

impl Owner {
    /// What the labels of a volume, or of its backup, record. A copy's inherited label does not count.
    pub fn recorded(volume_id: &[u8], labels: &Labels) -> Option<Self> {
        let own: VolumeId = labels.get(BOUND_VOLUME)?.parse().ok()?;
        let (uid, after) = labels.get(OWNER_LABEL)?.split_once('/')?;
        let owner = Self {
            namespace_uid: uid.to_owned(),
            after: after.parse().ok()?,
        };
        (own.0 == volume_id).then_some(owner)
    }

    /// The owner of a volume that `persistent` binds in `namespace` (RP1).
    pub fn of(volume: &pb::Volume, persistent: &PersistentVolume, namespace: &Namespace) -> Self {
        let namespace_uid = uid_of(namespace).to_owned();
        let created_for = volume.labels.get(CLAIM_NAMESPACE);
        let is_first = created_for.is_none_or(|name| name == name_of(namespace))
            && persistent.creation_timestamp() >= namespace.creation_timestamp();
        let after = match Self::recorded(&volume.volume_id, &volume.labels) {
            Some(owner) if owner.namespace_uid == namespace_uid => owner.after,
            None if is_first => 0,
            _ => volume.snapshot_number,
        };
        Self {
            namespace_uid,
            after,
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace_uid, self.after)
    }
}

/// A claim's name in a namespace, and the volume that it is bound to, if any.
pub struct Viewer<'a> {
    pub namespace: &'a Namespace,
    pub volume: Option<(&'a pb::Volume, &'a PersistentVolume)>,
}

impl Viewer<'_> {
    fn inherits(&self) -> bool {
        annotation(self.namespace, INHERIT) == Some("true")
    }

    /// The number of the last snapshot of the claim's volume that is not this namespace's.
    fn after(&self) -> Option<u32> {
        let (volume, persistent) = self.volume?;
        let after = Owner::of(volume, persistent, self.namespace).after;
        Some(if self.inherits() { 0 } else { after })
    }

    pub fn is_bound_to(&self, id: VolumeId) -> bool {
        self.volume.is_some_and(|(own, _)| own.volume_id == id.0)
    }

    /// For a snapshot of the claim's volume (RP2).
    pub fn owns_snapshot(&self, snapshot: &Snapshot) -> bool {
        self.after()
            .is_some_and(|after| snapshot.point.number > Some(after))
    }

    /// RP3.
    pub fn owns_backup(&self, backup: &Backup) -> bool {
        let namespace = backup.claim.split_once('/').map(|(namespace, _)| namespace);
        let has_name = namespace == Some(name_of(self.namespace));
        let is_all_ours = self.is_bound_to(backup.point.volume) && self.after() == Some(0);
        if is_all_ours || (has_name && self.inherits()) {
            return true;
        }
        if let Some(uid) = &backup.namespace_uid {
            return uid == uid_of(self.namespace);
        }
        let created = self.namespace.creation_timestamp();
        let is_later = created.is_some_and(|at| at.0 <= backup.point.time);
        has_name && backup.is_of_this_cluster && is_later
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use ashlar_proto::ids::SnapshotId;
    use serde_json::{from_value, json};

    use super::*;

    const VOLUME: VolumeId = VolumeId([1; 16]);
    /// 2020-01-02T00:00:00Z.
    const DAY_2_MS: u64 = 1_577_923_200_000;

    fn created<K: serde::de::DeserializeOwned>(name: &str, uid: &str, day: u8) -> K {
        let time = format!("2020-01-0{day}T00:00:00Z");
        let metadata = json!({ "name": name, "uid": uid, "creationTimestamp": time });
        from_value(json!({ "metadata": metadata })).unwrap()
    }

    fn labels(own: VolumeId, owner: Option<&str>) -> Labels {
        let mut labels = Labels::from([
            (CLAIM_NAMESPACE.to_owned(), "shop".to_owned()),
            (BOUND_VOLUME.to_owned(), own.to_string()),
        ]);
        labels.extend(owner.map(|owner| (OWNER_LABEL.to_owned(), owner.to_owned())));
        labels
    }

    #[test]
    fn a_volume_that_changes_hands_keeps_its_snapshots_from_the_new_namespace() {
        let copied = VolumeId([2; 16]);
        // The PersistentVolume is of day 2.
        for (own, recorded, name, day, expected) in [
            (VOLUME, None, "shop", 1, "new/0"),
            (VOLUME, None, "shop", 3, "new/7"),
            (VOLUME, None, "blog", 1, "new/7"),
            (VOLUME, Some("new/4"), "shop", 1, "new/4"),
            (VOLUME, Some("old/0"), "shop", 1, "new/7"),
            (copied, Some("new/99"), "shop", 1, "new/0"),
        ] {
            let volume = pb::Volume {
                volume_id: VOLUME.to_vec(),
                snapshot_number: 7,
                labels: labels(own, recorded),
                ..Default::default()
            };
            let owner = Owner::of(&volume, &created("pv", "", 2), &created(name, "new", day));
            assert_eq!(owner.to_string(), expected, "{recorded:?} {name} {day}");
        }
    }

    #[test]
    fn a_backup_belongs_to_the_namespace_that_existed_when_it_was_made() {
        // The backup is of day 2.
        for (recorded, cluster, name, day, inherits, expected) in [
            (Some("new/0"), 1, "shop", 3, false, true),
            (Some("old/0"), 1, "shop", 1, false, false),
            (Some("old/0"), 2, "shop", 3, true, true),
            (Some("old/0"), 1, "blog", 1, true, false),
            (None, 1, "shop", 1, false, true),
            (None, 1, "shop", 3, false, false),
            (None, 1, "blog", 1, false, false),
            (None, 2, "shop", 1, false, false),
        ] {
            let info = pb::BackupInfo {
                backup_id: SnapshotId::generate().to_vec(),
                volume_id: VOLUME.to_vec(),
                claim: "shop/data".to_owned(),
                cluster_id: vec![cluster],
                snapshot_unix_ms: DAY_2_MS,
                labels: labels(VOLUME, recorded),
                ..Default::default()
            };
            let mut namespace: Namespace = created(name, "new", day);
            (namespace.annotations_mut()).insert(INHERIT.to_owned(), inherits.to_string());
            let viewer = Viewer {
                namespace: &namespace,
                volume: None,
            };
            let owns = viewer.owns_backup(&Backup::new(&info, &[1]).unwrap());
            assert_eq!(owns, expected, "{recorded:?} {cluster} {name} {day}");
        }
    }
}

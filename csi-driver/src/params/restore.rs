//! The StorageClass parameters with which a new claim starts from its latest backup, and the choice
//! of that backup (docs/internals/claim-restore.md, P4).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::SystemTime;

use ashlar_proto::labels;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::backup_order::{self, Point};
use uuid::Uuid;

use crate::error::{Error, Result};

const ENABLE: &str = "restoreFromBackup";
const CLUSTERS: &str = "restoreClusters";
const IGNORED: &str = "restoreIgnoreClusters";

/// Annotations of a StorageClass that add to the two lists. Unlike parameters, they can be edited.
const CLUSTERS_ANNOTATION: &str = "ashlar.io/restore-clusters";
const IGNORED_ANNOTATION: &str = "ashlar.io/restore-ignore-clusters";

/// For messages.
pub(crate) const ACCEPTED: &str = "restoreFromBackup (true or false), restoreClusters (cluster \
    ids), restoreIgnoreClusters (cluster ids, or *)";

/// Whether a parameter is one of these.
pub(crate) fn is_key(key: &str) -> bool {
    [ENABLE, CLUSTERS, IGNORED].contains(&key)
}

/// The backups that a new claim may start from.
#[derive(Debug)]
pub(crate) struct Policy {
    /// `NAMESPACE/NAME`. A request for the capacity has none.
    claim: Option<String>,
    clusters: BTreeSet<Uuid>,
    /// `None` stands for all other clusters.
    ignored: Option<BTreeSet<Uuid>>,
}

impl Policy {
    /// Returns `None` if the class does not opt in.
    pub fn parse(parameters: &HashMap<String, String>) -> Result<Option<Self>> {
        let invalid = |key: &str, why: &str| Error::invalid(format!("parameters[{key}]"), why);
        let value = |key: &str| parameters.get(key).map(|text| text.trim());
        let mut policy = Self {
            claim: labels::claim(|key| parameters.get(key)),
            clusters: BTreeSet::new(),
            ignored: Some(BTreeSet::new()),
        };
        policy.add("parameters", [CLUSTERS, IGNORED], value)?;
        let mut dependent = [CLUSTERS, IGNORED].into_iter();
        match (value(ENABLE), dependent.find(|key| value(key).is_some())) {
            (Some("true"), _) => Ok(Some(policy)),
            (None, Some(key)) => Err(invalid(key, "needs restoreFromBackup")),
            (None | Some("false"), _) => Ok(None),
            (Some(_), _) => Err(invalid(ENABLE, "accepted: true, false")),
        }
    }

    /// Adds the clusters that the annotations of the class name.
    pub fn extend(&mut self, annotations: &BTreeMap<String, String>) -> Result<()> {
        let value = |key: &str| annotations.get(key).map(|text| text.trim());
        let keys = [CLUSTERS_ANNOTATION, IGNORED_ANNOTATION];
        self.add("the StorageClass's annotations", keys, value)
    }

    fn add<'a>(
        &mut self,
        field: &str,
        [clusters, ignored]: [&str; 2],
        value: impl Fn(&str) -> Option<&'a str>,
    ) -> Result<()> {
        let ids = |key: &str| -> Result<BTreeSet<Uuid>> {
            let words = value(key).unwrap_or_default().split(',').map(str::trim);
            let ids = words.filter(|word| !word.is_empty()).map(Uuid::parse_str);
            ids.collect::<std::result::Result<_, _>>().map_err(|_| {
                let why = "must be comma-separated cluster ids, as in `ashlar backup claims`";
                Error::invalid(format!("{field}[{key}]"), why)
            })
        };
        self.clusters.extend(ids(clusters)?);
        if value(ignored) == Some("*") {
            self.ignored = None;
        } else {
            let more = ids(ignored)?;
            self.ignored.iter_mut().for_each(|all| all.extend(&more));
        }
        Ok(())
    }

    /// `NAMESPACE/NAME`.
    pub fn claim(&self) -> Result<&str> {
        self.claim.as_deref().ok_or_else(|| {
            Error::invalid(
                format!("parameters[{ENABLE}]"),
                "needs the claim's name: run external-provisioner with --extra-create-metadata",
            )
        })
    }

    /// The backup to start from, given all backups of the claim and the id of this cluster.
    pub fn choose(
        &self,
        mut backups: Vec<pb::BackupInfo>,
        own: &[u8],
    ) -> Result<Option<pb::BackupInfo>> {
        let claim = self.claim()?;
        let cluster = |b: &pb::BackupInfo| Uuid::from_slice(&b.cluster_id).unwrap_or_default();
        let is_allowed =
            |b: &pb::BackupInfo| b.cluster_id == own || self.clusters.contains(&cluster(b));
        let is_ignored = |b: &pb::BackupInfo| {
            let ignored = self.ignored.as_ref();
            ignored.is_none_or(|ids| ids.contains(&cluster(b)))
        };
        backups.retain(|b| b.claim == claim && (is_allowed(b) || !is_ignored(b)));
        let points = Vec::from_iter(backups.iter().map(point));
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let latest = backup_order::latest(&points, now.as_millis() as u64).map_err(|candidates| {
            let ids = Vec::from_iter(candidates.iter().map(|at| points[*at].id.to_string()));
            Error::Precondition(format!(
                "a clock was wrong, so the latest backup of claim {claim} is one of {}; restore it \
                 with `kubectl ashlar restore --at`, or delete the others",
                ids.join(", ")
            ))
        })?;
        match latest.map(|at| backups.swap_remove(at)) {
            Some(latest) if !is_allowed(&latest) => Err(Error::Precondition(format!(
                "the latest backup of claim {claim} is from cluster {0}, which the StorageClass \
                 does not name in {CLUSTERS}; to restore it, annotate the class with \
                 {CLUSTERS_ANNOTATION}={0}, and to disregard it, with {IGNORED_ANNOTATION}={0}",
                cluster(&latest)
            ))),
            latest => Ok(latest),
        }
    }
}

fn point(backup: &pb::BackupInfo) -> Point {
    let id = |bytes: &[u8]| Uuid::from_slice(bytes).unwrap_or_default();
    let point = Point {
        id: id(&backup.backup_id),
        volume: (id(&backup.cluster_id), id(&backup.volume_id)),
        snapshot: id(&backup.snapshot_id),
        taken_unix_ms: backup.snapshot_unix_ms,
        ..Point::default()
    };
    point.with_labels(|name| backup.labels.get(name))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn policy(more: &[(&str, &str)]) -> Result<Option<Policy>> {
        let claim = [
            (labels::CLAIM_NAMESPACE, "shop"),
            (labels::CLAIM_NAME, "data"),
        ];
        let pairs = claim.iter().chain(more);
        Policy::parse(&pairs.map(|(k, v)| ((*k).into(), (*v).into())).collect())
    }

    #[test]
    fn a_claim_gets_only_its_own_backups_of_named_clusters() {
        let [own, old, other] = [1, 2, 3].map(Uuid::from_u128);
        let backup = |claim: &str, cluster: Uuid, snapshot_unix_ms| pb::BackupInfo {
            claim: claim.to_owned(),
            cluster_id: cluster.into(),
            snapshot_unix_ms,
            ..Default::default()
        };
        let all = vec![
            backup("shop/data", own, 1),
            backup("shop/data", old, 2),
            backup("shop/data", other, 3),
            backup("blog/data", own, 4),
        ];
        let (old, other) = (old.to_string(), other.to_string());
        let chosen = |clusters: &str, ignored: &str| {
            let class = [(ENABLE, "true"), (CLUSTERS, clusters), (IGNORED, ignored)];
            let policy = policy(&class).unwrap().unwrap();
            let chosen = policy.choose(all.clone(), own.as_bytes());
            chosen.ok().map(|backup| backup.unwrap().snapshot_unix_ms)
        };
        assert_eq!(chosen("", "*"), Some(1));
        assert_eq!(chosen(&old, "*"), Some(2));
        assert_eq!(chosen(&old, &other), Some(2));
        assert_eq!(chosen(&other, ""), Some(3));
        assert_eq!(chosen(&old, ""), None, "an unnamed cluster has newer data");
    }

    #[test]
    fn annotations_add_to_the_parameters() {
        let [named, annotated] = [1, 2].map(Uuid::from_u128);
        let class = [(ENABLE, "true"), (CLUSTERS, &named.to_string())];
        let mut policy = policy(&class).unwrap().unwrap();
        let mut annotate =
            |key: &str, value: &str| policy.extend(&[(key.into(), value.into())].into());
        annotate(CLUSTERS_ANNOTATION, "old").unwrap_err();
        annotate(CLUSTERS_ANNOTATION, &annotated.to_string()).unwrap();
        annotate(IGNORED_ANNOTATION, "*").unwrap();
        assert_eq!(
            (policy.clusters, policy.ignored),
            ([named, annotated].into(), None)
        );
    }

    #[test]
    fn malformed_parameters_are_rejected() {
        assert!(policy(&[]).unwrap().is_none());
        policy(&[(ENABLE, "yes")]).unwrap_err();
        policy(&[(IGNORED, "*")]).unwrap_err();
        policy(&[(ENABLE, "true"), (CLUSTERS, "*")]).unwrap_err();
    }
}

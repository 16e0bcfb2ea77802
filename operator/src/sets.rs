//! The set of volumes from which a claim's volume is kept apart (docs/internals/affinity.md, Y3).
//!
//! Invariant: a volume stays in its set while no pod uses it, so that a drain still sees the set.

use std::collections::HashMap;

use ashlar_proto::unstable::affinity::{CLAIM_LABEL_KEY, INSTANCE, SET};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt as _;

use crate::context::{label, stable_hash};

/// The sets of the operator start with it. Others were assigned by a user, and stay.
const PREFIX: &str = "kubernetes:";
/// The limit of a label's value, less the prefix and a namespace.
const NAME_BYTES_MAX: usize = 240;

/// Updates a volume's `labels`. `user` is a pod that uses its claim.
pub fn assign(
    replicas: u32,
    claim: &PersistentVolumeClaim,
    user: Option<&Pod>,
    labels: &mut HashMap<String, String>,
) {
    if labels.get(SET).is_some_and(|set| !set.starts_with(PREFIX)) {
        return;
    }
    let mut owners = user.iter().flat_map(|pod| pod.owner_references());
    let stateful_set = owners.find(|owner| owner.kind == "StatefulSet");
    let key = labels.get(CLAIM_LABEL_KEY);
    let named = key.and_then(|key| Some(format!("{key}={}", label(claim, key)?)));
    // With more replicas, the loss of a domain costs no instance its data.
    let is_exempt = replicas > 1 || key.is_some_and(|key| key == "none");
    let name = match (named, stateful_set) {
        (Some(name), _) => Some(name),
        _ if is_exempt => None,
        (None, Some(owner)) => Some(format!("statefulset={}", owner.name)),
        (None, None) if user.is_some() && key.is_some() => None,
        (None, None) => return,
    };
    let Some(name) = name else {
        if labels.remove(SET).is_some() {
            labels.remove(INSTANCE);
        }
        return;
    };
    let name = match name.len() > NAME_BYTES_MAX {
        true => stable_hash(&name),
        false => name,
    };
    let namespace = claim.namespace().unwrap_or_default();
    labels.insert(SET.to_owned(), format!("{PREFIX}{namespace}/{name}"));
    labels.extend(user.map(|pod| (INSTANCE.to_owned(), pod.name_any())));
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_volume_joins_the_set_of_its_label_or_of_its_stateful_set() {
        let metadata = json!({ "namespace": "shop", "labels": { "cluster": "pg" } });
        let claim = from_value(json!({ "metadata": metadata })).unwrap();
        let owners = json!([{ "kind": "StatefulSet", "name": "db" }]);
        let pod = json!({ "metadata": { "name": "db-1", "ownerReferences": owners } });
        let pod: Pod = from_value(pod).unwrap();
        let after = |replicas, user, before: &[(&str, &str)]| {
            let mut labels = before
                .iter()
                .map(|(k, v)| ((*k).into(), (*v).into()))
                .collect();
            assign(replicas, &claim, user, &mut labels);
            [SET, INSTANCE].map(|key| labels.remove(key).unwrap_or_default())
        };
        let own = "kubernetes:shop/statefulset=db";
        assert_eq!(after(1, Some(&pod), &[]), [own, "db-1"]);
        let member = [(SET, own), (INSTANCE, "db-1")];
        assert_eq!(after(1, None, &member), [own, "db-1"]);
        assert_eq!(after(3, Some(&pod), &member), ["", ""]);
        let named = after(2, None, &[(CLAIM_LABEL_KEY, "cluster")]);
        assert_eq!(named, ["kubernetes:shop/cluster=pg", ""]);
        assert_eq!(after(1, Some(&pod), &[(CLAIM_LABEL_KEY, "none")]), ["", ""]);
        assert_eq!(
            after(1, Some(&pod), &[(CLAIM_LABEL_KEY, "absent")]),
            [own, "db-1"]
        );
        assert_eq!(after(1, Some(&pod), &[(SET, "mine")]), ["mine", ""]);
    }
}

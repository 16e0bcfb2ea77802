//! Node topology keys and the topology requirements of requests.
//!
//! Invariant: topology affects only replica placement. Every node can access every volume, so
//! responses restrict accessibility only for `placement: pinned`.

use std::collections::HashMap;

use sha2::{Digest as _, Sha256};

use crate::error::{Error, Result};
use crate::rpc::{Topology, TopologyRequirement};

/// The node's name, shortened by [`node_value`] if necessary.
pub const NODE_KEY: &str = "topology.csi.ashlar.io/node";
/// The zone of a node, as everybody calls it.
pub const ZONE_KEY: &str = "topology.kubernetes.io/zone";

/// Longest value of a segment, which kubelet turns into a label.
const VALUE_BYTES_MAX: usize = 63;
/// Separates the two parts of a shortened name. Kubernetes node names never contain it.
const SEPARATOR: char = '_';
/// Hexadecimal digits of the hash in a shortened name.
const HASH_DIGITS: usize = 16;

/// The value of [`NODE_KEY`] for a node: its name if that fits a label, else a prefix and a hash.
/// Kubelet refuses to register a driver whose value changed, so this mapping must stay as it is.
pub fn node_value(name: &str) -> String {
    if name.len() <= VALUE_BYTES_MAX {
        return name.to_owned();
    }
    let prefix: String = name
        .chars()
        .take(VALUE_BYTES_MAX - HASH_DIGITS - 1)
        .collect();
    let digest = Sha256::digest(name.as_bytes());
    let hash = hex::encode(&digest[..HASH_DIGITS / 2]);
    format!("{prefix}{SEPARATOR}{hash}")
}

/// Whether a value of [`NODE_KEY`] may be a shortened name, which [`node_name`] must resolve.
pub fn is_shortened(value: &str) -> bool {
    value.len() == VALUE_BYTES_MAX && value.contains(SEPARATOR)
}

/// The name, among `names`, of the node with a value of [`NODE_KEY`]; else the value itself.
pub fn node_name<'a>(value: &'a str, mut names: impl Iterator<Item = &'a str>) -> &'a str {
    // Comparing the prefix first avoids hashing every name.
    let prefix = value.rsplit_once(SEPARATOR).map(|(prefix, _)| prefix);
    let found = prefix.and_then(|p| names.find(|n| n.starts_with(p) && node_value(n) == value));
    found.unwrap_or(value)
}

/// The segments of a node.
pub fn segments(node: &str, zone: Option<&str>) -> HashMap<String, String> {
    let mut segments = HashMap::from([(NODE_KEY.to_owned(), node_value(node))]);
    if let Some(zone) = zone.filter(|z| !z.is_empty()) {
        segments.insert(ZONE_KEY.to_owned(), zone.to_owned());
    }
    segments
}

/// The node that a volume is to be near to: the first that is preferred, else the first that is required.
pub fn wanted_node(requirement: Option<&TopologyRequirement>) -> Result<Option<String>> {
    let Some(requirement) = requirement else {
        return Ok(None);
    };
    let all = || requirement.preferred.iter().chain(&requirement.requisite);
    for (at, topology) in all().enumerate() {
        check(&format!("accessibility_requirements[{at}]"), topology)?;
    }
    Ok(all().find_map(node))
}

/// The node that a topology names.
pub fn node(topology: &Topology) -> Option<String> {
    topology
        .segments
        .get(NODE_KEY)
        .filter(|n| !n.is_empty())
        .cloned()
}

/// Refuses keys that no node of ours reports.
pub fn check(field: &str, topology: &Topology) -> Result<()> {
    match topology
        .segments
        .keys()
        .find(|k| *k != NODE_KEY && *k != ZONE_KEY)
    {
        None => Ok(()),
        Some(key) => Err(Error::invalid(
            format!("{field}.segments[{key}]"),
            format!("unknown topology key; accepted: {NODE_KEY}, {ZONE_KEY}"),
        )),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn of(node: Option<&str>, zone: Option<&str>) -> Topology {
        let mut segments = HashMap::new();
        if let Some(node) = node {
            segments.insert(NODE_KEY.to_owned(), node.to_owned());
        }
        if let Some(zone) = zone {
            segments.insert(ZONE_KEY.to_owned(), zone.to_owned());
        }
        Topology { segments }
    }

    #[test]
    fn the_first_preferred_node_wins_then_the_first_required_one() {
        let requirement = TopologyRequirement {
            requisite: vec![of(Some("n1"), None), of(Some("n2"), None)],
            preferred: vec![of(None, Some("z")), of(Some("n2"), None)],
        };
        let wanted = wanted_node(Some(&requirement)).unwrap();
        assert_eq!(wanted.as_deref(), Some("n2"));
        let requisite_only = TopologyRequirement {
            preferred: Vec::new(),
            ..requirement
        };
        let wanted = wanted_node(Some(&requisite_only)).unwrap();
        assert_eq!(wanted.as_deref(), Some("n1"));
        assert_eq!(wanted_node(None).unwrap(), None);
    }

    #[test]
    fn unknown_keys_are_refused_by_name() {
        let mut topology = of(Some("n1"), None);
        topology.segments.insert("rack".into(), "7".into());
        let requirement = TopologyRequirement {
            requisite: vec![topology],
            preferred: Vec::new(),
        };
        let error = wanted_node(Some(&requirement)).unwrap_err().to_string();
        assert!(
            error.contains("rack") && error.contains(ZONE_KEY),
            "{error}"
        );
    }

    #[test]
    fn long_node_names_become_distinct_label_values_and_short_ones_are_kept() {
        let fits = "n".repeat(63);
        assert_eq!(node_value(&fits), fits);
        let long = [format!("{fits}1"), format!("{fits}2")];
        for name in &long {
            let value = node_value(name);
            assert!(is_shortened(&value), "{value}");
            assert!(
                crate::params::validate::is_name(&value, 63, b"-._"),
                "{value}"
            );
            assert_eq!(node_name(&value, long.iter().map(String::as_str)), name);
        }
        assert_eq!(
            node_value(&long[0]),
            format!("{}_3631cabff26a544d", &fits[..46])
        );
        assert_eq!(node_name("other", long.iter().map(String::as_str)), "other");
    }

    #[test]
    fn a_node_without_zone_reports_its_name_only() {
        assert_eq!(segments("n1", Some("")).len(), 1);
        assert_eq!(segments("n1", Some("z"))[ZONE_KEY], "z");
    }
}

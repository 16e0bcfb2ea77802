//! The NetworkPolicy that admits the nodes' tunnel addresses. In an overlay network, a host reaches
//! the pods of other nodes from an address in the pod range, which `nodeCIDRs` does not cover.
//!
//! Invariant: the policy admits single addresses, never a range that could hold pods.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};

use crate::context::{Context, annotation};

/// Marks a node of flannel, whose tunnel has the first address of the node's pod range.
const FLANNEL: &str = "flannel.alpha.coreos.com/backend-type";
const CALICO_ADDRESSES: [&str; 5] = [
    "projectcalico.org/IPv4IPIPTunnelAddr",
    "projectcalico.org/IPv4VXLANTunnelAddr",
    "projectcalico.org/IPv6VXLANTunnelAddr",
    "projectcalico.org/IPv4WireguardInterfaceAddr",
    "projectcalico.org/IPv6WireguardInterfaceAddr",
];

pub async fn round(cx: &Context) -> anyhow::Result<()> {
    let Some(ports) = &cx.config.tunnel_ports else {
        return Ok(());
    };
    let (policies, name) = (
        cx.api.own::<NetworkPolicy>(),
        format!("{}-tunnels", cx.config.name),
    );
    let policy = policies.get(&name).await?;
    let policy = policy.with_context(|| format!("the NetworkPolicy {name} does not exist"))?;
    let nodes = cx.nodes.objects();
    let wanted = ingress(
        &nodes.iter().flat_map(|node| addresses(node)).collect(),
        ports,
    );
    if json!(policy.spec)["ingress"] != wanted {
        policies
            .patch(&policy, json!({ "spec": { "ingress": wanted } }))
            .await?;
    }
    Ok(())
}

fn addresses(node: &Node) -> Vec<IpAddr> {
    let flannel = annotation(node, FLANNEL).and(node.spec.as_ref());
    let ranges = flannel
        .into_iter()
        .flat_map(|spec| &spec.pod_cidrs)
        .flatten();
    ranges
        .filter_map(|range| range.split('/').next())
        .chain(
            CALICO_ADDRESSES
                .iter()
                .filter_map(|key| annotation(node, key)),
        )
        .filter_map(|text| text.parse().ok())
        .collect()
}

fn ingress(addresses: &BTreeSet<IpAddr>, ports: &[u16]) -> Value {
    // A rule without peers would admit everyone.
    if addresses.is_empty() {
        return Value::Null;
    }
    let peer = |address: &IpAddr| {
        let bits = if address.is_ipv4() { 32 } else { 128 };
        json!({ "ipBlock": { "cidr": format!("{address}/{bits}") } })
    };
    let from: Vec<_> = addresses.iter().map(peer).collect();
    let port = |port| json!({ "port": port, "protocol": "TCP" });
    json!([{ "from": from, "ports": ports.iter().map(port).collect::<Vec<_>>() }])
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn only_single_tunnel_addresses_are_admitted() {
        let rules = |key: &str, value: &str| {
            let node = json!({
                "metadata": { "annotations": { key: value } },
                "spec": { "podCIDRs": ["10.42.1.0/24", "fd00:1::/64"] },
            });
            let found = addresses(&serde_json::from_value(node).unwrap());
            ingress(&found.into_iter().collect(), &[2049])
        };
        let block = |cidr| json!({ "ipBlock": { "cidr": cidr } });
        let flannel = json!([block("10.42.1.0/32"), block("fd00:1::/128")]);
        assert_eq!(rules(FLANNEL, "vxlan")[0]["from"], flannel);
        let calico = CALICO_ADDRESSES[0];
        assert_eq!(
            rules(calico, "10.1.2.3")[0]["from"],
            json!([block("10.1.2.3/32")])
        );
        assert_eq!(rules(calico, "0.0.0.0/0"), Value::Null);
    }
}

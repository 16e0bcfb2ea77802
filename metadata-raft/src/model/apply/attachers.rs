//! Nodes that attach volumes, with or without a storage daemon.

use ashlar_proto::ids::NodeId;

use crate::model::{Answer, Attacher, Node, Refusal, Response, State, validate};

/// FNV-1a with 128 bits.
const FNV_BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
const FNV_PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;

/// The identity of a node that only attaches volumes: made from its name, the same for ever.
pub fn attacher_id(name: &str) -> NodeId {
    let hash = name.bytes().fold(FNV_BASIS, |hash, byte| {
        (hash ^ u128::from(byte)).wrapping_mul(FNV_PRIME)
    });
    let mut bytes = hash.to_be_bytes();
    // A UUID of version 8: never one that a storage daemon draws.
    bytes[6] = 0x80 | (bytes[6] & 0x0f);
    bytes[8] = 0x80 | (bytes[8] & 0x3f);
    NodeId(bytes)
}

impl State {
    /// Whether volumes are used on a node, or published to it.
    pub fn has_volumes(&self, node: &Node) -> bool {
        // A client may go by the identity that the node had before a storage daemon came.
        let ids = [node.id, attacher_id(&node.name)];
        ids.iter().any(|id| self.indexes.is_node_used(*id))
    }

    /// What is known of the node of an attacher once it is registered.
    pub fn attacher_node(&self, attacher: &Attacher) -> Node {
        let id = attacher_id(&attacher.name);
        let mut node = self
            .node_by_name(&attacher.name)
            .cloned()
            .unwrap_or_else(|| Node {
                id,
                name: attacher.name.clone(),
                labels: attacher.labels.clone(),
                admin_address: String::new(),
            });
        let before = self.topology.attacher_labels().get(&attacher.name);
        for (key, value) in &attacher.labels {
            let own = node.labels.get(key);
            let told = before.and_then(|labels| labels.get(key));
            if node.id == id || own.is_none() || own == told {
                node.labels.insert(key.clone(), value.clone());
            }
        }
        if node.id == id && !attacher.address.is_empty() {
            node.admin_address.clone_from(&attacher.address);
        }
        node
    }

    /// Nodes that said that they attach volumes.
    pub fn attachers(&self) -> impl Iterator<Item = &Node> {
        let names = self.topology.attacher_labels().keys();
        names.filter_map(move |name| self.node_by_name(name))
    }

    /// Whether registering an attacher would change nothing.
    pub fn knows_attacher(&self, attacher: &Attacher) -> bool {
        let told = self.topology.attacher_labels().get(&attacher.name);
        let mut labels = attacher.labels.iter();
        self.node_by_name(&attacher.name) == Some(&self.attacher_node(attacher))
            && labels.all(|(k, v)| told.and_then(|told| told.get(k)) == Some(v))
    }

    pub(in crate::model) fn register_attacher(&mut self, attacher: &Attacher) -> Response {
        validate::name("name", &attacher.name)?;
        validate::text("admin_address", &attacher.address)?;
        let mut told = self
            .topology
            .attacher_labels()
            .get(&attacher.name)
            .cloned()
            .unwrap_or_default();
        told.extend(attacher.labels.clone());
        validate::labels("labels", &told)?;
        let node = self.attacher_node(attacher);
        validate::labels("labels", &node.labels)?;
        if self
            .node(node.id)
            .is_some_and(|other| other.name != node.name)
        {
            return Err(Refusal::exists(format!(
                "name: the id derived from {} belongs to another node; choose another name",
                node.name
            )));
        }
        self.topology.set_attacher_labels(node.name.clone(), told);
        self.topology.insert_node(node.clone());
        Ok(Answer::Node(node))
    }
}

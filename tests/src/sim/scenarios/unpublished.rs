//! A multi-attach volume is unpublished from a node, which is then never served (W12).
//!
//! Invariant: the volume stays published to at least one client.

use ashlar_proto::ids::{ClientId, NodeId};
use metadata_raft::model::{Answer, AttachMode, Attacher, Operation, Parting};

use crate::sim::client::Client;
use crate::sim::cluster::{Cluster, Timer};
use crate::sim::metadata::Metadata;
use crate::sim::scenarios::multi_attach::{address, host_of};
use crate::sim::schedule::MS;

/// Between two looks of the leader.
const LOOK: u64 = 100 * MS;
/// Looks in a row in which it did not hear the holder, after which it takes the volume from it.
const UNHEARD_MAX: u32 = 15;
/// Until somebody comes in place of who lost the volume, at most.
const ANOTHER_WITHIN: u64 = 1_500 * MS;

impl Metadata {
    /// The node of a client, if it has one of its own.
    pub(in crate::sim) fn node_of_client(&self, client: ClientId) -> NodeId {
        let state = self.state();
        let node = state.node_by_name(&address(client));
        node.map_or(NodeId::NIL, |node| node.id)
    }

    fn publish_to(&mut self, client: ClientId) {
        let name = address(client);
        self.must(Operation::RegisterAttacher(Attacher {
            name: name.clone(),
            labels: Default::default(),
            address: String::new(),
        }));
        self.must(Operation::PublishVolume {
            volume: self.volume,
            node: name,
            mode: AttachMode::Shared,
        });
    }

    /// Takes the right from a client's node; the revision of the volume then.
    fn unpublish_from(&mut self, client: ClientId) -> Option<u64> {
        let (node, rights) = (address(client), &self.volume().publications);
        if rights.len() < 2 || !rights.contains_key(&node) {
            return None;
        }
        let volume = self.volume;
        match self.apply(Operation::UnpublishVolume { volume, node }) {
            Ok(Answer::Volume(after)) => Some(after.revision),
            _ => None,
        }
    }
}

impl Cluster {
    /// A client that is to share the volume gets the right to it.
    pub(in crate::sim) fn publish_to(&mut self, host: u32) {
        if let Some(id) = self.clients.get(&host).map(|c| c.id) {
            self.metadata.publish_to(id);
            self.metadata_changed();
        }
    }

    /// The node of a client loses the volume, and another one gets it. Neither that client nor who holds the volume hears metadata for a while.
    pub(in crate::sim) fn unpublish(&mut self, host: u32, deaf: u64) {
        let Some(id) = self.clients.get(&host).map(|c| c.id) else {
            return;
        };
        if self.metadata_down > 0 {
            return;
        }
        let holder = self.metadata.volume().holder.as_ref().map(|h| h.client);
        let Some(revision) = self.metadata.unpublish_from(id) else {
            return;
        };
        if deaf > 0 {
            let both = holder.map(host_of).into_iter().chain([host]);
            self.cut(both.flat_map(|h| [(h, 0), (0, h)]).collect(), deaf);
        }
        self.tell(|| format!("the volume is taken from k{host}"));
        self.metadata_changed();
        let unheard = 0;
        self.timer(
            LOOK,
            Timer::Parting {
                client: host,
                revision,
                unheard,
            },
        );
        let another = self.rng.between(0, ANOTHER_WITHIN);
        self.timer(another, Timer::NewClient { force: false });
    }

    /// The leader looks whether anybody may still serve a client that lost the volume.
    pub(in crate::sim) fn look_at_parting(&mut self, host: u32, revision: u64, mut unheard: u32) {
        // Streams of changes that broke begin anew.
        self.watch(host);
        let volume = self.metadata.volume().id;
        let followed = |id| {
            let client = self.clients.get(&host_of(id));
            client.map_or(0, |c| c.followed)
        };
        let parting = self.metadata.state().parting(volume, revision, followed);
        let is_over = self.history.left.contains_key(&host);
        match parting {
            _ if self.metadata_down > 0 || is_over => {}
            // It may go on until somebody opens the volume, and fences it.
            Parting::Over if self.metadata.state().sharing(volume).is_none() => {}
            Parting::Over => {
                self.tell(|| format!("k{host} has lost the volume"));
                self.history.left.insert(host, self.now);
            }
            Parting::Open => self.metadata.await_closed(),
            Parting::Holder { client, epoch } => {
                self.watch(host_of(client));
                unheard = match self.hears_client(client) {
                    true => 0,
                    false => unheard + 1,
                };
                if unheard >= UNHEARD_MAX {
                    // Refused where it changed meanwhile.
                    let _ = self.metadata.apply(Operation::CloseVolume {
                        volume,
                        client,
                        epoch,
                        clean: false,
                    });
                    self.metadata_changed();
                }
            }
        }
        if !is_over || self.clients.get(&host).is_some_and(Client::lives) {
            self.timer(
                LOOK,
                Timer::Parting {
                    client: host,
                    revision,
                    unheard,
                },
            );
        }
    }
}

//! The volumes and nodes that a request concerns, by which its event is found.

use ashlar_proto::ids::{DiskId, NodeId, SnapshotId, VolumeId};

use super::request_scope::{Actor, LISTED_MAX, Object, Scope, shown};
use crate::model::events::About;
use crate::model::{State, validate};

impl Scope<'_> {
    pub fn about(&self, state: &State) -> About {
        let volume = |about: About, id: &[u8]| match VolumeId::from_slice(id) {
            Some(id) => about.volume(state, id),
            None => about,
        };
        let node = |about: About, id: &[u8]| match NodeId::from_slice(id) {
            Some(id) => about.node(state, id),
            None => about,
        };
        let bounded = |name: &str| shown(name, validate::NAME_BYTES_MAX);
        let named_node = |name: &str| About {
            nodes: vec![bounded(name)],
            ..About::default()
        };
        let none = About::default();
        let about = match self.object {
            Some(Object::Volume(id)) => volume(none, id),
            Some(Object::Volumes(ids)) => {
                let ids = ids.iter().take(LISTED_MAX);
                ids.fold(none, |about, id| volume(about, id))
            }
            Some(Object::NewSnapshots(items)) => {
                let items = items.iter().take(LISTED_MAX);
                items.fold(none, |about, item| volume(about, &item.volume_id))
            }
            Some(Object::Snapshots(ids)) => {
                let ids = ids.iter().take(LISTED_MAX);
                let found = ids.filter_map(|id| state.snapshots().get(SnapshotId::from_slice(id)?));
                found.fold(none, |about, found| about.volume(state, found.volume))
            }
            Some(Object::Backup(Some(request))) => {
                let id = SnapshotId::from_slice(&request.id);
                match id.and_then(|id| state.snapshots().get(id)) {
                    Some(snapshot) => none.volume(state, snapshot.volume),
                    None => volume(none, &request.volume_id),
                }
            }
            // It has no id yet.
            Some(Object::Named("volume", name)) => About {
                volumes: vec![(VolumeId::NIL, bounded(name))],
                ..none
            },
            Some(Object::Node(id)) => node(none, id),
            Some(Object::Registration(request)) => named_node(&request.name),
            Some(Object::Departure(request)) => named_node(&request.node_name),
            Some(Object::Disk(id)) => none.disk(state, DiskId::from_slice(id).unwrap_or_default()),
            Some(
                Object::Member(_)
                | Object::Level(_)
                | Object::Named(..)
                | Object::Mirror(_)
                | Object::Backup(None),
            )
            | None => none,
        };
        match self.actor {
            Actor::Opener { node: id, .. } | Actor::DiskOwner { node: id, .. }
                if about.nodes.is_empty() =>
            {
                node(about, id)
            }
            _ => about,
        }
    }
}

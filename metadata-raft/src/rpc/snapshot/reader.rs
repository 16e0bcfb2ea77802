//! The ViewSnapshot RPC: the configuration and ticket for reading a snapshot, even if its volume
//! was deleted (docs/internals/snapshots.md, S9).

use ashlar_proto::ids::{ClientId, SnapshotNumber};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::ticket::Access;
use tonic::Status;

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::{SnapshotState, Volume, view};
use crate::rpc::convert::{client_key, snapshot_id};

pub(crate) async fn view_snapshot(
    cx: &Context,
    request: pb::ViewSnapshotRequest,
) -> Result<pb::SnapshotView, Fault> {
    let id = snapshot_id(&request.snapshot_id)?;
    let client = ClientId::from_slice(&request.client_id);
    let client_key = client_key(&request.client_key)?;
    cx.consensus.linearize().await?;
    let state = cx.consensus.state();
    let found = state.snapshots().get(id);
    let found = found.filter(|s| s.state == SnapshotState::Ready);
    let found = found.and_then(|s| Some((s, state.volume(s.volume)?)));
    let (snapshot, volume) = found.ok_or_else(|| {
        Status::not_found(format!(
            "snapshot {id} does not exist; see `ashlar snapshot list`"
        ))
    })?;
    let mut shown = Volume::clone(volume);
    if !request.follows_splits {
        shown.groups = state.fixed_groups(volume, snapshot.number, client.is_some());
    }
    let disks = volume.disks().into_iter().filter_map(|d| state.disk(d));
    let daemons = disks.filter_map(|disk| {
        let node = state.node(disk.node)?;
        Some(pb::DaemonEndpoint {
            disk_id: disk.id.to_vec(),
            admin_address: node.admin_address.clone(),
        })
    });
    let ticket = client_key.zip(client).map(|(key, client)| {
        let layer = SnapshotNumber(snapshot.number.0.saturating_sub(1));
        cx.tickets
            .issue(&state, volume, client, key, Access::Read(layer))
    });
    Ok(pb::SnapshotView {
        ticket: ticket.unwrap_or_default(),
        snapshot: Some(view::snapshot(&state, snapshot)),
        volume: Some(view::volume(&state, &shown)),
        disks: cx.endpoints(&state, volume),
        daemons: daemons.collect(),
        cluster_id: state.cluster().to_vec(),
    })
}

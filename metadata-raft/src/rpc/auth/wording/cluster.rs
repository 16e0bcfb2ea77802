//! Sentences for requests about members, nodes, disks, pools and cluster-wide settings.

use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::set_service_request::Part;
use ashlar_proto::unstable::control::FinalizeRequest;

use super::{
    CREATE, Changes, DELETE, Names, Phrase, REMOVE, REQUEST, SET, START, Verb, bytes, count,
    labels, name, period, phrases, sorted, variant,
};
use crate::model::view;

const REGISTER: Verb = ("register", "registered");
const RECORD: Verb = ("record", "recorded");

phrases! {
    pb::AddMemberRequest: |r, _| {
        Phrase::new(("add", "added"), format!("member {} at {}", r.id, name(&r.address)))
    };
    pb::RemoveMemberRequest: |r, _| Phrase::new(REMOVE, format!("member {}", r.id));
    FinalizeRequest: |r, _| {
        let upgrade = format!("the upgrade to feature level {}", r.feature_level);
        Phrase::new(("finalize", "finalized"), upgrade)
    };
    pb::RestoreStateRequest: |r, _| restore_state(r);
    pb::SetTicketPolicyRequest: |r, _| {
        Phrase::new(SET, format!("the ticket policy to {}", variant(r.policy())))
    };
    pb::RotateTicketKeyRequest: |_, _| Phrase::new(START, "a rotation of the ticket key");
    pb::RegisterNodeRequest: |r, _| {
        Phrase::new(REGISTER, format!("node {}", name(&r.name)))
            .and_if(!r.admin_address.is_empty(), format_args!(" at {}", name(&r.admin_address)))
            .and_if(!r.release.is_empty(), format_args!(" with release {}", name(&r.release)))
            .omitting((&r.node_id, sorted(&r.labels)))
    };
    pb::RemoveNodeRequest: |r, names| Phrase::new(REMOVE, names.node(&r.node_id));
    pb::SetDepartureRequest: |r, _| set_departure(r);
    pb::RegisterDiskRequest: |r, names| register_disk(r, names);
    pb::RemoveDiskRequest: |r, names| Phrase::new(REMOVE, names.disk(&r.disk_id));
    pb::SetServiceRequest: |r, names| set_service(r, names);
    pb::CreatePoolRequest: |r, _| create_pool(r);
    pb::UpdatePoolRequest: |r, names| update_pool(r, names);
    pb::DeletePoolRequest: |r, _| Phrase::new(DELETE, format!("pool {}", name(&r.name)));
    pb::SetTrashRetentionRequest: |r, Names(state)| {
        let old = state.pool_by_name(&r.pool).map(|pool| state.trash_retention(pool.id));
        let mut changes = Changes::default();
        changes.add("trash retention", old.map(period), Some(period(r.seconds)));
        changes.of(format!("pool {}", name(&r.pool)))
    };
}

fn restore_state(request: &pb::RestoreStateRequest) -> Phrase {
    let (volumes, snapshots) = (request.volumes, request.snapshots);
    let what = match request.cluster_id.is_empty() {
        true => "a part of the metadata".to_owned(),
        false => format!(
            "the metadata of {} and {}",
            count(volumes, "volume"),
            count(snapshots, "snapshot")
        ),
    };
    Phrase::new(("restore", "restored"), what).omitting(crc32c::crc32c(&request.records))
}

fn set_departure(request: &pb::SetDepartureRequest) -> Phrase {
    let node = format!("node {}", name(&request.node_name));
    match request.departure() {
        pb::Departure::None => Phrase::new(RECORD, format!("that {node} is schedulable")),
        pb::Departure::Cordoned => Phrase::new(RECORD, format!("that {node} is cordoned")),
        pb::Departure::Draining => Phrase::new(REQUEST, format!("approval to drain {node}")),
        pb::Departure::Approved => {
            Phrase::new(("approve", "approved"), format!("the drain of {node}"))
        }
        pb::Departure::Deleted => Phrase::new(RECORD, format!("that {node} is deleted")),
    }
}

fn register_disk(request: &pb::RegisterDiskRequest, names: Names<'_>) -> Phrase {
    let (path, node) = (name(&request.path), names.node(&request.node_id));
    if request.opens {
        return Phrase::new(REQUEST, format!("permission to open disk {path} on {node}"));
    }
    let capacity = bytes(request.capacity_bytes);
    Phrase::new(REGISTER, format!("disk {path} of {capacity} on {node}"))
        .and_if(
            !request.labels.is_empty(),
            format_args!(" with the labels {}", labels(&request.labels)),
        )
        .omitting((&request.data_address, sorted(&request.labels)))
}

fn set_service(request: &pb::SetServiceRequest, names: Names<'_>) -> Phrase {
    let part = match &request.part {
        Some(Part::NodeId(id)) => names.node(id),
        Some(Part::DiskId(id)) => names.disk(id),
        None => "a node or disk".to_owned(),
    };
    let to = &request.to_disk_id;
    match request.service() {
        pb::Service::InUse => Phrase::new(("uncordon", "uncordoned"), part),
        pb::Service::Cordoned => Phrase::new(("cordon", "cordoned"), part),
        pb::Service::Draining => Phrase::new(START, format!("draining {part}"))
            .and_if(!to.is_empty(), format_args!(" to {}", names.disk(to))),
        pb::Service::Unspecified => Phrase::new(SET, format!("the state of {part}")),
    }
}

/// A pool's settings. `None`: the request leaves the choice to the leader.
fn pool_settings(spec: &pb::PoolSpec) -> [(&'static str, Option<String>); 6] {
    let (replicas, percent) = (spec.replicas, spec.overprovision_percent);
    let selector = match spec.selector.is_empty() {
        true => "all".to_owned(),
        false => labels(&spec.selector),
    };
    let domain = (spec.failure_domain != 0).then(|| variant(spec.failure_domain()));
    let flatten = (spec.flatten != 0).then(|| variant(spec.flatten()));
    let spread = (spec.spread_zones).map(|on| if on { "on" } else { "off" }.to_owned());
    let overprovisioning = (percent > 0).then(|| format!("{percent}%"));
    [
        ("replicas", (replicas > 0).then(|| replicas.to_string())),
        ("disks", Some(selector)),
        ("failure domain", domain),
        ("overprovisioning", overprovisioning),
        ("flattening", flatten),
        ("zone spreading", spread),
    ]
}

fn create_pool(request: &pb::CreatePoolRequest) -> Phrase {
    let settings = request.spec.iter().flat_map(pool_settings);
    let settings = settings.filter_map(|(setting, value)| Some(format!("{setting} {}", value?)));
    Phrase::new(CREATE, format!("pool {}", name(&request.name))).listing(": ", settings)
}

fn update_pool(request: &pb::UpdatePoolRequest, Names(state): Names<'_>) -> Phrase {
    let old = state.pool_by_name(&request.name);
    let old = old.and_then(|pool| view::pool(state, pool, |_| (0, 0)).spec);
    let mut old = old.iter().flat_map(pool_settings);
    let mut changes = Changes::default();
    for (setting, new) in request.spec.iter().flat_map(pool_settings) {
        changes.add(setting, old.next().and_then(|(_, value)| value), new);
    }
    changes.of(format!("pool {}", name(&request.name)))
}

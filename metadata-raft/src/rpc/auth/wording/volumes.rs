//! Sentences for requests about volumes, their attachments and their replicas.

use std::collections::BTreeSet;

use ashlar_proto::ids::NodeId;
use ashlar_proto::limits::Limits;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::create_volume_request::Source;
use ashlar_proto::unstable::settings::{PLACEMENT, WEIGHT};

use super::{
    CHANGE, CREATE, Changes, DELETE, MOVE, Names, Phrase, REMOVE, REQUEST, SET, START, bytes,
    count, labels, list, name, period, phrases, rate, sorted, variant,
};

phrases! {
    pb::CreateVolumeRequest: |r, names| create(r, names);
    pb::ResizeVolumeRequest: |r, names| resize(r, names);
    pb::ModifyVolumeRequest: |r, names| modify(r, names);
    pb::SetVolumeLabelsRequest: |r, names| label(r, names);
    pb::MigrateVolumeRequest: |r, names| {
        let (volume, pool) = (names.volume(&r.volume_id), name(&r.pool));
        Phrase::new(START, format!("migrating {volume} to pool {pool}"))
            .and_if(r.family, ", with its ancestors and clones")
    };
    pb::FlattenVolumeRequest: |r, names| {
        Phrase::new(START, format!("flattening {}", names.volume(&r.volume_id)))
    };
    pb::DeleteVolumeRequest: |r, names| delete(r, names);
    pb::RestoreVolumeRequest: |r, names| {
        let what = format!("{} from the trash", names.volume(&r.volume_id));
        Phrase::new(("restore", "restored"), what)
            .and_if(!r.name.is_empty(), format_args!(" as {}", name(&r.name)))
    };
    pb::PurgeVolumeRequest: |r, names| {
        Phrase::new(("purge", "purged"), format!("{} from the trash", names.volume(&r.volume_id)))
    };
    pb::OpenVolumeRequest: |r, names| open(r, names);
    pb::CloseVolumeRequest: |r, names| close(r, names);
    pb::HandOverRequest: |r, names| {
        let what = format!("a new primary for {}", names.volume(&r.volume_id));
        Phrase::new(REQUEST, what).omitting(&r.client_id)
    };
    pb::PublishVolumeRequest: |r, names| {
        let (volume, node) = (names.volume(&r.volume_id), name(&r.node_name));
        let what = format!("{volume} to node {node}{}", purpose(r.mode()));
        Phrase::new(("publish", "published"), what)
    };
    pb::UnpublishVolumeRequest: |r, names| {
        let from = match r.node_name.as_str() {
            "" => "every node".to_owned(),
            node => format!("node {}", name(node)),
        };
        let what = format!("{} from {from}", names.volume(&r.volume_id));
        Phrase::new(("unpublish", "unpublished"), what)
    };
    pb::DetachVolumeRequest: |r, names| {
        let client = names.client(&r.volume_id, &r.client_id);
        let what = format!("{} from {client}", names.volume(&r.volume_id));
        Phrase::new(("force-detach", "force-detached"), what).omitting(&r.client_id)
    };
    pb::SetVolumeFormatRequest: |r, names| set_format(r, names);
    pb::ChangeReplicasRequest: |r, names| change_replicas(r, names);
    pb::RebuildReplicaRequest: |r, names| {
        let (volume, disk) = (names.volume(&r.volume_id), names.disk(&r.disk_id));
        Phrase::new(REQUEST, format!("a rebuild of {volume} on {disk}"))
    };
    pb::MoveReplicaRequest: |r, names| {
        let (volume, from) = (names.volume(&r.volume_id), names.disk(&r.from_disk_id));
        Phrase::new(START, format!("moving the replica of {volume} from {from}"))
            .and_if(!r.to_disk_id.is_empty(), format_args!(" to {}", names.disk(&r.to_disk_id)))
    };
    pb::PromoteReplicaRequest: |r, names| promote(r, names);
    pb::StartScrubsRequest: |r, names| {
        Phrase::new(START, format!("scrubbing {}", names.volumes(&r.volume_ids)))
    };
    pb::StopScrubsRequest: |r, names| {
        Phrase::new(("stop", "stopped"), format!("scrubbing {}", names.volumes(&r.volume_ids)))
    };
}

fn create(request: &pb::CreateVolumeRequest, names: Names<'_>) -> Phrase {
    let (size, pool) = (request.size_bytes, &request.pool);
    // The CSI driver repeats a creation until it has seen the response.
    let verb = match names.0.volume_by_name(&request.name) {
        Some(_) if !request.must_be_new => ("create", "found the existing"),
        _ => CREATE,
    };
    let source = request.source.as_ref().map(|source| match source {
        Source::SnapshotId(id) => names.snapshot(id),
        Source::VolumeId(id) => names.volume(id),
    });
    let mut with = Vec::new();
    with.extend((request.replicas > 0).then(|| count(request.replicas, "replica")));
    let minimum = request.min_replicas;
    with.extend((minimum > 0).then(|| format!("{minimum} required for writes")));
    with.extend((request.groups > 0).then(|| count(request.groups, "group")));
    let node = &request.preferred_node;
    with.extend((!node.is_empty()).then(|| format!("a preference for node {}", name(node))));
    let given = limits(
        request
            .limits
            .as_ref()
            .map(Limits::from)
            .unwrap_or_default(),
    );
    let given = given.into_iter().zip(limits(Limits::default()));
    let given = given.filter(|(given, default)| given != default);
    with.extend(given.map(|((limit, value), _)| format!("{limit} {value}")));
    // Programs add many labels with a prefix.
    let plain = labels(request.labels.iter().filter(|(key, _)| !key.contains('/')));
    with.extend((!plain.is_empty()).then(|| format!("the labels {plain}")));
    let claim = ashlar_proto::labels::claim(|key| request.labels.get(key));
    Phrase::new(verb, format!("volume {}", name(&request.name)))
        .and_if(size > 0, format_args!(" of {}", bytes(size)))
        .listing(" for claim ", claim.as_deref().map(name))
        .listing(" as a clone of ", source)
        .and_if(request.restore, " for a restore or import")
        .and_if(!pool.is_empty(), format_args!(" in pool {}", name(pool)))
        .listing(" with ", with)
        .omitting((sorted(&request.labels), request.require_preferred_node))
}

fn resize(request: &pb::ResizeVolumeRequest, names: Names<'_>) -> Phrase {
    let (volume, new) = (names.volume(&request.volume_id), request.size_bytes);
    let from_to = |old| format!("{volume} from {} to {}", bytes(old), bytes(new));
    match names.find_volume(&request.volume_id).map(|v| v.size_bytes) {
        Some(old) if old < new => Phrase::new(("expand", "expanded"), from_to(old)),
        Some(old) if old > new => Phrase::new(("shrink", "asked to shrink"), from_to(old)),
        _ => Phrase::new(SET, format!("the size of {volume} to {}", bytes(new))),
    }
}

fn limits(limits: Limits) -> [(&'static str, String); 5] {
    let iops = |iops: u64| match iops {
        0 => "unlimited".to_owned(),
        iops => iops.to_string(),
    };
    [
        ("read IOPS", iops(limits.read_iops)),
        ("write IOPS", iops(limits.write_iops)),
        ("read bandwidth", rate(limits.read_bytes_per_second)),
        ("write bandwidth", rate(limits.write_bytes_per_second)),
        ("burst", period(limits.burst_seconds.max(1).into())),
    ]
}

fn modify(request: &pb::ModifyVolumeRequest, names: Names<'_>) -> Phrase {
    let old = names.find_volume(&request.volume_id);
    let mut changes = Changes::default();
    let replicas = old.map(|volume| volume.replicas.into());
    changes.add("replicas", replicas, request.replicas);
    let minimum = old.map(|volume| volume.min_replicas.into());
    changes.add("minimum replicas", minimum, request.min_replicas);
    let given = [
        request.read_iops,
        request.write_iops,
        request.read_bytes_per_second,
        request.write_bytes_per_second,
        request.burst_seconds.map(u64::from),
    ];
    let new = limits(Limits {
        read_iops: request.read_iops(),
        write_iops: request.write_iops(),
        read_bytes_per_second: request.read_bytes_per_second(),
        write_bytes_per_second: request.write_bytes_per_second(),
        burst_seconds: request.burst_seconds(),
    });
    let mut before = old.into_iter().flat_map(|v| limits(names.0.limits(v.id)));
    for ((limit, new), given) in new.into_iter().zip(given) {
        changes.add(limit, before.next().map(|b| b.1), given.map(|_| new));
    }
    let weight = old.map(|volume| WEIGHT.of(&volume.labels).get());
    changes.add("weight", weight, request.weight);
    let placement = old.map(|volume| variant(PLACEMENT.of(&volume.labels)));
    let new_placement = (request.placement != 0).then(|| variant(request.placement()));
    changes.add("placement", placement, new_placement);
    let phrase = changes.of(names.volume(&request.volume_id));
    phrase.and_if(request.skip_scrub, ", without a scrub")
}

fn label(request: &pb::SetVolumeLabelsRequest, names: Names<'_>) -> Phrase {
    let (volume, set) = (names.volume(&request.volume_id), labels(&request.set));
    let removed = Vec::from_iter(request.remove.iter().map(|key| name(key))).join(",");
    let phrase = match (set.is_empty(), removed.is_empty()) {
        (true, true) => Phrase::new(SET, format!("no labels on {volume}")),
        (false, true) => Phrase::new(SET, format!("the labels {set} on {volume}")),
        (true, false) => Phrase::new(REMOVE, format!("the labels {removed} from {volume}")),
        (false, false) => {
            let what = format!("the labels of {volume}: {set} set, and {removed} removed");
            Phrase::new(CHANGE, what)
        }
    };
    phrase.omitting(sorted(&request.set))
}

fn delete(request: &pb::DeleteVolumeRequest, names: Names<'_>) -> Phrase {
    let volume = names.volume(&request.volume_id);
    match names.find_volume(&request.volume_id) {
        Some(found) if !found.hidden && names.0.time_in_trash(found) > 0 => {
            let retention = period(names.0.time_in_trash(found));
            Phrase::new(MOVE, format!("{volume} to the trash for {retention}"))
        }
        Some(_) => Phrase::new(DELETE, format!("volume {volume}")),
        None => Phrase::new(REQUEST, format!("the deletion of {volume}")),
    }
}

fn purpose(mode: pb::AttachMode) -> &'static str {
    match mode {
        pb::AttachMode::Unspecified | pb::AttachMode::Exclusive => "",
        pb::AttachMode::Shared => " for multi-attach",
        pb::AttachMode::ReadOnly => " read-only",
        pb::AttachMode::Care => " for maintenance",
    }
}

fn open(request: &pb::OpenVolumeRequest, names: Names<'_>) -> Phrase {
    let (volume, client) = (names.volume(&request.volume_id), &request.client_name);
    let what = format!(
        "{volume}{} as client {}",
        purpose(request.mode()),
        name(client)
    );
    let has_node = NodeId::from_slice(&request.node_id).is_some_and(|id| !id.is_nil());
    Phrase::new(("open", "opened"), what)
        .and_if(
            has_node,
            format_args!(" on {}", names.node(&request.node_id)),
        )
        .and_if(request.revert, " to overwrite it")
        .and_if(request.force, ", by force")
        .omitting(&request.take_from_id)
}

fn close(request: &pb::CloseVolumeRequest, names: Names<'_>) -> Phrase {
    let volume = names.volume(&request.volume_id);
    if !request.sharer_id.is_empty() {
        let what = format!("a multi-attach client from {volume}");
        return Phrase::new(REMOVE, what).omitting(&request.sharer_id);
    }
    let client = names.client(&request.volume_id, &request.client_id);
    Phrase::new(("close", "closed"), format!("{volume} as {client}"))
        .and_if(!request.clean, ", uncleanly")
        .and_if(request.returns, ", for a restart")
}

fn set_format(request: &pb::SetVolumeFormatRequest, names: Names<'_>) -> Phrase {
    let format = request.format.clone().unwrap_or_default();
    let verb = match format.state() {
        pb::FormatState::Formatted => ("finish", "finished"),
        _ => START,
    };
    let (volume, kind) = (names.volume(&request.volume_id), name(&format.fs_type));
    Phrase::new(verb, format!("formatting {volume} as {kind}"))
}

/// The leader may decline the change in a successful response. An action says what it applied.
fn change_replicas(request: &pb::ChangeReplicasRequest, names: Names<'_>) -> Phrase {
    let changes = request.changes.iter().map(|change| {
        let state = match change.state() {
            pb::ReplicaState::Stale => "stale",
            pb::ReplicaState::Rebuilding => "rebuilding",
            pb::ReplicaState::InSync => "in sync",
        };
        format!("{state} on {}", names.disk(&change.disk_id))
    });
    let changes = list(changes.collect::<BTreeSet<_>>());
    let groups = Vec::from_iter(request.changes.iter().map(|change| change.group));
    let volume = names.volume(&request.volume_id);
    Phrase::new(REQUEST, format!("that {volume} be marked {changes}")).omitting(groups)
}

fn promote(request: &pb::PromoteReplicaRequest, names: Names<'_>) -> Phrase {
    let (volume, disk) = (
        names.volume(&request.volume_id),
        names.disk(&request.disk_id),
    );
    let replica = format!("the replica of {volume} on {disk}");
    let phrase = match request.accept_data_loss {
        true => Phrase::new(("force-promote", "force-promoted"), replica),
        false => Phrase::new(
            ("preview", "previewed"),
            format!("a promotion of {replica}"),
        ),
    };
    phrase
        .listing(" in group ", request.group.map(|group| group.to_string()))
        .and_if(request.end_holders, ", detaching its clients")
}

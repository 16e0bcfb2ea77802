//! Sentences for requests about snapshots, reverts, schedules, backups and mirrors.

use std::collections::HashMap;

use ashlar_platform::input::url;
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::labels::UNDO;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::control::{self, AcquireLockRequest, DiscardLockedRequest, LockMode};
use ashlar_proto::unstable::lock::UNDO_OF_OWNER;

use super::{
    CREATE, Changes, DELETE, Names, Phrase, REQUEST, START, TAKE, labels, list, name, period,
    phrases, rate, sorted,
};
use crate::model::{Feature, Target};

phrases! {
    pb::CreateSnapshotsRequest: |r, names| create_snapshots(r, names);
    pb::DeleteSnapshotsRequest: |r, names| delete_snapshots(&r.snapshot_ids, names);
    pb::BeginRevertRequest: |r, names| {
        Phrase::new(START, overwriting(&r.volume_id, &r.snapshot_id, names))
    };
    pb::EndRevertRequest: |r, names| {
        Phrase::new(("finish", "finished"), overwriting(&r.volume_id, &r.snapshot_id, names))
    };
    AcquireLockRequest: |r, names| acquire_lock(r, names);
    DiscardLockedRequest: |r, names| {
        Phrase::new(DELETE, format!("the incomplete volume {}", names.volume(&r.volume_id)))
    };
    pb::CreateScheduleRequest: |r, names| create_schedule(r, names);
    pb::UpdateScheduleRequest: |r, names| update_schedule(r, names);
    pb::PauseScheduleRequest: |r, _| {
        let verb = if r.paused { ("pause", "paused") } else { ("resume", "resumed") };
        Phrase::new(verb, format!("schedule {}", name(&r.name)))
    };
    control::CancelRunRequest: |r, _| {
        let number = r.run.as_ref().map_or(0, |run| run.number);
        Phrase::new(("cancel", "cancelled"), format!("run {number} of schedule {}", name(&r.name)))
    };
    pb::DeleteScheduleRequest: |r, _| Phrase::new(DELETE, format!("schedule {}", name(&r.name)));
    pb::RequestBackupRequest: |r, names| backup(&r.request.clone().unwrap_or_default(), names);
    pb::EnableMirrorRequest: |r, names| {
        let interval = r.interval_seconds.map(|s| format!("an interval of {}", period(s)));
        let bandwidth = r.bytes_per_second.map(|b| format!("bandwidth {}", rate(b)));
        Phrase::new(("enable", "enabled"), mirror(&r.name))
            .listing(" for ", r.volume_ids.iter().map(|id| names.volume(id)))
            .listing(" with ", interval.into_iter().chain(bandwidth))
    };
    pb::DisableMirrorRequest: |r, _| {
        Phrase::new(("disable", "disabled"), mirror(&r.name))
            .and_if(r.delete_volumes, ", deleting its volumes")
    };
    pb::PromoteMirrorRequest: |r, _| {
        Phrase::new(START, format!("promoting {}", mirror(&r.name))).and_if(r.force, " by force")
    };
    pb::DemoteMirrorRequest: |r, _| Phrase::new(START, format!("demoting {}", mirror(&r.name)));
    pb::ResyncMirrorRequest: |r, _| Phrase::new(START, format!("resyncing {}", mirror(&r.name)));
    pb::AdoptMirrorRequest: |r, _| {
        let volumes = r.volumes.iter().map(|v| (v.size_bytes, &v.pool, sorted(&v.labels), &v.limits));
        Phrase::new(("adopt", "adopted"), format!("{} as its standby", mirror(&r.name)))
            .listing(", with ", r.volumes.iter().map(|volume| name(&volume.name)))
            .omitting((&r.mirror_id, &r.settings, Vec::from_iter(volumes)))
    };
}

fn mirror(text: &str) -> String {
    format!("mirror {}", name(text))
}

fn create_snapshots(request: &pb::CreateSnapshotsRequest, names: Names<'_>) -> Phrase {
    let (items, group) = (&request.items, &request.group_name);
    let one = |item: &pb::CreateSnapshotItem| {
        let volume = names.volume(&item.volume_id);
        match item.labels.contains_key(UNDO) {
            true => format!("an undo snapshot of {volume} for a revert or restore"),
            false => format!("snapshot {} of {volume}", name(&item.name)),
        }
    };
    let exists = |item: &pb::CreateSnapshotItem| names.0.snapshots().by_name(&item.name).is_some();
    let verb = match !request.must_be_new && items.iter().all(exists) {
        true => ("take", "found the existing"),
        false => TAKE,
    };
    Phrase::new(verb, list(items.iter().map(one)))
        .and_if(!group.is_empty(), format_args!(" as group {}", name(group)))
        .omitting(Vec::from_iter(items.iter().map(|i| sorted(&i.labels))))
}

fn delete_snapshots(ids: &[Vec<u8>], names: Names<'_>) -> Phrase {
    let state = names.0;
    let existing = |id: &Vec<u8>| {
        let snapshot = state.snapshots().get(SnapshotId::from_slice(id)?)?;
        snapshot.is_shown().then_some(snapshot)
    };
    // The end of a lock deletes its undo snapshot (O2), so one that is left has had no lock.
    if let [id] = ids
        && let Some(undo) = existing(id)
        && undo
            .labels
            .get(UNDO)
            .is_some_and(|value| value == UNDO_OF_OWNER)
        && state.supports(Feature::LockOwners)
        && (state.volume(undo.volume)).is_some_and(|volume| volume.reverting.is_none())
    {
        let volume = names.volume(&undo.volume.0);
        let what = format!("a revert or restore of {volume} that had changed nothing");
        return Phrase::new(("abort", "aborted"), what);
    }
    let one = |id: &Vec<u8>| (names.snapshot_of_volume(id)).unwrap_or_else(|| names.snapshot(id));
    let all = list(ids.iter().map(one));
    match ids.iter().any(|id| existing(id).is_some()) {
        true => Phrase::new(DELETE, all),
        false => Phrase::new(REQUEST, format!("the deletion of {all}")),
    }
}

/// A restore or import has no snapshot.
fn overwriting(volume: &[u8], snapshot: &[u8], names: Names<'_>) -> String {
    let volume = names.volume(volume);
    match snapshot.iter().all(|byte| *byte == 0) {
        true => format!("writing a backup or image to {volume}"),
        false => format!("reverting {volume} to {}", names.snapshot(snapshot)),
    }
}

fn acquire_lock(request: &AcquireLockRequest, names: Names<'_>) -> Phrase {
    let verb = match request.mode() {
        LockMode::TakeOver => ("take over", "took over"),
        _ => START,
    };
    let what = overwriting(&request.volume_id, &request.snapshot_id, names);
    Phrase::new(verb, what)
        .and_if(request.release_undo, ", deleting its undo snapshot")
        .omitting((&request.client_id, &request.undo_snapshot_id))
}

fn labelled(selector: String) -> String {
    format!("the volumes labelled {selector}")
}

/// `None` if the request selects nothing.
fn target(volume: &[u8], selector: &HashMap<String, String>, names: Names<'_>) -> Option<String> {
    match (volume.is_empty(), selector.is_empty()) {
        (true, true) => None,
        (true, false) => Some(labelled(labels(selector))),
        (false, _) => Some(names.volume(volume)),
    }
}

fn cron(text: &str) -> String {
    format!("\"{}\"", name(text))
}

fn create_schedule(request: &pb::CreateScheduleRequest, names: Names<'_>) -> Phrase {
    let target = target(&request.volume_id, &request.labels, names);
    let target = target.unwrap_or_else(|| "no volume".to_owned());
    let task = match request.backup_url.as_str() {
        "" => format!("snapshot {target}"),
        to => format!("back up {target} to {}", url::redact(to)),
    };
    let (schedule, times, keep) = (name(&request.name), cron(&request.cron), request.keep);
    let what = format!("schedule {schedule} to {task} at {times}, keeping {keep}");
    Phrase::new(CREATE, what).omitting((&request.backup_key_file, sorted(&request.labels)))
}

fn update_schedule(request: &pb::UpdateScheduleRequest, names: Names<'_>) -> Phrase {
    let old = names.0.schedules().get(&request.name);
    let mut changes = Changes::default();
    let times = (!request.cron.is_empty()).then(|| cron(&request.cron));
    changes.add("times", old.map(|old| cron(&old.cron)), times);
    let old_target = old.map(|old| match &old.target {
        Target::Volume(id) => names.volume(&id.0),
        Target::Labels(selector) => labelled(labels(selector)),
    });
    let new_target = target(&request.volume_id, &request.labels, names);
    changes.add("target", old_target, new_target);
    let keep = Some(request.keep).filter(|keep| *keep > 0);
    changes.add("number kept", old.map(|old| old.keep), keep);
    changes.of(format!("schedule {}", name(&request.name)))
}

/// The caller repeats the request until a worker has the result, so it promises no outcome.
fn backup(request: &pb::BackupRequest, names: Names<'_>) -> Phrase {
    let snapshot = names.snapshot_of_volume(&request.id);
    // A backup has no other name than its id.
    let id = SnapshotId::from_slice(&request.id).unwrap_or_default();
    let backup = snapshot.map_or_else(|| format!("backup {id}"), |s| format!("a backup of {s}"));
    let what = match request.action() {
        pb::BackupAction::Unspecified => "an unknown backup operation".to_owned(),
        pb::BackupAction::Create => backup,
        pb::BackupAction::Find => format!("a lookup of {backup}"),
        pb::BackupAction::Restore => {
            let volume = names.volume(&request.volume_id);
            format!("a restore of {backup} into {volume}")
        }
        pb::BackupAction::Delete => format!("the deletion of {backup}"),
        pb::BackupAction::List => "the list of backups".to_owned(),
        pb::BackupAction::History => match request.query.as_ref().map(|q| q.claim.as_str()) {
            None | Some("") => "the list of all claims' backups".to_owned(),
            Some(claim) => format!("the list of backups of claim {}", name(claim)),
        },
    };
    Phrase::new(REQUEST, what).omitting((&request.volume_id, &request.query))
}

phrases! {
    control::CreateScheduleRequest: |r, names| {
        let base = r.base.clone().unwrap_or_default().phrase(names);
        base.and_if(r.keep_for != "none", format_args!(" and {}", name(&r.keep_for)))
    };
    control::UpdateScheduleRequest: |r, names| {
        let base = r.base.clone().unwrap_or_default().phrase(names);
        base.listing(", with the retention by age ", [name(&r.keep_for)])
    };
    control::ModifyVolumeRequest: |r, names| {
        let base = r.base.clone().unwrap_or_default().phrase(names);
        let base = base.listing(", with the schedules ", [labels(&r.schedules)]);
        base.omitting(sorted(&r.schedules))
    };
}

//! `ashlar metadata recover` and `restore`: metadata recovery from disks
//! (docs/internals/recovery.md, L2).
//!
//! Invariants:
//! - Nothing changes until the plan has been shown and confirmed.
//! - The applied plan comes from a scan made after all affected replicas were fenced. If it differs
//!   from the confirmed plan, no metadata is written.
//! - The command can be repeated after an interruption at any point.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ashlar_platform::input;
use ashlar_platform::os::random::request_id;
use ashlar_proto::descriptor::VolumeDescriptor;
use ashlar_proto::ids::{ClusterId, DiskId, Epoch, Incarnation, PoolId, SnapshotNumber, VolumeId};
use ashlar_proto::replica_list;
use ashlar_proto::rpc::daemon as daemon_pb;
use ashlar_proto::rpc::metadata as pb;
use futures::future::join_all;
use metadata_raft::backup::Backup;
use metadata_raft::model::State;
use metadata_raft::model::recovery::{
    self, Consent, Fate, FoundDisk, FoundReplica, Outcome, Plan, Sources, Verdict,
};
use serde::Serialize;

use super::read_state;
use crate::client::Metadata;
use crate::commands::{Context, confirm_that};
use crate::error::{CliError, Context as _, Result};
use crate::output::{Column, cell, health};
use crate::size;

/// Volumes fenced with one request.
const FENCES_MAX: usize = 1024;
/// Time for replicas to be fenced: they finish what they have admitted first.
const FENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two looks at it.
const FENCE_POLL: Duration = Duration::from_millis(100);

/// Options of `metadata recover` and `metadata restore`.
#[derive(clap::Args, Debug)]
pub struct RecoverArgs {
    /// Confirm that the plan names every missing disk, and also recover the volumes that are
    /// complete under that assumption
    #[arg(long)]
    no_other_disk_missing: bool,
    /// Recover this volume (name, ID or `all`) even though writes may be lost (repeatable). `all`
    /// excludes volumes that appear deleted
    #[arg(long, value_name = "VOLUME")]
    accept_data_loss: Vec<String>,
    /// Include a disk that no daemon serves, from the output of `storage-daemon replicas`
    /// (repeatable)
    #[arg(long, value_name = "FILE")]
    replicas: Vec<PathBuf>,
    /// Assign volumes to this pool unless a backup records theirs. The pool is created if needed
    #[arg(long, value_name = "POOL", default_value = "default")]
    pool: String,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
}

/// What the storage daemons told, and files say of disks without one.
struct Survey {
    /// Identity of the cluster that each disk belongs to.
    clusters: BTreeMap<DiskId, ClusterId>,
    disks: Vec<FoundDisk>,
    /// Where each disk is administered that a daemon serves.
    daemons: BTreeMap<DiskId, String>,
    /// Nodes and disks that could not be looked at, and why.
    silent: Vec<String>,
}

impl Survey {
    /// Asks every daemon that has registered; `unserved`: disks that none serves.
    async fn make(context: &mut Context, unserved: &[daemon_pb::DiskReplicas]) -> Result<Self> {
        let nodes = context.metadata.nodes().await?;
        let mut survey = Self {
            clusters: BTreeMap::new(),
            disks: Vec::new(),
            daemons: BTreeMap::new(),
            silent: Vec::new(),
        };
        let asked = nodes.iter().filter(|n| !n.admin_address.is_empty());
        let metadata = &context.metadata;
        let answers = join_all(asked.map(|node| async move {
            let disks = look_at(metadata, &node.admin_address).await;
            (node, disks)
        }));
        for (node, answer) in answers.await {
            let disks = match answer {
                Ok(disks) => disks,
                Err(error) => {
                    let line = format!("node {}: {}", node.name, error.message);
                    survey.silent.push(line);
                    continue;
                }
            };
            for (info, replicas) in disks {
                let Some(disk) = DiskId::from_slice(&info.disk_id) else {
                    continue;
                };
                let cluster = ClusterId::from_slice(&info.cluster_id);
                let Some(cluster) = cluster.filter(|_| !info.failed) else {
                    let line = format!("node {}, {}: {}", node.name, info.path, info.error);
                    survey.silent.push(line);
                    continue;
                };
                survey.daemons.insert(disk, node.admin_address.clone());
                survey.add(disk, cluster, &info, &replicas)?;
            }
        }
        for list in unserved {
            let info = list.disk.clone().unwrap_or_default();
            let ids =
                DiskId::from_slice(&info.disk_id).zip(ClusterId::from_slice(&info.cluster_id));
            // Of one that is served by now its daemon knows better.
            if let Some((disk, cluster)) = ids.filter(|(d, _)| !survey.clusters.contains_key(d)) {
                survey.add(disk, cluster, &info, &list.replicas)?;
            }
        }
        Ok(survey)
    }

    fn add(
        &mut self,
        disk: DiskId,
        cluster: ClusterId,
        info: &daemon_pb::DiskInfo,
        replicas: &[daemon_pb::ReplicaInfo],
    ) -> Result<()> {
        self.clusters.insert(disk, cluster);
        self.disks.push(FoundDisk {
            disk,
            incarnation: Incarnation(info.incarnation),
            replicas: replicas.iter().map(found).collect::<Result<_>>()?,
        });
        Ok(())
    }

    /// The identity of the cluster, and only its disks.
    fn settle_cluster(&mut self, known: Option<ClusterId>) -> Result<ClusterId> {
        let named: BTreeSet<ClusterId> = self.clusters.values().copied().collect();
        let named: Vec<_> = named.into_iter().filter(|c| !c.is_nil()).collect();
        let cluster =
            match (known, named.as_slice()) {
                (Some(known), _) => known,
                (None, [one]) => *one,
                (None, []) => {
                    return Err(CliError::conflict("found no disk that belongs to a cluster").hint(
                    "start the storage daemons with the addresses of the new metadata members; \
                     they open their disks without metadata and register within seconds",
                ));
                }
                (None, several) => {
                    let ids: Vec<_> = several.iter().map(ToString::to_string).collect();
                    return Err(CliError::conflict(format!(
                        "the disks belong to different clusters: {}",
                        ids.join(", ")
                    ))
                    .hint("stop the storage daemons of all clusters but one"));
                }
            };
        let ours = |disk: &FoundDisk| self.clusters.get(&disk.disk) == Some(&cluster);
        self.disks.retain(ours);
        Ok(cluster)
    }
}

/// Disks that no daemon serves, as they were written down.
fn read_lists(files: &[PathBuf]) -> Result<Vec<daemon_pb::DiskReplicas>> {
    const LIST_BYTES_MAX: u64 = 512 << 20;
    let read = |file: &PathBuf| {
        let bytes = input::file::read(file, LIST_BYTES_MAX)
            .context(|| format!("read {}", file.display()))?;
        replica_list::decode(&bytes).map_err(|e| CliError::error(format!("{} {e}", file.display())))
    };
    files.iter().map(read).collect()
}

type Listed = Vec<(daemon_pb::DiskInfo, Vec<daemon_pb::ReplicaInfo>)>;

/// Every disk of a daemon with its replicas; none of one that is not served.
async fn look_at(metadata: &Metadata, address: &str) -> Result<Listed> {
    let mut daemon = metadata.daemon(address).await?;
    let failed = |status: tonic::Status| CliError::from_status("list replicas", &status);
    let request = daemon_pb::GetStatusRequest::default();
    let status = daemon.get_status(request).await.map_err(failed)?;
    let mut disks = Vec::new();
    for info in status.into_inner().disks {
        let mut replicas = Vec::new();
        if !info.failed {
            let request = daemon_pb::ListReplicasRequest {
                disk_id: info.disk_id.clone(),
                descriptors: true,
            };
            let answer = daemon.list_replicas(request).await.map_err(failed)?;
            replicas = answer.into_inner().replicas;
        }
        disks.push((info, replicas));
    }
    Ok(disks)
}

fn found(info: &daemon_pb::ReplicaInfo) -> Result<FoundReplica> {
    let malformed =
        |what: String| CliError::error(format!("invalid response from a storage daemon: {what}"));
    let descriptor = match info.descriptor.as_slice() {
        [] => None,
        bytes => {
            let decoded = VolumeDescriptor::decode(bytes);
            Some(decoded.map_err(|e| malformed(e.to_string()))?)
        }
    };
    Ok(FoundReplica {
        volume: VolumeId::from_slice(&info.volume_id)
            .ok_or_else(|| malformed("a replica has no volume ID".to_owned()))?,
        fence: Epoch(info.fence_epoch),
        linked: info.linked,
        newest_layer: SnapshotNumber(info.newest_layer),
        descriptor,
    })
}

#[derive(Serialize)]
struct VolumeView {
    volume: String,
    volume_id: String,
    size_bytes: u64,
    taken: bool,
    /// `known`, `complete`, `covered`, `lossy`, `dropped`, `no-copy`, `no-parent`, `deleted`.
    state: &'static str,
    missing_disk_ids: Vec<String>,
    promoted_disk_ids: Vec<String>,
    snapshots_unnamed: u32,
    /// What to do about a revert, or a restore of a backup, that the backup of the metadata knows of.
    unfinished: Option<String>,
}

#[derive(Serialize)]
struct RecoveryView {
    cluster_id: String,
    applied: bool,
    epoch: u64,
    disks: usize,
    /// Nodes and disks that could not be looked at.
    silent: Vec<String>,
    volumes: Vec<VolumeView>,
}

impl RecoveryView {
    fn new(cluster: ClusterId, survey: &Survey, plan: &Plan) -> Self {
        Self {
            cluster_id: cluster.to_string(),
            applied: false,
            epoch: plan.epoch.0,
            disks: survey.disks.len(),
            silent: survey.silent.clone(),
            volumes: plan.outcomes.iter().map(VolumeView::new).collect(),
        }
    }
}

impl VolumeView {
    fn new(outcome: &Outcome) -> Self {
        let state = match &outcome.fate {
            Fate::Known => "known",
            Fate::Taken(verdict) | Fate::Left(verdict) => match verdict {
                Verdict::Complete => "complete",
                Verdict::Covered => "covered",
                Verdict::Lossy => "lossy",
                Verdict::Dropped => "dropped",
            },
            Fate::NoCopy => "no-copy",
            Fate::NoParent(_) => "no-parent",
            Fate::Deleted => "deleted",
        };
        Self {
            volume: outcome.name.clone(),
            volume_id: outcome.volume.to_string(),
            size_bytes: outcome.size_bytes,
            taken: matches!(outcome.fate, Fate::Taken(_)),
            state,
            missing_disk_ids: outcome.missing.iter().map(ToString::to_string).collect(),
            promoted_disk_ids: outcome.promoted.iter().map(|p| p.1.to_string()).collect(),
            snapshots_unnamed: outcome.snapshots_unnamed,
            unfinished: outcome.unfinished.clone(),
        }
    }

    fn remark(&self) -> String {
        let missing = self.missing_disk_ids.join(", ");
        let mut text = match (self.state, self.taken) {
            ("complete", _) => "complete: no acknowledged write is missing".to_owned(),
            ("covered", true) => format!("complete if only these disks are missing: {missing}"),
            ("covered", false) => {
                format!(
                    "complete if only these disks are missing: {missing}; confirm with \
                     --no-other-disk-missing"
                )
            }
            ("lossy", true) => format!("writes may be lost; missing disks: {missing}"),
            ("lossy", false) => format!(
                "writes may be lost: bring one of these disks online: {missing}; or add \
                 --accept-data-loss {}",
                self.volume_id
            ),
            ("dropped", true) => "possibly deleted, or moved to missing disks".to_owned(),
            ("dropped", false) => format!(
                "deleted, or moved to missing disks; to recover it anyway, add \
                 --accept-data-loss {}",
                self.volume_id
            ),
            ("no-copy", _) => {
                "a replica group has no replica: bring its disks online and recover again"
                    .to_owned()
            }
            ("no-parent", _) => "clone of a volume that is not being recovered".to_owned(),
            ("deleted", _) => "deleted; its orphaned replicas will be garbage-collected".to_owned(),
            _ => "already in the metadata".to_owned(),
        };
        if !self.promoted_disk_ids.is_empty() && self.taken {
            let disks = self.promoted_disk_ids.join(", ");
            text.push_str(&format!(
                "; force-promotes the stale replica on disk {disks}"
            ));
        }
        if self.snapshots_unnamed > 0 {
            text.push_str(&format!(
                "; {} snapshot(s) get new names",
                self.snapshots_unnamed
            ));
        }
        if let Some(what) = &self.unfinished {
            text.push_str(&format!("; {what}"));
        }
        text
    }
}

fn show(view: &RecoveryView, context: &Context) -> Result<()> {
    let header = [
        Column::Left("volume"),
        Column::Right("size"),
        Column::Left("recover"),
        Column::Left("details"),
    ];
    let row = |v: &VolumeView| {
        vec![
            cell(&v.volume),
            cell(size::format(v.size_bytes)),
            health(
                if v.taken { "yes" } else { "no" },
                v.taken || v.state == "known",
            ),
            cell(v.remark()),
        ]
    };
    let rows = view.volumes.iter().map(row).collect();
    context.output.table(&header, rows)?;
    for line in &view.silent {
        context.output.text(&format!("not scanned: {line}"))?;
    }
    Ok(())
}

/// Volumes by id or by a name that only one has.
fn consent(args: &RecoverArgs, outcomes: &[Outcome]) -> Result<Consent> {
    let mut consent = Consent {
        nothing_else_missing: args.no_other_disk_missing,
        ..Consent::default()
    };
    for wanted in &args.accept_data_loss {
        if wanted == "all" {
            consent.accept_loss_of_all = true;
            continue;
        }
        let id = uuid::Uuid::parse_str(wanted).map(|id| VolumeId(id.into_bytes()));
        let named = |o: &&Outcome| Ok(o.volume) == id || o.name == *wanted;
        let found: Vec<_> = outcomes.iter().filter(named).collect();
        match found.as_slice() {
            [one] => consent.accept_loss.insert(one.volume),
            [] => {
                return Err(CliError::not_found(format!("volume {wanted:?} not found")));
            }
            _ => {
                return Err(
                    CliError::usage(format!("several volumes are named {wanted:?}"))
                        .hint("specify the volume ID, which `-o json` shows"),
                );
            }
        };
    }
    Ok(consent)
}

fn inconsistent(error: impl std::fmt::Display) -> CliError {
    CliError::error(format!(
        "cannot build consistent metadata from the disks: {error}"
    ))
    .hint("nothing was changed; please report this bug")
}

/// Fences every replica of what is taken, and waits until that is durable.
async fn fence(metadata: &Metadata, survey: &Survey, plan: &Plan) -> Result<()> {
    let taken = plan.outcomes.iter();
    let taken = taken.filter(|o| matches!(o.fate, Fate::Taken(_)));
    let taken: BTreeSet<VolumeId> = taken.map(|o| o.volume).collect();
    for disk in &survey.disks {
        let here = disk.replicas.iter().map(|r| r.volume);
        let here: Vec<_> = here.filter(|v| taken.contains(v)).collect();
        let Some(address) = survey.daemons.get(&disk.disk).filter(|_| !here.is_empty()) else {
            continue;
        };
        let mut daemon = metadata.daemon(address).await?;
        let deadline = Instant::now() + FENCE_TIMEOUT;
        loop {
            for volumes in here.chunks(FENCES_MAX) {
                let request = daemon_pb::FenceReplicasRequest {
                    disk_id: disk.disk.to_vec(),
                    volume_ids: volumes.iter().map(|v| v.to_vec()).collect(),
                    epoch: plan.epoch.0,
                    request_id: request_id(),
                };
                match daemon.fence_replicas(request).await {
                    Err(s) if s.code() != tonic::Code::Unavailable => {
                        return Err(CliError::from_status("fence the replicas", &s));
                    }
                    // Too many at once: the next round asks for the rest.
                    _ => {}
                }
            }
            let request = daemon_pb::ListReplicasRequest {
                disk_id: disk.disk.to_vec(),
                descriptors: false,
            };
            let listed = daemon.list_replicas(request).await;
            let listed = listed.map_err(|s| CliError::from_status("list replicas", &s))?;
            let open = |r: &daemon_pb::ReplicaInfo| {
                let ours = VolumeId::from_slice(&r.volume_id).is_some_and(|v| taken.contains(&v));
                ours && r.fence_epoch < plan.epoch.0
            };
            if !listed.into_inner().replicas.iter().any(open) {
                break;
            }
            if Instant::now() >= deadline {
                return Err(CliError::unavailable(format!(
                    "timed out fencing disk {}: requests from the old cluster's clients are \
                     still in flight",
                    disk.disk
                ))
                .hint("repeat the command"));
            }
            tokio::time::sleep(FENCE_POLL).await;
        }
    }
    Ok(())
}

/// What has to be the same before and after the fences.
fn decisions(plan: &Plan) -> Vec<(VolumeId, Fate, BTreeSet<DiskId>)> {
    let decision = |o: &Outcome| (o.volume, o.fate.clone(), o.missing.clone());
    plan.outcomes.iter().map(decision).collect()
}

async fn send(current: &State, plan: &Plan, context: &mut Context) -> Result<()> {
    let steps = recovery::steps(current, &plan.state).map_err(inconsistent)?;
    for step in steps {
        let opening = step.opening;
        let request = pb::RestoreStateRequest {
            request_id: request_id(),
            first: step.first,
            version: step.version,
            records: step.records,
            cluster_id: opening.map_or_else(Vec::new, |o| o.cluster.to_vec()),
            volumes: opening.map_or(0, |o| o.volumes),
            snapshots: opening.map_or(0, |o| o.snapshots),
        };
        let ask = async |mut c: pb::metadata_client::MetadataClient<_>, q| c.restore_state(q).await;
        let doing = "write the metadata";
        context.metadata.call(doing, request, ask).await?;
    }
    Ok(())
}

/// Runs the command.
pub async fn run(args: &RecoverArgs, backup: Option<&Backup>, context: &mut Context) -> Result<()> {
    let (current, _) = read_state(&mut context.metadata).await?;
    let current = current.state;
    let open = Some(current.cluster()).filter(|c| !c.is_nil());
    if open.is_some() && backup.is_some() {
        return Err(CliError::conflict(
            "cannot restore the backup: this metadata cluster is in use",
        )
        .hint(
            "restore into a new cluster: stop the members, delete their data directories, and \
             start all of them with --recover",
        ));
    }
    let known = open.or(backup.map(|b| b.state.cluster()));
    let unserved = read_lists(&args.replicas)?;
    let mut survey = Survey::make(context, &unserved).await?;
    let cluster = survey.settle_cluster(known)?;
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let (pool_id, now_unix_ms) = (
        PoolId::generate(),
        now.unwrap_or_default().as_millis() as u64,
    );
    let make = |found: &[FoundDisk], fenced, consent: &Consent| {
        let sources = Sources {
            current: &current,
            found,
            backup: backup.map(|b| &b.state),
            cluster,
            fenced,
            pool: &args.pool,
            pool_id,
            now_unix_ms,
        };
        recovery::plan(&sources, consent).map_err(inconsistent)
    };
    let first = make(&survey.disks, Epoch(0), &Consent::default())?;
    let consent = consent(args, &first.outcomes)?;
    let plan = make(&survey.disks, Epoch(0), &consent)?;
    let mut view = RecoveryView::new(cluster, &survey, &plan);
    if !context.output.is_structured() {
        show(&view, context)?;
    }
    let taken = view.volumes.iter().filter(|v| v.taken).count();
    let left = view
        .volumes
        .iter()
        .filter(|v| !v.taken && v.state != "known" && v.state != "deleted");
    let left = left.count();
    if open.is_some() && taken == 0 && plan.garbage == 0 {
        let sentence =
            "nothing to recover: the disks hold no recoverable volume that the metadata lacks";
        return context.output.done(&view, sentence);
    }
    let doing = format!(
        "recovers {taken} volume(s) and skips {left}; clients still attached to recovered \
         volumes are fenced and get I/O errors"
    );
    let confirmed = confirm_that(&doing, "recover", args.yes);
    if confirmed.is_err() && context.output.is_structured() {
        context.output.done(&view, "")?;
    }
    confirmed?;
    fence(&context.metadata, &survey, &plan).await?;
    let mut again = Survey::make(context, &unserved).await?;
    again.settle_cluster(Some(cluster))?;
    let fenced = make(&again.disks, plan.epoch, &consent)?;
    if decisions(&fenced) != decisions(&plan) {
        return Err(CliError::conflict(
            "the disks changed during recovery; no metadata was written",
        )
        .hint("repeat the command"));
    }
    send(&current, &fenced, context).await?;
    view.applied = true;
    let sentence = what_next(taken, left, backup.is_some());
    context.output.done(&view, &sentence)
}

fn what_next(taken: usize, left: usize, has_backup: bool) -> String {
    let unknown = if has_backup {
        ""
    } else {
        ". Disks do not record an unfinished revert or backup restore: such a volume appears \
         complete but is not"
    };
    format!(
        "recovered {taken} volume(s) and skipped {left}. Recovered volumes can be attached now; \
         see `ashlar volume list`, and the metadata recovery guide for the next checks{unknown}"
    )
}

//! CreateVolume.
//!
//! Invariants: a CSI name makes one volume, whoever asks and however often; an existing volume is the answer only
//! if it is what was asked for, or can be made so ([`Attributes`]). The volume's labels say what it was made with. Who is refused for good
//! has no volume: external-provisioner deletes nothing then.

use std::time::{Duration, Instant};

use ashlar_platform::os::random::request_id;
use ashlar_platform::telemetry;
use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::labels::CLAIM_NAME;
use ashlar_proto::placement::Placement;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::affinity::PINNED_NODE;
use ashlar_proto::weight::Weight;
use tonic::{Code, Status};

use super::backups::Backup;
use super::claims::Claim;
use super::fork::Point;
use super::source::Source;
use super::{ControllerService, claims, csi_volume, snapshot_common};
use crate::clients::metadata::Metadata;
use crate::error::{Error, Result};
use crate::params::attributes_class::Attributes;
use crate::params::restore::Policy;
use crate::params::storage_class::{NAME_LABEL, Parameters};
use crate::params::validate::{Access, Capability, Mode, Range};
use crate::params::{schedules, topology, validate, volume_id};
use crate::rpc;
use crate::rwx;

/// Time that a request waits for the added replicas of a clone before the caller must retry.
const REBUILD_WAIT: Duration = Duration::from_secs(10);
/// Pause between two polls of those replicas.
const REBUILD_POLL: Duration = Duration::from_millis(250);

/// What a caller wishes for.
struct Wish {
    csi_name: String,
    name: String,
    capabilities: Vec<Capability>,
    range: Range,
    parameters: Parameters,
    /// Of the VolumeAttributesClass; they overrule those of the StorageClass.
    attributes: Attributes,
    near: Option<String>,
    /// What to clone.
    source: Option<Source>,
    /// What to restore instead.
    backup: Option<Backup>,
    /// How to find `backup`, if the request names no source and the class opts in.
    policy: Option<Policy>,
    /// What its claim's VolumeFork has chosen.
    fork: Option<Point>,
    /// Its claim may be gone, and with it the record of a fork's source.
    has_lost_claim: bool,
}

impl Wish {
    fn parse(request: &rpc::CreateVolumeRequest) -> Result<Self> {
        let csi_name = validate::required("name", &request.name)?;
        validate::map("parameters", &request.parameters)?;
        validate::map("secrets", &request.secrets)?;
        let capabilities =
            validate::capabilities("volume_capabilities", &request.volume_capabilities)?;
        validate::map("mutable_parameters", &request.mutable_parameters)?;
        let attributes = Attributes::parse(&request.mutable_parameters)?;
        let mut parameters = Parameters::parse(&request.parameters)?;
        let namespace = schedules::namespace(&request.parameters);
        for (label, value) in schedules::overrides(&request.mutable_parameters, namespace)? {
            match value.is_empty() {
                true => parameters.origin.remove(&label),
                false => parameters.origin.insert(label, value),
            };
        }
        // A class may be for claims of both sorts: what counts is how this one is to be used.
        let is_shared = capabilities.iter().any(rwx::controller::is_share);
        parameters.share_server = is_shared.then(|| parameters.share_server.unwrap_or_default());
        parameters.share_secret = parameters.share_secret.filter(|_| is_shared);
        if is_shared && parameters.encryption.is_some() && parameters.share_secret.is_none() {
            return Err(Error::invalid(
                "parameters[shareSecret]",
                "is missing: the NFS server of an RWX file system decrypts the volume, so the \
                 StorageClass must name a Secret in the driver's namespace",
            ));
        }
        for (at, capability) in capabilities.iter().enumerate() {
            if let (Access::Mount { fs_type, .. }, Some(class)) =
                (&capability.access, parameters.fs_type)
                && fs_type.is_some_and(|f| f != class)
            {
                return Err(Error::invalid(
                    format!("volume_capabilities[{at}].mount.fs_type"),
                    format!("differs from the StorageClass' file system, {class}"),
                ));
            }
        }
        let near = topology::wanted_node(request.accessibility_requirements.as_ref())?;
        let placement = attributes.or(parameters.attributes).placement;
        let is_for_many = |c: &Capability| matches!(c.mode, Mode::ManyWriters | Mode::ManyReaders);
        if attributes.or(parameters.attributes).is_pinned() && capabilities.iter().any(is_for_many)
        {
            return Err(Error::invalid(
                "parameters[placement]",
                "pinned ties a volume to one node: use ReadWriteOnce or ReadWriteOncePod",
            ));
        }
        if placement == Some(Placement::Local) && near.is_none() {
            let field = match attributes.placement {
                Some(_) => "mutable_parameters",
                None => "parameters",
            };
            return Err(Error::invalid(
                format!("{field}[placement]"),
                format!(
                    "local and pinned require the consuming node ({} in accessibility_requirements): \
                     set volumeBindingMode WaitForFirstConsumer in the StorageClass",
                    topology::NODE_KEY
                ),
            ));
        }
        let content = request.volume_content_source.as_ref();
        let backup = Backup::of_request(content);
        parameters.origin.extend(backup.map(Backup::label));
        Ok(Self {
            csi_name: csi_name.to_owned(),
            name: volume_id::volume_name(csi_name),
            capabilities,
            range: Range::parse(request.capacity_range.as_ref())?,
            parameters,
            attributes,
            near,
            source: Source::parse(content.filter(|_| backup.is_none()))?,
            backup,
            policy: Policy::parse(&request.parameters)?.filter(|_| content.is_none()),
            fork: None,
            has_lost_claim: false,
        })
    }

    /// Takes a source that the request does not name.
    fn start_from(&mut self, point: Point) {
        self.policy = None;
        match point {
            Point::Snapshot(id) => self.source = Some(Source::Snapshot(id)),
            Point::Backup(id) => {
                self.backup = Some(Backup(id));
                self.parameters.origin.extend([Backup(id).label()]);
            }
        }
    }

    /// Selects the claim's latest backup. A volume that exists keeps its source (P5).
    async fn select_backup(&mut self, metadata: &Metadata, policy: &Policy) -> Result<()> {
        let id = match metadata.volume_named(&self.name).await? {
            Some(volume) => {
                let label = volume.labels.get(SOURCE_LABEL);
                label.and_then(|id| snapshot_common::parse(id))
            }
            None => {
                let (name, capabilities) = (&self.csi_name, &self.capabilities);
                let latest = claims::latest_backup(metadata, policy, name, capabilities).await?;
                let Some(latest) = latest else {
                    return Ok(());
                };
                // The claim may have been expanded without a change of its manifest.
                self.range.required = self.range.required.max(Some(latest.size_bytes));
                let invalid = Error::Internal("the backup worker sent an invalid backup id");
                Some(SnapshotId::from_slice(&latest.backup_id).ok_or(invalid)?)
            }
        };
        self.backup = id.map(Backup);
        (self.parameters.origin).extend(self.backup.map(Backup::label));
        Ok(())
    }

    /// Whether a volume is in the pool that is wished for, or on its way there.
    fn is_in_pool(&self, volume: &pb::Volume) -> bool {
        let to = volume.migration.as_ref().map(|m| &m.pool);
        let wished = self.parameters.pool.as_ref();
        wished.is_none_or(|pool| *pool == volume.pool || to == Some(pool))
    }

    /// Whether an existing volume is a copy that was not sent to its pool yet: creating it again does that.
    fn is_half_made(&self, volume: &pb::Volume) -> bool {
        self.source.is_some() && Source::of(volume) == self.source && !self.is_in_pool(volume)
    }

    /// Whether a volume is a clone that may still have its source's number of replicas.
    fn is_new_clone(&self, volume: &pb::Volume) -> bool {
        self.source.is_some() && volume.publications.is_empty()
    }

    /// The existing volume, if it is what is wished for, but for what a VolumeAttributesClass may change of it.
    fn accept(&self, volume: pb::Volume) -> Result<pb::Volume> {
        let differs = |what: &str| {
            Err(Error::Exists(format!(
                "volume {} already exists with a different {what}; use another name, or \
                 delete it first",
                self.csi_name
            )))
        };
        let parameters = &self.parameters;
        let mut labels = volume.labels.clone();
        let wished = parameters.labels(&self.csi_name);
        if labels.get(NAME_LABEL) != Some(&self.csi_name) {
            return differs("origin (it was not created for this CSI name)");
        }
        if Source::of(&volume) != self.source {
            return differs("source");
        }
        if !self.range.admits(volume.size_bytes) {
            return differs("size");
        }
        if !self.is_in_pool(&volume) {
            return differs("pool");
        }
        let mut fixed = parameters.attributes.without(&self.attributes);
        if self.is_new_clone(&volume) {
            (fixed.replicas, fixed.min_replicas) = (None, None);
        }
        if !fixed.fits(&volume) {
            return differs("placement, replica count, weight or QoS limit");
        }
        // The scheduler may have chosen another node since. The response names the first.
        let is_pinned = self.attributes.or(parameters.attributes).is_pinned();
        if labels.remove(PINNED_NODE).is_some() != is_pinned {
            return differs("placement");
        }
        // Names in Kubernetes are for people, and the placement was compared; everything else of ours must agree.
        labels.retain(|key, _| key.starts_with("csi.ashlar.io/") && key != Placement::LABEL);
        let ours = wished
            .iter()
            .filter(|(k, _)| k.starts_with("csi.ashlar.io/"));
        if labels.len() != ours.clone().count()
            || ours.clone().any(|(k, v)| labels.get(k) != Some(v))
        {
            return differs(
                "file system, mkfsOptions, blockSize, frontend, encryption, shareServer, shareSecret, schedule or backup",
            );
        }
        Ok(volume)
    }

    /// Whether a volume is a copy that was begun for this wish, never became what was wished for, and was never used.
    fn is_remains(&self, volume: &pb::Volume, wanted: &Attributes) -> bool {
        let is_ours = volume.labels.get(NAME_LABEL) == Some(&self.csi_name)
            && self.source.is_some()
            && Source::of(volume) == self.source;
        let is_unused = !volume.opened_once && volume.publications.is_empty();
        let is_done = self.is_in_pool(volume) && wanted.fits(volume);
        is_ours && is_unused && !is_done
    }

    /// The volume that is wished for.
    async fn fulfil(mut self, metadata: &Metadata) -> Result<pb::Volume> {
        if let Some(value) = self.near.as_deref().filter(|v| topology::is_shortened(v)) {
            let nodes = metadata.nodes().await?;
            let names = nodes.iter().map(|node| node.name.as_str());
            self.near = Some(topology::node_name(value, names).to_owned());
        }
        // external-provisioner deletes the volume of a deleted claim only after a success.
        if self.has_lost_claim
            && let Some(volume) = metadata.volume_named(&self.name).await?
            && let Some(point) = Point::of(&volume)
        {
            self.fork = Some(point);
        }
        if let Some(point) = self.fork {
            self.start_from(point);
        }
        if let Some(policy) = self.policy.take() {
            Box::pin(self.select_backup(metadata, &policy)).await?;
        }
        let outcome = Box::pin(self.find_or_make(metadata)).await;
        // A copy becomes what is wished for in several steps, and the last ones may be refused.
        let is_final = |e: &Error| !e.is_pending() && e.code() != Code::AlreadyExists;
        if self.source.is_some()
            && outcome.as_ref().is_err_and(is_final)
            && let Some(volume) = metadata.volume_named(&self.name).await?
            && self.is_remains(&volume, &self.wanted(metadata, &volume).await?)
        {
            let doing = format!("delete partially created volume {}", self.csi_name);
            discard(metadata, &doing, volume.volume_id).await?;
        }
        match self.backup {
            Some(backup) => self.restore(metadata, backup, outcome?).await,
            None => outcome,
        }
    }

    /// Has a worker fill a new volume. A failed restore deletes it.
    async fn restore(
        &self,
        metadata: &Metadata,
        backup: Backup,
        volume: pb::Volume,
    ) -> Result<pb::Volume> {
        if !is_restoring(&volume) {
            return Ok(volume);
        }
        let restored = backup
            .run(metadata, pb::BackupAction::Restore, &volume.volume_id)
            .await;
        let volume = metadata
            .require(&volume_id::format(&volume.volume_id))
            .await?;
        match restored {
            // Only the end of a restore clears that state, whatever a worker reports.
            _ if !is_restoring(&volume) => Ok(volume),
            Ok(_) => Err(Error::Busy(format!("volume {}", self.csi_name))),
            Err(error) if error.is_pending() => Err(error),
            Err(error) => {
                let doing = format!("delete partially restored volume {}", self.csi_name);
                discard(metadata, &doing, volume.volume_id).await?;
                Err(error)
            }
        }
    }

    /// The volume that there is, or else a new one.
    async fn find_or_make(&self, metadata: &Metadata) -> Result<pb::Volume> {
        // What an existing copy was made from may be gone. An empty volume is simply asked for: metadata know whether it is there.
        if (self.source.is_some() || self.backup.is_some())
            && let Some(volume) = metadata.volume_named(&self.name).await?
            && !self.is_half_made(&volume)
        {
            return self.shape(metadata, self.accept(volume)?).await;
        }
        let error = match self.make(metadata).await {
            Ok(volume) => return self.shape(metadata, volume).await,
            Err(error) => error,
        };
        // An existing volume is the answer, whatever became of the pools and the nodes. Another controller may have been quicker.
        let is_taken = error.code() == Code::AlreadyExists;
        let is_final = error.code() != Code::Unavailable && self.source.is_none();
        if is_taken || is_final {
            match metadata.volume_named(&self.name).await? {
                Some(volume) => return self.shape(metadata, self.accept(volume)?).await,
                None if is_taken => {
                    return Err(Error::Busy(format!("volume {}", self.csi_name)));
                }
                None => {}
            }
        }
        Err(error)
    }

    /// The attributes to apply to a volume after its creation. A clone starts with its source's
    /// replicas, and then gets the number that an empty volume of its class would have.
    async fn wanted(&self, metadata: &Metadata, volume: &pb::Volume) -> Result<Attributes> {
        if !self.is_new_clone(volume) {
            return Ok(self.attributes);
        }
        let mut wanted = self.attributes.or(self.parameters.attributes);
        if wanted.replicas.is_none() {
            let name = self.parameters.pool.as_ref().unwrap_or(&volume.pool);
            let pools = metadata.pools().await?;
            let pool = pools.into_iter().find(|pool| pool.name == *name);
            wanted.replicas = pool.and_then(|pool| pool.spec).map(|spec| spec.replicas);
        }
        Ok(wanted)
    }

    /// Applies the wanted attributes to a volume.
    async fn shape(&self, metadata: &Metadata, volume: pb::Volume) -> Result<pb::Volume> {
        let wanted = self.wanted(metadata, &volume).await?;
        let mut volume = metadata.modify(volume, &wanted).await.map_err(not_yet)?;
        // Until enough replicas are in sync every write would block, including the mount.
        let deadline = Instant::now() + REBUILD_WAIT;
        while self.is_new_clone(&volume) && awaits_added_replicas(&volume) {
            if Instant::now() >= deadline {
                return Err(Error::remote(
                    format!("create volume {}", self.csi_name),
                    Status::unavailable(format!(
                        "the source has fewer replicas, and the additional ones are still being \
                         built; see `ashlar volume show {}`",
                        self.name
                    )),
                ));
            }
            tokio::time::sleep(REBUILD_POLL).await;
            volume = metadata
                .require(&volume_id::format(&volume.volume_id))
                .await?;
        }
        Ok(volume)
    }

    /// Creates a clone on its source's disks, and then sends it to the class' pool. Surplus
    /// replicas are dropped in between: the pool may be too small for them.
    async fn make_clone(&self, metadata: &Metadata, size_bytes: u64) -> Result<pb::Volume> {
        if let Some(pool) = &self.parameters.pool {
            let pools = metadata.pools().await?;
            if !pools.iter().any(|p| p.name == *pool) {
                return Err(unknown_pool(pool, &pools));
            }
        }
        let mut clone = self.ask(metadata, size_bytes, "").await?;
        let wanted = self.wanted(metadata, &clone).await?;
        if wanted.replicas.is_some_and(|n| n < clone.replicas) {
            clone = metadata.modify(clone, &wanted).await.map_err(not_yet)?;
        }
        match &self.parameters.pool {
            // Repeating the request with a pool starts the migration.
            Some(pool) if !self.is_in_pool(&clone) => self.ask(metadata, size_bytes, pool).await,
            _ => Ok(clone),
        }
    }

    /// Has the volume made; metadata answer with the one that there is, if it is exactly so.
    async fn make(&self, metadata: &Metadata) -> Result<pb::Volume> {
        let least = validate::volume_bytes_min(&self.capabilities, &self.parameters);
        let encrypted = self.parameters.encryption.is_some();
        let size_bytes = match (self.source, self.backup) {
            (Some(source), _) => source.choose(metadata, &self.range, least).await?,
            (None, Some(backup)) => {
                backup
                    .choose(metadata, &self.range, least, encrypted)
                    .await?
            }
            (None, None) => self.range.choose(least)?,
        };
        if let Some(source) = self.source {
            source.check_encryption(metadata, encrypted).await?;
            return Box::pin(self.make_clone(metadata, size_bytes)).await;
        }
        // Without a name: the only pool.
        let mut pool = self.parameters.pool.clone().unwrap_or_default();
        loop {
            let error = match self.ask(metadata, size_bytes, &pool).await {
                Err(error) if error.code() == Code::NotFound => error,
                answer => return answer,
            };
            let pools = metadata.pools().await?;
            if pool.is_empty() {
                // There are none or several; or the member is of an older release, and wants to be told.
                pool = the_only_pool(&pools)?;
                continue;
            }
            if pools.iter().any(|p| p.name == pool) {
                // Then it is the node that the volume was to be on.
                return Err(Error::Exhausted(error.to_string()));
            }
            return Err(unknown_pool(&pool, &pools));
        }
    }

    async fn ask(&self, metadata: &Metadata, size_bytes: u64, pool: &str) -> Result<pb::Volume> {
        let mut attributes = self.attributes.or(self.parameters.attributes);
        if self.source.is_some() {
            // A copy begins with its source's replicas; other numbers come after.
            (attributes.replicas, attributes.min_replicas) = (None, None);
        }
        let placement = attributes.placement.unwrap_or_default();
        let mut labels = self.parameters.labels(&self.csi_name);
        labels.extend(placement.label());
        let pin = self.near.clone().filter(|_| attributes.is_pinned());
        labels.extend(pin.map(|node| (PINNED_NODE.to_owned(), node)));
        if labels.contains_key(CLAIM_NAME) {
            labels.extend(claims::labels(&self.capabilities));
        }
        labels.extend(attributes.weight().map(Weight::label));
        let request = pb::CreateVolumeRequest {
            source: self.source.map(Source::asked),
            request_id: request_id(),
            name: self.name.clone(),
            size_bytes,
            pool: pool.to_owned(),
            replicas: attributes.replicas.unwrap_or(0),
            min_replicas: attributes.min_replicas.unwrap_or(0),
            limits: attributes.limits(),
            groups: 0,
            labels,
            preferred_node: self.near.clone().unwrap_or_default(),
            // A clone starts on its source's disks. A local replica follows the pod later.
            require_preferred_node: placement == Placement::Local && self.source.is_none(),
            restore: self.backup.is_some(),
            must_be_new: false,
        };
        let doing = format!("create volume {}", self.csi_name);
        let volume = metadata
            .ask(&doing, request, async |mut c, q| c.create_volume(q).await)
            .await?;
        let id = volume_id::format(&volume.volume_id);
        telemetry::about(&id);
        tracing::info!(
            name = self.csi_name,
            volume = id,
            size_bytes,
            pool = volume.pool,
            "volume created"
        );
        Ok(volume)
    }
}

/// Whether a clone accepts no writes until replicas that it did not inherit have been built.
fn awaits_added_replicas(clone: &pb::Volume) -> bool {
    let counts = |r: &&pb::Replica| r.inherits || r.state() == pb::ReplicaState::InSync;
    let is_short =
        |g: &pb::Group| g.replicas.iter().filter(counts).count() < clone.min_replicas as usize;
    clone.groups.iter().any(is_short)
}

fn is_restoring(volume: &pb::Volume) -> bool {
    volume
        .reverting
        .as_ref()
        .is_some_and(|to| to.snapshot_id == SnapshotId::NIL.0)
}

fn unknown_pool(pool: &str, pools: &[pb::Pool]) -> Error {
    Error::invalid(
        "parameters[pool]",
        format!("pool {pool:?} does not exist; accepted: {}", names(pools)),
    )
}

/// What only a volume's state is in the way of comes later: a copy has other numbers of replicas when those that it has are in its pool. Deleted and
/// begun anew, as after a refusal for good, it would never come that far.
fn not_yet(error: Error) -> Error {
    match error {
        Error::Remote { doing, source } if source.code() == Code::FailedPrecondition => {
            Error::remote(doing, Status::unavailable(source.message()))
        }
        other => other,
    }
}

/// Deletes a volume past the trash, which would otherwise gain one with each retry of a creation.
async fn discard(metadata: &Metadata, doing: &str, volume_id: Vec<u8>) -> Result<()> {
    let deleted = delete(metadata, doing, volume_id.clone()).await?;
    if deleted.trash_expires_unix_ms == 0 {
        return Ok(());
    }
    let request = pb::PurgeVolumeRequest {
        request_id: request_id(),
        volume_id,
    };
    let purged = metadata.ask(doing, request, async |mut c, q| c.purge_volume(q).await);
    purged.await.map(drop)
}

/// Deletes a volume. One that is not there: OK.
pub(super) async fn delete(
    metadata: &Metadata,
    doing: &str,
    volume_id: Vec<u8>,
) -> Result<pb::DeleteVolumeResponse> {
    let request = pb::DeleteVolumeRequest {
        request_id: request_id(),
        volume_id,
    };
    let deleted = metadata
        .ask(doing, request, async |mut c, q| c.delete_volume(q).await)
        .await;
    match deleted {
        Err(error) if error.code() == Code::NotFound => Ok(pb::DeleteVolumeResponse::default()),
        other => other,
    }
}

/// The pool for a StorageClass that names none.
pub(super) fn the_only_pool(pools: &[pb::Pool]) -> Result<String> {
    match pools {
        [one] => Ok(one.name.clone()),
        [] => Err(Error::Precondition(
            "no pool exists; create one with `ashlar pool create`".to_owned(),
        )),
        several => Err(Error::invalid(
            "parameters[pool]",
            format!(
                "is missing, and there are several pools; accepted: {}",
                names(several)
            ),
        )),
    }
}

fn names(pools: &[pb::Pool]) -> String {
    /// Most names in a message.
    const SHOWN_MAX: usize = 20;
    let mut names: Vec<&str> = pools.iter().map(|p| p.name.as_str()).collect();
    names.sort_unstable();
    if names.len() > SHOWN_MAX {
        names.truncate(SHOWN_MAX);
        names.push("...");
    }
    names.join(", ")
}

impl ControllerService {
    pub(super) async fn create(
        &self,
        request: rpc::CreateVolumeRequest,
    ) -> Result<rpc::CreateVolumeResponse> {
        let mut wish = Wish::parse(&request)?;
        if self.shares.is_none() && wish.parameters.share_server.is_some() {
            return Err(rwx::controller::not_offered());
        }
        let has_source = request.volume_content_source.is_some();
        let names_claim = request.parameters.contains_key(CLAIM_NAME);
        let kubernetes = (self.kubernetes.as_ref())
            .filter(|_| names_claim && (!has_source || wish.backup.is_some()));
        let claim = match kubernetes {
            Some(kubernetes) => Claim::read(kubernetes, &request.parameters).await?,
            None => None,
        };
        let is_own = claim.as_ref().is_some_and(|c| c.is_for(&wish.csi_name));
        wish.has_lost_claim = kubernetes.is_some() && !is_own && !has_source;
        if let Some(claim) = claim.as_ref().filter(|_| !has_source) {
            wish.fork = claim.fork_point().await?;
        }
        let may_restore = wish.policy.is_some() || wish.backup.is_some();
        let claim = claim.filter(|_| may_restore && wish.fork.is_none());
        if let (Some(policy), Some(claim)) = (&mut wish.policy, &claim) {
            policy.extend(&claim.class_annotations().await?)?;
        }
        let metadata = self.metadata.clone();
        let key = wish.name.clone();
        let volume = self
            .locks
            .run(&key, async move { wish.fulfil(&metadata).await })
            .await?;
        if let Some(claim) = claim {
            claim.announce_source(&volume);
        }
        let mut volume = csi_volume(&volume);
        // What the class or a VolumeFork selected is no source that the caller knows.
        if request.volume_content_source.is_none() {
            volume.content_source = None;
        }
        Ok(rpc::CreateVolumeResponse {
            volume: Some(volume),
        })
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::rpc::volume_capability::{AccessMode, AccessType, MountVolume, access_mode::Mode};
    use crate::rpc::{CapacityRange, CreateVolumeRequest, VolumeCapability};
    use std::collections::HashMap;

    fn request(parameters: &[(&str, &str)]) -> CreateVolumeRequest {
        let mode = Mode::SingleNodeWriter.into();
        CreateVolumeRequest {
            name: "pvc-1".into(),
            capacity_range: Some(CapacityRange {
                required_bytes: 1 << 30,
                limit_bytes: 0,
            }),
            volume_capabilities: vec![VolumeCapability {
                access_type: Some(AccessType::Mount(MountVolume::default())),
                access_mode: Some(AccessMode { mode }),
            }],
            parameters: parameters
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
            ..Default::default()
        }
    }

    fn volume(wish: &Wish) -> pb::Volume {
        pb::Volume {
            name: wish.name.clone(),
            size_bytes: 1 << 30,
            pool: "default".into(),
            replicas: 3,
            min_replicas: 2,
            labels: wish.parameters.labels(&wish.csi_name),
            ..Default::default()
        }
    }

    #[test]
    fn an_existing_volume_is_accepted_if_it_is_what_was_asked_for() {
        let wish = Wish::parse(&request(&[("replicas", "3"), ("mkfsOptions", "-m 1")])).unwrap();
        wish.accept(volume(&wish)).unwrap();
        // Grown meanwhile: still at least what is required.
        wish.accept(pb::Volume {
            size_bytes: 2 << 30,
            ..volume(&wish)
        })
        .unwrap();
        let refused = [
            pb::Volume {
                size_bytes: 1 << 29,
                ..volume(&wish)
            },
            pb::Volume {
                replicas: 2,
                ..volume(&wish)
            },
            pb::Volume {
                labels: HashMap::new(),
                ..volume(&wish)
            },
        ];
        for other in refused {
            assert_eq!(wish.accept(other).unwrap_err().code(), Code::AlreadyExists);
        }
        let without = Wish::parse(&request(&[])).unwrap();
        let error = without.accept(volume(&wish)).unwrap_err();
        assert!(error.to_string().contains("mkfsOptions"), "{error}");
        let elsewhere =
            Wish::parse(&request(&[("pool", "fast"), ("mkfsOptions", "-m 1")])).unwrap();
        let error = elsewhere.accept(volume(&wish)).unwrap_err();
        assert!(error.to_string().contains("pool"), "{error}");
    }

    #[test]
    fn a_copy_for_another_pool_is_made_when_it_is_on_its_way_there() {
        let mut request = request(&[("pool", "fast")]);
        let source = Source::Snapshot(SnapshotId([7; 16]));
        request.volume_content_source = Some(source.message());
        let wish = Wish::parse(&request).unwrap();
        let mut copy = pb::Volume {
            source_snapshot_id: vec![7; 16],
            ..volume(&wish)
        };
        assert!(wish.is_half_made(&copy));
        copy.migration = Some(pb::VolumeMigration {
            pool: "fast".into(),
            ..Default::default()
        });
        assert!(!wish.is_half_made(&copy));
        wish.accept(copy).unwrap();
    }

    #[test]
    fn a_copy_whose_replicas_still_move_is_asked_for_again_and_not_taken_back() {
        let refused = |status| not_yet(Error::remote("change volume pvc-1", status));
        let moving = refused(Status::failed_precondition("a replica is being moved"));
        assert!(moving.is_pending() && moving.to_string().contains("being moved"));
        assert!(!refused(Status::resource_exhausted("too few nodes")).is_pending());
    }

    #[test]
    fn only_a_copy_that_was_never_used_and_is_not_as_wished_for_is_taken_back() {
        let mut request = request(&[("pool", "default")]);
        let source = Source::Snapshot(SnapshotId([7; 16]));
        request.volume_content_source = Some(source.message());
        let wide = ("replicas".to_owned(), "5".to_owned());
        request.mutable_parameters = HashMap::from([wide]);
        let wish = Wish::parse(&request).unwrap();
        let begun = pb::Volume {
            source_snapshot_id: vec![7; 16],
            ..volume(&wish)
        };
        assert!(wish.is_remains(&begun, &wish.attributes));
        let changes: [fn(&mut pb::Volume); 5] = [
            |v| v.replicas = 5,
            |v| v.opened_once = true,
            |v| v.publications.push(pb::Publication::default()),
            |v| v.source_snapshot_id.clear(),
            |v| v.labels.clear(),
        ];
        for change in changes {
            let mut other = begun.clone();
            change(&mut other);
            assert!(!wish.is_remains(&other, &wish.attributes), "{other:?}");
        }
    }

    #[test]
    fn other_names_in_kubernetes_do_not_matter() {
        let key = "csi.storage.k8s.io/pvc/name";
        let first = Wish::parse(&request(&[(key, "a")])).unwrap();
        let second = Wish::parse(&request(&[])).unwrap();
        second.accept(volume(&first)).unwrap();
    }

    #[test]
    fn local_placement_needs_a_node() {
        let mut local = request(&[("placement", "local")]);
        let Err(error) = Wish::parse(&local) else {
            panic!("no node is known");
        };
        assert!(
            error.to_string().contains("WaitForFirstConsumer"),
            "{error}"
        );
        local.accessibility_requirements = Some(rpc::TopologyRequirement {
            requisite: Vec::new(),
            preferred: vec![rpc::Topology {
                segments: topology::segments("n2", None),
            }],
        });
        let wish = Wish::parse(&local).unwrap();
        assert_eq!(wish.near.as_deref(), Some("n2"));

        // Where a volume is to be may have changed since it was made.
        let spread = volume(&wish);
        let refused = wish.accept(spread.clone()).unwrap_err();
        assert_eq!(refused.code(), Code::AlreadyExists);
        let said =
            |placement: &str| HashMap::from([("placement".to_owned(), placement.to_owned())]);
        local.mutable_parameters = said("spread");
        Wish::parse(&local).unwrap().accept(spread).unwrap();
        let mut any = request(&[]);
        let wish = Wish::parse(&any).unwrap();
        let mut near = volume(&wish);
        near.labels.extend(Placement::Local.label());
        wish.accept(near).unwrap();
        any.mutable_parameters = said("local");
        assert!(Wish::parse(&any).is_err(), "no node is known");
    }

    #[test]
    fn a_file_system_that_differs_from_the_class_is_refused() {
        let mut both = request(&[("csi.storage.k8s.io/fstype", "xfs")]);
        both.volume_capabilities[0].access_type = Some(AccessType::Mount(MountVolume {
            fs_type: "ext4".into(),
            ..Default::default()
        }));
        assert!(Wish::parse(&both).is_err());
    }

    #[test]
    fn an_encrypted_file_system_for_many_nodes_needs_a_secret_for_its_server() {
        let mut request = request(&[("encryption", "luks2")]);
        let mode = Mode::MultiNodeMultiWriter.into();
        request.volume_capabilities[0].access_mode = Some(AccessMode { mode });
        let Err(refused) = Wish::parse(&request) else {
            panic!("nobody could open it")
        };
        assert!(refused.to_string().contains("shareSecret"), "{refused}");
        let secret = ("shareSecret".to_owned(), "keys".to_owned());
        request.parameters.extend([secret]);
        let labels = Wish::parse(&request).unwrap().parameters.labels("pvc-1");
        assert_eq!(labels["csi.ashlar.io/shareSecret"], "keys");
    }

    #[test]
    fn without_a_pool_in_the_class_the_only_one_is_taken() {
        let pool = |name: &str| pb::Pool {
            name: name.into(),
            ..Default::default()
        };
        assert_eq!(the_only_pool(&[pool("a")]).unwrap(), "a");
        let error = the_only_pool(&[pool("b"), pool("a")]).unwrap_err();
        assert!(error.to_string().contains("a, b"), "{error}");
        assert_eq!(
            the_only_pool(&[]).unwrap_err().code(),
            Code::FailedPrecondition
        );
    }
}

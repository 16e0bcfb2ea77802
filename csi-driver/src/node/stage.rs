//! NodeStageVolume and NodeUnstageVolume.
//!
//! Invariant: a staging that fails for good leaves nothing behind that it made. Kubelet takes its error for "nothing is staged": it does not
//! unstage the volume, which would stay attached here until it is taken away. While that cannot be done, the error is one that may pass.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use ashlar_proto::rpc::node as attach_pb;
use tonic::{Code, Status};

use super::format::{Wanted, inherits_file_system};
use super::held::Held;
use super::{Device, NodeService, Staging, device, is_fenced, known_id, rwx};
use crate::error::{Error, Result};
use crate::luks::Secrets;
use crate::metrics::step;
use crate::mounter::{self, MountOptions, blocking, filesystem};
use crate::params::publish_context::{MULTI_ATTACH_KEY, READ_ONLY_KEY};
use crate::params::storage_class::{Frontend, FsType, VolumeContext};
use crate::params::validate;
use crate::params::validate::{Access, Mode};
use crate::rpc;

impl Staging {
    /// Of a request to stage or to publish.
    pub(super) fn parse(
        volume_id: &str,
        path: &Path,
        capability: Option<&rpc::VolumeCapability>,
        publish_context: &std::collections::HashMap<String, String>,
        volume_context: &std::collections::HashMap<String, String>,
        secrets: std::collections::HashMap<String, String>,
    ) -> Result<Self> {
        let mut capability = validate::capability("volume_capability", capability)?;
        validate::map("publish_context", publish_context)?;
        validate::map("volume_context", volume_context)?;
        let share = rwx::mount::address(&capability.access, capability.mode, publish_context)?;
        let is_set = |key| publish_context.get(key).is_some_and(|v| v == "true");
        let published_read_only = is_set(READ_ONLY_KEY);
        // Kubelet passes only the first access mode of a claim. The attacher considers them all.
        if capability.is_block() && is_set(MULTI_ATTACH_KEY) {
            capability.mode = Mode::ManyWriters;
        }
        Ok(Self {
            id: known_id(volume_id)?,
            path: path.to_owned(),
            read_only: published_read_only || capability.mode.reads_only(),
            capability,
            context: VolumeContext::parse(volume_context)?,
            secrets: Secrets::new(secrets)?,
            share,
            serves: false,
        })
    }

    /// The file system that is asked for, if one is.
    pub(super) fn fs(&self) -> Option<FsType> {
        match &self.capability.access {
            Access::Mount { fs_type, .. } => fs_type.or(self.context.fs_type),
            Access::Block => None,
        }
    }

    /// Whether other nodes may write to the volume, too.
    pub(super) fn is_shared(&self) -> bool {
        self.capability.mode == Mode::ManyWriters && !self.read_only
    }

    /// An NFS server always uses NBD, which grows online on every kernel.
    fn device_kind(&self) -> attach_pb::DeviceKind {
        match self.context.frontend {
            Frontend::Ublk if !self.serves => attach_pb::DeviceKind::Ublk,
            Frontend::Ublk | Frontend::Nbd => attach_pb::DeviceKind::Nbd,
        }
    }

    fn options(&self) -> Result<MountOptions> {
        match &self.capability.access {
            Access::Mount { flags, .. } => MountOptions::parse(flags),
            Access::Block => MountOptions::parse(&[]),
        }
    }
}

impl NodeService {
    pub(super) async fn stage(
        &self,
        request: rpc::NodeStageVolumeRequest,
    ) -> Result<rpc::NodeStageVolumeResponse> {
        validate::volume_id(&request.volume_id)?;
        let path = validate::path("staging_target_path", &request.staging_target_path)?;
        let staging = Staging::parse(
            &request.volume_id,
            path,
            request.volume_capability.as_ref(),
            &request.publish_context,
            &request.volume_context,
            request.secrets,
        )?;
        let this = self.clone();
        let stage = async move {
            if let Some(address) = staging.share {
                this.ensure_share(&staging, address).await?;
                return Ok(rpc::NodeStageVolumeResponse {});
            }
            let began = SystemTime::now().duration_since(UNIX_EPOCH);
            let began_ms = began.map_or(0, |t| t.as_millis());
            let refused = match Box::pin(this.stage_device(&staging)).await {
                Err(error) if !error.is_pending() => error,
                staged => return staged.map(|()| rpc::NodeStageVolumeResponse {}),
            };
            match this.take_back(&staging, began_ms).await {
                Ok(()) => Err(refused),
                Err(error) => Err(left_over(&refused, &error)),
            }
        };
        self.locks.run(&request.volume_id, stage).await
    }

    async fn stage_device(&self, staging: &Staging) -> Result<()> {
        self.check_bare(staging).await?;
        let device = self.ensure_staged(staging).await?;
        grow(staging, &device).await
    }

    /// Ends what a staging made that `began` then, and leaves what was attached before: somebody may be mending the volume by hand.
    async fn take_back(&self, staging: &Staging, began_unix_ms: u128) -> Result<()> {
        let found = self.attacher.find(staging.id).await?;
        if found.is_none_or(|a| u128::from(a.attached_unix_ms) < began_unix_ms) {
            return Ok(());
        }
        self.unmount(staging.id, &staging.path).await?;
        self.close(staging.id).await?;
        self.attacher.detach(staging.id).await
    }

    /// Attaches the volume, and mounts it at its staging path if it is to be mounted. The device.
    pub(super) async fn ensure_staged(&self, staging: &Staging) -> Result<Device> {
        if staging.capability.is_block() {
            if staging.context.encryption.is_none() {
                return Box::pin(self.attach(staging, false)).await;
            }
            let device = Box::pin(self.attach(staging, true)).await?;
            let mut volume = self.metadata.require(&staging.id.to_string()).await?;
            return Box::pin(self.decrypt(staging, &mut volume, device)).await;
        }
        let options = staging.options()?;
        if let Some(device) = self.staged(staging, &options).await? {
            return Ok(device);
        }
        let begun = Instant::now();
        let path = staging.path.clone();
        blocking(move || {
            // What is mounted there is not from the volume's device (any more).
            mounter::unmount(&path)?;
            mounter::make_directory(&path)
        })
        .await?;
        let device = step("attach", Box::pin(self.attach(staging, true))).await?;
        let mut volume = self.metadata.require(&staging.id.to_string()).await?;
        let device = match staging.context.encryption {
            Some(_) => Box::pin(self.decrypt(staging, &mut volume, device)).await?,
            None => device,
        };
        let wanted = Wanted {
            fs: staging.fs(),
            read_only: staging.read_only,
        };
        let fs = self.prepare(staging, &volume, &device, wanted).await?;
        let mut options = options.complete(fs, staging.read_only);
        if device.mapper.is_none() {
            options = options.thin(fs);
        }
        let read_only = options.read_only();
        let device = Box::pin(mount(staging, device, fs, options)).await?;
        tracing::info!(
            volume = %staging.id,
            device = %device.path.display(),
            path = %staging.path.display(),
            %fs,
            read_only,
            took_ms = begun.elapsed().as_millis(),
            "volume staged"
        );
        Ok(device)
    }

    /// The device, if the volume is mounted from it at the staging path already.
    async fn staged(&self, staging: &Staging, options: &MountOptions) -> Result<Option<Device>> {
        let Some(mount) = staging_mount(staging).await? else {
            return Ok(None);
        };
        let Some(device) = self.device(staging.id).await? else {
            return Ok(None);
        };
        if mount.device != device.number {
            tracing::warn!(
                volume = %staging.id,
                path = %staging.path.display(),
                "another device is mounted at the staging path; unmounting it"
            );
            return Ok(None);
        }
        let read_only = staging.read_only || options.read_only();
        if (!read_only || is_broken(&device.attachment))
            && is_to_be_mended(staging, &device).await?
        {
            tracing::warn!(
                volume = %staging.id,
                path = %staging.path.display(),
                "the file system had an error and no pod uses it; checking and remounting it"
            );
            return Ok(None);
        }
        let other_fs = staging.fs().is_some_and(|f| f.name() != mount.fs_type)
            && !inherits_file_system(&self.metadata.require(&staging.id.to_string()).await?);
        if other_fs || mount.read_only != read_only {
            return Err(Error::Exists(format!(
                "volume {} is staged at {} as {}{}; unstage it first",
                staging.id,
                staging.path.display(),
                mount.fs_type,
                if mount.read_only { ", read-only" } else { "" },
            )));
        }
        Ok(Some(device))
    }

    /// Attaches the volume; its device, as large as the volume.
    async fn attach(&self, staging: &Staging, probe_data: bool) -> Result<Device> {
        let mut kind = staging.device_kind();
        match self.attacher.find(staging.id).await? {
            Some(old) if is_fenced(&old) => self.give_up_fenced(staging, &old).await?,
            // An unstaging ended its device, and could not close the volume. Nobody repeats that while a pod wants the volume.
            Some(old) if old.state() == attach_pb::AttachmentState::Detaching => {
                self.attacher.detach(staging.id).await?;
            }
            // nbd-client replaces a broken loop device once nothing is stacked on it.
            Some(old) if is_broken(&old) => self.close(staging.id).await?,
            // An older driver ignores the front end, and may have staged the volume.
            Some(old) if old.kind() == attach_pb::DeviceKind::Nbd && !old.device.is_empty() => {
                kind = old.kind()
            }
            _ => {}
        }
        let request = attach_pb::AttachRequest {
            volume_id: staging.id.to_vec(),
            read_only: staging.read_only,
            kind: kind.into(),
            block_size: staging.context.block_size,
            probe_data,
            share: staging.is_shared(),
            ..Default::default()
        };
        let attachment = self.attacher.attach(request).await?;
        let has_data = attachment.has_data;
        let mut device = device(attachment, self.attacher.device_id(staging.id)?)?;
        let held = Held::device(&device.path, staging.id, device.id).await?;
        device._open = Some(Arc::new(held));
        if device.attachment.read_only != staging.read_only {
            return Err(Error::Exists(format!(
                "volume {} is attached at {} {}; unstage it first",
                staging.id,
                device.path.display(),
                if staging.read_only {
                    "read-write"
                } else {
                    "read-only"
                },
            )));
        }
        // It may have been attached before the volume grew.
        let may_be_fixed = matches!(
            device.attachment.kind(),
            attach_pb::DeviceKind::Ublk | attach_pb::DeviceKind::Loop
        );
        let resized = match self.attacher.resize(staging.id).await {
            // A pending expansion must not keep pods from starting. NodeExpandVolume reports it.
            Err(error) if may_be_fixed && error.code() == Code::FailedPrecondition => {
                return Ok(device);
            }
            other => other?,
        };
        device.attachment.size_bytes = resized.size_bytes;
        device.size_bytes = resized.size_bytes;
        device.attachment.has_data = has_data;
        Ok(device)
    }

    /// Another node took the volume over and gave it back since. The old device can only be taken away, and that
    /// only if nobody uses it.
    async fn give_up_fenced(&self, staging: &Staging, old: &attach_pb::Attachment) -> Result<()> {
        if let Some(user) = mounted_at(PathBuf::from(&old.device), None).await? {
            return Err(Error::Precondition(format!(
                "volume {} was taken over by another node while mounted here at {}: stop the \
                 pods that use it, and unmount it",
                staging.id,
                user.display()
            )));
        }
        self.close(staging.id).await?;
        self.attacher.detach(staging.id).await
    }

    pub(super) async fn unstage(
        &self,
        request: rpc::NodeUnstageVolumeRequest,
    ) -> Result<rpc::NodeUnstageVolumeResponse> {
        validate::volume_id(&request.volume_id)?;
        let path = validate::path("staging_target_path", &request.staging_target_path)?.to_owned();
        let Ok(id) = known_id(&request.volume_id) else {
            return Ok(rpc::NodeUnstageVolumeResponse {});
        };
        let this = self.clone();
        let unstage = async move {
            this.unmount(id, &path).await?;
            // Whatever else is here of the volume is that of its share's server, if that runs here.
            if this.attacher.is_served(id)? {
                return Ok(rpc::NodeUnstageVolumeResponse {});
            }
            this.close(id).await?;
            // Also when the staging path has vanished: the device is what matters.
            let found = this.attacher.find(id).await?;
            if let Some(attachment) = &found {
                let device = PathBuf::from(&attachment.device);
                if let Some(user) = mounted_at(device, None).await? {
                    return Err(Error::Precondition(format!(
                        "volume {id} is still mounted at {}; unpublish it there first",
                        user.display()
                    )));
                }
            }
            // Also if nothing is there yet: nbd-client goes on with what a driver asked for that is gone, and says that it is busy.
            this.attacher.detach(id).await?;
            if found.is_some() {
                tracing::info!(volume = %id, path = %path.display(), "volume unstaged");
            }
            Ok(rpc::NodeUnstageVolumeResponse {})
        };
        self.locks.run(&request.volume_id, unstage).await
    }
}

/// Mounts a device at the staging path, through an overlay if it is read-only and its journal must
/// be replayed. Returns the mounted device.
async fn mount(
    staging: &Staging,
    device: Device,
    fs: FsType,
    options: MountOptions,
) -> Result<Device> {
    let attempt = |device: &Device| {
        let (from, path, options) = (device.path.clone(), staging.path.clone(), options.clone());
        step(
            "mount",
            blocking(move || mounter::mount(&from, &path, fs, &options)),
        )
    };
    let (device, has_overlay) = device.or_overlay()?;
    match attempt(&device).await {
        Err(error) if staging.read_only && !has_overlay && mounter::needs_replay(&error) => {
            let overlay = device.add_overlay(staging).await?;
            attempt(&overlay).await.map(|()| overlay)
        }
        mounted => mounted.map(|()| device),
    }
}

/// Of a staging that failed for good, when not all that it made could be taken back: an error after which kubelet unstages the volume.
fn left_over(refused: &Error, error: &Error) -> Error {
    let why = format!("rollback is incomplete ({error})");
    Error::remote(refused.to_string(), Status::unavailable(why))
}

fn is_broken(attachment: &attach_pb::Attachment) -> bool {
    attachment.state() == attach_pb::AttachmentState::Broken
}

async fn staging_mount(staging: &Staging) -> Result<Option<mounter::Mount>> {
    let path = staging.path.clone();
    blocking(move || Ok(mounter::at(&mounter::mounts()?, &path).cloned())).await
}

/// Whether a mounted file system met an error, and can be checked because nobody but its staging path has it. Kubelet does not unstage it as long as
/// another pod waits for it here, and every new pod would get what the last one could not use.
async fn is_to_be_mended(staging: &Staging, device: &Device) -> Result<bool> {
    if !is_broken(&device.attachment) && !filesystem::met_error(&device.path, &staging.path).await?
    {
        return Ok(false);
    }
    let user = mounted_at(device.path.clone(), Some(staging.path.clone())).await?;
    Ok(user.is_none())
}

/// Makes the file system at the staging path, if there is one, as large as its device. The volume may have grown while it was not mounted;
/// and an attempt before may have stopped after the mount.
pub(super) async fn grow(staging: &Staging, device: &Device) -> Result<()> {
    let mount = staging_mount(staging).await?;
    let Some(mount) = mount.filter(|m| !m.read_only) else {
        return Ok(());
    };
    match FsType::parse("file system", &mount.fs_type)? {
        Some(fs) => step("grow", filesystem::grow(fs, &device.path, &staging.path)).await,
        None => Ok(()),
    }
}

/// A path at which a device (its file system, or the device itself) is mounted, other than `except`.
pub(super) async fn mounted_at(
    device: PathBuf,
    except: Option<PathBuf>,
) -> Result<Option<PathBuf>> {
    blocking(move || {
        let Ok(number) = mounter::device_number(&device) else {
            return Ok(None);
        };
        let mounts = mounter::mounts()?;
        let uses = |m: &&mounter::Mount| m.device == number || is_device_file(m, &device);
        let others = mounts.iter().filter(uses).map(|m| &m.target);
        Ok(others
            .into_iter()
            .find(|t| except.as_ref() != Some(*t))
            .cloned())
    })
    .await
}

/// Whether a mount is a bind mount of a device's file.
pub(super) fn is_device_file(mount: &mounter::Mount, device: &Path) -> bool {
    // A container node's /dev is a tmpfs.
    let holds_node =
        || rustix::fs::stat(device).is_ok_and(|node| mount.device == node.st_dev.into());
    device.file_name().is_some()
        && mount.root.file_name() == device.file_name()
        && (mount.fs_type == "devtmpfs" || holds_node())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::sync::Mutex;

    use ashlar_proto::ids::VolumeId;
    use ashlar_proto::rpc::node::node_attach_server::{NodeAttach, NodeAttachServer};
    use tokio_stream::wrappers::UnixListenerStream;
    use tonic::{Request, Response};

    use super::*;
    use crate::clients::metadata::Metadata;
    use crate::clients::node_attach::Attacher;
    use crate::node::NodeOptions;
    use crate::rpc::volume_capability::{AccessMode, AccessType, MountVolume, access_mode};

    const VOLUME: VolumeId = VolumeId([7; 16]);

    /// An nbd-client with this attachment. Without any it is about to make one.
    #[derive(Clone, Default)]
    struct NbdClient {
        attachment: Option<attach_pb::Attachment>,
        /// What it makes when it is asked to.
        made: Option<attach_pb::Attachment>,
        /// Whether it cannot take anything down now.
        is_stuck: bool,
        asked: Arc<Mutex<Vec<&'static str>>>,
    }

    impl NbdClient {
        fn note(&self, what: &'static str) {
            self.asked.lock().unwrap().push(what);
        }
    }

    #[tonic::async_trait]
    impl NodeAttach for NbdClient {
        async fn attach(
            &self,
            _: Request<attach_pb::AttachRequest>,
        ) -> std::result::Result<Response<attach_pb::Attachment>, Status> {
            self.note("attach");
            let made = self.made.clone().map(Response::new);
            made.ok_or_else(|| Status::unavailable("no more of it here"))
        }

        async fn detach(
            &self,
            _: Request<attach_pb::DetachRequest>,
        ) -> std::result::Result<Response<attach_pb::DetachResponse>, Status> {
            self.note("detach");
            if self.is_stuck {
                return Err(Status::unavailable("its replicas do not answer"));
            }
            match self.attachment.as_ref().or(self.made.as_ref()) {
                Some(_) => Ok(Response::new(attach_pb::DetachResponse {})),
                None => Err(Status::aborted("being attached")),
            }
        }

        async fn list(
            &self,
            _: Request<attach_pb::ListRequest>,
        ) -> std::result::Result<Response<attach_pb::ListResponse>, Status> {
            let is_made = self.asked.lock().unwrap().contains(&"attach");
            let made = self.made.iter().filter(|_| is_made);
            Ok(Response::new(attach_pb::ListResponse {
                attachments: self.attachment.iter().chain(made).cloned().collect(),
                others: Vec::new(),
            }))
        }

        async fn resize(
            &self,
            _: Request<attach_pb::ResizeRequest>,
        ) -> std::result::Result<Response<attach_pb::Attachment>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn get_stats(
            &self,
            _: Request<attach_pb::GetStatsRequest>,
        ) -> std::result::Result<Response<attach_pb::GetStatsResponse>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    /// The service of a node with this nbd-client, and without metadata.
    fn node(directory: &Path, nbd_client: &NbdClient) -> NodeService {
        let socket = directory.join("nbd.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let server = tonic::transport::Server::builder()
            .add_service(NodeAttachServer::new(nbd_client.clone()))
            .serve_with_incoming(UnixListenerStream::new(listener));
        tokio::spawn(server);
        let options = NodeOptions {
            name: "node-1".into(),
            labels: Default::default(),
            max_volumes: 0,
        };
        let metadata = Metadata::new(&["127.0.0.1:9".to_owned()], None).unwrap();
        NodeService::new(options, metadata, Attacher::new(&socket).unwrap())
    }

    fn to_be_mounted(directory: &Path) -> rpc::NodeStageVolumeRequest {
        let mode = access_mode::Mode::SingleNodeWriter.into();
        rpc::NodeStageVolumeRequest {
            volume_id: VOLUME.to_string(),
            staging_target_path: directory.join("staging").display().to_string(),
            volume_capability: Some(rpc::VolumeCapability {
                access_type: Some(AccessType::Mount(MountVolume::default())),
                access_mode: Some(AccessMode { mode }),
            }),
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn a_staging_that_fails_for_good_takes_back_what_it_attached_and_nothing_else() {
        let (both, final_code) = (&["attach", "detach"][..], Code::FailedPrecondition);
        let cases = [
            (u64::MAX, false, both, final_code),
            // Kubelet must unstage it then.
            (u64::MAX, true, both, Code::Unavailable),
            // By hand, before.
            (0, false, &["attach"][..], final_code),
        ];
        for (attached_unix_ms, is_stuck, expected, code) in cases {
            let dir = tempfile::tempdir().unwrap();
            let nbd_client = NbdClient {
                made: Some(attach_pb::Attachment {
                    volume_id: VOLUME.to_vec(),
                    // None that could be mounted.
                    device: "/dev/null".to_owned(),
                    attached_unix_ms,
                    ..Default::default()
                }),
                is_stuck,
                ..Default::default()
            };
            let node = node(dir.path(), &nbd_client);
            let refused = node.stage(to_be_mounted(dir.path())).await.unwrap_err();
            assert_eq!(refused.code(), code, "{refused}");
            assert!(refused.to_string().contains("not a block device"));
            assert_eq!(*nbd_client.asked.lock().unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn a_volume_that_is_only_being_attached_is_not_called_unstaged() {
        let dir = tempfile::tempdir().unwrap();
        let node = node(dir.path(), &NbdClient::default());
        let request = rpc::NodeUnstageVolumeRequest {
            volume_id: VOLUME.to_string(),
            staging_target_path: dir.path().join("staging").display().to_string(),
        };
        let refused = node.unstage(request).await.unwrap_err();
        assert_eq!(refused.code(), Code::Aborted, "{refused}");
    }

    #[tokio::test]
    async fn an_unstaging_that_stopped_short_is_finished_before_the_volume_is_staged_again() {
        let dir = tempfile::tempdir().unwrap();
        let nbd_client = NbdClient {
            attachment: Some(attach_pb::Attachment {
                volume_id: VOLUME.to_vec(),
                state: attach_pb::AttachmentState::Detaching.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let node = node(dir.path(), &nbd_client);
        let stopped = node.stage(to_be_mounted(dir.path())).await;
        assert_eq!(stopped.unwrap_err().code(), Code::Unavailable);
        assert_eq!(*nbd_client.asked.lock().unwrap(), ["detach", "attach"]);
    }
}

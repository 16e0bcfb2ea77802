//! ControllerPublishVolume and ControllerUnpublishVolume.
//!
//! Invariant: unpublishing answers OK only once the node's right is gone in Raft: whoever opens the volume next
//! fences what is left of that node before any I/O, so this is also correct while the node may still be writing
//! (out-of-service taint, forced detach). Of a volume that other nodes share, metadata answer when none of them can see what it writes
//! (docs/internals/multi-attach.md, W12). A file system that several nodes mount (a share) is published to its server's node only, by
//! whoever looks after shares; here only its users are written down.

use std::collections::HashMap;
use std::fmt::Display;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use tonic::Code;

use super::ControllerService;
use crate::clients::metadata::Metadata;
use crate::error::{Error, Result};
use crate::params::publish_context::{ADDRESS_KEY, MULTI_ATTACH_KEY, READ_ONLY_KEY};
use crate::params::storage_class::{
    self, FsType, ShareServer, VolumeContext, context_of_labels, share_server,
};
use crate::params::validate::{Access, Capability, Mode};
use crate::params::{validate, volume_id};
use crate::rpc;
use crate::rwx;
use crate::rwx::controller::{Left, Shares, Use, User};

impl ControllerService {
    pub(super) async fn publish(
        &self,
        request: rpc::ControllerPublishVolumeRequest,
    ) -> Result<rpc::ControllerPublishVolumeResponse> {
        let id = validate::volume_id(&request.volume_id)?;
        let node = validate::node_id(&request.node_id)?.to_owned();
        let capability =
            validate::capability("volume_capability", request.volume_capability.as_ref())?;
        validate::map("volume_context", &request.volume_context)?;
        let volume = volume_id::parse(id)
            .ok_or_else(|| Error::NotFound(format!("volume {id} does not exist")))?;
        let read_only = request.readonly || capability.mode.reads_only();
        if rwx::controller::is_share(&capability) {
            let context = request.volume_context;
            return self
                .share(volume, node, read_only, &capability, context)
                .await;
        }
        let mode = match (read_only, capability.mode) {
            (true, _) => pb::AttachMode::ReadOnly,
            (false, Mode::ManyWriters) => pb::AttachMode::Shared,
            (false, _) => pb::AttachMode::Exclusive,
        };
        let (metadata, shares) = (self.metadata.clone(), self.shares.clone());
        let publish = async move {
            match shares_of(shares, &metadata, volume).await? {
                None => metadata.publish(volume, &node, mode).await?,
                Some((shares, found)) => {
                    let mut publications = found.iter().flat_map(|v| &v.publications);
                    let has_it = publications.any(|p| p.node_name == node);
                    publish_alone(&shares, &metadata, volume, &node, mode, has_it).await?;
                }
            }
            tracing::info!(%volume, node, read_only, "volume published");
            let mut context = HashMap::from([(READ_ONLY_KEY.to_owned(), read_only.to_string())]);
            if mode == pb::AttachMode::Shared {
                context.insert(MULTI_ATTACH_KEY.to_owned(), true.to_string());
            }
            Ok(rpc::ControllerPublishVolumeResponse {
                publish_context: context,
            })
        };
        self.locks.run(id, publish).await
    }

    /// Shares a volume's file system with a node.
    async fn share(
        &self,
        volume: VolumeId,
        node: String,
        read_only: bool,
        capability: &Capability,
        context: HashMap<String, String>,
    ) -> Result<rpc::ControllerPublishVolumeResponse> {
        let shares = self
            .shares
            .clone()
            .ok_or_else(rwx::controller::not_offered)?;
        self.refuse_lost_share(&shares, volume).await?;
        let metadata = self.metadata.clone();
        let wanted = match &capability.access {
            Access::Mount { fs_type, .. } => *fs_type,
            Access::Block => None,
        };
        let key = on_node(volume, &node);
        let share = async move {
            let found = metadata.volume(volume).await?;
            let absent = || Error::NotFound(format!("volume {volume} does not exist"));
            let labels = found.ok_or_else(absent)?.labels;
            let user = user_of(volume, &labels, context, wanted, &node, read_only)?;
            let address = shares.publish(volume, user).await?;
            tracing::info!(%volume, node, read_only, %address, "RWX file system published");
            Ok(rpc::ControllerPublishVolumeResponse {
                publish_context: HashMap::from([
                    (READ_ONLY_KEY.to_owned(), read_only.to_string()),
                    (ADDRESS_KEY.to_owned(), address.to_string()),
                ]),
            })
        };
        self.locks.run(&key, share).await
    }

    pub(super) async fn unpublish(
        &self,
        request: rpc::ControllerUnpublishVolumeRequest,
    ) -> Result<rpc::ControllerUnpublishVolumeResponse> {
        let id = validate::volume_id(&request.volume_id)?;
        let node = match request.node_id.as_str() {
            "" => String::new(),
            node => validate::node_id(node)?.to_owned(),
        };
        let Some(volume) = volume_id::parse(id) else {
            return Ok(rpc::ControllerUnpublishVolumeResponse {});
        };
        let (metadata, shares) = (self.metadata.clone(), self.shares.clone());
        // A node that is only becoming a user of a share would be one again afterwards.
        let guard = self.locks.take(&on_node(volume, &node))?;
        let unpublish = async move {
            let _guard = guard;
            if let Some((shares, _)) = shares_of(shares, &metadata, volume).await?
                && shares.leave(volume, &node).await? == Left::Share
            {
                tracing::info!(%volume, node, "RWX file system unpublished");
                return Ok(rpc::ControllerUnpublishVolumeResponse {});
            }
            match metadata.unpublish(volume, &node).await {
                Ok(()) => tracing::info!(%volume, node, "volume unpublished"),
                // The volume or the node is gone, and its right with it.
                Err(error) if error.code() == Code::NotFound => {}
                Err(error) => return Err(error),
            }
            Ok(rpc::ControllerUnpublishVolumeResponse {})
        };
        self.locks.run(id, unpublish).await
    }
}

/// What serves a volume with these labels as a file system on several nodes, if it can be one, and with which secret if it is encrypted. Of a volume
/// that was there before its PersistentVolume, that (`context`) may say more than the labels.
pub(super) fn server_for(
    id: &dyn Display,
    labels: &HashMap<String, String>,
    context: HashMap<String, String>,
) -> Result<(ShareServer, Option<String>)> {
    let refuse = |why: &str| Error::Precondition(format!("volume {id} {why}"));
    let server = share_server(labels).ok_or_else(|| {
        refuse(
            "was created for single-node access; clone it to a claim with the access mode \
             ReadWriteMany",
        )
    })?;
    let mut known = context_of_labels(labels);
    known.extend(context);
    let known = VolumeContext::parse(&known)?;
    match (known.encryption, known.share_secret) {
        (Some(_), None) => Err(refuse(
            "is encrypted, but no keys are configured for its NFS server; set the volume \
             attribute shareSecret of its PersistentVolume to the name of a Secret in the \
             driver's namespace",
        )),
        (_, secret) => Ok((server, secret)),
    }
}

/// A node's use of an RWX file system. `fs_type` and `context` are those of the PersistentVolume.
pub(super) fn user_of(
    volume: VolumeId,
    labels: &HashMap<String, String>,
    context: HashMap<String, String>,
    fs_type: Option<FsType>,
    node: &str,
    read_only: bool,
) -> Result<User> {
    let (server, secret) = server_for(&volume, labels, context)?;
    Ok(User {
        node: node.to_owned(),
        usage: if read_only {
            Use::ReadOnly
        } else {
            Use::ReadWrite
        },
        fs_type: fs_type
            .or(storage_class::fs_type(labels))
            .unwrap_or_default(),
        server,
        secret,
    })
}

/// The lock for a node's use of a share: several nodes come and go at a time.
fn on_node(volume: VolumeId, node: &str) -> String {
    format!("{volume} on {node}")
}

/// The shares, if the volume may be one of them, and the volume, if it is there.
async fn shares_of(
    shares: Option<Shares>,
    metadata: &Metadata,
    volume: VolumeId,
) -> Result<Option<(Shares, Option<pb::Volume>)>> {
    let Some(shares) = shares else {
        return Ok(None);
    };
    let found = metadata.volume(volume).await?;
    // Of a volume that is gone something may be left to tidy up.
    let may_be = found
        .as_ref()
        .is_none_or(|v| share_server(&v.labels).is_some());
    Ok(may_be.then_some((shares, found)))
}

/// Publishes a volume that could also be shared as a file system, and is not; `has_it`: the node has it already.
async fn publish_alone(
    shares: &Shares,
    metadata: &Metadata,
    volume: VolumeId,
    node: &str,
    mode: pb::AttachMode,
    has_it: bool,
) -> Result<()> {
    shares.refuse_share(volume, has_it).await?;
    metadata.publish(volume, node, mode).await?;
    if has_it {
        return Ok(());
    }
    // Somebody may have begun to share it meanwhile: whoever looks second gives way.
    let Err(error) = shares.refuse_share(volume, false).await else {
        return Ok(());
    };
    if !shares.is_servers_node(volume, node).await? {
        metadata.unpublish(volume, node).await?;
    }
    Err(error)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_file_system_is_shared_only_if_its_server_gets_a_secret() {
        let map = |pairs: &[(&str, &str)]| {
            let pairs = pairs.iter();
            let map = pairs.map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
            map.collect::<HashMap<_, _>>()
        };
        let server = |labels: &[(&str, &str)], context: &[(&str, &str)]| {
            server_for(&"v", &map(labels), map(context))
        };
        let (_, none) = server(&[], &[]).unwrap();
        assert_eq!(none, None);
        let encrypted = ("csi.ashlar.io/encryption", "luks2");
        let refused = server(&[encrypted], &[]).unwrap_err();
        assert!(refused.to_string().contains("shareSecret"), "{refused}");
        let labelled = [encrypted, ("csi.ashlar.io/shareSecret", "keys")];
        // One that was made by hand has no labels, and its PersistentVolume says it.
        let attributes = [("encryption", "luks2"), ("shareSecret", "keys")];
        for found in [server(&labelled, &[]), server(&[], &attributes)] {
            assert_eq!(found.unwrap().1.as_deref(), Some("keys"));
        }
    }
}

//! ListVolumes, ControllerGetVolume, ValidateVolumeCapabilities and ControllerModifyVolume.

use std::collections::HashMap;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;

use super::publish::server_for;
use super::{ControllerService, csi_volume, published_nodes};
use crate::error::{Error, Result};
use crate::params::attributes_class::Attributes;
use crate::params::storage_class::{Parameters, context_of_labels};
use crate::params::volume_id::STRING_BYTES_MAX;
use crate::params::{schedules, validate};
use crate::rpc;
use crate::rwx;

/// Prefix of the tokens that this driver gives out.
pub(super) const TOKEN_PREFIX: &str = "after:";
/// Most entries of one answer.
pub(super) const PAGE_MAX: u32 = 1000;

/// The last volume of the page before.
fn read_token(token: &str) -> Result<&str> {
    if token.is_empty() {
        return Ok("");
    }
    match token.strip_prefix(TOKEN_PREFIX) {
        Some(name) if !name.is_empty() && name.len() <= STRING_BYTES_MAX => Ok(name),
        _ => Err(Error::BadToken(
            "was not issued by this driver; restart the listing without a token".to_owned(),
        )),
    }
}

impl ControllerService {
    /// One page of volumes, and the token of the next.
    pub(super) async fn page(
        &self,
        max_entries: i32,
        starting_token: &str,
    ) -> Result<(Vec<pb::Volume>, String)> {
        let wanted =
            u32::try_from(max_entries).map_err(|_| Error::invalid("max_entries", "is negative"))?;
        let page_size = match wanted {
            0 => PAGE_MAX,
            wanted => wanted.min(PAGE_MAX),
        };
        let ask = pb::ListVolumesRequest {
            page_token: read_token(starting_token)?.to_owned(),
            page_size,
        };
        let page = self
            .metadata
            .ask("list the volumes", ask, async |mut c, q| {
                c.list_volumes(q).await
            })
            .await?;
        let next_token = match page.next_page_token.as_str() {
            "" => String::new(),
            name => format!("{TOKEN_PREFIX}{name}"),
        };
        Ok((page.volumes, next_token))
    }

    pub(super) async fn list(
        &self,
        request: rpc::ListVolumesRequest,
    ) -> Result<rpc::ListVolumesResponse> {
        let page = self.page(request.max_entries, &request.starting_token);
        let (volumes, next_token) = page.await?;
        let users = self.users_of_shares().await?;
        let entry = |volume: &pb::Volume| rpc::list_volumes_response::Entry {
            volume: Some(csi_volume(volume)),
            status: Some(rpc::list_volumes_response::VolumeStatus {
                published_node_ids: published_nodes(volume, &users),
            }),
        };
        Ok(rpc::ListVolumesResponse {
            entries: volumes.iter().map(entry).collect(),
            next_token,
        })
    }

    pub(super) async fn get(
        &self,
        request: rpc::ControllerGetVolumeRequest,
    ) -> Result<rpc::ControllerGetVolumeResponse> {
        let id = validate::volume_id(&request.volume_id)?;
        let volume = self.metadata.require(id).await?;
        let users = self.users_of_shares().await?;
        Ok(rpc::ControllerGetVolumeResponse {
            volume: Some(csi_volume(&volume)),
            status: Some(rpc::controller_get_volume_response::VolumeStatus {
                published_node_ids: published_nodes(&volume, &users),
            }),
        })
    }

    async fn users_of_shares(&self) -> Result<HashMap<VolumeId, Vec<String>>> {
        match &self.shares {
            Some(shares) => shares.users().await,
            None => Ok(HashMap::new()),
        }
    }

    pub(super) async fn validate(
        &self,
        request: rpc::ValidateVolumeCapabilitiesRequest,
    ) -> Result<rpc::ValidateVolumeCapabilitiesResponse> {
        let id = validate::volume_id(&request.volume_id)?;
        if request.volume_capabilities.is_empty() {
            return Err(Error::invalid("volume_capabilities", "is missing"));
        }
        let volume = self.metadata.require(id).await?;
        let refused = |message: String| rpc::ValidateVolumeCapabilitiesResponse {
            confirmed: None,
            message,
        };
        let checked = validate::capabilities("volume_capabilities", &request.volume_capabilities)
            .and_then(|all| match all.iter().any(rwx::controller::is_share) {
                false => Ok(()),
                true if self.shares.is_none() => Err(rwx::controller::not_offered()),
                // As when it is published.
                true => server_for(&id, &volume.labels, request.volume_context.clone()).map(drop),
            })
            .and_then(|()| Parameters::parse(&request.parameters))
            .and_then(|_| Attributes::parse(&request.mutable_parameters));
        if let Err(error) = checked {
            return Ok(refused(error.to_string()));
        }
        if let Some(key) = foreign_context(&volume, &request) {
            return Ok(refused(format!(
                "volume_context[{key}]: differs from the volume's"
            )));
        }
        Ok(rpc::ValidateVolumeCapabilitiesResponse {
            confirmed: Some(rpc::validate_volume_capabilities_response::Confirmed {
                volume_context: request.volume_context,
                volume_capabilities: request.volume_capabilities,
                parameters: request.parameters,
                mutable_parameters: request.mutable_parameters,
            }),
            message: String::new(),
        })
    }

    pub(super) async fn modify(
        &self,
        request: rpc::ControllerModifyVolumeRequest,
    ) -> Result<rpc::ControllerModifyVolumeResponse> {
        let id = validate::volume_id(&request.volume_id)?;
        validate::map("mutable_parameters", &request.mutable_parameters)?;
        let metadata = self.metadata.clone();
        let csi_id = id.to_owned();
        let modify = async move {
            let volume = metadata.require(&csi_id).await?;
            let attributes = Attributes::parse(&request.mutable_parameters)?;
            let schedules = schedules::changes(&request.mutable_parameters, &volume)?;
            match schedules.is_empty() {
                true => drop(metadata.modify(volume, &attributes).await?),
                false => metadata.reschedule(&volume, &attributes, schedules).await?,
            }
            Ok(rpc::ControllerModifyVolumeResponse {})
        };
        self.locks.run(id, modify).await
    }
}

/// A key of ours in the caller's volume context that the volume has otherwise.
fn foreign_context(
    volume: &pb::Volume,
    request: &rpc::ValidateVolumeCapabilitiesRequest,
) -> Option<String> {
    let own = context_of_labels(&volume.labels);
    let differs = |key: &&String| request.volume_context.get(*key) != own.get(*key);
    match request.volume_context.is_empty() {
        true => None,
        false => own.keys().find(differs).cloned(),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn tokens_of_others_are_refused() {
        assert_eq!(read_token("").unwrap(), "");
        assert_eq!(read_token("after:pvc-1").unwrap(), "pvc-1");
        for wrong in [
            "invalid-token",
            "after:",
            &format!("after:{}", "x".repeat(129)),
        ] {
            assert_eq!(read_token(wrong).unwrap_err().code(), Code::Aborted);
        }
    }
}

//! ControllerGetVolumeHealth and ControllerListVolumeHealth: the leader's verdict in CSI's terms.
//!
//! Invariant: an empty list of statuses means healthy. So a missing verdict is an error.

use ashlar_proto::rpc::metadata as pb;

use super::ControllerService;
use crate::error::Result;
use crate::params::{validate, volume_id};
use crate::rpc::volume_health::VolumeHealthEntry;
use crate::rpc::{self, VolumeHealthErrorType as Type};

impl ControllerService {
    pub(super) async fn health(
        &self,
        request: rpc::ControllerGetVolumeHealthRequest,
    ) -> Result<rpc::ControllerGetVolumeHealthResponse> {
        let id = validate::volume_id(&request.volume_id)?;
        let volume = self.metadata.require(id).await?;
        Ok(rpc::ControllerGetVolumeHealthResponse {
            volume_health: Some(csi_health(&volume)?),
        })
    }

    pub(super) async fn list_health(
        &self,
        request: rpc::ControllerListVolumeHealthRequest,
    ) -> Result<rpc::ControllerListVolumeHealthResponse> {
        let page = self.page(request.max_entries, &request.starting_token);
        let (volumes, next_token) = page.await?;
        Ok(rpc::ControllerListVolumeHealthResponse {
            entries: volumes.iter().map(csi_health).collect::<Result<_>>()?,
            next_token,
        })
    }
}

fn csi_health(volume: &pb::Volume) -> Result<rpc::VolumeHealth> {
    let health = volume.health.clone().unwrap_or_default();
    let entry = |status: Type, reason: &str, message: &str| VolumeHealthEntry {
        status: status.into(),
        reason: reason.to_owned(),
        message: format!("{message}; see `ashlar volume explain {}`", volume.name),
    };
    let mut statuses = match health.status() {
        pb::VolumeStatus::Ok => Vec::new(),
        pb::VolumeStatus::Degraded => vec![entry(Type::Degraded, "Degraded", &health.reason)],
        pb::VolumeStatus::Waiting => vec![entry(Type::Inaccessible, "Waiting", &health.reason)],
        pb::VolumeStatus::Unavailable => {
            vec![entry(Type::Inaccessible, "Unavailable", &health.reason)]
        }
        pb::VolumeStatus::Unknown => {
            let status = tonic::Status::unavailable(
                "the metadata leader has just been elected, or runs an older release; try again",
            );
            let doing = format!("get the health of volume {}", volume.name);
            return Err(crate::error::Error::remote(&doing, status));
        }
    };
    if let blocks @ 1.. = health.unrecoverable_blocks {
        let message = format!("no replica has an intact copy of {blocks} block(s)");
        statuses.push(entry(Type::DataLoss, "UnrecoverableBlocks", &message));
    }
    Ok(rpc::VolumeHealth {
        volume_id: volume_id::format(&volume.volume_id),
        health_statuses: statuses,
    })
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn types(status: pb::VolumeStatus, unrecoverable_blocks: u64) -> Result<Vec<Type>> {
        let health = pb::VolumeHealth {
            status: status.into(),
            unrecoverable_blocks,
            ..Default::default()
        };
        let volume = pb::Volume {
            health: Some(health),
            ..Default::default()
        };
        let statuses = csi_health(&volume)?.health_statuses;
        Ok(statuses.iter().map(VolumeHealthEntry::status).collect())
    }

    #[test]
    fn only_a_proved_volume_has_no_status() {
        use pb::VolumeStatus as Status;
        assert_eq!(types(Status::Ok, 0).unwrap(), []);
        assert_eq!(types(Status::Waiting, 0).unwrap(), [Type::Inaccessible]);
        assert_eq!(types(Status::Unavailable, 0).unwrap(), [Type::Inaccessible]);
        assert_eq!(
            types(Status::Degraded, 2).unwrap(),
            [Type::Degraded, Type::DataLoss]
        );
        for missing in [
            types(Status::Unknown, 0).unwrap_err(),
            csi_health(&pb::Volume::default()).unwrap_err(),
        ] {
            assert_eq!(missing.code(), tonic::Code::Unavailable);
        }
    }
}

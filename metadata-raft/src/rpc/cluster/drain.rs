//! SetService cordons, drains and uncordons nodes and disks. GetRepairs reports the pending moves.

use ashlar_proto::ids::{DiskId, NodeId};
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::{Command, Operation, Part, Service};
use crate::rpc::convert;

pub(crate) async fn set_service(
    cx: &Context,
    request: pb::SetServiceRequest,
) -> Result<pb::SetServiceResponse, Fault> {
    let part = match &request.part {
        Some(pb::set_service_request::Part::NodeId(id)) => {
            Part::Node(convert::id("node_id", id, NodeId::from_slice)?)
        }
        Some(pb::set_service_request::Part::DiskId(id)) => {
            Part::Disk(convert::id("disk_id", id, DiskId::from_slice)?)
        }
        None => {
            return Err(Status::invalid_argument("part: a node or a disk is required").into());
        }
    };
    let draining = request.service() == pb::Service::Draining;
    let to = if request.to_disk_id.is_empty() {
        None
    } else if draining {
        let to = convert::id("to_disk_id", &request.to_disk_id, DiskId::from_slice)?;
        Some(to)
    } else {
        let refusal = "to_disk_id: valid only when draining";
        return Err(Status::invalid_argument(refusal).into());
    };
    let service = match pb::Service::try_from(request.service) {
        Ok(pb::Service::InUse) => Service::InUse,
        Ok(pb::Service::Cordoned) => Service::Cordoned,
        Ok(pb::Service::Draining) => Service::Draining { to },
        Ok(pb::Service::Unspecified) | Err(_) => {
            let refusal = "service: must be in use, cordoned or draining";
            return Err(Status::invalid_argument(refusal).into());
        }
    };
    let request = convert::request_key(&request.request_id)?;
    let operation = Operation::SetService { part, service };
    cx.consensus.propose(Command { request, operation }).await?;
    cx.leader.hints.relocate.notify_one();
    Ok(pb::SetServiceResponse {})
}

pub(crate) async fn get_repairs(
    cx: &Context,
    _: pb::GetRepairsRequest,
) -> Result<pb::Repairs, Fault> {
    cx.consensus.linearize().await?;
    let rebuilding = cx.with_view(|_, view| view.rebuilding());
    let repairs = cx.leader.relocations.last();
    Ok(pb::Repairs {
        rebuilding,
        ..(*repairs).clone()
    })
}

pub(crate) fn message(service: Service) -> pb::Service {
    match service {
        Service::InUse => pb::Service::InUse,
        Service::Cordoned => pb::Service::Cordoned,
        Service::Draining { .. } => pb::Service::Draining,
    }
}

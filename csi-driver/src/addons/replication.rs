//! The replication service of csi-addons, as a translation to mirrors.
//!
//! Invariant: upstream repeats a promotion with force as soon as it fails with
//! `FAILED_PRECONDITION`. So that code is returned only once the peer is out of reach, and never
//! during a known handover.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use ashlar_platform::input::duration;
use ashlar_platform::input::size::Convention;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata::{self as pb, MirrorRole, MirrorState};
use tonic::{Code, Request, Response, Status};

use super::Answer;
use crate::clients::metadata::Metadata;
use crate::controller::snapshot_common::timestamp;
use crate::error::{Error, Result};
use crate::params::validate;
use crate::rpc::addons::replication as rpc;
use crate::rpc::addons::replication::controller_server::Controller;
use crate::rpc::addons::replication::get_volume_replication_info_response::Status as Health;
use crate::rpc::addons::replication::replication_source::Type;

/// Time that a call waits for a worker before the caller must retry.
const WORKER_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Silence after which the peer counts as lost.
const PEER_LOST_MS: u64 = 30_000;
const ACCEPTED: &str = "schedulingInterval, rateLimit, mirroringMode (snapshot)";

/// The service.
#[derive(Clone, Debug)]
pub struct ReplicationService(pub Metadata);

/// The parameters of a VolumeReplicationClass.
#[derive(Default, PartialEq, Eq, Debug)]
struct Parameters {
    interval_seconds: Option<u64>,
    bytes_per_second: Option<u64>,
}

impl Parameters {
    fn parse(map: &HashMap<String, String>) -> Result<Self> {
        validate::map("parameters", map)?;
        let mut parameters = Self::default();
        for (key, value) in map.iter().collect::<BTreeMap<_, _>>() {
            let invalid = |why: String| Error::invalid(format!("parameters[{key}]"), why);
            match key.as_str() {
                "schedulingInterval" => {
                    parameters.interval_seconds =
                        Some(duration::seconds_at_least::<1>(value).map_err(invalid)?)
                }
                "rateLimit" => {
                    parameters.bytes_per_second =
                        Some(Convention::Kubernetes.rate(value).map_err(invalid)?.bytes)
                }
                "mirroringMode" if value == "snapshot" => {}
                _ => return Err(invalid(format!("not supported; accepted: {ACCEPTED}"))),
            }
        }
        Ok(parameters)
    }
}

fn pending(mirror: &pb::Mirror, what: &str) -> Error {
    let mut message = what.to_owned();
    if !mirror.problem.is_empty() {
        message.push_str(&format!(" ({})", mirror.problem));
    }
    Error::remote(format!("mirror {}", mirror.name), Status::aborted(message))
}

/// Whether the peer is silent, or has dropped the mirror. A successor (M14) has no report at first.
fn is_peer_lost(mirror: &pb::Mirror) -> bool {
    let is_dropped = mirror.peer.is_none() && mirror.points.iter().all(|p| !p.inherited);
    mirror
        .peer_silence_ms
        .is_some_and(|ms| ms >= PEER_LOST_MS || is_dropped)
}

/// Whether the peer was demoted and has writes that are not here, even if it cannot send them now.
fn is_handing_over(mirror: &pb::Mirror) -> bool {
    mirror.peer.as_ref().is_some_and(|peer| {
        let is_missing =
            |p: &pb::MirrorPoint| mirror.point(&p.point_id).is_none_or(|own| own.damaged);
        peer.role() == MirrorRole::Demoting
            || peer
                .points
                .last()
                .is_some_and(|p| p.is_final && is_missing(p))
    })
}

impl ReplicationService {
    async fn volume(
        &self,
        source: Option<rpc::ReplicationSource>,
        volume_id: String,
    ) -> Result<pb::Volume> {
        let id = match source.and_then(|source| source.r#type) {
            Some(Type::Volume(volume)) => volume.volume_id,
            Some(Type::Volumegroup(_)) => {
                return Err(Error::Unsupported(
                    "volume groups are not supported; mirror a group with `ashlar mirror enable`",
                ));
            }
            None => volume_id,
        };
        self.0.require(validate::volume_id(&id)?).await
    }

    /// The mirror that the source volume belongs to.
    async fn mirror(
        &self,
        source: Option<rpc::ReplicationSource>,
        volume_id: String,
    ) -> Result<pb::Mirror> {
        let volume = self.volume(source, volume_id).await?;
        match volume.mirror {
            Some(mirror) => self.named(&mirror.name).await,
            None => Err(Error::NotFound(format!(
                "volume {} is not mirrored",
                volume.name
            ))),
        }
    }

    async fn named(&self, name: &str) -> Result<pb::Mirror> {
        let request = pb::ListMirrorsRequest {
            name: name.to_owned(),
            page_token: String::new(),
        };
        let mut found = self
            .0
            .ask("find the mirror", request, async |mut c, q| {
                c.list_mirrors(q).await
            })
            .await?;
        found
            .mirrors
            .pop()
            .ok_or_else(|| Error::NotFound(format!("mirror {name} does not exist")))
    }

    async fn await_role(&self, mut mirror: pb::Mirror, role: MirrorRole) -> Result<()> {
        let began = Instant::now();
        while mirror.role() != role {
            if began.elapsed() >= WORKER_WAIT {
                return Err(pending(&mirror, &format!("still {}", mirror.role().name())));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            mirror = self.named(&mirror.name).await?;
        }
        Ok(())
    }

    async fn enable(&self, request: rpc::EnableVolumeReplicationRequest) -> Result<()> {
        let parameters = Parameters::parse(&request.parameters)?;
        let volume = self
            .volume(request.replication_source, request.volume_id)
            .await?;
        let (name, volume_ids) = match volume.mirror {
            // Upstream enables a standby before it promotes it.
            Some(mirror) if mirror.role() != MirrorRole::Primary => return Ok(()),
            Some(mirror) => (mirror.name, Vec::new()),
            None => (volume.name, vec![volume.volume_id]),
        };
        let request = pb::EnableMirrorRequest {
            request_id: request_id(),
            name,
            volume_ids,
            interval_seconds: parameters.interval_seconds,
            bytes_per_second: parameters.bytes_per_second,
        };
        self.0
            .ask("enable the mirror", request, async |mut c, q| {
                c.enable_mirror(q).await
            })
            .await
            .map(drop)
    }

    async fn disable(&self, request: rpc::DisableVolumeReplicationRequest) -> Result<()> {
        let mirror = match self
            .mirror(request.replication_source, request.volume_id)
            .await
        {
            Err(error) if error.code() == Code::NotFound => return Ok(()),
            found => found?,
        };
        // A standby belongs to the peer, and a group to the operator who created it.
        if mirror.role() != MirrorRole::Primary || mirror.volumes.len() > 1 {
            tracing::info!(
                mirror = mirror.name,
                "keeping a standby or group mirror; see `ashlar mirror disable`"
            );
            return Ok(());
        }
        let request = pb::DisableMirrorRequest {
            request_id: request_id(),
            name: mirror.name,
            delete_volumes: false,
        };
        self.0
            .ask("disable the mirror", request, async |mut c, q| {
                c.disable_mirror(q).await
            })
            .await
            .map(drop)
    }

    async fn promote(&self, request: rpc::PromoteVolumeRequest) -> Result<()> {
        let mirror = self
            .mirror(request.replication_source, request.volume_id)
            .await?;
        // A cluster that is promoted back to its own final point loses nothing.
        let is_own = mirror.points.last().is_some_and(|p| p.is_final)
            && mirror.state() != MirrorState::SplitBrain
            && mirror.peer.as_ref().is_some_and(|p| {
                p.role() == MirrorRole::Standby && p.points.last().is_none_or(|p| !p.is_final)
            });
        let ask = pb::PromoteMirrorRequest {
            request_id: request_id(),
            name: mirror.name.clone(),
            force: request.force,
        };
        match self
            .0
            .ask("promote the mirror", ask, async |mut c, q| {
                c.promote_mirror(q).await
            })
            .await
        {
            Ok(promoted) => self.await_role(promoted, MirrorRole::Primary).await,
            Err(error)
                if request.force
                    || !matches!(error.code(), Code::FailedPrecondition | Code::Aborted) =>
            {
                Err(error)
            }
            Err(error) if error.code() == Code::Aborted || is_handing_over(&mirror) => {
                let name = &mirror.name;
                let way_out = format!(
                    "if the peer is lost for good, run `ashlar mirror promote {name} --force`"
                );
                Err(pending(&mirror, &format!("{error}; {way_out}")))
            }
            Err(error) if is_peer_lost(&mirror) || is_own => {
                Err(Error::Precondition(error.to_string()))
            }
            Err(error) => Err(pending(&mirror, &error.to_string())),
        }
    }

    async fn demote(&self, request: rpc::DemoteVolumeRequest) -> Result<()> {
        let name = self
            .mirror(request.replication_source, request.volume_id)
            .await?
            .name;
        let request = pb::DemoteMirrorRequest {
            request_id: request_id(),
            name,
        };
        let demoted = self
            .0
            .ask("demote the mirror", request, async |mut c, q| {
                c.demote_mirror(q).await
            })
            .await?;
        self.await_role(demoted, MirrorRole::Standby).await
    }

    /// Returns whether the standby follows its peer.
    async fn resync(&self, request: rpc::ResyncVolumeRequest) -> Result<bool> {
        let mirror = self
            .mirror(request.replication_source, request.volume_id)
            .await?;
        let is_split = mirror.state() == MirrorState::SplitBrain;
        if is_split && !request.force {
            return Err(Error::Precondition(format!(
                "mirror {} has a split brain; set replicationState to resync to discard this cluster's changes",
                mirror.name
            )));
        }
        if !is_split && mirror.role() == MirrorRole::Standby {
            return match mirror.problem.is_empty() {
                true => Ok(is_healthy(&mirror)),
                false => Err(pending(&mirror, "it does not follow its peer")),
            };
        }
        // Upstream reports success as a resync that has begun. Only a worker reports a silence.
        if is_split && (mirror.peer_silence_ms.is_none() || is_peer_lost(&mirror)) {
            return Err(pending(&mirror, "the resync cannot begin"));
        }
        let request = pb::ResyncMirrorRequest {
            request_id: request_id(),
            name: mirror.name,
        };
        self.0
            .ask("resync the mirror", request, async |mut c, q| {
                c.resync_mirror(q).await
            })
            .await
            .map(|_| false)
    }
}

fn is_healthy(mirror: &pb::Mirror) -> bool {
    let is_following = matches!(
        mirror.state(),
        MirrorState::Mirroring | MirrorState::HandedOver
    );
    is_following && mirror.problem.is_empty()
}

fn info(mirror: &pb::Mirror) -> rpc::GetVolumeReplicationInfoResponse {
    let status = match mirror.state() {
        MirrorState::SplitBrain => Health::Error,
        _ if is_healthy(mirror) => Health::Healthy,
        _ => Health::Degraded,
    };
    let duration = mirror
        .last_transfer
        .map(|t| Duration::from_millis(t.duration_ms));
    rpc::GetVolumeReplicationInfoResponse {
        last_sync_time: (mirror.synced_unix_ms > 0).then(|| timestamp(mirror.synced_unix_ms)),
        last_sync_duration: duration.and_then(|duration| duration.try_into().ok()),
        last_sync_bytes: mirror
            .last_transfer
            .map_or(0, |t| validate::signed(t.bytes)),
        status: status.into(),
        status_message: match mirror.problem.as_str() {
            "" => mirror.state().name().to_owned(),
            problem => format!("{}: {problem}", mirror.state().name()),
        },
    }
}

#[tonic::async_trait]
impl Controller for ReplicationService {
    async fn enable_volume_replication(
        &self,
        request: Request<rpc::EnableVolumeReplicationRequest>,
    ) -> Answer<rpc::EnableVolumeReplicationResponse> {
        self.enable(request.into_inner()).await?;
        Ok(Response::new(rpc::EnableVolumeReplicationResponse {}))
    }

    async fn disable_volume_replication(
        &self,
        request: Request<rpc::DisableVolumeReplicationRequest>,
    ) -> Answer<rpc::DisableVolumeReplicationResponse> {
        self.disable(request.into_inner()).await?;
        Ok(Response::new(rpc::DisableVolumeReplicationResponse {}))
    }

    async fn promote_volume(
        &self,
        request: Request<rpc::PromoteVolumeRequest>,
    ) -> Answer<rpc::PromoteVolumeResponse> {
        self.promote(request.into_inner()).await?;
        Ok(Response::new(rpc::PromoteVolumeResponse {}))
    }

    async fn demote_volume(
        &self,
        request: Request<rpc::DemoteVolumeRequest>,
    ) -> Answer<rpc::DemoteVolumeResponse> {
        self.demote(request.into_inner()).await?;
        Ok(Response::new(rpc::DemoteVolumeResponse {}))
    }

    async fn resync_volume(
        &self,
        request: Request<rpc::ResyncVolumeRequest>,
    ) -> Answer<rpc::ResyncVolumeResponse> {
        let ready = self.resync(request.into_inner()).await?;
        Ok(Response::new(rpc::ResyncVolumeResponse { ready }))
    }

    async fn get_volume_replication_info(
        &self,
        request: Request<rpc::GetVolumeReplicationInfoRequest>,
    ) -> Answer<rpc::GetVolumeReplicationInfoResponse> {
        let request = request.into_inner();
        Ok(Response::new(info(
            &self
                .mirror(request.replication_source, request.volume_id)
                .await?,
        )))
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn class_parameters_are_parsed_or_named_in_the_error() {
        let parse = |key: &str, value: &str| {
            Parameters::parse(&[(key.to_owned(), value.to_owned())].into())
        };
        assert_eq!(
            parse("schedulingInterval", "2m").unwrap().interval_seconds,
            Some(120)
        );
        assert_eq!(
            parse("rateLimit", "10M").unwrap().bytes_per_second,
            Some(10_000_000)
        );
        assert_eq!(
            parse("mirroringMode", "snapshot").unwrap(),
            Parameters::default()
        );
        for (key, value) in [
            ("schedulingInterval", "0"),
            ("rateLimit", "fast"),
            ("mirroringMode", "journal"),
            ("color", "red"),
        ] {
            assert!(parse(key, value).unwrap_err().to_string().contains(key));
        }
    }
}

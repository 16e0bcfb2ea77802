//! What VolumeReverts and VolumeForks share: their phases, and the claim that they name.

use ashlar_kube::Object;
use ashlar_kube::events::EventType;
use ashlar_kube::objects::{name_of, uid_of};
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use crate::context::{Context, label};
use crate::members::survey::claim_reference;
use crate::metadata;
use crate::points::choice::Impossible;
use crate::resources::{RequestPhase, RequestStatus};
use crate::status::{self, Condition};

/// The time for which a request waits until it can start.
pub const WAIT_SECONDS_MAX: i64 = 600;
/// Velero's label on restored objects.
const RESTORED_BY_VELERO: &str = "velero.io/restore-name";

/// A phase, and why.
pub enum Phase {
    Pending(String),
    Running(String),
    Succeeded,
    Failed(String),
}

impl Phase {
    /// The phase of a request that could not start.
    pub fn of_error(error: &anyhow::Error) -> Self {
        match error.downcast_ref() {
            Some(Impossible(why)) => Self::Failed(why.clone()),
            None => Self::Pending(format!("{error:#}")),
        }
    }

    /// The phase of a request that has waited for [`WAIT_SECONDS_MAX`].
    pub fn late(status: &RequestStatus) -> Self {
        let cause = status.message.as_deref();
        let cause = cause.unwrap_or("no operator served its claim");
        Self::Failed(format!(
            "it could not start within {WAIT_SECONDS_MAX} s: {cause}"
        ))
    }
}

impl RequestStatus {
    pub fn is_finished(&self) -> bool {
        matches!(
            self.phase,
            Some(RequestPhase::Succeeded | RequestPhase::Failed)
        )
    }

    pub fn enter(&mut self, phase: Phase) {
        let (phase, reason, message) = match phase {
            Phase::Pending(why) => (RequestPhase::Pending, "Pending", why),
            Phase::Running(what) => (RequestPhase::Running, "Running", what),
            Phase::Succeeded => (RequestPhase::Succeeded, "Succeeded", String::new()),
            Phase::Failed(why) => (RequestPhase::Failed, "Failed", why),
        };
        let is_complete = phase == RequestPhase::Succeeded;
        let condition = Condition::new("Complete", is_complete, reason, &message);
        self.conditions = status::conditions(&self.conditions, &[condition]);
        (self.phase, self.message) = (Some(phase), Some(message));
    }

    pub fn point_id(&self) -> Option<String> {
        Some(self.point.as_ref()?.id.clone())
    }

    /// Writes a Kubernetes Event if the request has ended. `claim` is the one that gets the data.
    pub fn announce(&self, cx: &Context, request: &impl Object, claim: &str) {
        let source = self.point.as_ref().map_or("its source".into(), |point| {
            format!("the {:?} of ", point.type_).to_lowercase() + &point.time
        });
        let (type_, reason, note) = match self.phase {
            Some(RequestPhase::Succeeded) => {
                let note = format!("claim {claim} has the data of {source}");
                (EventType::Normal, "Succeeded", note)
            }
            Some(RequestPhase::Failed) => {
                let note = self.message.clone().unwrap_or_default();
                (EventType::Warning, "Failed", note)
            }
            _ => return,
        };
        (cx.events).send(request.object_ref(&()), type_, reason, note);
    }
}

pub fn is_restored_by_velero(request: &impl Object) -> bool {
    label(request, RESTORED_BY_VELERO).is_some()
}

/// A claim, and the volume that is bound to it.
pub struct Target {
    pub claim: Option<PersistentVolumeClaim>,
    pub volume: Option<PersistentVolume>,
}

impl Target {
    pub async fn read(cx: &Context, namespace: &str, name: &str) -> anyhow::Result<Self> {
        let claims = cx.api.within::<PersistentVolumeClaim>(namespace);
        let claim = claims.get(name).await?;
        let is_bound = |volume: &PersistentVolume| {
            let holder = claim_reference(volume).and_then(|c| c.uid.as_deref());
            holder.is_some() && holder == claim.as_ref().map(uid_of)
        };
        let volume = match cx.volumes.objects().iter().find(|v| is_bound(v)) {
            Some(cached) => cx.api.all().get(name_of(&**cached)).await?.filter(is_bound),
            None => None,
        };
        Ok(Self { claim, volume })
    }
}

pub async fn get_volume(cx: &Context, id: VolumeId) -> metadata::Result<pb::Volume> {
    let lookup = pb::GetVolumeRequest {
        name: String::new(),
        volume_id: id.to_vec(),
    };
    let found = (cx.metadata).call("find the volume", lookup, async |mut c, q| {
        c.get_volume(q).await
    });
    found.await
}

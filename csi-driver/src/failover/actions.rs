//! Execution of a failover plan.
//!
//! | step | why |
//! |---|---|
//! | 1. store the plan on a VolumeAttachment | the next leader completes it, even if the node returns |
//! | 2. unpublish the volumes in Ashlar | fences the node before a replacement pod can exist |
//! | 3. mark the pods Failed and delete them | their controllers create replacements |
//! | 4. remove the volumes from `status.volumesInUse` | else the attach/detach controller waits 6 minutes |
//! | 5. delete the VolumeAttachments | the attacher must not publish the volumes to the node again |
//!
//! The attach/detach controller then completes its detach and updates `status.volumesAttached`.
//!
//! Invariants:
//! - No pod is deleted before all volumes of the plan are fenced.
//! - Every step is idempotent, and applies only to objects whose UID is in the plan.
//! - On a node that is Ready again, pods are deleted gracefully and the status is left to kubelet.

use ashlar_proto::ids::VolumeId;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use serde_json::json;
use tonic::Code;

use super::planner::Plan;
use super::survey::Survey;
use super::{Failover, concurrently};
use crate::error::{Error, Result};
use crate::kubernetes::When as _;
use crate::kubernetes::objects::{has_ended, is_deleting, name_of, node_is_ready, uid_of};
use crate::kubernetes::{ApiError, Tenure, delete_uid};
use crate::metrics::POD_FAILOVER_STEPS;

/// The annotation of a VolumeAttachment that holds a plan in progress.
pub const PLAN_ANNOTATION: &str = "csi.ashlar.io/pod-failover";
/// Attempts to update a node's status, which the attach/detach controller updates concurrently.
const STATUS_ATTEMPTS_MAX: usize = 10;

/// The plan in progress that an attachment holds. Its deletion is the plan's last step.
pub fn stored_plan(attachment: &VolumeAttachment) -> Option<Plan> {
    let text = attachment.annotations().get(PLAN_ANNOTATION)?;
    serde_json::from_str(text)
        .ok()
        .filter(|_| !is_deleting(attachment))
}

impl Failover {
    /// Stores a plan on one of its attachments, unless that has changed since the survey.
    pub(super) async fn store(
        &self,
        tenure: &Tenure,
        on: &VolumeAttachment,
        plan: &Plan,
    ) -> Result<()> {
        let annotations = json!({ PLAN_ANNOTATION: json!(plan).to_string() });
        let change = json!({ "metadata": { "annotations": annotations } });
        tenure.check()?;
        let stored = self.api.all().patch(on, change).await;
        stored.map_err(|e| e.when(format!("annotate VolumeAttachment {}", name_of(on))))?;
        Ok(())
    }

    /// Runs steps 2 to 5 of the plan that is stored on `record`.
    pub(super) async fn execute(
        &self,
        tenure: &Tenure,
        survey: &Survey,
        record: &VolumeAttachment,
        plan: &Plan,
    ) -> Result<()> {
        let node = survey.node.as_str();
        let attachments = survey.attachments.iter();
        let (attachments, volumes): (Vec<&VolumeAttachment>, Vec<VolumeId>) = attachments
            .filter(|(attachment, _)| plan.attachments.contains(uid_of(attachment)))
            .map(|(attachment, volume)| (attachment, *volume))
            .unzip();
        concurrently(volumes.iter().map(|v| self.fence(tenure, *v, node))).await?;

        let by_force = !self.is_ready(node).await?;
        let pods = survey
            .pods
            .iter()
            .filter(|p| plan.pods.contains(uid_of(*p)));
        let deleted = concurrently(pods.map(|p| self.delete_pod(tenure, p, by_force))).await;
        // A pod that cannot be deleted must not hold up the volumes of the others.
        self.report_unused(tenure, node, &volumes).await?;
        deleted?;

        let others = attachments
            .into_iter()
            .filter(|a| uid_of(*a) != uid_of(record));
        concurrently(others.map(|a| self.delete_attachment(tenure, a))).await?;
        self.delete_attachment(tenure, record).await
    }

    /// Whether a node exists and is Ready.
    pub(super) async fn is_ready(&self, node: &str) -> Result<bool> {
        Ok(self.node(node).await?.is_some_and(|n| node_is_ready(&n)))
    }

    async fn node(&self, name: &str) -> Result<Option<Node>> {
        let found = self.api.all().get(name).await;
        found.map_err(|e| e.when(format!("read node {name}")))
    }

    async fn fence(&self, tenure: &Tenure, volume: VolumeId, node: &str) -> Result<()> {
        tenure.check()?;
        match self.metadata.unpublish(volume, node).await {
            Err(error) if error.code() != Code::NotFound => return Err(error),
            _ => {}
        }
        tracing::info!(%volume, node, "volume fenced");
        POD_FAILOVER_STEPS
            .counter_of(&["fence_volume"])
            .increment(1);
        Ok(())
    }

    async fn delete_pod(&self, tenure: &Tenure, pod: &Pod, by_force: bool) -> Result<()> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let (pods, name) = (self.api.within::<Pod>(namespace), name_of(pod));
        if by_force && !has_ended(pod) {
            // As Kubernetes' pod garbage collector does. A pod with a finalizer, such as a Job's,
            // outlives its deletion and keeps its volumes attached until its phase is terminal.
            let condition = json!({
                "type": "DisruptionTarget",
                "status": "True",
                "reason": "DeletionByAshlarPodFailover",
                "message": "The node is lost, and the pod's volumes are fenced",
                "lastTransitionTime": Time(Timestamp::now()),
            });
            let status = json!({ "phase": "Failed", "conditions": [condition] });
            tenure.check()?;
            match pods.patch_status(pod, status).await {
                Ok(_) | Err(ApiError::Missing) => {}
                Err(error) => return Err(error.when(format!("mark pod {namespace}/{name} Failed"))),
            }
        }
        let mut options = delete_uid(pod);
        options.grace_period_seconds = by_force.then_some(0);
        tenure.check()?;
        match pods.delete(name, &options).await {
            // A conflict means that the name already belongs to the replacement.
            Ok(()) | Err(ApiError::Conflict) => {}
            Err(error) => return Err(error.when(format!("delete pod {namespace}/{name}"))),
        }
        tracing::info!(
            namespace,
            pod = name,
            by_force,
            "pod of a lost node deleted"
        );
        POD_FAILOVER_STEPS.counter_of(&["delete_pod"]).increment(1);
        self.events.pod_deleted(pod);
        Ok(())
    }

    /// Reports fenced volumes as unmounted, in place of the node's kubelet.
    async fn report_unused(&self, tenure: &Tenure, node: &str, volumes: &[VolumeId]) -> Result<()> {
        let unique_name = |volume| format!("kubernetes.io/csi/{}^{volume}", self.driver_name);
        let fenced: Vec<String> = volumes.iter().map(unique_name).collect();
        for _ in 0..STATUS_ATTEMPTS_MAX {
            let Some(read) = self.node(node).await?.filter(|n| !node_is_ready(n)) else {
                return Ok(());
            };
            let in_use = read.status.iter().flat_map(|s| &s.volumes_in_use).flatten();
            let (removed, kept): (Vec<&String>, Vec<&String>) =
                in_use.partition(|name| fenced.contains(name));
            if removed.is_empty() {
                return Ok(());
            }
            let status = json!({ "volumesInUse": kept });
            tenure.check()?;
            match self.api.all().patch_status(&read, status).await {
                Ok(_) | Err(ApiError::Missing) => return Ok(()),
                Err(ApiError::Conflict) => {}
                Err(error) => return Err(error.when(format!("update the status of node {node}"))),
            }
        }
        Err(Error::Busy(format!("the status of node {node}")))
    }

    async fn delete_attachment(
        &self,
        tenure: &Tenure,
        attachment: &VolumeAttachment,
    ) -> Result<()> {
        let (name, options) = (name_of(attachment), delete_uid(attachment));
        tenure.check()?;
        match self
            .api
            .all::<VolumeAttachment>()
            .delete(name, &options)
            .await
        {
            Ok(()) | Err(ApiError::Conflict) => {}
            Err(error) => return Err(error.when(format!("delete VolumeAttachment {name}"))),
        }
        POD_FAILOVER_STEPS
            .counter_of(&["delete_attachment"])
            .increment(1);
        Ok(())
    }
}

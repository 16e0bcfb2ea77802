//! The conditions of a StorageNode: why it cannot serve, attach or be drained.

use ashlar_kube::objects::{phase, pod_is_ready};
use ashlar_kube::unstable::{KernelCheck, init_report};
use ashlar_proto::rpc::metadata::Departure;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use super::Sighting;
use super::guard::GUARD;
use crate::scheduling::is_cordoned;
use crate::status::Condition;

/// Characters of a container's last words that are shown.
const MESSAGE_CHARS_MAX: usize = 600;

/// Whether a storage node serves its disks.
pub fn serving(seen: &Sighting<'_>) -> Option<Condition> {
    if seen.storage.is_none() && seen.disks.is_empty() && seen.is_known {
        return None;
    }
    let not = |reason, message: String| Some(Condition::new("Serving", false, reason, message));
    if let Some(problem) = seen.storage.and_then(problem) {
        return not("DaemonFailing", problem);
    }
    if !seen.is_known {
        let unknown = not(
            "MetadataUnavailable",
            "the metadata cluster is unavailable".into(),
        );
        return unknown.map(|condition| Condition {
            holds: None,
            ..condition
        });
    }
    if seen.node.is_none() && seen.is_in_kubernetes() {
        return not(
            "NodeDeleted",
            "its replicas are rebuilt elsewhere, if another node can take them".into(),
        );
    }
    if !seen
        .registered
        .is_some_and(|node| node.alive && !node.admin_address.is_empty())
    {
        return not(
            "DaemonOffline",
            "its storage daemon sends no heartbeats".into(),
        );
    }
    if let Some(problem) = seen.file_problem {
        return not("NoDisk", problem.to_owned());
    }
    if seen.disks.is_empty() {
        let skipped = seen.storage.and_then(|pod| init_report(pod, "disks"));
        let none =
            || "no device matches storage.disks; extend it, or list one in spec.disks".to_owned();
        return not("NoDisk", skipped.map_or_else(none, shortened));
    }
    let down = seen
        .disks
        .iter()
        .filter(|disk| !disk.alive)
        .map(|disk| disk.path.as_str());
    match down.collect::<Vec<_>>().join(", ") {
        down if down.is_empty() => Some(Condition::new("Serving", true, "Serving", "")),
        down => not(
            "DiskDown",
            format!("these disks are offline, failed or unreachable: {down}"),
        ),
    }
}

/// Whether pods on the node can use volumes.
pub fn attachable(seen: &Sighting<'_>) -> Option<Condition> {
    let pod = seen.client?;
    let (holds, reason, message) = match (KernelCheck::of(pod), problem(pod)) {
        (KernelCheck::Unsupported(why), _) => (
            false,
            "KernelUnsupported",
            format!("{}. Then delete the nbd-client pod", shortened(why)),
        ),
        (_, Some(problem)) => (false, "ClientFailing", problem),
        (KernelCheck::LoopDevices(why), _) if pod_is_ready(pod) => {
            (true, "LoopDevices", shortened(why))
        }
        _ if pod_is_ready(pod) => (true, "Attachable", String::new()),
        _ => (
            false,
            "ClientNotReady",
            "its nbd-client pod is not ready".to_owned(),
        ),
    };
    Some(Condition::new("Attachable", holds, reason, message))
}

/// Only while a drain waits or is approved.
pub fn drain(seen: &Sighting<'_>) -> Option<Condition> {
    match (&seen.waits_for, seen.departure) {
        (Some(why), _) => Some(Condition::new("DrainApproved", false, "Waiting", why)),
        (None, Departure::Approved) => Some(Condition::new("DrainApproved", true, "Approved", "")),
        _ => None,
    }
}

/// Whether a drain would have to wait. Absent if the node needs no guard, or its drain is approved.
pub fn guarded(seen: &Sighting<'_>) -> Option<Condition> {
    if seen.guard.holds() {
        return Some(Condition::new("Guarded", true, "Guarded", ""));
    }
    let pod = seen.guard.pod(GUARD);
    let Some(cause) = seen.guard_problem.clone().or_else(|| pod.and_then(problem)) else {
        return pod.map(|_| Condition::new("Guarded", false, "Starting", ""));
    };
    let risk = match seen.node.is_some_and(is_cordoned) {
        true => "The node is cordoned, and its drain does not wait for the volumes",
        false => "A drain would not wait for the volumes",
    };
    Some(Condition::new(
        "Guarded",
        false,
        "GuardFailing",
        format!("{risk}: {cause}"),
    ))
}

/// Only on a node with metadata members.
pub fn members(seen: &Sighting<'_>) -> Option<Condition> {
    let states = seen.members.iter().map(|member| {
        let state = match (member.is_ready, member.is_scheduled) {
            (true, _) => "ready",
            (false, true) => "not ready",
            (false, false) => "not scheduled",
        };
        format!("member {} is {state}", member.ordinal)
    });
    let message = states.collect::<Vec<_>>().join(", ");
    let holds = seen.members.iter().all(|member| member.is_ready);
    let reason = if holds { "Ready" } else { "NotReady" };
    (!message.is_empty()).then(|| Condition::new("MembersReady", holds, reason, message))
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let lists = pod
        .status
        .iter()
        .flat_map(|s| [&s.init_container_statuses, &s.container_statuses]);
    lists.flatten().flatten()
}

fn shortened(message: &str) -> String {
    message.chars().take(MESSAGE_CHARS_MAX).collect()
}

/// Why a pod does not run, if Kubernetes knows.
fn problem(pod: &Pod) -> Option<String> {
    let of_container = |status: &ContainerStatus| {
        let (name, state) = (&status.name, status.state.as_ref()?);
        if name == "first-certificate" && state.running.is_some() {
            return Some(
                "it waits for its certificate; see the log of its container first-certificate"
                    .to_owned(),
            );
        }
        let last = status
            .last_state
            .as_ref()
            .and_then(|state| state.terminated.as_ref());
        let crash = state
            .terminated
            .as_ref()
            .or(last.filter(|_| state.waiting.is_some()));
        if let Some(crash) = crash.filter(|crash| crash.exit_code != 0) {
            let words = crash
                .message
                .as_deref()
                .and_then(|log| log.trim().lines().last());
            let words = words.or(crash.reason.as_deref()).unwrap_or_default();
            let words: String = words.chars().take(MESSAGE_CHARS_MAX).collect();
            return Some(format!(
                "container {name} exited with {}: {words}",
                crash.exit_code
            ));
        }
        let waiting = state.waiting.as_ref()?;
        Some(format!(
            "container {name} cannot start: {}",
            waiting.message.as_ref()?
        ))
    };
    let failure = || {
        pod.status
            .as_ref()?
            .message
            .clone()
            .filter(|_| phase(pod) == "Failed")
    };
    containers(pod).find_map(of_container).or_else(failure)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn a_crash_is_explained_by_its_last_line_until_the_container_runs_again() {
        let problem_in = |state: Value| {
            let crash = json!({ "exitCode": 1, "message": "starting\nio_uring is disabled\n" });
            let status =
                json!({ "name": "daemon", "state": state, "lastState": { "terminated": crash } });
            problem(&from_value(json!({ "status": { "containerStatuses": [status] } })).unwrap())
        };
        let waiting = problem_in(json!({ "waiting": { "message": "back-off 10s" } }));
        assert_eq!(
            waiting.unwrap(),
            "container daemon exited with 1: io_uring is disabled"
        );
        assert_eq!(problem_in(json!({ "running": {} })), None);
    }
}

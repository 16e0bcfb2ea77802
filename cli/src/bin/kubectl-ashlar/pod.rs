//! The pod that runs the CLI.
//!
//! Invariant: unless all pods of a component are ready, one must respond before it is chosen. A pod
//! on a dead node stays `Running`, and without a quorum the surviving member is not ready either.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::Duration;

use ashlar_platform::grpc::AuditUser;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde_json::Value;

use crate::{Arguments, Failure, block_on, cannot_run};

/// Time for any pod to respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// The head start of ready pods.
const READY_LEAD: Duration = Duration::from_secs(2);

/// A container of the chart.
#[derive(Clone, Copy)]
pub struct Target {
    pub component: &'static str,
    container: &'static str,
    /// The next step if no pod has it.
    hint: &'static str,
}

pub const MEMBER: Target = Target {
    component: "metadata",
    container: "metadata-raft",
    hint: "check the kubectl context",
};
pub const TOOLBOX: Target = Target {
    component: "backup",
    container: "toolbox",
    hint: "set the chart values backups.enabled and backups.toolbox.enabled",
};
pub const NODE_PLUGIN: Target = Target {
    component: "csi-node",
    container: "csi-driver",
    hint: "pass --image",
};

/// The image of a container of the chart.
pub fn image(arguments: &Arguments, target: Target) -> Result<String, Failure> {
    let running = running(&list(arguments, target)?, target)?;
    let image = |pod| Some(container(pod, target)?["image"].as_str()?.to_owned());
    let Target {
        component, hint, ..
    } = target;
    let none = format!("no Ashlar {component} pod is running; {hint}");
    running.iter().find_map(image).ok_or((1, none))
}

pub struct Pod<'a> {
    arguments: &'a Arguments,
    target: Target,
    object: Value,
    /// The caller's name in Kubernetes; empty if the API server does not report it.
    user: String,
}

impl<'a> Pod<'a> {
    pub fn find(arguments: &'a Arguments, target: Target) -> Result<Self, Failure> {
        let running = running(&list(arguments, target)?, target)?;
        let (are_ready, user) = (running.iter().all(is_ready), user(arguments));
        let mut pods = running.into_iter().map(|object| Self {
            arguments,
            target,
            object,
            user: user.clone(),
        });
        let component = target.component;
        if are_ready {
            let none = format!("no Ashlar {component} pod is running; {}", target.hint);
            return pods.next().ok_or((1, none));
        }
        block_on(async {
            let mut probes: FuturesUnordered<_> = pods.map(Self::probe).collect();
            let mut errors = String::new();
            while let Some(result) = probes.next().await {
                match result {
                    Ok(pod) => return Ok(pod),
                    Err(why) => errors = format!("{errors}\n  {why}"),
                }
            }
            Err((1, format!("no Ashlar {component} pod responds:{errors}")))
        })
    }

    async fn probe(self) -> Result<Self, String> {
        if !is_ready(&self.object) {
            tokio::time::sleep(READY_LEAD).await;
        }
        let mut command = tokio::process::Command::from(self.ashlar(&[], &[]));
        let output = command
            .arg("--version")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let why = match tokio::time::timeout(PROBE_TIMEOUT, output).await {
            Ok(Ok(output)) if output.status.success() => return Ok(self),
            Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        Err(format!("{}: {why}", field(&self.object, "name")))
    }

    /// `kubectl VERB POD`.
    pub fn kubectl(&self, verb: &str) -> Command {
        let mut command = self.arguments.unscoped_kubectl();
        command.args([
            verb,
            "--namespace",
            field(&self.object, "namespace"),
            field(&self.object, "name"),
        ]);
        command
    }

    /// `ashlar` without arguments, given the options of `kubectl exec` and `NAME=VALUE` variables.
    pub fn ashlar(&self, options: &[&str], environment: &[String]) -> Command {
        let mut command = self.kubectl("exec");
        command
            .args(["--container", self.target.container])
            .args(options);
        // Unlike an option, a variable does no harm to the CLI of an older release.
        command.args([
            "--",
            "env",
            &format!("{}={}", AuditUser::VARIABLE, self.user),
        ]);
        command.args(environment).arg("ashlar");
        command
    }

    /// The rest of the container's argument that starts with `prefix`.
    pub fn argument(&self, prefix: &str) -> Option<&str> {
        let arguments = container(&self.object, self.target)?["args"].as_array()?;
        arguments
            .iter()
            .find_map(|argument| argument.as_str()?.strip_prefix(prefix))
    }
}

fn list(arguments: &Arguments, target: Target) -> Result<Value, Failure> {
    let selector = format!(
        "app.kubernetes.io/name=ashlar,app.kubernetes.io/component={}",
        target.component
    );
    let mut command = arguments.kubectl();
    command.args(["get", "pods", "--output=json", "--selector", &selector]);
    command.args((!arguments.has_namespace).then_some("--all-namespaces"));
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .map_err(cannot_run)?;
    if !output.status.success() {
        let message = "cannot list Ashlar's pods; if access is limited, add -n NAMESPACE";
        return Err((1, message.to_owned()));
    }
    serde_json::from_slice(&output.stdout)
        .map_err(|e| (1, format!("cannot read the pod list: {e}")))
}

fn user(arguments: &Arguments) -> String {
    let whoami = [
        "auth",
        "whoami",
        "--output=jsonpath={.status.userInfo.username}",
    ];
    let output = arguments.kubectl().args(whoami).output().ok();
    let output = output.filter(|output| output.status.success());
    output.map_or_else(String::new, |output| {
        String::from_utf8_lossy(&output.stdout).into_owned()
    })
}

/// The running pods with the container, if all pods are of one installation.
fn running(pods: &Value, target: Target) -> Result<Vec<Value>, Failure> {
    let pods = pods["items"].as_array().map_or(&[][..], Vec::as_slice);
    let namespaces: BTreeSet<_> = pods.iter().map(|pod| field(pod, "namespace")).collect();
    if namespaces.len() > 1 {
        let namespaces = Vec::from_iter(namespaces).join(", ");
        let message =
            format!("Ashlar is installed in several namespaces ({namespaces}); select one with -n");
        return Err((1, message));
    }
    let is_usable =
        |pod: &&Value| pod["status"]["phase"] == "Running" && container(pod, target).is_some();
    Ok(pods.iter().filter(is_usable).cloned().collect())
}

fn field<'a>(pod: &'a Value, name: &str) -> &'a str {
    pod["metadata"][name].as_str().unwrap_or_default()
}

fn container(pod: &Value, target: Target) -> Option<&Value> {
    let containers = pod["spec"]["containers"].as_array()?;
    containers.iter().find(|c| c["name"] == target.container)
}

fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    pod["metadata"]["deletionTimestamp"].is_null()
        && conditions.any(|c| c["type"] == "Ready" && c["status"] == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_running_pods_of_the_only_installation_qualify() {
        let pod = |namespace: &str, phase: &str| {
            let spec = json!({ "containers": [{ "name": "metadata-raft" }] });
            json!({ "metadata": { "namespace": namespace }, "spec": spec, "status": { "phase": phase } })
        };
        let pods = json!({ "items": [pod("a", "Pending"), pod("a", "Running")] });
        assert_eq!(running(&pods, MEMBER), Ok(vec![pod("a", "Running")]));
        assert_eq!(running(&pods, TOOLBOX), Ok(Vec::new()));
        let pods = json!({ "items": [pod("a", "Running"), pod("b", "Running")] });
        assert!(running(&pods, MEMBER).is_err_and(|(_, why)| why.contains("(a, b)")));
    }
}

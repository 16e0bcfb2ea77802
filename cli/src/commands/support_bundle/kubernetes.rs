//! Kubernetes objects, pod logs and metrics, collected through kubectl.

use std::process::Command;

use serde_json::Value;

/// Lines of each pod's log.
const LOG_LINES: &str = "--tail=5000";
const PODS_AT_ONCE: usize = 8;
const TIMEOUT: &str = "--request-timeout=15s";

/// A pod, and where it may serve metrics.
struct Pod {
    name: String,
    /// Init containers included, each with whether it has restarted.
    containers: Vec<(String, bool)>,
    metrics_ports: Vec<String>,
}

/// What a command printed, and how it ended.
pub struct Answer {
    /// Its errors are included: what is missing says why.
    pub text: String,
    pub exit_code: Option<i32>,
}

impl Answer {
    pub fn of(command: &mut Command) -> Self {
        let (text, exit_code) = match command.output() {
            Ok(output) => {
                let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
                if !output.status.success() || text.is_empty() {
                    text.push_str(&String::from_utf8_lossy(&output.stderr));
                }
                (text, output.status.code())
            }
            Err(error) => (
                format!("cannot run {:?}: {error}\n", command.get_program()),
                None,
            ),
        };
        Self { text, exit_code }
    }
}

/// The text of a command's [`Answer`].
pub fn output(command: &mut Command) -> String {
    Answer::of(command).text
}

fn kubectl_command(namespace: &str) -> Command {
    let mut command = Command::new("kubectl");
    command.args(["--namespace", namespace, TIMEOUT]);
    command
}

fn kubectl(namespace: &str, arguments: &[&str]) -> String {
    output(kubectl_command(namespace).args(arguments))
}

/// A metadata pod, in which `ashlar` finds the cluster.
pub struct Member {
    namespace: String,
    pod: String,
}

impl Member {
    /// One from which the cluster answers; else one whose answers say what is the matter.
    pub fn find(namespace: &str) -> Self {
        let selector = "app.kubernetes.io/name=ashlar,app.kubernetes.io/component=metadata";
        let pods = kubectl(namespace, &["get", "pods", "-l", selector, "-o", "name"]);
        let member = |pod: &str| Self {
            namespace: namespace.to_owned(),
            pod: pod.to_owned(),
        };
        let pods = pods.lines().filter(|line| line.starts_with("pod/"));
        let answers = |m: &Self| m.ask(&["cluster", "status"]).text.starts_with('{');
        let found = in_parallel(&Vec::from_iter(pods), |pod| {
            Some(member(pod)).filter(answers)
        });
        let found = found.into_iter().flatten().next();
        found.unwrap_or_else(|| member("statefulset/ashlar-metadata"))
    }

    /// What a command of `ashlar` says there, in JSON. kubectl passes its exit code on.
    pub fn ask(&self, words: &[&str]) -> Answer {
        let exec = ["exec", &self.pod, "-c", "metadata-raft", "--", "ashlar"];
        let json = ["--output", "json"];
        Answer::of(
            kubectl_command(&self.namespace)
                .args(exec)
                .args(json)
                .args(words),
        )
    }
}

/// Files with what kubectl tells of a namespace; `add` gets a name and a text.
pub fn collect<E>(
    namespace: &str,
    mut add: impl FnMut(&str, &str) -> Result<(), E>,
) -> Result<(), E> {
    let objects = "pods,persistentvolumeclaims,services,jobs";
    let workloads = "statefulsets,daemonsets,deployments";
    let questions: [(&str, &[&str]); 7] = [
        ("objects.txt", &["get", objects, "-o", "wide"]),
        ("workloads.yaml", &["get", workloads, "-o", "yaml"]),
        ("events.txt", &["get", "events", "--sort-by=.lastTimestamp"]),
        (
            "classes.yaml",
            &["get", "storageclasses,csidrivers", "-o", "yaml"],
        ),
        ("nodes.txt", &["get", "nodes", "-o", "wide"]),
        ("attachments.txt", &["get", "volumeattachments"]),
        ("storage-nodes.yaml", &["get", "storagenodes", "-o", "yaml"]),
    ];
    for (name, arguments) in questions {
        add(
            &format!("kubernetes/{name}"),
            &kubectl(namespace, arguments),
        )?;
    }
    add("kubernetes/stuck-pods.txt", &stuck_pods(namespace))?;
    let pods = kubectl(
        namespace,
        &[
            "get",
            "pods",
            "-l",
            "app.kubernetes.io/name=ashlar",
            "-o",
            "json",
        ],
    );
    for batch in pods_of(&pods).chunks(PODS_AT_ONCE) {
        for (name, text) in in_parallel(batch, |pod| pod.files(namespace)).concat() {
            add(&name, &text)?;
        }
    }
    Ok(())
}

/// The pods of all namespaces that have a claim and are pending or being deleted, with the warnings
/// about them and their claims.
fn stuck_pods(namespace: &str) -> String {
    let list = |words: &[&str]| {
        let words = [&["get", "--all-namespaces", "--output=json"], words].concat();
        let text = kubectl(namespace, &words);
        serde_json::from_str::<Value>(&text).map_err(|_| text)
    };
    match (
        list(&["pods"]),
        list(&["events", "--field-selector=type=Warning"]),
    ) {
        (Ok(pods), Ok(events)) => describe_stuck(&pods, &events),
        (Err(error), _) | (_, Err(error)) => error,
    }
}

fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

fn describe_stuck(pods: &Value, events: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut lines = Vec::new();
    for pod in items(&pods["items"]) {
        let (metadata, volumes) = (&pod["metadata"], items(&pod["spec"]["volumes"]));
        let name = text(&metadata["name"]);
        let claim = |volume: &Value| match &volume["ephemeral"] {
            Value::Null => volume["persistentVolumeClaim"]["claimName"]
                .as_str()
                .map(str::to_owned),
            _ => Some(format!("{name}-{}", text(&volume["name"]))),
        };
        let claims = Vec::from_iter(volumes.iter().filter_map(claim));
        let state = match pod["status"]["phase"] == "Pending" {
            _ if claims.is_empty() => continue,
            _ if !metadata["deletionTimestamp"].is_null() => "Terminating",
            true => "Pending",
            false => continue,
        };
        let (namespace, node) = (text(&metadata["namespace"]), text(&pod["spec"]["nodeName"]));
        lines.push(format!(
            "{namespace}/{name}: {state}, node {node:?}, claims {claims:?}\n"
        ));
        for event in items(&events["items"]) {
            let object = &event["involvedObject"];
            let is_own = match object["kind"].as_str() {
                Some("Pod") => object["name"] == name,
                Some("PersistentVolumeClaim") => claims.contains(&text(&object["name"])),
                _ => false,
            };
            if is_own && object["namespace"] == namespace {
                let [time, reason, message] =
                    ["lastTimestamp", "reason", "message"].map(|field| text(&event[field]));
                lines.push(format!("  {time} {reason}: {message}\n"));
            }
        }
    }
    lines.concat()
}

impl Pod {
    /// The names and contents of its log and its metrics.
    fn files(&self, namespace: &str) -> Vec<(String, String)> {
        let name = &self.name;
        // With --all-containers, one that has not started would hide the logs of the others.
        let mut runs = Vec::new();
        for (container, has_restarted) in &self.containers {
            runs.extend(has_restarted.then_some((container, "--previous=true")));
            runs.push((container, "--previous=false"));
        }
        let logs = in_parallel(&runs, |&(container, run)| {
            let words = [
                "logs",
                name,
                "--container",
                container,
                run,
                "--prefix",
                LOG_LINES,
            ];
            format!("--- {container} {run}\n{}", kubectl(namespace, &words))
        });
        let log = logs.concat();
        let answers = in_parallel(&self.metrics_ports, |port| {
            let path = format!("/api/v1/namespaces/{namespace}/pods/{name}:{port}/proxy/metrics");
            kubectl(namespace, &["get", "--raw", &path])
        });
        let metrics = answers
            .iter()
            .find(|a| a.starts_with("# "))
            .or(answers.last());
        let mut files = vec![(format!("logs/{name}.log"), log)];
        files.extend(metrics.map(|text| (format!("metrics/{name}.txt"), text.clone())));
        files
    }
}

/// Every request to a dead node takes a whole timeout, so they must overlap.
fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items
            .iter()
            .map(|item| scope.spawn(|| work(item)))
            .collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

fn pods_of(json: &str) -> Vec<Pod> {
    let list: Value = serde_json::from_str(json).unwrap_or_default();
    let pod = |pod: &Value| {
        let mut listens = Vec::new();
        for container in items(&pod["spec"]["containers"]) {
            // An nbd-client that took over from another listens on the fallback.
            let addresses = items(&container["args"]).iter().filter_map(|argument| {
                let (option, address) = argument.as_str()?.split_once('=')?;
                matches!(option, "--metrics" | "--metrics-fallback").then_some(address)
            });
            listens.extend(addresses.map(str::to_owned));
            // Likewise, in the charts of earlier releases.
            let variables = items(&container["env"]);
            let addresses = variables.iter().find(|v| v["name"] == "METRICS");
            let addresses = addresses
                .and_then(|v| v["value"].as_str())
                .unwrap_or_default();
            listens.extend(addresses.split_whitespace().map(str::to_owned));
        }
        let ports = listens.iter().filter_map(|l| Some(l.rsplit_once(':')?.1));
        // One that is a variable cannot be asked for.
        let ports = ports.filter(|p| p.bytes().all(|b| b.is_ascii_digit()));
        let containers = ["initContainer", "container"].into_iter().flat_map(|kind| {
            let statuses = items(&pod["status"][format!("{kind}Statuses")]);
            items(&pod["spec"][format!("{kind}s")])
                .iter()
                .filter_map(move |container| {
                    let name = &container["name"];
                    let has_restarted = |s: &Value| s["name"] == *name && s["restartCount"] != 0;
                    Some((
                        name.as_str()?.to_owned(),
                        statuses.iter().any(has_restarted),
                    ))
                })
        });
        Some(Pod {
            containers: containers.collect(),
            name: pod["metadata"]["name"].as_str()?.to_owned(),
            metrics_ports: ports.map(str::to_owned).collect(),
        })
    };
    items(&list["items"]).iter().filter_map(pod).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_stuck_pods_with_claims_are_described_with_their_warnings() {
        let pod = |name: &str, phase: &str, volume: Value| {
            let metadata = json!({ "namespace": "shop", "name": name });
            json!({ "metadata": metadata, "spec": { "volumes": [volume] }, "status": { "phase": phase } })
        };
        let claim = || json!({ "persistentVolumeClaim": { "claimName": "data" } });
        let pods = [
            pod("stuck", "Pending", claim()),
            pod("fine", "Running", claim()),
            pod("other", "Pending", json!({})),
        ];
        let event = |kind: &str, namespace: &str, name: &str| json!({ "involvedObject": { "kind": kind, "namespace": namespace, "name": name }, "reason": namespace, "message": name });
        let events = [
            event("Pod", "shop", "stuck"),
            event("Pod", "blog", "stuck"),
            event("PersistentVolumeClaim", "shop", "data"),
        ];
        assert_eq!(
            describe_stuck(&json!({ "items": pods }), &json!({ "items": events })),
            "shop/stuck: Pending, node \"\", claims [\"data\"]\n   shop: stuck\n   shop: data\n"
        );
    }

    #[test]
    fn pods_tell_where_their_metrics_are() {
        let json = r#"{"items": [
            {"metadata": {"name": "a"}, "spec": {"containers": [{"args": ["run", "--metrics=[::]:9201", "--metrics-fallback=[::]:9202"]}]}},
            {"metadata": {"name": "b"}, "spec": {"containers": [{"args": ["--metrics=0.0.0.0:$(PORT)"]}, {}]}},
            {"metadata": {"name": "c"}, "spec": {"containers": [{"env": [{"name": "METRICS", "value": "$(IP):9502 $(IP):9504"}]}]}}
        ]}"#;
        let pods = pods_of(json);
        let ports: Vec<_> = pods
            .iter()
            .map(|p| (p.name.as_str(), p.metrics_ports.join(" ")))
            .collect();
        let expected = [("a", "9201 9202"), ("b", ""), ("c", "9502 9504")];
        assert_eq!(
            ports,
            expected.map(|(name, ports)| (name, ports.to_owned()))
        );
        assert!(pods_of("error: no such namespace").is_empty());
    }
}

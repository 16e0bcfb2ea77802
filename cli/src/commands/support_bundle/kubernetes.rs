//! Kubernetes objects, pod logs and metrics, collected through kubectl.

use std::process::Command;

/// Lines of each pod's log.
const LOG_LINES: &str = "--tail=5000";
const PODS_AT_ONCE: usize = 16;
const TIMEOUT: &str = "--request-timeout=15s";

/// A pod, and where it may serve metrics.
struct Pod {
    name: String,
    metrics_ports: Vec<String>,
}

/// Output of a command, its errors included: what is missing says why.
pub fn output(command: &mut Command) -> String {
    match command.output() {
        Ok(output) => {
            let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
            if !output.status.success() || text.is_empty() {
                text.push_str(&String::from_utf8_lossy(&output.stderr));
            }
            text
        }
        Err(error) => format!("cannot run {:?}: {error}\n", command.get_program()),
    }
}

fn kubectl(namespace: &str, arguments: &[&str]) -> String {
    let mut command = Command::new("kubectl");
    output(
        command
            .args(["--namespace", namespace, TIMEOUT])
            .args(arguments),
    )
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
        let answers = |m: &Self| m.ask(&["cluster", "status"]).starts_with('{');
        let found = in_parallel(&Vec::from_iter(pods), |pod| {
            Some(member(pod)).filter(answers)
        });
        let found = found.into_iter().flatten().next();
        found.unwrap_or_else(|| member("statefulset/ashlar-metadata"))
    }

    /// What a command of `ashlar` says there, in JSON.
    pub fn ask(&self, words: &[&str]) -> String {
        let exec = ["exec", &self.pod, "-c", "metadata-raft", "--", "ashlar"];
        let json = ["--output", "json"];
        kubectl(&self.namespace, &[&exec[..], &json, words].concat())
    }
}

/// Files with what kubectl tells of a namespace; `add` gets a name and a text.
pub fn collect<E>(
    namespace: &str,
    mut add: impl FnMut(&str, &str) -> Result<(), E>,
) -> Result<(), E> {
    let objects = "pods,persistentvolumeclaims,services,jobs";
    let workloads = "statefulsets,daemonsets,deployments";
    let questions: [(&str, &[&str]); 6] = [
        ("objects.txt", &["get", objects, "-o", "wide"]),
        ("workloads.yaml", &["get", workloads, "-o", "yaml"]),
        ("events.txt", &["get", "events", "--sort-by=.lastTimestamp"]),
        (
            "classes.yaml",
            &["get", "storageclasses,csidrivers", "-o", "yaml"],
        ),
        ("nodes.txt", &["get", "nodes", "-o", "wide"]),
        ("attachments.txt", &["get", "volumeattachments"]),
    ];
    for (name, arguments) in questions {
        add(
            &format!("kubernetes/{name}"),
            &kubectl(namespace, arguments),
        )?;
    }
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

impl Pod {
    /// The names and contents of its log and its metrics.
    fn files(&self, namespace: &str) -> Vec<(String, String)> {
        let name = &self.name;
        let log = kubectl(
            namespace,
            &["logs", name, "--all-containers", "--prefix", LOG_LINES],
        );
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
    let list: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
    let items = |of: &serde_json::Value| of.as_array().cloned().unwrap_or_default();
    let pod = |pod: serde_json::Value| {
        let mut listens = Vec::new();
        for container in items(&pod["spec"]["containers"]) {
            let arguments = items(&container["args"]);
            let argument = arguments
                .iter()
                .find_map(|a| a.as_str()?.strip_prefix("--metrics="));
            listens.extend(argument.map(str::to_owned));
            // Of an nbd-client: it listens on one of these.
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
        Some(Pod {
            name: pod["metadata"]["name"].as_str()?.to_owned(),
            metrics_ports: ports.map(str::to_owned).collect(),
        })
    };
    items(&list["items"]).into_iter().filter_map(pod).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_tell_where_their_metrics_are() {
        let json = r#"{"items": [
            {"metadata": {"name": "a"}, "spec": {"containers": [{"args": ["run", "--metrics=[::]:9201"]}]}},
            {"metadata": {"name": "b"}, "spec": {"containers": [{"args": ["--metrics=0.0.0.0:$(PORT)"]}, {}]}},
            {"metadata": {"name": "c"}, "spec": {"containers": [{"env": [{"name": "METRICS", "value": "$(IP):9502 $(IP):9504"}]}]}}
        ]}"#;
        let pods = pods_of(json);
        let ports: Vec<_> = pods
            .iter()
            .map(|p| (p.name.as_str(), p.metrics_ports.join(" ")))
            .collect();
        let expected = [("a", "9201"), ("b", ""), ("c", "9502 9504")];
        assert_eq!(
            ports,
            expected.map(|(name, ports)| (name, ports.to_owned()))
        );
        assert!(pods_of("error: no such namespace").is_empty());
    }
}

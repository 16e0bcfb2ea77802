//! The temporary claim, and the pod that copies to it.

use ashlar_platform::input::size;
use serde_json::{Value, json};

use super::json::{is_deleted, list, name, namespace, phase, text};

const SCRIPT: &str = include_str!("copy.sh");
const COMPONENT: &str = "app.kubernetes.io/component";
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// The command that starts the final pass.
pub const FINAL: [&str; 2] = ["touch", "/tmp/final"];
/// How the script refuses a volume with someone else's files.
pub const NOT_EMPTY: &str = "the new volume is not empty";

fn metadata(claim: &Value, name: &str) -> Value {
    let labels = json!({ MANAGED_BY: "kubectl-ashlar", COMPONENT: "mover" });
    json!({ "namespace": namespace(claim), "name": name, "labels": labels })
}

/// Whether a pod or a claim belongs to a move.
pub fn is_mover(object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    labels[MANAGED_BY] == "kubectl-ashlar" && labels[COMPONENT] == "mover"
}

pub fn claim(old: &Value, name: &str, class: &str, size_bytes: u64) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": metadata(old, name),
        "spec": {
            "storageClassName": class,
            "accessModes": old["spec"]["accessModes"],
            "resources": { "requests": { "storage": size::quantity(size_bytes) } },
        },
    })
}

pub fn pod(old: &Value, temporary: &str, image: &str) -> Value {
    let resources = json!({
        "requests": { "cpu": "10m", "memory": "32Mi" },
        "limits": { "cpu": "1", "memory": "1Gi" },
    });
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata(old, temporary),
        "spec": {
            "restartPolicy": "Never",
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 1,
            "securityContext": { "runAsUser": 0, "runAsGroup": 0 },
            "containers": [{
                "name": "copy",
                "image": image,
                "imagePullPolicy": "IfNotPresent",
                // Kubernetes expands $(NAME) in arguments, and turns $$ into $.
                "command": ["bash", "-c", SCRIPT.replace('$', "$$")],
                "readinessProbe": { "exec": { "command": ["test", "-e", "/tmp/ready"] }, "periodSeconds": 5, "timeoutSeconds": 60 },
                "terminationMessagePolicy": "FallbackToLogsOnError",
                "resources": resources,
                "volumeMounts": [
                    { "name": "old", "mountPath": "/old", "readOnly": true },
                    { "name": "new", "mountPath": "/new" },
                ],
            }],
            "volumes": [
                { "name": "old", "persistentVolumeClaim": { "claimName": name(old) } },
                { "name": "new", "persistentVolumeClaim": { "claimName": temporary } },
            ],
        },
    });
    // A service mesh's container would keep it running, and an autoscaler would end it.
    pod["metadata"]["annotations"] = json!({
        "sidecar.istio.io/inject": "false",
        "linkerd.io/inject": "disabled",
        "karpenter.sh/do-not-disrupt": "true",
    });
    pod
}

/// Puts a mover beside `user`, since most volumes can be mounted on one node only, or else on `node`.
pub fn place(pod: &mut Value, old: &Value, user: Option<&Value>, node: Option<&str>) {
    let (spec, user) = (&mut pod["spec"], &user.unwrap_or(&Value::Null)["spec"]);
    let node = user["nodeName"].as_str().or(node);
    // Like the workload, it is evicted from a dead node.
    let mut tolerations = list(&user["tolerations"]).to_vec();
    if node.is_some() || !old["spec"]["nodeAffinity"].is_null() {
        // That node may be cordoned, or reserved for the workload.
        tolerations.push(json!({ "operator": "Exists", "effect": "NoSchedule" }));
    }
    spec["tolerations"] = json!(tolerations);
    if let Some(node) = node {
        let node = json!({ "key": "metadata.name", "operator": "In", "values": [node] });
        spec["affinity"] = json!({ "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [{ "matchFields": [node] }] },
        }});
    }
    // With another level, the runtime would relabel the files under the workload.
    spec["securityContext"]["seLinuxOptions"] = user["securityContext"]["seLinuxOptions"].clone();
}

#[derive(PartialEq, Debug)]
pub enum State {
    /// With what Kubernetes says about it.
    Starting(String),
    FirstPass,
    /// The first pass is complete.
    Ready,
    /// The volumes are equal. With a sentence about the final pass.
    Equal(String),
    /// The copy cannot succeed, for this reason.
    Failed(String),
    /// It was evicted or killed, and another may succeed.
    Lost,
}

pub fn state(pod: &Value) -> State {
    let status = &pod["status"];
    let container = &status["containerStatuses"][0]["state"];
    let (end, conditions) = (&container["terminated"], list(&status["conditions"]));
    let message = text(&end["message"]).trim();
    match (phase(pod), end["exitCode"].as_u64()) {
        ("Succeeded", Some(0)) => {
            let mut counts = message.split(' ').map(|n| n.parse().unwrap_or_default());
            let mut next = || size::format(counts.next().unwrap_or_default());
            State::Equal(format!("the final pass copied {} of {}", next(), next()))
        }
        ("Failed", _) if end["reason"] == "OOMKilled" => {
            State::Failed("the mover ran out of memory".to_owned())
        }
        ("Failed", Some(1..=128)) => State::Failed(message.to_owned()),
        ("Succeeded" | "Failed", _) => State::Lost,
        // It may go on writing on a node that is cut off, so no other mover can use its volume.
        _ if is_deleted(pod) => {
            State::Failed("the mover was evicted; run the command again".to_owned())
        }
        ("Running", _) => {
            let is_ready = |c: &Value| c["type"] == "Ready" && c["status"] == "True";
            match conditions.iter().any(is_ready) {
                true => State::Ready,
                false => State::FirstPass,
            }
        }
        _ => {
            let unscheduled = conditions.iter().filter(|c| c["type"] == "PodScheduled");
            let mut messages = unscheduled.chain([&container["waiting"]]);
            let message = messages.find_map(|entry| entry["message"].as_str());
            State::Starting(message.unwrap_or_default().to_owned())
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs the script, and changes the old files between its passes in ways that rsync overlooks.
    #[test]
    fn the_copy_is_equal_even_after_changes_that_keep_sizes_and_times() {
        let test = r#"mkdir old new new/lost+found state; cd old
            echo first >mapped; echo same >linked; ln linked split; echo old >gone; head -c 4M /dev/urandom >table
            OLD=$PWD NEW=../new STATE=$PWD/../state RESULT=../result bash -c "$0" & mover=$!
            until test -e ../state/ready; do kill -0 $mover; sleep 0.05; done
            touch -r mapped ../time; echo later | dd of=mapped conv=notrunc status=none; touch -r ../time mapped
            cp -p split copy; mv copy split; rm gone
            dd if=/dev/urandom of=table bs=4k seek=100 count=10 conv=notrunc status=none
            touch ../state/final; wait $mover
            cd ..; diff -r old new; test $(stat -c %h new/split) = 1; cat result"#;
        let directory = tempfile::tempdir().unwrap();
        let mut shell = Command::new("bash");
        let output = shell
            .args(["-ec", test, SCRIPT])
            .current_dir(&directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let counts = String::from_utf8(output.stdout).unwrap();
        let copied: u64 = counts.split(' ').next().unwrap().parse().unwrap();
        assert!((40 << 10..50 << 10).contains(&copied), "{counts}");
    }

    #[test]
    fn a_mover_continues_its_own_copy_and_overwrites_no_other() {
        let test = r#"mkdir old new state; echo data >old/table
            export OLD=old NEW=new STATE=state RESULT=result
            HOSTNAME=ours bash -c "$0" & mover=$!
            until test -e state/ready; do kill -0 $mover; sleep 0.05; done
            kill $mover; wait $mover || true
            mv old/table old/later; touch state/final
            HOSTNAME=another bash -c "$0" && exit 1
            test -e new/table
            HOSTNAME=ours bash -c "$0"; diff -r old new"#;
        let directory = tempfile::tempdir().unwrap();
        let mut shell = Command::new("bash");
        shell.args(["-ec", test, SCRIPT]).current_dir(&directory);
        let output = shell.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(NOT_EMPTY));
    }
}

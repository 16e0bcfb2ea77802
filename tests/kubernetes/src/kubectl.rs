//! Access to the cluster's objects as its administrator.

use serde_json::Value;

use crate::cluster::Cluster;
use crate::process::{WAIT_MAX, run, run_with_input, wait_until};

/// A JSON string, or an empty one.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A JSON array, or an empty one.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The name of an object.
pub fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

/// Runs kubectl. Command lines are split at white space, and must succeed.
#[derive(Clone, Copy)]
pub struct Kubectl<'a> {
    pub cluster: &'a Cluster,
    pub namespace: &'static str,
}

impl Kubectl<'_> {
    pub fn command(self, line: &str) -> std::process::Command {
        let mut command = self.cluster.tool("kubectl");
        command.args(["--namespace", self.namespace]);
        command.args(line.split_whitespace());
        command
    }

    pub fn run(self, line: &str) -> String {
        run(&mut self.command(line))
    }

    /// Runs a command that waits: `wait`, `delete` or `rollout status`.
    pub fn finish(self, line: &str) {
        self.run(&format!("{line} --timeout={}s", WAIT_MAX.as_secs()));
    }

    /// An object, or `null` if it does not exist.
    pub fn get(self, object: &str) -> Value {
        let json = self.run(&format!("get {object} --ignore-not-found --output=json"));
        serde_json::from_str(&json).unwrap_or_default()
    }

    pub fn items(self, query: &str) -> Vec<Value> {
        list(&self.get(query)["items"]).to_vec()
    }

    /// Creates or updates objects, given in YAML or JSON.
    pub fn apply(self, objects: &(impl ToString + ?Sized)) {
        let mut command = self.cluster.tool("kubectl");
        command.args(["apply", "--server-side", "--filename=-"]);
        run_with_input(&mut command, &objects.to_string());
    }

    pub fn patch(self, object: &str, patch: &Value) {
        let mut command = self.command(&format!("patch {object} --type=merge"));
        run(command.arg(format!("--patch={patch}")));
    }

    /// Runs a shell script in a pod.
    pub fn exec(self, pod: &str, script: &str) -> String {
        run(self.command(&format!("exec {pod} -- sh -ec")).arg(script))
    }

    /// Waits for an event about an object, and returns its message.
    pub fn wait_event(self, object: &str, reason: &str) -> String {
        let events =
            format!("events --field-selector=involvedObject.name={object},reason={reason}");
        let event = wait_until(&events, || self.items(&events).pop());
        text(&event["message"]).to_owned()
    }

    /// Waits until the field at a JSON pointer has a value.
    pub fn wait_for(self, object: &str, field: &str, value: impl Into<Value>) {
        let value = value.into();
        wait_until(&format!("{object} {field} = {value}"), || {
            (self.get(object).pointer(field) == Some(&value)).then_some(())
        });
    }
}

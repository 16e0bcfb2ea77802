//! Requests to Kubernetes and to Ashlar, both through kubectl.

use std::io::Write as _;
use std::process::{Command, Stdio};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{ERROR, Result};
use crate::{Arguments, choose};

pub struct Cluster<'a> {
    arguments: &'a Arguments,
    /// The namespace and name of a metadata pod.
    pod: (String, String),
}

/// A string of an object; empty if it is absent.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The items of an array; none if it is absent.
pub fn array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// An object's name.
pub fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

/// An object's `NAMESPACE/NAME`.
pub fn full_name(object: &Value) -> String {
    let namespace = text(&object["metadata"]["namespace"]);
    format!("{namespace}/{}", name(object))
}

impl<'a> Cluster<'a> {
    pub fn find(arguments: &'a Arguments) -> Result<Self> {
        let pods = arguments.pods("metadata").map_err(|why| (ERROR, why))?;
        let (namespace, pod) = choose(&pods, "metadata").map_err(|why| (ERROR, why))?;
        Ok(Self {
            arguments,
            pod: (namespace.to_owned(), pod.to_owned()),
        })
    }

    /// Runs kubectl without `--namespace`, which names Ashlar's. Returns its output.
    pub fn kubectl(&self, words: &[&str], input: &[u8]) -> Result<Vec<u8>> {
        let failed = |error: std::io::Error| (ERROR, format!("cannot run kubectl: {error}"));
        let options = self.arguments.kubectl.chunks(2);
        let options = options.filter(|option| !matches!(&*option[0], "-n" | "--namespace"));
        let mut child = Command::new("kubectl")
            .args(options.flatten())
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let stdin = child.stdin.take();
        let output = std::thread::scope(|scope| {
            // If this fails, so does kubectl.
            scope.spawn(move || stdin.map(|mut stdin| stdin.write_all(input)));
            child.wait_with_output()
        });
        let output = output.map_err(failed)?;
        if !output.status.success() {
            let why = String::from_utf8_lossy(&output.stderr);
            let message = format!("kubectl {} failed: {}", words[0], why.trim());
            return Err((ERROR, message));
        }
        Ok(output.stdout)
    }

    fn json<T: DeserializeOwned>(&self, words: &[&str]) -> Result<T> {
        let invalid = |error| (ERROR, format!("cannot read kubectl's output: {error}"));
        serde_json::from_slice(&self.kubectl(words, b"")?).map_err(invalid)
    }

    /// The objects of a kind in all namespaces. `kind` may be followed by options.
    pub fn list(&self, kind: &[&str]) -> Result<Vec<Value>> {
        let words = [&["get", "--all-namespaces", "--output=json"], kind].concat();
        Ok(array(&self.json::<Value>(&words)?["items"]).to_vec())
    }

    /// Runs a kubectl command on objects, unless there are none.
    pub fn send(&self, command: &[&str], objects: &[Value]) -> Result<()> {
        if objects.is_empty() {
            return Ok(());
        }
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
        let words = [command, &["--filename=-"]].concat();
        self.kubectl(&words, list.to_string().as_bytes()).map(drop)
    }

    /// The JSON output of an `ashlar` command.
    pub fn ashlar<T: DeserializeOwned>(&self, command: &[&str]) -> Result<T> {
        let (namespace, pod) = (self.pod.0.as_str(), self.pod.1.as_str());
        let exec = ["exec", "--namespace", namespace, pod];
        let ashlar = ["--container=metadata-raft", "--", "ashlar", "--output=json"];
        self.json(&[&exec, &ashlar, command].concat())
    }
}

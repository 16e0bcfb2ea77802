//! Requests to Kubernetes and to Ashlar, both through kubectl.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::process::{Command, Stdio};

use ashlar_cli::unstable::error::{CliError, Context as _, Result};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::objects::{name, namespace};
use crate::Arguments;
use crate::pod::Pod;

pub struct Cluster<'a> {
    arguments: &'a Arguments,
    pod: Pod<'a>,
}

#[derive(Deserialize)]
struct List<T> {
    items: Option<Vec<T>>,
}

/// An object of any kind and version.
#[derive(Deserialize)]
struct Object {
    metadata: ObjectMeta,
}

/// Runs kubectl, and returns its output. `verb` is for errors.
fn run(verb: &str, command: &mut Command, input: &[u8]) -> Result<Vec<u8>> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let doing = || "run kubectl".to_owned();
    let mut child = command.stderr(Stdio::piped()).spawn().context(doing)?;
    let stdin = child.stdin.take();
    let output = std::thread::scope(|scope| {
        // If this fails, so does kubectl.
        scope.spawn(move || stdin.map(|mut stdin| stdin.write_all(input)));
        child.wait_with_output()
    });
    let output = output.context(doing)?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        let message = format!("kubectl {verb} failed: {}", why.trim());
        return Err(CliError::error(message));
    }
    Ok(output.stdout)
}

fn parse<T: DeserializeOwned>(output: &[u8]) -> Result<T> {
    serde_json::from_slice(output).context(|| "read kubectl's output".to_owned())
}

impl<'a> Cluster<'a> {
    pub fn new(arguments: &'a Arguments, pod: Pod<'a>) -> Self {
        Self { arguments, pod }
    }

    fn kubectl(&self, words: &[&str], input: &[u8]) -> Result<Vec<u8>> {
        run(
            words[0],
            self.arguments.unscoped_kubectl().args(words),
            input,
        )
    }

    /// The objects of a kind in all namespaces. `kind` may be followed by options.
    pub fn list<T: DeserializeOwned>(&self, kind: &[&str]) -> Result<Vec<T>> {
        let words = [&["get", "--all-namespaces", "--output=json"], kind].concat();
        let list: List<T> = parse(&self.kubectl(&words, b"")?)?;
        Ok(list.items.unwrap_or_default())
    }

    /// The names of the objects of a kind. Unlike a type of `k8s-openapi`, this accepts custom
    /// resources and beta versions.
    pub fn names(&self, kind: &str) -> Result<BTreeSet<String>> {
        let objects = self.list::<Object>(&[kind])?.into_iter();
        Ok(objects.filter_map(|object| object.metadata.name).collect())
    }

    /// All claims, by `NAMESPACE/NAME`. They lack the fields that `k8s-openapi` does not know, so
    /// they must never be applied or replaced.
    pub fn claims(&self) -> Result<BTreeMap<String, PersistentVolumeClaim>> {
        let claims = self.list(&["persistentvolumeclaims"])?.into_iter();
        let keyed = |claim| (format!("{}/{}", namespace(&claim), name(&claim)), claim);
        Ok(claims.map(keyed).collect())
    }

    /// Runs a kubectl command on objects, unless there are none.
    pub fn send(&self, command: &[&str], objects: &[impl Serialize]) -> Result<()> {
        if objects.is_empty() {
            return Ok(());
        }
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
        let words = [command, &["--filename=-"]].concat();
        self.kubectl(&words, list.to_string().as_bytes()).map(drop)
    }

    /// The JSON output of an `ashlar` command.
    pub fn ashlar<T: DeserializeOwned>(&self, command: &[&str]) -> Result<T> {
        let mut ashlar = self.pod.ashlar(&[], &[]);
        parse(&run(
            "exec",
            ashlar.arg("--output=json").args(command),
            b"",
        )?)
    }
}

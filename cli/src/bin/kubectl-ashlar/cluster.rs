//! Requests to Kubernetes and to Ashlar, both through kubectl.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::process::{Command, Stdio};

use ashlar_cli::unstable::error::{CliError, Context as _, Result};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Arguments;
use crate::objects::{name, namespace};
use crate::pod::{self, MEMBER, Pod, Target};

pub struct Cluster<'a> {
    arguments: &'a Arguments,
    /// Found at the first use, because a claim can move back while Ashlar is down.
    member: OnceCell<Pod<'a>>,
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

/// The plural of an object's kind, in the core API group.
fn resource(object: &Value) -> String {
    object["kind"].as_str().unwrap_or_default().to_lowercase() + "s"
}

/// An object's namespace and name.
fn place(object: &Value) -> [&str; 2] {
    ["namespace", "name"].map(|field| object["metadata"][field].as_str().unwrap_or_default())
}

impl<'a> Cluster<'a> {
    pub fn new(arguments: &'a Arguments) -> Self {
        let member = OnceCell::new();
        Self { arguments, member }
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
        self.list_with("--all-namespaces", kind)
    }

    /// As [`Self::list`], in one namespace.
    pub fn list_in<T: DeserializeOwned>(&self, namespace: &str, kind: &[&str]) -> Result<Vec<T>> {
        self.list_with(&format!("--namespace={namespace}"), kind)
    }

    fn list_with<T: DeserializeOwned>(&self, scope: &str, kind: &[&str]) -> Result<Vec<T>> {
        let words = [&["get", scope, "--output=json"], kind].concat();
        let list: List<T> = parse(&self.kubectl(&words, b"")?)?;
        Ok(list.items.unwrap_or_default())
    }

    /// The JSON at a path of the API server, which may be a dead node's.
    pub fn raw(&self, path: &str) -> Result<Value> {
        parse(&self.kubectl(&["get", "--request-timeout=10s", "--raw", path], b"")?)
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

    /// Applies a merge patch, unless the object has changed since it was read.
    pub fn patch(&self, read: &Value, mut patch: Value) -> Result<()> {
        patch["metadata"]["resourceVersion"] = read["metadata"]["resourceVersion"].clone();
        let (kind, [namespace, name]) = (resource(read), place(read));
        let options = ["--type=merge", "--patch-file=/dev/stdin"];
        let words = [
            &["patch", &kind, name, "--namespace", namespace][..],
            &options,
        ]
        .concat();
        self.kubectl(&words, patch.to_string().as_bytes()).map(drop)
    }

    /// Starts the deletion of a pod or a claim, unless it has changed since it was read.
    pub fn delete(&self, read: &Value, grace_seconds: Option<u32>) -> Result<()> {
        let (kind, [namespace, name]) = (resource(read), place(read));
        let path = format!("/api/v1/namespaces/{namespace}/{kind}/{name}");
        let options = json!({ "gracePeriodSeconds": grace_seconds, "preconditions": {
            "uid": read["metadata"]["uid"],
            "resourceVersion": read["metadata"]["resourceVersion"],
        }});
        let words = ["delete", "--raw", &path, "--filename=-"];
        self.kubectl(&words, options.to_string().as_bytes())
            .map(drop)
    }

    /// Runs a command in a pod's first container.
    pub fn exec(&self, pod: &Value, command: &[&str]) -> Result<()> {
        let [namespace, name] = place(pod);
        let words = [&["exec", name, "--namespace", namespace, "--"], command].concat();
        self.kubectl(&words, b"").map(drop)
    }

    /// The image of one of Ashlar's containers.
    pub fn image(&self, target: Target) -> Result<String> {
        pod::image(self.arguments, target).map_err(|(_, why)| CliError::error(why))
    }

    /// The JSON output of an `ashlar` command.
    pub fn ashlar<T: DeserializeOwned>(&self, command: &[&str]) -> Result<T> {
        let member = match self.member.get() {
            Some(member) => member,
            None => {
                let found = Pod::find(self.arguments, MEMBER);
                let found = found.map_err(|(_, why)| CliError::error(why))?;
                self.member.get_or_init(|| found)
            }
        };
        let mut ashlar = member.ashlar(&[], &[]);
        parse(&run(
            "exec",
            ashlar.arg("--output=json").args(command),
            b"",
        )?)
    }
}

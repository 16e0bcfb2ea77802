//! Requests to Kubernetes and to Ashlar, both through kubectl.

use std::io::Write as _;
use std::process::{Command, Stdio};

use ashlar_cli::unstable::error::{CliError, Context as _, Result};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Arguments;
use crate::pod::Pod;

pub struct Cluster<'a> {
    arguments: &'a Arguments,
    pod: Pod<'a>,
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
    pub fn list(&self, kind: &[&str]) -> Result<Vec<Value>> {
        let words = [&["get", "--all-namespaces", "--output=json"], kind].concat();
        Ok(array(&parse::<Value>(&self.kubectl(&words, b"")?)?["items"]).to_vec())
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
        let mut ashlar = self.pod.ashlar(&[], &[]);
        parse(&run(
            "exec",
            ashlar.arg("--output=json").args(command),
            b"",
        )?)
    }
}

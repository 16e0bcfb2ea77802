//! `kubectl ashlar`: finds Ashlar's pods, and runs the CLI in one of them.
//!
//! Invariants:
//! - The admin certificate stays in the cluster, and the CLI is of the cluster's own release.
//! - It never chooses between several installations.

mod restore;

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode, Stdio};

use ashlar_platform::terminal;
use serde_json::Value;

const HELP: &str = "\
Run an `ashlar` command in the cluster that kubectl is connected to.

Usage: kubectl ashlar [-n NAMESPACE] [--context NAME] [--kubeconfig FILE] COMMAND...

`kubectl ashlar help` lists the commands. They run in a pod, so pass files as - on standard input.
`kubectl ashlar restore --help` describes the restore of claims from their backups.";

/// Options that kubectl gets, each with a value.
const KUBECTL_OPTIONS: [&str; 4] = ["-n", "--namespace", "--context", "--kubeconfig"];
/// Global options of `ashlar` that have a value.
const ASHLAR_OPTIONS: [&str; 7] = [
    "-o",
    "--output",
    "--timeout",
    "--log",
    "--metadata",
    "--tls-dir",
    "--dir",
];

#[derive(Default, PartialEq, Debug)]
struct Arguments {
    kubectl: Vec<String>,
    ashlar: Vec<String>,
    has_namespace: bool,
}

impl Arguments {
    fn parse(mut words: impl Iterator<Item = String>) -> Result<Self, String> {
        let mut arguments = Self::default();
        while let Some(word) = words.next() {
            let (name, value) = match word.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (word.as_str(), None),
            };
            if !KUBECTL_OPTIONS.contains(&name) {
                arguments.ashlar.push(word);
                continue;
            }
            let value = value.or_else(|| words.next());
            let value = value.ok_or_else(|| format!("{name} needs a value"))?;
            arguments.has_namespace |= matches!(name, "-n" | "--namespace");
            arguments.kubectl.extend([name.to_owned(), value]);
        }
        Ok(arguments)
    }

    /// The component and container that can run the command.
    fn target(&self) -> Result<(&'static str, &'static str), String> {
        let (mut words, mut command) = (self.ashlar.iter().map(String::as_str), Vec::new());
        while let Some(word) = words.next() {
            if ASHLAR_OPTIONS.contains(&word) {
                words.next();
            } else if word == "-" || !word.starts_with('-') {
                command.push(word);
            }
        }
        match command.as_slice() {
            [
                local @ ("certs" | "dashboard" | "dev" | "doctor" | "support-bundle"),
                ..,
            ] => Err(format!(
                "`{local}` works on this machine, not in a pod; run `ashlar {local}`"
            )),
            ["metadata", "backup", file] if *file != "-" => Err(format!(
                "the file would stay in the pod; run `kubectl ashlar metadata backup - >{file}`"
            )),
            ["restore", ..] => Err("put the options after `restore`".to_owned()),
            ["backup", "claims" | "init", ..] => Ok(("metadata", "metadata-raft")),
            ["backup", ..]
            | ["snapshot", "revert", ..]
            | ["volume", "import" | "export" | "keys", ..] => Ok(("backup", "toolbox")),
            _ => Ok(("metadata", "metadata-raft")),
        }
    }

    fn kubectl(&self) -> Command {
        let mut command = Command::new("kubectl");
        command.args(&self.kubectl);
        command
    }

    fn pods(&self, component: &str) -> Result<Value, String> {
        let selector =
            format!("app.kubernetes.io/name=ashlar,app.kubernetes.io/component={component}");
        let mut command = self.kubectl();
        command.args(["get", "pods", "--output=json", "--selector", &selector]);
        command.args((!self.has_namespace).then_some("--all-namespaces"));
        let output = command.stderr(Stdio::inherit()).output();
        let output = output.map_err(|error| format!("cannot run kubectl: {error}"))?;
        if !output.status.success() {
            return Err("cannot list Ashlar's pods; if access is limited, add -n NAMESPACE".into());
        }
        serde_json::from_slice(&output.stdout).map_err(|e| format!("cannot read the pod list: {e}"))
    }
}

/// The namespace and name of a running pod, preferably a ready one.
fn choose<'a>(pods: &'a Value, component: &str) -> Result<(&'a str, &'a str), String> {
    let pods = pods["items"].as_array().map_or(&[][..], Vec::as_slice);
    let field = |pod: &'a Value, name: &str| pod["metadata"][name].as_str().unwrap_or_default();
    let namespaces: BTreeSet<_> = pods.iter().map(|pod| field(pod, "namespace")).collect();
    if namespaces.len() > 1 {
        let namespaces = Vec::from_iter(namespaces).join(", ");
        return Err(format!(
            "Ashlar is installed in several namespaces ({namespaces}); select one with -n"
        ));
    }
    let is_ready = |pod: &Value| {
        let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        pod["metadata"]["deletionTimestamp"].is_null()
            && conditions.any(|c| c["type"] == "Ready" && c["status"] == "True")
    };
    let running = pods
        .iter()
        .filter(|pod| pod["status"]["phase"] == "Running");
    match running.min_by_key(|pod| !is_ready(pod)) {
        Some(pod) => Ok((field(pod, "namespace"), field(pod, "name"))),
        None if component == "backup" => {
            Err("no Ashlar backup pod is running; set the chart value backups.enabled".into())
        }
        None => Err("no Ashlar metadata pod is running; check the kubectl context".into()),
    }
}

/// Replaces this process with `kubectl exec`, except for the help and `restore`. An error has its
/// exit code.
fn run() -> Result<(), (u8, String)> {
    let usage = |message: String| (2, message);
    let words: Result<Vec<_>, _> = std::env::args_os()
        .skip(1)
        .map(|w| w.into_string())
        .collect();
    let words = words.map_err(|word| usage(format!("{word:?} is not UTF-8")))?;
    let arguments = Arguments::parse(words.into_iter()).map_err(usage)?;
    if arguments
        .ashlar
        .iter()
        .all(|word| word == "-h" || word == "--help")
    {
        return terminal::print(HELP).map_err(|error| (1, error.to_string()));
    }
    if arguments.ashlar[0] == "restore" {
        return restore::run(&arguments);
    }
    let (component, container) = arguments.target().map_err(usage)?;
    let pods = arguments.pods(component).map_err(|message| (1, message))?;
    let (namespace, pod) = choose(&pods, component).map_err(|message| (1, message))?;
    let mut command = arguments.kubectl();
    command.args([
        "exec",
        "--namespace",
        namespace,
        pod,
        "--container",
        container,
    ]);
    // A terminal would corrupt redirected output, and `--stdin` would swallow a script's input.
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        command.args(["--stdin", "--tty"]);
    } else if arguments
        .ashlar
        .iter()
        .any(|word| word == "-" || word.ends_with("=-"))
    {
        command.arg("--stdin");
    }
    let error = command
        .args(["--", "ashlar"])
        .args(&arguments.ashlar)
        .exec();
    Err((1, format!("cannot run kubectl: {error}")))
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err((code, message)) => {
            terminal::report("error", &message);
            ExitCode::from(code)
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(line: &str) -> Arguments {
        Arguments::parse(line.split(' ').map(str::to_owned)).unwrap()
    }

    #[test]
    fn kubectl_gets_its_options_from_any_position() {
        let arguments = parse("--context=prod volume ls -l a=b -n storage");
        assert_eq!(arguments.kubectl, ["--context", "prod", "-n", "storage"]);
        assert_eq!(arguments.ashlar, ["volume", "ls", "-l", "a=b"]);
        assert!(arguments.has_namespace);
    }

    #[test]
    fn each_command_runs_where_it_can_work() {
        for (line, expected) in [
            ("status", Some("metadata")),
            ("volume show backup", Some("metadata")),
            ("metadata backup -", Some("metadata")),
            ("-o json backup list", Some("backup")),
            ("backup claims", Some("metadata")),
            ("snapshot revert monday", Some("backup")),
            ("metadata backup file", None),
            ("dashboard", None),
        ] {
            let component = parse(line).target().ok().map(|target| target.0);
            assert_eq!(component, expected, "{line}");
        }
    }

    #[test]
    fn a_ready_pod_of_the_only_installation_is_chosen() {
        let pod = |namespace: &str, name: &str, ready: &str| {
            let status =
                json!({ "phase": "Running", "conditions": [{ "type": "Ready", "status": ready }] });
            json!({ "metadata": { "namespace": namespace, "name": name }, "status": status })
        };
        let pods = json!({ "items": [pod("a", "1", "False"), pod("a", "2", "True")] });
        assert_eq!(choose(&pods, "metadata"), Ok(("a", "2")));
        let pods = json!({ "items": [pod("a", "1", "True"), pod("b", "1", "True")] });
        assert!(choose(&pods, "metadata").unwrap_err().contains("(a, b)"));
        choose(&json!({ "items": [] }), "metadata").unwrap_err();
    }
}

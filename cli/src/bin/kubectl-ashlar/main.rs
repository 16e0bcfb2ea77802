//! `kubectl ashlar`: finds Ashlar's pods, and runs the CLI in one of them.
//!
//! Invariants:
//! - The admin certificate stays in the cluster, and the CLI is of the cluster's own release.
//! - It never chooses between several installations.

mod cluster;
mod dashboard;
mod dialog;
mod moves;
mod objects;
mod pod;
mod restore;
mod space;

use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use ashlar_platform::terminal;

use self::pod::{MEMBER, Pod, TOOLBOX, Target};

/// An exit code and a message.
type Failure = (u8, String);

const HELP: &str = "\
Run an `ashlar` command in the cluster that kubectl is connected to.

Usage: kubectl ashlar [-n NAMESPACE] [--context NAME] [--kubeconfig FILE] COMMAND...

`kubectl ashlar help` lists the commands. They run in a pod, so pass files as - on standard input.
`kubectl ashlar restore --help` describes the restore of claims from their backups.
`kubectl ashlar move --help` describes the move of claims to another StorageClass.
`kubectl ashlar dashboard` serves the dashboard on this machine.";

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
    fn target(&self) -> Result<Target, String> {
        let (mut words, mut command) = (self.ashlar.iter().map(String::as_str), Vec::new());
        while let Some(word) = words.next() {
            if ASHLAR_OPTIONS.contains(&word) {
                words.next();
            } else if word == "-" || !word.starts_with('-') {
                command.push(word);
            }
        }
        match command.as_slice() {
            [local @ ("certs" | "dev" | "doctor" | "support-bundle"), ..] => Err(format!(
                "`{local}` works on this machine, not in a pod; run `ashlar {local}`"
            )),
            ["metadata", "backup", file] if *file != "-" => Err(format!(
                "the file would stay in the pod; run `kubectl ashlar metadata backup - >{file}`"
            )),
            [own @ ("dashboard" | "move" | "restore"), ..] => {
                Err(format!("put the options after `{own}`"))
            }
            ["backup", "claims" | "init", ..] => Ok(MEMBER),
            ["backup", ..]
            | ["snapshot", "revert" | "rollback" | "restore", ..]
            | ["volume", "import" | "export" | "keys", ..] => Ok(TOOLBOX),
            _ => Ok(MEMBER),
        }
    }

    fn kubectl(&self) -> Command {
        let mut command = Command::new("kubectl");
        command.args(&self.kubectl);
        command
    }

    /// kubectl without `--namespace`, which names Ashlar's.
    fn unscoped_kubectl(&self) -> Command {
        let options = self.kubectl.chunks(2);
        let options = options.filter(|option| !matches!(&*option[0], "-n" | "--namespace"));
        let mut command = Command::new("kubectl");
        command.args(options.flatten());
        command
    }
}

/// Replaces this process with `kubectl exec`, except for the plugin's own commands.
fn run() -> Result<(), Failure> {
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
    match arguments.ashlar[0].as_str() {
        "dashboard" => return dashboard::run(&arguments),
        "move" => return moves::run(&arguments),
        "restore" => return restore::run(&arguments),
        _ => {}
    }
    let pod = Pod::find(&arguments, arguments.target().map_err(usage)?)?;
    let names_stdin = |word: &String| word == "-" || word.ends_with("=-");
    // A terminal would corrupt redirected output, and `--stdin` would swallow a script's input.
    let options: &[&str] = if io::stdin().is_terminal() && io::stdout().is_terminal() {
        &["--stdin", "--tty"]
    } else if arguments.ashlar.iter().any(names_stdin) {
        &["--stdin"]
    } else {
        &[]
    };
    Err(cannot_run(
        pod.ashlar(options, &[]).args(&arguments.ashlar).exec(),
    ))
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn cannot_run(error: io::Error) -> Failure {
    (1, format!("cannot run kubectl: {error}"))
}

/// Runs a future that supervises child processes.
fn block_on<T>(future: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.map_err(cannot_run)?.block_on(future)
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
            ("snapshot rollback db monday", Some("backup")),
            ("metadata backup file", None),
            ("doctor", None),
        ] {
            let component = parse(line).target().ok().map(|target| target.component);
            assert_eq!(component, expected, "{line}");
        }
    }
}

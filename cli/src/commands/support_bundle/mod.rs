//! `ashlar support-bundle`: an archive of diagnostics.
//!
//! Metadata members are rarely reachable from outside Kubernetes. Without an address, the queries
//! therefore run inside a metadata pod.
//!
//! Invariants:
//! - All text passes through [`redact()`] before it is written.
//! - A failed query is recorded in the bundle and does not abort the collection.
//! - Without a leader, the queries that need one are skipped: each would only time out.

mod archive;
mod journals;
mod kubernetes;
mod redact;

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use serde::Serialize;

use self::archive::Archive;
use self::kubernetes::{Answer, Member, output};
use self::redact::redact;
use super::Context;
use crate::dev::state::State;
use crate::error::{Context as _, Kind, Result};
use crate::output::Output;

/// The end of each log that is taken.
const LOG_BYTES_MAX: u64 = 4 << 20;
/// Time for a process to tell its metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);
/// Questions of this program whose answers are taken, in JSON.
const COMMANDS: [&[&str]; 12] = [
    &["cluster", "space"],
    &["cluster", "repairs"],
    &["cluster", "tickets"],
    &["node", "list"],
    &["disk", "list"],
    &["pool", "list"],
    &["volume", "list"],
    &["volume", "usage"],
    &["replica", "list"],
    &["snapshot", "list"],
    &["schedule", "list"],
    &["scrub", "status"],
];
/// What the dashboard is told, likewise.
const VIEWS: [&str; 6] = [
    "overview",
    "history",
    "nodes",
    "rebuilds",
    "audit?limit=1000",
    "volumes?state=unhealthy&page_size=500",
];

/// Arguments of `support-bundle`.
#[derive(clap::Args, Debug)]
pub struct SupportArgs {
    /// Write the zstd-compressed tar archive to this file [default: ./ashlar-support-TIME.tar.zst]
    #[arg(long, value_name = "PATH")]
    to: Option<PathBuf>,
    /// Also collect pods, events, logs and metrics from this namespace, using kubectl
    #[arg(long, value_name = "NAMESPACE")]
    kubernetes: Option<String>,
    /// Also collect the journals of these machines, using ssh
    #[arg(long, value_name = "[USER@]HOST", value_delimiter = ',', value_parser = journals::parse_host)]
    ssh: Vec<String>,
}

#[derive(Serialize)]
struct BundleView {
    path: PathBuf,
    files: Vec<String>,
}

/// The archive, and what is in it.
struct Bundle {
    archive: Archive,
    files: Vec<String>,
}

impl Bundle {
    fn add(&mut self, name: &str, text: &str) -> Result<()> {
        let added = self
            .archive
            .add(&format!("ashlar-support/{name}"), redact(text).as_bytes());
        added.context(|| format!("add {name} to the bundle"))?;
        self.files.push(name.to_owned());
        Ok(())
    }
}

/// What a command prints, or why it failed.
type Ask<'a> = Box<dyn Fn(&[&str]) -> Answer + 'a>;

/// The cluster to collect from, as the global options describe it.
pub struct Source<'a> {
    /// The connection, or the reason why there is none.
    pub context: Result<Context>,
    /// Whether `--metadata` was given.
    pub has_address: bool,
    /// Directory that may hold a development cluster.
    pub dev_directory: &'a Path,
    /// Timeout of each query.
    pub timeout: Duration,
}

/// Runs `support-bundle`.
pub fn run(args: &SupportArgs, source: Source<'_>, output: Output) -> Result<()> {
    let ask: Ask<'_> = match (source.context, &args.kubernetes) {
        (Ok(context), _) => {
            Box::new(move |words: &[&str]| ask_self(source.timeout, &context, words))
        }
        (Err(_), Some(namespace)) if !source.has_address => {
            let member = Member::find(namespace);
            Box::new(move |words: &[&str]| member.ask(words))
        }
        (Err(error), _) => return Err(error),
    };
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let seconds = now.unwrap_or_default().as_secs();
    let path = args.to.clone().unwrap_or_else(|| {
        let time = crate::output::time(seconds * 1000);
        let time = time.trim_end_matches(" UTC").replace([' ', ':'], "-");
        PathBuf::from(format!("ashlar-support-{time}.tar.zst"))
    });
    let archive = Archive::create(&path, seconds);
    let mut bundle = Bundle {
        archive: archive.context(|| format!("create {}", path.display()))?,
        files: Vec::new(),
    };
    bundle.add("version.txt", &versions())?;
    let status = ask(&["cluster", "status"]);
    bundle.add("commands/cluster-status.json", &status.text)?;
    let events = [
        "events",
        "--limit=10000",
        "--kind=request,fault,action,client",
    ];
    bundle.add("commands/events.json", &ask(&events).text)?;
    let is_unavailable = status.exit_code == Some(Kind::Unavailable.exit_code().into());
    let ask = |words: &[&str]| match is_unavailable {
        true => {
            "skipped: the cluster is unavailable; see commands/cluster-status.json\n".to_owned()
        }
        false => ask(words).text,
    };
    for words in COMMANDS {
        bundle.add(&format!("commands/{}.json", words.join("-")), &ask(words))?;
    }
    for view in VIEWS {
        let name = view.split('?').next().unwrap_or_default();
        let answer = ask(&["dashboard", "--print", view]);
        bundle.add(&format!("views/{name}.json"), &answer)?;
    }
    if let Ok(Some(state)) = State::load(source.dev_directory) {
        development_cluster(&mut bundle, source.dev_directory, &state)?;
    }
    match &args.kubernetes {
        Some(namespace) => kubernetes::collect(namespace, |name, text| bundle.add(name, text))?,
        None => journals::local(&mut bundle)?,
    }
    for host in &args.ssh {
        journals::remote(&mut bundle, host)?;
    }
    let Bundle { archive, files } = bundle;
    archive
        .finish()
        .context(|| format!("write {}", path.display()))?;
    let sentence = format!(
        "wrote {}: {} files. Keys, tokens and passwords are redacted; volume, node and user \
         names are not. Review the contents before sharing (tar --zstd -xf).",
        path.display(),
        files.len()
    );
    output.done(&BundleView { path, files }, &sentence)
}

fn versions() -> String {
    let uname = output(Command::new("uname").arg("-a"));
    format!("ashlar {}\n{uname}", env!("CARGO_PKG_VERSION"))
}

/// Asks the cluster by a command of this program, as the same person.
fn ask_self(timeout: Duration, context: &Context, words: &[&str]) -> Answer {
    let program = std::env::current_exe().unwrap_or_else(|_| "ashlar".into());
    let mut command = Command::new(program);
    command
        .arg("--metadata")
        .arg(context.metadata.addresses().join(","));
    command.arg("--timeout").arg(timeout.as_secs().to_string());
    if let Some(tls) = context.metadata.tls() {
        command.arg("--tls-dir").arg(tls.directory());
    }
    Answer::of(command.args(["--output", "json"]).args(words))
}

/// Its configuration, logs and metrics are on this machine.
fn development_cluster(bundle: &mut Bundle, directory: &Path, state: &State) -> Result<()> {
    let spec = serde_json::to_string_pretty(&state.spec);
    bundle.add("dev/cluster.json", &spec.unwrap_or_default())?;
    for name in state.spec.names() {
        let log = directory.join("logs").join(format!("{name}.log"));
        let log = end_of(&log).unwrap_or_else(|e| format!("{}: {e}\n", log.display()));
        bundle.add(&format!("logs/{name}.log"), &log)?;
        if let Some(address) = state.spec.metrics_address(name) {
            let metrics = metrics(&address).unwrap_or_else(|e| format!("{address}: {e}\n"));
            bundle.add(&format!("metrics/{name}.txt"), &metrics)?;
        }
    }
    Ok(())
}

fn end_of(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_BYTES_MAX)))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn metrics(address: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(METRICS_TIMEOUT))?;
    write!(
        stream,
        "GET /metrics HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n"
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let body = answer
        .split_once("\r\n\r\n")
        .map(|(_, body)| body.to_owned());
    Ok(body.unwrap_or(answer))
}

//! `kubectl ashlar dashboard`: runs `ashlar dashboard` in a pod, and forwards a local port to it.
//!
//! Invariants:
//! - Both ends listen on loopback only.
//! - The dashboard stops serving with this process, which holds its standard input.
//! - Actions never run in a member's pod, where a copy of data could exhaust the member's memory.

use std::net::{Ipv4Addr, TcpListener};
use std::process::Stdio;
use std::time::Duration;

use ashlar_platform::terminal;
use clap::Parser;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use url::Url;

use crate::pod::{MEMBER, Pod, TOOLBOX};
use crate::{Arguments, Failure, block_on, cannot_run};

/// Pause before `kubectl port-forward` starts again. One reset connection can end it.
const FORWARD_PAUSE: Duration = Duration::from_millis(500);

/// Serve the dashboard on this machine until interrupted
#[derive(Parser)]
#[command(name = "kubectl ashlar dashboard", no_binary_name = true)]
struct Options {
    /// Also print a URL from which the page runs commands. Needs the chart value backups.enabled
    #[arg(long)]
    allow_actions: bool,
    /// Listen on this loopback port [default: a free one]
    #[arg(long)]
    port: Option<u16>,
}

/// The output of `ashlar dashboard`.
#[derive(Deserialize)]
struct Served {
    url: String,
    actions_url: Option<String>,
}

/// Runs the command. The first of `arguments.ashlar` is its name.
pub fn run(arguments: &Arguments) -> Result<(), Failure> {
    let options = Options::parse_from(&arguments.ashlar[1..]);
    let pod = Pod::find(
        arguments,
        if options.allow_actions {
            TOOLBOX
        } else {
            MEMBER
        },
    )?;
    block_on(async {
        let mut terminated = signal(SignalKind::terminate()).map_err(cannot_run)?;
        tokio::select! {
            // A terminal interrupts the children too, which is no failure.
            biased;
            _ = tokio::signal::ctrl_c() => Ok(()),
            _ = terminated.recv() => Ok(()),
            result = serve(&pod, &options) => result,
        }
    })
}

async fn serve(pod: &Pod<'_>, options: &Options) -> Result<(), Failure> {
    let port = options.port.unwrap_or(0);
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).and_then(|l| l.local_addr());
    let address = address.map_err(|error| (1, format!("cannot listen on port {port}: {error}")))?;

    let key_file = pod.argument("--repository-key-file=");
    let environment = key_file.map(|path| format!("ASHLAR_BACKUP_KEY_FILE={path}"));
    let mut command = pod.ashlar(&["--stdin"], environment.as_slice());
    command.args(["--output=json", "dashboard", "--until-eof"]);
    command.args(options.allow_actions.then_some("--allow-actions"));
    let started = start(command, |text| serde_json::from_str(text).ok()).await?;
    let failed = || (1, "cannot start the dashboard in the pod".to_owned());
    let (mut dashboard, served): (_, Served) = started.ok_or_else(failed)?;
    // `wait` would close it.
    let _input = dashboard.stdin.take();
    let remote = Url::parse(&served.url)
        .ok()
        .and_then(|url| url.port())
        .ok_or_else(failed)?;

    let forward = async || {
        let mut command = pod.kubectl("port-forward");
        command.args([
            "--address=127.0.0.1",
            &format!("{}:{remote}", address.port()),
        ]);
        let started = start(command, |_| Some(())).await?;
        let message = "cannot forward the port; check that the pod runs, and that you may create pods/portforward";
        started
            .map(|(child, ())| child)
            .ok_or((1, message.to_owned()))
    };
    let mut forwarder = forward().await?;
    let local = |url: &str| url.replacen(&format!("127.0.0.1:{remote}"), &address.to_string(), 1);
    let text = ashlar_cli::dashboard_invitation(
        &local(&served.url),
        served.actions_url.as_deref().map(local).as_deref(),
    );
    terminal::print(&text).map_err(|error| (1, error.to_string()))?;
    loop {
        tokio::select! {
            _ = dashboard.wait() => {
                return Err((1, "the dashboard in the pod has exited; run the command again".to_owned()));
            }
            _ = forwarder.wait() => tokio::time::sleep(FORWARD_PAUSE).await,
        }
        forwarder = forward().await?;
    }
}

/// Starts a child, and reads its output until `parse` accepts it. `None` if it exits before.
async fn start<T>(
    command: std::process::Command,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<(Child, T)>, Failure> {
    let mut command = Command::from(command);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().map_err(cannot_run)?;
    let Some(mut output) = child.stdout.take().map(BufReader::new) else {
        return Ok(None);
    };
    let mut text = String::new();
    while output.read_line(&mut text).await.map_err(cannot_run)? > 0 {
        if let Some(parsed) = parse(&text) {
            tokio::spawn(async move { tokio::io::copy(&mut output, &mut tokio::io::sink()).await });
            return Ok(Some((child, parsed)));
        }
    }
    Ok(None)
}

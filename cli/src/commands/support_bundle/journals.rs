//! The journals of Ashlar's systemd units, which also show why a daemon no longer runs.

use std::process::Command;

use super::Bundle;
use super::kubernetes::output;
use crate::error::Result;

/// The units of packaging/systemd, without their prefix.
const UNITS: [&str; 5] = ["metadata", "storage", "nbd", "backup", "mirror"];
const OPTIONS: [&str; 3] = ["--no-pager", "--lines=5000", "--output=short-iso"];
/// No prompt and no dead machine holds up the bundle.
const SSH_OPTIONS: [&str; 3] = [
    "-oBatchMode=yes",
    "-oConnectTimeout=10",
    "-oServerAliveInterval=5",
];

/// Accepts a destination of ssh that is also a file name.
pub fn parse_host(text: &str) -> std::result::Result<String, &'static str> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "@.:_-".contains(c);
    let host = text.trim();
    match !host.is_empty() && !host.starts_with('-') && host.chars().all(is_valid) {
        true => Ok(host.to_owned()),
        false => Err("expected HOST or USER@HOST; set other options in ~/.ssh/config"),
    }
}

/// Adds a file for each unit that has run on this machine.
pub(super) fn local(bundle: &mut Bundle) -> Result<()> {
    for unit in UNITS {
        let mut command = Command::new("journalctl");
        command.arg("--quiet").args(OPTIONS);
        // A machine without systemd has no such program.
        if let Ok(found) = command.arg(format!("--unit=ashlar-{unit}")).output()
            && !found.stdout.is_empty()
        {
            let log = String::from_utf8_lossy(&found.stdout);
            bundle.add(&format!("logs/ashlar-{unit}.service.log"), &log)?;
        }
    }
    Ok(())
}

/// Adds one file with the units of another machine, or with the error of ssh.
pub(super) fn remote(bundle: &mut Bundle, host: &str) -> Result<()> {
    const HEADING: &str = "Unit ashlar-";
    let options = OPTIONS.join(" ");
    let script = UNITS.map(|unit| {
        format!("echo {HEADING}{unit}; journalctl {options} --unit=ashlar-{unit} 2>&1")
    });
    let log = output(
        Command::new("ssh")
            .args(SSH_OPTIONS)
            .args([host, &script.join("; ")]),
    );
    if !log.contains(HEADING) {
        ashlar_platform::terminal::warn(&format!(
            "cannot read the journal of {host}: {}",
            log.trim()
        ));
    }
    bundle.add(&format!("logs/hosts/{host}.log"), &log)
}

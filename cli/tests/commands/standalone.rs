//! Commands that run without a metadata address.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use crate::harness::{Outcome, ashlar};

/// A fake `kubectl`, for which one of two metadata pods is broken.
const KUBECTL: &str = r#"#!/bin/sh
case "$*" in
*"-o name") echo pod/broken; echo pod/healthy ;;
*"exec pod/healthy "*) echo '{"arguments": "'"$*"'"}' ;;
*) echo "error: $*" >&2; exit 1 ;;
esac
"#;

fn run(line: &str) -> Outcome {
    let directory = tempfile::tempdir().unwrap();
    Outcome::of(&mut ashlar(directory.path(), line))
}

#[test]
fn usage_errors_exit_with_2() {
    run("volume create v --size 10apples")
        .exits(2)
        .reports("unknown unit");
    run("nonsense").exits(2);
    run("node list").exits(2).reports("ashlar dev up");
}

#[test]
fn completions_are_printed() {
    for shell in ["bash", "zsh", "fish"] {
        run(&format!("completions {shell}"))
            .exits(0)
            .prints("ashlar");
    }
}

#[test]
fn a_closed_pipe_is_no_error() {
    let directory = tempfile::tempdir().unwrap();
    for line in ["completions bash", "version", "-o yaml version"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        Outcome::of(ashlar(directory.path(), line).stdout(writer))
            .exits(0)
            .omits("panic");
    }
}

#[test]
fn a_development_cluster_that_cannot_fit_is_not_created() {
    let directory = tempfile::tempdir().unwrap();
    let run = |line| Outcome::of(&mut ashlar(directory.path(), line));
    run("dev up --disk-size 1PiB")
        .exits(4)
        .reports("3 disk(s) need 3 PiB");
    run("dev status").exits(3);
}

#[test]
fn a_missing_development_cluster_counts_as_down() {
    run("dev down").exits(0);
    run("dev status").exits(3);
    run("dev kill daemon-1").exits(3);
    run("dev kill bogus").exits(2);
    run("dev up --members 2").exits(2);
}

#[test]
fn a_support_bundle_falls_back_to_a_metadata_pod() {
    run("support-bundle").exits(2);
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let kubectl = directory.join("kubectl");
    fs::write(&kubectl, KUBECTL).unwrap();
    fs::set_permissions(&kubectl, fs::Permissions::from_mode(0o755)).unwrap();
    let line = "support-bundle --to bundle --kubernetes storage";
    Outcome::of(ashlar(directory, line).env("PATH", directory)).exits(0);
    let tar = zstd::decode_all(fs::File::open(directory.join("bundle")).unwrap()).unwrap();
    let text = String::from_utf8_lossy(&tar);
    for command in ["volume list", "dashboard --print overview"] {
        let call = format!("exec pod/healthy -c metadata-raft -- ashlar --output json {command}");
        assert!(text.contains(&call), "{text}");
    }
}

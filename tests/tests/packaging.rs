//! The Helm chart, the container images and the generated references, checked against the binaries;
//! and the API check.

use std::process::Command;

use ashlar_tests::e2e::{binary, skipped};

/// Runs a script of `.ci/` on the built binaries, and reports what it skipped.
fn check(script: &str, arguments: &[&str]) {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let output = Command::new(format!("{root}/.ci/{script}"))
        .arg(binary("ashlar").parent().expect("a directory"))
        .args(arguments)
        .current_dir(root)
        .output()
        .expect("cannot start the script");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script} failed:\n{text}");
    let skips = text
        .lines()
        .filter_map(|line| line.strip_prefix("SKIPPED "));
    skips.for_each(skipped);
}

#[test]
fn chart_renders_valid_objects() {
    check("chart.sh", &["rendering"]);
}

#[test]
fn chart_refuses_wrong_values() {
    check("chart.sh", &["refusals"]);
}

#[test]
fn chart_follows_its_values() {
    check("chart.sh", &["settings"]);
}

#[test]
fn chart_pods_run() {
    check("chart.sh", &["pods"]);
}

#[test]
fn images() {
    check("images.sh", &[]);
}

#[test]
fn generated_references_are_current() {
    check("generate-reference.sh", &["--check"]);
}

#[test]
fn api_check_reports_each_kind_of_break() {
    check("product_api_test.py", &[]);
}

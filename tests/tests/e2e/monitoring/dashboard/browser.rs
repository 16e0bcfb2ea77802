//! The dashboard in Chromium. Each test starts a cluster, and runs a scenario of tests/browser on it.

use std::path::{Path, PathBuf};

use ashlar_proto::access::Role;
use ashlar_tests::e2e::{Authority, Cluster, ClusterSpec, binary, have};

use super::{follower_with_dashboard, free_address};

const RESULTS: &str = env!("CARGO_TARGET_TMPDIR");

/// The Python of `.ci/install-dev-tools.sh browser`, if it and Chromium are installed.
fn python() -> Option<PathBuf> {
    let python = Path::new(RESULTS).with_file_name("dev-tools/tests/bin/python");
    have(&["chromium", python.to_str().unwrap()]).then_some(python)
}

fn play(python: &Path, cluster: &Cluster, scenario: &str, arguments: &[&str]) {
    let scenarios = Path::new(env!("CARGO_MANIFEST_DIR")).join("browser");
    let mut command = cluster.command(python);
    command
        .arg("-B")
        .arg(scenarios.join(scenario))
        .args(arguments);
    command.env("ASHLAR_BINARY", binary("ashlar"));
    command.env("ASHLAR_DEV_DIR", cluster.dir());
    command.env("SCREENSHOT_DIR", RESULTS);
    let status = command.current_dir(cluster.scratch("")).status().unwrap();
    assert!(status.success(), "{scenario}: {status}");
}

#[test]
fn a_member_shows_every_view_and_tells_an_outage() {
    let Some(python) = python() else { return };
    let cluster = Cluster::up(ClusterSpec::default());
    cluster.wait_feature_level();
    let address = free_address();
    let _member = follower_with_dashboard(&cluster, &address, &[]);
    play(
        &python,
        &cluster,
        "views.py",
        &[&format!("http://{address}/")],
    );
}

#[test]
fn every_action_runs_and_is_refused_by_keyboard_on_a_phone() {
    let Some(python) = python() else { return };
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        tls: true,
        ..ClusterSpec::default()
    });
    cluster.wait_feature_level();
    let authority = Authority::of(&cluster);
    authority.issue(&cluster.scratch("ann"), Role::Admin, "ann");
    authority.issue(&cluster.scratch("csi"), Role::Controller, "csi");
    play(&python, &cluster, "actions.py", &["ann", "csi"]);
}

#[test]
fn space_is_freed_tasks_are_cancelled_and_stale_forms_are_refused() {
    let Some(python) = python() else { return };
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        ..ClusterSpec::default()
    });
    cluster.wait_feature_level();
    play(&python, &cluster, "cleanup.py", &[]);
}

#[test]
fn a_thousand_volumes_are_paged_found_and_acted_on() {
    let Some(python) = python() else { return };
    let spec = ClusterSpec {
        members: 1,
        ..ClusterSpec::default()
    };
    let cluster = Cluster::up(spec.with_disks("4GiB"));
    play(&python, &cluster, "scale.py", &[]);
}

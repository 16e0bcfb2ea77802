//! Two of three nodes are gone for good. The tools find the last member, and say what it knew.

use serde_json::Value;

use super::dashboard::Dashboard;
use crate::cluster::Node;
use crate::process;
use crate::release::Release;

/// Leaves the cluster unusable.
pub fn run(release: &Release<'_>) {
    let cluster = release.cluster;
    // The survivor is the last in every list.
    for pod in &release.pods("metadata")[..2] {
        cluster.power_off(Node::of(pod));
    }
    release
        .system
        .finish("wait pod/ashlar-metadata-1 pod/ashlar-metadata-2 --for=condition=Ready=false");

    let output = cluster
        .plugin_command("status --output=json")
        .output()
        .unwrap();
    let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    assert!(
        status["reports"][0]["last_known"]["age_seconds"].is_u64(),
        "{output:?}"
    );
    let events = cluster.plugin("events --kind=request --output=json");
    assert!(events.contains(r#""CreateVolume""#), "{events}");
    let member = Dashboard::open(cluster, "").request("api/v1/member", None);
    assert!(member["problem"].is_string(), "{member}");

    let bundle = cluster.path("bundle.tar.zst");
    let mut collect = cluster.tool("ashlar");
    collect.args([
        "support-bundle",
        "--kubernetes",
        release.system.namespace,
        "--to",
    ]);
    let start = std::time::Instant::now();
    process::run(collect.arg(&bundle));
    println!(
        "  support bundle without a quorum in {:.0?}",
        start.elapsed()
    );
    for (file, expected) in [
        ("commands/cluster-status.json", "last_known"),
        ("logs/ashlar-metadata-3.log", "INFO"),
    ] {
        let mut tar = cluster.tool("tar");
        tar.args(["--zstd", "-xOf"]).arg(&bundle);
        let found = process::run(tar.arg(format!("ashlar-support/{file}")));
        assert!(found.contains(expected), "{file}: {found}");
    }
}

//! The plain manifest of a published release installs without Helm, and creates its own keys.

use serde_json::json;

use super::default_install::{admit, reserve_workers, start_writer};
use crate::cluster::{DISKLESS_WORKER, Node};
use crate::process::wait_until;
use crate::registry;
use crate::release::Release;

pub fn run(release: &Release<'_>) {
    let (cluster, system) = (release.cluster, release.system);
    let registry = registry::publish(cluster);
    let manifest = registry
        .files
        .join(format!("ashlar-{}.yaml", env!("CARGO_PKG_VERSION")));
    let apply = || {
        let mut kubectl = cluster.tool("kubectl");
        crate::process::run(kubectl.args(["apply", "--filename"]).arg(&manifest));
    };
    reserve_workers(cluster);
    admit(cluster, Node(1));
    apply();
    release.wait_healthy();
    system.wait_for("storagepool/main", "/status/replicas", 1);
    let writer = start_writer(cluster);

    // Applying it again issues only what is missing.
    let data = |name: &str| system.get(&format!("secret/ashlar-{name}"))["data"].take();
    let (authority, admin, controller) = (data("ca"), data("tls-admin"), data("tls-controller"));
    system.finish("delete jobs --all");
    system.finish("delete secret ashlar-tls-controller");
    apply();
    system.finish("wait jobs --all --for=condition=Complete");
    assert_eq!((data("ca"), data("tls-admin")), (authority.clone(), admin));
    assert_ne!(data("tls-controller")["tls.key"], controller["tls.key"]);
    assert_eq!(data("tls-controller")["ca.crt"], authority["ca.crt"]);

    // A second CA would split the cluster.
    system.finish("delete jobs --all");
    system.finish("delete secret ashlar-ca");
    apply();
    wait_until("the Job's refusal", || {
        let pods = json!(release.pods("certificates")).to_string();
        pods.contains("ashlar-ca is missing").then_some(())
    });
    assert!(data("ca").is_null());
    writer.wait_progress(DISKLESS_WORKER, 5);
}

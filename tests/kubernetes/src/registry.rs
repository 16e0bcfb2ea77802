//! A registry beside the control plane, to which `make publish` has pushed a release.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use crate::cluster::{Cluster, SOURCE};
use crate::process::{Background, run, wait_until};

const ADDRESS: &str = "10.77.0.1:5000";
/// The value of `REGISTRY`.
pub const REGISTRY: &str = "10.77.0.1:5000/storage";

pub struct Registry {
    /// The files of the release, after it was published.
    pub files: PathBuf,
    _server: Background,
}

/// A tool that trusts the registry. It has the API server's certificate, which the nodes trust.
pub fn tool(cluster: &Cluster, name: &str) -> Command {
    let mut command = cluster.tool(name);
    command.env("SSL_CERT_FILE", cluster.path("tls/apiserver.crt"));
    command.env("HELM_CACHE_HOME", cluster.path("cache"));
    command.env("NO_PROXY", "*");
    command
}

pub fn publish(cluster: &Cluster) -> Registry {
    let config = json!({
        "version": "0.1",
        "storage": { "filesystem": { "rootdirectory": cluster.path("registry") } },
        "http": {
            "addr": ADDRESS,
            "tls": { "certificate": cluster.path("tls/apiserver.crt"), "key": cluster.path("tls/apiserver.key") },
        },
    });
    std::fs::write(cluster.path("registry.yml"), config.to_string()).unwrap();
    let log = File::create(cluster.path("registry.log")).unwrap();
    let program = cluster.prepared("debian/usr/bin/docker-registry");
    let mut server = cluster.tool(program.to_str().unwrap());
    server.arg("serve").arg(cluster.path("registry.yml"));
    server.stdout(log.try_clone().unwrap()).stderr(log);
    let server = Background(server.spawn().unwrap());
    wait_until("the registry", || {
        let log = std::fs::read_to_string(cluster.path("registry.log")).unwrap();
        log.contains("listening on").then_some(())
    });

    let files = cluster.path("dist");
    run(Command::new("cp")
        .arg("-r")
        .arg(cluster.prepared("dist"))
        .arg(&files));
    let script = format!("{SOURCE}/../../packaging/publish.sh");
    // The second run is that after an interruption.
    for _ in 0..2 {
        run(tool(cluster, &script).arg(&files).arg(REGISTRY));
    }
    Registry {
        files,
        _server: server,
    }
}

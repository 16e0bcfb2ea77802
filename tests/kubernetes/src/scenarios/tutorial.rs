//! `docs/tutorial.md`: from a published chart to a PostgreSQL that survives its node.
//!
//! The page's commands run as they are. Ids and times vary, so only the first word of each output
//! must match the page's. The full transcript is printed, for updating the page.

use crate::cluster::{Cluster, DISKLESS_WORKER, SOURCE, STORAGE_WORKER};
use crate::kubectl::{list, text};
use crate::manual;
use crate::process::{self, WAIT_MAX, wait_until};
use crate::registry::{self, REGISTRY};
use crate::release::Release;

use super::STORAGE;

/// Only the workers have kernel NBD, so this cluster needs values that a reader's does not.
const PRELUDE: &str = r#"helm() { command helm "$@" --values "$VALUES"; }"#;

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    let mut reader = Reader {
        cluster,
        outdated: Vec::new(),
    };
    let _registry = registry::publish(cluster);
    for node in STORAGE {
        kubectl.run(&format!("label node {node} ashlar.io/storage=true"));
    }
    reader.follow("Install Ashlar");
    for pod in release.pods("storage") {
        for container in list(&pod["spec"]["containers"]) {
            let image = text(&container["image"]);
            assert!(
                image.starts_with(&format!("{REGISTRY}/ashlar@sha256:")),
                "{image}"
            );
        }
    }
    release.wait_healthy();
    reader.follow("Look at the cluster");

    kubectl.run(&format!("cordon {DISKLESS_WORKER}"));
    reader.follow("Run PostgreSQL");
    kubectl.run(&format!("uncordon {DISKLESS_WORKER}"));

    cluster.power_off(STORAGE_WORKER);
    wait_until("the database on another node", || {
        let pod = kubectl.get("pod/postgres-0");
        let is_moved = pod["spec"]["nodeName"] == DISKLESS_WORKER.to_string();
        (is_moved && pod["status"]["containerStatuses"][0]["ready"] == true).then_some(())
    });
    let transcript = reader.follow("Lose a node");
    assert!(transcript.contains(" 10000\n"), "rows are lost");

    cluster.power_on(STORAGE_WORKER);
    release.wait_healthy();
    reader.follow("Bring it back");
    reader.follow("Clean up");
    wait_until("the volume's deletion", || {
        (release.volume_count() == 0).then_some(())
    });
    let outdated = reader.outdated;
    assert!(
        outdated.is_empty(),
        "the page has other output for {outdated:#?}"
    );
}

struct Reader<'a> {
    cluster: &'a Cluster,
    /// The commands whose output differed from the page's.
    outdated: Vec<String>,
}

impl Reader<'_> {
    /// Runs the commands of a section, and returns their output.
    fn follow(&mut self, section: &str) -> String {
        let mut transcript = String::new();
        for (command, shown) in manual::session("tutorial.md", section) {
            let mut shell = registry::tool(self.cluster, "timeout");
            shell.arg((3 * WAIT_MAX).as_secs().to_string());
            shell.args(["sh", "-ec", &format!("{PRELUDE}\n{command}")]);
            shell.env("REGISTRY", REGISTRY);
            shell.env("VALUES", format!("{SOURCE}/values.yaml"));
            // Outside the checkout.
            let output = process::run(shell.current_dir("/"));
            println!("$ {command}\n{output}");
            if shown != "...\n" && first_word(&output) != first_word(&shown) {
                self.outdated.push(command);
            }
            transcript += &output;
        }
        transcript
    }
}

fn first_word(output: &str) -> Option<&str> {
    output.split_whitespace().next()
}

//! `docs/tutorial.md`: from a published chart to a PostgreSQL that survives its node.
//!
//! The page's commands run as they are, on three nodes with default values. Ids, names and numbers
//! vary, so each line of output must only have the shape of the page's. The full transcript is
//! printed, for updating the page.

use crate::cluster::{Cluster, DISKLESS_WORKER, Node, STORAGE_WORKER};
use crate::kubectl::{list, text};
use crate::manual;
use crate::process::{self, WAIT_MAX, wait_until};
use crate::registry::{self, REGISTRY};
use crate::release::Release;

/// The third node. It lacks kernel NBD, so a cordon keeps the database off it.
const CONTROL: Node = Node(3);

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    let mut reader = Reader {
        cluster,
        outdated: Vec::new(),
    };
    let _registry = registry::publish(cluster);
    for node in [Node(1), Node(2)] {
        cluster.power_off(node);
        kubectl.finish(&format!("delete node {node}"));
    }
    cluster.on(CONTROL, include_str!("../../cluster/state-disk.sh"));
    kubectl.run(&format!("taint node {CONTROL} test.ashlar.io/kind-"));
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
    for node in [CONTROL, STORAGE_WORKER, DISKLESS_WORKER] {
        release.wait_condition(node, "Serving", "Serving");
    }
    release.wait_healthy();
    reader.follow("Look at the cluster");

    kubectl.run(&format!("cordon {CONTROL} {DISKLESS_WORKER}"));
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
    kubectl.run(&format!("uncordon {CONTROL}"));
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
            shell.args(["sh", "-ec", &command]);
            shell.env("REGISTRY", REGISTRY);
            // Outside the checkout.
            let output = process::run(shell.current_dir("/"));
            println!("$ {command}\n{output}");
            if shown != "...\n" && shape(&output) != shape(&shown) {
                self.outdated.push(command);
            }
            transcript += &output;
        }
        transcript
    }
}

/// The lines, sorted, without the words that vary from run to run.
fn shape(output: &str) -> Vec<String> {
    let word = |word: &'_ str| -> Option<String> {
        let bare = word.trim_end_matches([',', ';']);
        match bare {
            "B" | "KiB" | "MiB" | "GiB" => None,
            "leader" | "follower" => Some("ROLE".to_owned()),
            // A release.
            _ if bare.split('.').filter(|n| n.parse::<u8>().is_ok()).count() == 3 => {
                Some(bare.to_owned())
            }
            _ if bare.contains(|c: char| c.is_ascii_digit()) => Some("N".to_owned()),
            _ => Some(word.to_owned()),
        }
    };
    let line = |line: &str| Vec::from_iter(line.split_whitespace().filter_map(word)).join(" ");
    let mut lines: Vec<_> = output.trim().lines().map(line).collect();
    lines.sort();
    lines
}

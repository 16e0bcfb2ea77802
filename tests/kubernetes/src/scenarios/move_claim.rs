//! Ten claims of a Helm release move in from `local` volumes and back, as
//! `docs/volumes/move-a-claim.md` says. The command is killed after each change that it makes.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use serde_json::{Value, json};

use super::container_nodes::BALLAST;
use crate::cluster::{Cluster, Node, SOURCE};
use crate::kubectl::{Kubectl, list, name, text};
use crate::process::{self, wait_until};
use crate::release::Release;

const NODE: Node = Node(1);
const CLAIMS: usize = 10;
const WORKLOADS: [&str; 2] = ["deployment/web", "statefulset/db"];
const TABLE_BYTES: f64 = (8 << 20) as f64;
/// Runs on the node, in a volume's directory.
const FILL: &str = r#"mkdir -m 750 db; head -c 8M /dev/urandom >db/table; ln db/table db/hard; ln -s db/table .link
    truncate -s 1G sparse; echo end >>sparse; mkfifo pipe; chown -R 999:998 . ; chmod 2775 .
    python3 -c 'import os; os.setxattr("db/table", "user.origin", b"local")'"#;
/// Rewrites 1 % of each table.
const CHANGE: &str = "for volume in /data/*; do for block in $(seq 0 100 1999); do
    dd if=/dev/urandom of=$volume/db/table bs=4k seek=$block count=1 conv=notrunc status=none; done; done";
const DESCRIBE: &str = "for volume in /data/*; do cd $volume; stat -c '%a %u:%g' .; test $(du -k sparse | cut -f 1) -lt 1024
    /usr/bin/tar -c --xattrs --sparse --sort=name --numeric-owner --exclude=sparse --exclude=log \
        --pax-option=exthdr.name=%d/%f,delete=atime,delete=ctime $(ls -A) | md5sum; stat -c %s sparse; tail -c 4 sparse; done";

struct Application<'a> {
    cluster: &'a Cluster,
    kubectl: Kubectl<'a>,
    /// The result of [`DESCRIBE`] in both pods.
    files: [String; 2],
}

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    kubectl.apply(&json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": { "name": "local" },
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }));
    (0..CLAIMS).for_each(|number| add_local_volume(cluster, number, FILL));
    let mut app = Application {
        cluster,
        kubectl,
        files: Default::default(),
    };
    app.deploy();
    app.files = app.describe();
    let before = app.metadata();
    // Empty volumes, which a claim must get only as the target of a move.
    (CLAIMS..2 * CLAIMS + 2).for_each(|number| add_local_volume(cluster, number, "true"));

    // The user stops the pods.
    let mut has_stopped = false;
    let output = app.move_with_kills("default --to ashlar", |app, output| {
        if !has_stopped && output.contains("waits for these pods to stop") {
            app.change();
            has_stopped = true;
            kubectl.run(&format!("scale {} --replicas=0", WORKLOADS.join(" ")));
        }
    });
    check_final_passes(&output);
    app.check("ashlar", 2, &before);
    wait_until("the volumes to name their claims", || {
        let volumes = release.query("volume list");
        let mut claims = list(&volumes).iter().map(|volume| text(&volume["claim"]));
        claims
            .all(|claim| before.contains_key(claim.trim_start_matches("default/")))
            .then_some(())
    });

    // The controllers recreate the pods at once, and a tool the claims.
    let manifest = process::run(cluster.tool("helm").args(["get", "manifest", "shop"]));
    app.change();
    app.move_with_kills("--from-class ashlar --to local --restart", |_, _| {
        // It fails for the objects that exist.
        let file = cluster.path("application.yaml");
        std::fs::write(&file, &manifest).unwrap();
        kubectl
            .command("create --filename")
            .arg(file)
            .output()
            .unwrap();
    });
    app.check("local", 3, &before);

    // The volumes in Ashlar lack the last start and stop.
    app.move_with_kills("default --undo --restart", |_, _| {});
    app.check("ashlar", 3, &before);
    assert!(
        cluster
            .plugin("move default --undo --yes")
            .contains("has no move to undo")
    );
    a_move_that_fails_leaves_the_claim(&app, &before);

    cluster.plugin("move default --delete-old --yes");
    process::run(cluster.tool("helm").args(["uninstall", "shop"]));
    release.delete_workloads();
    kubectl.finish("delete persistentvolumes --selector=test.ashlar.io/local");
    the_disk_file_takes_the_freed_space(release);
}

fn add_local_volume(cluster: &Cluster, number: usize, fill: &str) {
    let path = format!("/var/lib/local/{number}");
    cluster.on(NODE, &format!("set -e; mkdir -p {path}; cd {path}; {fill}"));
    let node =
        json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [NODE.to_string()] });
    cluster.kubectl().apply(&json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": { "name": format!("local-{number}"), "labels": { "test.ashlar.io/local": "true" } },
        "spec": {
            "storageClassName": "local",
            "accessModes": ["ReadWriteOnce"],
            "capacity": { "storage": "128Mi" },
            "local": { "path": path },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [node] }] } },
        },
    }));
}

impl Application<'_> {
    /// Installs or upgrades the release, which also scales its workloads up.
    fn deploy(&self) {
        let mut helm = self.cluster.tool("helm");
        process::run(helm.args([
            "upgrade",
            "--install",
            "shop",
            &format!("{SOURCE}/application"),
        ]));
        for workload in WORKLOADS {
            self.kubectl.finish(&format!("rollout status {workload}"));
        }
    }

    fn describe(&self) -> [String; 2] {
        WORKLOADS.map(|workload| self.kubectl.exec(workload, DESCRIBE))
    }

    fn change(&mut self) {
        for workload in WORKLOADS {
            self.kubectl.exec(workload, CHANGE);
        }
        self.files = self.describe();
    }

    /// What each claim must keep.
    fn metadata(&self) -> BTreeMap<String, Value> {
        let kept = |claim: &Value| {
            let (labels, spec) = (&claim["metadata"]["labels"], &claim["spec"]);
            let release = &claim["metadata"]["annotations"]["meta.helm.sh/release-name"];
            let kept = json!([
                labels["team"],
                labels["app"],
                release,
                spec["storageClassName"],
                spec["resources"]
            ]);
            (name(claim).to_owned(), kept)
        };
        self.kubectl
            .items("persistentvolumeclaims")
            .iter()
            .map(kept)
            .collect()
    }

    /// Repeats the command until it succeeds, and returns all its output. A run that only waits ends
    /// by its timeout.
    fn move_with_kills(&mut self, line: &str, mut between: impl FnMut(&mut Self, &str)) -> String {
        let (mut all, mut kills) = (String::new(), 0);
        for _ in 0..1000 {
            let output = self.killed_move(line).output().unwrap();
            let shown = String::from_utf8_lossy(&output.stdout);
            all += &shown;
            match (output.status.code(), output.status.signal()) {
                (Some(0), _) => {
                    println!("  move {line}: killed {kills} times");
                    assert!(kills > 5 * CLAIMS);
                    return all;
                }
                (Some(5), _) => {}
                (_, Some(9)) => kills += 1,
                _ => panic!("{output:?}"),
            }
            between(self, &shown);
        }
        panic!("the move does not end:\n{all}");
    }

    fn killed_move(&self, line: &str) -> Command {
        let script = format!(
            "PATH={SOURCE}/application/killing-kubectl:$PATH exec kubectl-ashlar move {line} --yes --timeout 5s"
        );
        let mut shell = self.cluster.tool("sh");
        shell.args(["-c", &script]);
        shell.env("SIGNALLED", self.cluster.path("signalled"));
        shell
    }

    /// Upgrades the release, and checks the claims and what the pods find. They have started `starts` times.
    fn check(&self, class: &str, starts: usize, metadata: &BTreeMap<String, Value>) {
        let kubectl = self.kubectl;
        self.deploy();
        assert_eq!(self.metadata(), *metadata);
        for claim in kubectl.items("persistentvolumeclaims") {
            let volume = kubectl.get(&format!("pv/{}", text(&claim["spec"]["volumeName"])));
            let policy = if class == "local" { "Retain" } else { "Delete" };
            assert_eq!(volume["spec"]["storageClassName"], class, "{volume}");
            assert_eq!(volume["spec"]["persistentVolumeReclaimPolicy"], policy);
        }
        let log = format!("{}start\n", "start\nstop\n".repeat(starts - 1)).repeat(5);
        for workload in WORKLOADS {
            wait_until("the pod's first line", || {
                kubectl
                    .exec(workload, "tail -n 1 /data/4/log")
                    .contains("start")
                    .then_some(())
            });
            assert_eq!(kubectl.exec(workload, "cat /data/*/log"), log);
        }
        assert_eq!(self.describe(), self.files);
        let pods = kubectl.items("pods");
        let restarts = pods
            .iter()
            .map(|pod| &pod["status"]["containerStatuses"][0]["restartCount"]);
        assert_eq!(Vec::from_iter(restarts), [0, 0], "{pods:?}");
    }
}

/// The lines `CLAIM: the final pass copied SIZE of SIZE`.
fn check_final_passes(output: &str) {
    let mut copied = BTreeMap::new();
    for line in output.lines() {
        if let Some((claim, sizes)) = line.split_once(": the final pass copied ") {
            let words = Vec::from_iter(sizes.split(' '));
            let unit = ["B", "KiB", "MiB"]
                .iter()
                .position(|unit| *unit == words[1]);
            let bytes = words[0].parse::<f64>().unwrap() * f64::from(1 << (10 * unit.unwrap()));
            copied.insert(claim, 100.0 * bytes / TABLE_BYTES);
        }
    }
    let most = copied.values().copied().fold(0.0, f64::max);
    println!("  with 1 % changed, a final pass copied at most {most:.1} %");
    assert!(
        copied.len() == CLAIMS && most > 0.0 && most <= 5.0,
        "{copied:?}"
    );
}

/// The new volume has files, and then too little room. Then a move is cancelled. The pod runs throughout.
fn a_move_that_fails_leaves_the_claim(app: &Application<'_>, metadata: &BTreeMap<String, Value>) {
    let (cluster, kubectl) = (app.cluster, app.kubectl);
    let command = |line: &str| {
        let output = cluster
            .plugin_command(&format!("move default/web-0 --yes {line}"))
            .output();
        let output = output.unwrap();
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    let on_free_volumes = |script: &str| {
        for volume in kubectl.items("persistentvolumes --selector=test.ashlar.io/local") {
            if volume["status"]["phase"] == "Available" {
                let path = text(&volume["spec"]["local"]["path"]);
                cluster.on(NODE, &format!("{script} {path}"));
            }
        }
    };
    on_free_volumes("cp /etc/passwd");
    let (code, error) = command("--to local");
    assert!(code == Some(4) && error.contains("not empty"), "{error}");
    let kept = cluster.on(NODE, "ls /var/lib/local/*/passwd");
    assert_eq!(kept.lines().count(), 2);
    on_free_volumes("mount -t tmpfs -o size=1M small");
    let (code, error) = command("--to local");
    assert!(
        code == Some(4) && error.contains("pass a larger --size"),
        "{error}"
    );
    assert_eq!(command("--to ashlar-single --timeout 10s").0, Some(5));
    assert_eq!(command("--cancel").0, Some(0));
    app.check("ashlar", 3, metadata);
    let claim = kubectl.get("pvc/web-0");
    assert_eq!(
        claim["metadata"]["finalizers"],
        json!(["kubernetes.io/pvc-protection"])
    );
}

fn the_disk_file_takes_the_freed_space(release: &Release<'_>) {
    let capacity = || {
        let disks = release.query("disk list");
        let disk = list(&disks)
            .iter()
            .find(|disk| disk["node"] == NODE.to_string());
        disk.unwrap()["capacity_bytes"].as_u64().unwrap() >> 20
    };
    let before = capacity();
    release.cluster.on(NODE, &format!("rm {BALLAST}"));
    let after = wait_until("the disk to grow", || {
        Some(capacity()).filter(|now| *now > before)
    });
    println!("  the disk of {NODE} grew from {before} to {after} MiB");
}

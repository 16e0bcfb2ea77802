//! A user with the role `edit` lists, forks and reverts the restore points of a claim, and reaches
//! no others. The test also plays the kubelet of the operator's Jobs.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs;
use std::process::Output;
use std::time::Duration;

use ashlar_tests::e2e::csi::create;
use ashlar_tests::e2e::{Helper, Kubernetes, binary, have, wait_until};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::site::{LIMIT, Site, text};

const CONTROLLERS: [&str; 3] = ["pvc-protection", "clusterrole-aggregation", "namespace"];
/// Two rounds of the lists, and a listing of the repository.
const IDLE: Duration = Duration::from_secs(22);

struct World {
    operator: Option<Helper>,
    site: Site,
    directory: TempDir,
}

impl World {
    fn start() -> Option<Self> {
        if !Kubernetes::is_installed() || !have(&["kubectl"]) {
            return None;
        }
        let directory = tempfile::tempdir().unwrap();
        let site = Site::with_controllers(&directory.path().join("repository"), &CONTROLLERS);
        site.class("plain", "Immediate", &json!({}));
        site.cluster.ok(&["backup", "init"]);
        Some(Self {
            operator: Some(site.operator()),
            site,
            directory,
        })
    }

    fn kubectl(&self, line: &str) -> Output {
        let cluster = &self.site.cluster;
        let mut command = cluster.command("kubectl".as_ref());
        command
            .args(line.split_whitespace())
            .env("KUBECONFIG", cluster.scratch("kubernetes/admin.conf"))
            .env("KUBECACHEDIR", cluster.scratch("kubectl-cache"));
        command.output().unwrap()
    }

    /// kubectl as the user who has the name of a namespace, and the role `edit` there.
    fn as_user(&self, user: &str, line: &str) -> Result<String, String> {
        let output = self.kubectl(&format!("--as={user} --namespace={user} {line}"));
        let shown = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() {
            Ok(shown)
        } else {
            Err(shown)
        }
    }

    fn namespace(&self, name: &str) {
        let api = &self.site.api;
        api.create("namespaces", &json!({ "metadata": { "name": name } }));
        let binding = json!({
            "metadata": { "name": "edit" },
            "roleRef": { "kind": "ClusterRole", "name": "edit" },
            "subjects": [{ "kind": "User", "name": name }],
        });
        api.create(&format!("{name}/rolebindings"), &binding);
        wait_until("the user's rights", LIMIT, || {
            self.as_user(name, "get restorepoints,volumeforks").ok()
        });
    }

    fn new_claim(&self, claim: &str, annotations: &Value, volume: Option<&str>) {
        let (namespace, name) = claim.split_once('/').unwrap();
        let spec = json!({
            "storageClassName": "plain",
            "volumeName": volume,
            "volumeMode": "Block",
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": "16Mi" } },
        });
        let metadata = json!({ "name": name, "annotations": annotations });
        let object = json!({ "metadata": metadata, "spec": spec });
        (self.site.api).create(&format!("{namespace}/persistentvolumeclaims"), &object);
    }

    /// Provisions a claim, and waits until the operator has recorded its owner.
    fn bound_claim(&self, claim: &str) -> String {
        self.new_claim(claim, &Value::Null, None);
        self.site.provision(claim);
        let volume = self.site.volume(claim);
        wait_until("the record of the owner", LIMIT, || {
            let shown = self.site.cluster.json(&["volume", "show", &volume]);
            shown["labels"].get("ashlar.io/claim-owner").map(drop)
        });
        volume
    }

    fn stamp(&self, claim: &str) -> u64 {
        (self.site).attached(&self.site.volume(claim), |nbd| nbd.read_stamp(0).unwrap())
    }

    fn set_stamp(&self, claim: &str, stamp: u64) {
        self.site.attached(&self.site.volume(claim), |nbd| {
            nbd.write_stamp(0, stamp).unwrap();
            nbd.flush().unwrap();
        });
        // Points are told apart by the second.
        std::thread::sleep(Duration::from_secs(1));
    }

    /// The status of a claim's RestorePoints, once it has these numbers of snapshots and backups.
    fn points(&self, claim: &str, counts: [u64; 2]) -> Value {
        let (namespace, name) = claim.split_once('/').unwrap();
        wait_until(&format!("{counts:?} points of {claim}"), LIMIT, || {
            let mut object = (self.site.api).get(&format!("{namespace}/restorepoints"), name)?;
            let status = object["status"].take();
            (status["snapshots"] == counts[0] && status["backups"] == counts[1]).then_some(status)
        })
    }

    /// Creates a request as the namespace's user.
    fn submit(&self, kind: &str, request: &str, spec: &Value) -> Result<String, String> {
        let (namespace, name) = request.split_once('/').unwrap();
        let object = json!({ "apiVersion": "ashlar.io/v1alpha1", "kind": kind, "metadata": { "name": name }, "spec": spec });
        let file = self.site.cluster.scratch("request.json");
        fs::write(&file, object.to_string()).unwrap();
        self.as_user(namespace, &format!("create --filename={}", file.display()))
    }

    /// The status of a request, once it has one of some phases.
    fn phase(&self, kind: &str, request: &str, phases: &[&str]) -> Value {
        let (namespace, name) = request.split_once('/').unwrap();
        let collection = format!("{namespace}/{}s", kind.to_lowercase());
        wait_until(&format!("{request} is {phases:?}"), LIMIT, || {
            self.run_jobs();
            let status = self.site.api.get(&collection, name)?["status"].take();
            (phases.contains(&status["phase"].as_str()?)).then_some(status)
        })
    }

    fn run_jobs(&self) {
        let Site { api, cluster, .. } = &self.site;
        for pod in api.all("pods") {
            let is_job = pod["metadata"]["ownerReferences"][0]["kind"] == "Job";
            if is_job && pod["status"]["phase"] == "Pending" {
                let container = &pod["spec"]["containers"][0];
                let user = container["env"].as_array().unwrap().last().unwrap();
                let mut command = cluster.command(&binary("ashlar"));
                command.arg("--dir").arg(cluster.dir());
                command.args(container["args"].as_array().unwrap().iter().map(text));
                command.env(text(&user["name"]), text(&user["value"]));
                let output = command.output().unwrap();
                assert!(output.status.success(), "{output:?}");
                let path = format!("{}/status", text(&pod["metadata"]["name"]));
                let ended = json!({ "status": { "phase": "Succeeded" } });
                api.patch("pods", &path, &ended);
            }
        }
    }

    /// Forks a claim, and returns the stamp of the new one.
    fn fork(&self, request: &str, spec: &Value) -> u64 {
        self.submit("VolumeFork", request, spec).unwrap();
        let status = self.phase("VolumeFork", request, &["Running", "Failed"]);
        assert_eq!(status["phase"], "Running", "{status}");
        self.site.provision(request);
        let status = self.phase("VolumeFork", request, &["Succeeded", "Failed"]);
        assert_eq!(status["phase"], "Succeeded", "{status}");
        let claim = self.site.claim(request).unwrap();
        assert!(claim["metadata"]["annotations"]["ashlar.io/fork"].is_null());
        assert_eq!(claim["spec"]["volumeMode"], "Block");
        self.stamp(request)
    }

    /// Reverts a claim, and returns its stamp.
    fn revert(&self, request: &str, spec: &Value) -> u64 {
        self.submit("VolumeRevert", request, spec).unwrap();
        let status = self.phase("VolumeRevert", request, &["Succeeded", "Failed"]);
        assert_eq!(status["phase"], "Succeeded", "{status}");
        let (namespace, _) = request.split_once('/').unwrap();
        self.stamp(&format!("{namespace}/{}", text(&spec["claimName"])))
    }

    /// Requests that must fail, each with a part of its message.
    fn refused(&self, requests: &[(&str, &str, Value, &str)]) {
        for (kind, request, spec, _) in requests {
            self.submit(kind, request, spec).unwrap();
        }
        for (kind, request, _, why) in requests {
            let status = self.phase(kind, request, &["Running", "Succeeded", "Failed"]);
            let is_refused = status["phase"] == "Failed" && text(&status["message"]).contains(why);
            assert!(is_refused, "{request}: {status}");
        }
    }

    /// The requests to change Ashlar's resources that the API server has had.
    fn writes(&self) -> u64 {
        let metrics = String::from_utf8(self.kubectl("get --raw /metrics").stdout).unwrap();
        let is_write = |line: &&str| {
            line.starts_with("apiserver_request_total{")
                && line.contains(r#"group="ashlar.io""#)
                && !["GET", "LIST", "WATCH"].iter().any(|v| line.contains(v))
        };
        let count = |line: &str| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
        metrics.lines().filter(is_write).map(count).sum()
    }

    fn a_restart_writes_nothing(&mut self) {
        let mut before = 0;
        wait_until("the last write", LIMIT, || {
            std::thread::sleep(Duration::from_secs(11));
            (std::mem::replace(&mut before, self.writes()) == before).then_some(())
        });
        self.operator = None;
        self.operator = Some(self.site.operator());
        std::thread::sleep(IDLE);
        assert!(before > 0);
        assert_eq!(self.writes(), before);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let all = self.kubectl("get ashlar --all-namespaces").stdout;
            eprintln!("{}", String::from_utf8_lossy(&all));
        }
    }
}

/// The points of `shop/db`, whose stamps are 1, 2 and 3.
struct Points {
    old: Value,
    backup: Value,
    new: Value,
}

fn by(field: &str, point: &Value) -> Value {
    let value = &point[if field == "time" { "time" } else { "id" }];
    json!({ "claimName": "db", field: value })
}

#[test]
fn a_user_gets_back_the_data_of_the_namespace_and_no_other() {
    let Some(mut world) = World::start() else {
        return;
    };
    world.namespace("shop");
    world.namespace("blog");
    let volume = world.bound_claim("shop/db");
    world.bound_claim("blog/db");
    let points = all_points_are_listed(&world, &volume);
    world.a_restart_writes_nothing();
    a_claim_is_forked_and_reverted(&world, &points);
    only_the_newest_revert_runs(&world, &points, &volume);
    bad_requests_change_nothing(&world, &points);
    a_stalled_fork_is_retried_or_fails(&world, &volume);
    a_deleted_claim_is_forked(&world, &points);
    a_namesake_inherits_only_by_permission(&world, &points, &volume);
}

#[test]
fn retention_spares_the_points_of_unfinished_requests() {
    let Some(world) = World::start() else { return };
    world.namespace("shop");
    let (volume, cluster) = (world.bound_claim("shop/db"), &world.site.cluster);
    world.set_stamp("shop/db", 1);
    world.site.class("late", "WaitForFirstConsumer", &json!({}));
    let names = [
        "forked",
        "reverted",
        "forked-backup",
        "unused",
        "unused-backup",
    ];
    let url = format!("file://{}/repository", world.directory.path().display());
    for name in names {
        let mut line = vec!["schedule", "create", name, "--cron=* * * * *", "--keep=1"];
        line.extend(["--volume", &volume]);
        if name.ends_with("backup") {
            line.extend(["--backup-to", &url]);
        }
        cluster.ok(&line);
    }
    let after_run = |name: &str, runs: u64| {
        wait_until(&format!("run {runs} of {name}"), LIMIT, || {
            let shown = cluster.json(&["schedule", "show", name]);
            (shown["runs"].as_u64()? >= runs && shown["last"]["outcome"] == "done").then_some(())
        });
    };
    let ready = |name: &str| {
        let all = match name.ends_with("backup") {
            true => cluster.json(&["backup", "list", "--from", &url]),
            false => cluster.json(&["snapshot", "list", &volume]),
        };
        let own = all.as_array().unwrap().iter().filter(|s| {
            s["schedule"] == name
                || (s["state"] == "ready" && s["labels"]["ashlar.io/schedule"] == name)
        });
        Vec::from_iter(own.map(|snapshot| snapshot["id"].clone()))
    };
    let points = names.map(|name| {
        after_run(name, 1);
        cluster.ok(&["schedule", "pause", name]);
        json!({ "claimName": "db", "point": ready(name).pop() })
    });
    // The forks wait for a pod, and nothing runs the revert's Job.
    for (index, kind) in ["VolumeFork", "VolumeRevert", "VolumeFork"]
        .iter()
        .enumerate()
    {
        let (name, mut spec) = (names[index], points[index].clone());
        if *kind == "VolumeFork" {
            spec["storageClassName"] = json!("late");
        }
        world.submit(kind, &format!("shop/{name}"), &spec).unwrap();
        wait_until("the request's start", LIMIT, || {
            let collection = format!("shop/{}s", kind.to_lowercase());
            (world.site.api.get(&collection, name)?["status"]["phase"] == "Running").then_some(())
        });
    }
    let runs = names.map(|name| {
        let before = cluster.json(&["schedule", "show", name]);
        cluster.ok(&["schedule", "resume", name]);
        before
    });
    for (index, name) in names.into_iter().enumerate() {
        after_run(name, runs[index]["runs"].as_u64().unwrap() + 1);
        let is_kept = ready(name).contains(&points[index]["point"]);
        assert_eq!(is_kept, !name.starts_with("unused"), "{name}");
    }
    wait_until("the deletion's event", LIMIT, || {
        let events = cluster.ok(&["events", "--volume", &volume]);
        (events.contains("deleted the expired snapshot unused-")).then_some(())
    });
}

fn all_points_are_listed(world: &World, volume: &str) -> Points {
    let cluster = &world.site.cluster;
    let to = format!(
        "--to=file://{}/repository",
        world.directory.path().display()
    );
    world.set_stamp("shop/db", 1);
    cluster.ok(&["snapshot", "create", volume, "--name=old"]);
    world.set_stamp("shop/db", 2);
    cluster.ok(&["backup", "create", "--volume", volume, &to]);
    world.set_stamp("shop/db", 3);
    cluster.ok(&["snapshot", "create", volume, "--name=new"]);
    world.set_stamp("shop/db", 4);

    let status = world.points("shop/db", [2, 1]);
    let [new, backup, old] = [0, 1, 2].map(|n| status["points"][n].clone());
    assert_eq!(backup["type"], "Backup");
    assert_eq!(status["lastBackup"], backup["time"]);
    assert_eq!(status["lastSnapshot"], new["time"]);
    let table = world.as_user("shop", "get restorepoints").unwrap();
    let row: Vec<_> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert!(
        table.contains("LAST BACKUP") && row[5].ends_with(['s', 'm']),
        "{table}"
    );
    println!("{table}");
    world.points("blog/db", [0, 0]);
    for (user, line) in [
        ("blog", "get restorepoints --namespace=shop"),
        ("shop", "delete restorepoints db"),
        ("shop", "annotate namespace shop a=b"),
    ] {
        assert!(world.as_user(user, line).unwrap_err().contains("Forbidden"));
    }
    Points { old, backup, new }
}

fn a_claim_is_forked_and_reverted(world: &World, points: &Points) {
    assert_eq!(world.fork("shop/first", &by("point", &points.old)), 1);
    assert_eq!(world.fork("shop/second", &by("point", &points.backup)), 2);
    assert_eq!(world.stamp("shop/db"), 4);
    // A backup counts without its local snapshot.
    let cluster = &world.site.cluster;
    for snapshot in cluster.json(&["snapshot", "list"]).as_array().unwrap() {
        if snapshot["labels"]
            .get("ashlar.io/backup-repository")
            .is_some()
        {
            cluster.ok(&["snapshot", "delete", text(&snapshot["id"]), "--yes"]);
        }
    }
    assert_eq!(world.revert("shop/a", &by("time", &points.old)), 1);
    assert_eq!(world.revert("shop/b", &by("time", &points.backup)), 2);
    let mut other = by("backupId", &points.backup);
    other["claimName"] = json!("first");
    assert_eq!(world.revert("shop/c", &other), 2);

    // A snapshot needs no repository.
    let repository = world.directory.path().join("repository");
    let aside = repository.with_extension("aside");
    fs::rename(&repository, &aside).unwrap();
    assert_eq!(world.revert("shop/d", &by("point", &points.new)), 3);
    fs::rename(&aside, &repository).unwrap();
}

fn only_the_newest_revert_runs(world: &World, points: &Points, volume: &str) {
    let (api, kind) = (&world.site.api, "VolumeRevert");
    let says = |name: &str, part: &str| {
        wait_until(&format!("{name} says {part}"), LIMIT, || {
            let request = api.get("shop/volumereverts", name)?;
            (request["status"]["message"].as_str()?.contains(part)).then_some(())
        });
    };
    world.set_stamp("shop/db", 5);
    world.site.published(volume, || {
        for (name, point) in [("shop/x9", &points.old), ("shop/x2", &points.new)] {
            world.submit(kind, name, &by("point", point)).unwrap();
        }
        says("x9", "x2 replaces it");
        // A request that cannot run replaces none.
        let early = json!({ "claimName": "db", "time": "2020-01-01T00:00:00Z" });
        world.refused(&[(kind, "shop/x3", early, "at or before")]);
        says("x2", "stop its pods");
    });
    world.phase(kind, "shop/x2", &["Succeeded"]);
    world.phase(kind, "shop/x9", &["Failed"]);
    assert_eq!(world.stamp("shop/db"), 3);

    let restored = format!(
        "db has the data of the snapshot of {}",
        text(&points.new["time"])
    );
    wait_until("the user's Events", LIMIT, || {
        let line = "get events --field-selector=involvedObject.name=";
        let [first, second] = ["x9", "x2"].map(|n| world.as_user("shop", &format!("{line}{n}")));
        (first.ok()?.contains("x2 has replaced it") && second.ok()?.contains(&restored))
            .then_some(())
    });
    let events = world.site.cluster.ok(&["events"]);
    for part in [
        "VolumeRevert/shop/x2 (",
        "for claim shop/first as a clone of snapshot old",
    ] {
        assert!(events.contains(part), "{part}: {events}");
    }
    for noise in ["requested the list of", "snapshot undo-"] {
        assert!(!events.contains(noise), "{events}");
    }
}

fn bad_requests_change_nothing(world: &World, points: &Points) {
    let at = |time: &str| json!({ "claimName": "db", "time": time });
    let mut foreign = by("point", &points.old);
    foreign["storageClassName"] = json!("foreign");
    let class = json!({ "metadata": { "name": "foreign" }, "provisioner": "example.com/other" });
    world.site.api.create("storageclasses", &class);
    let mut encrypted = foreign.clone();
    encrypted["storageClassName"] = json!("secret");
    (world.site).class("secret", "Immediate", &json!({ "encryption": "luks2" }));
    let typo = json!({ "claimName": "bd", "time": points.new["time"] });
    let (fork, revert, none) = ("VolumeFork", "VolumeRevert", "no such");
    world.refused(&[
        (fork, "blog/a", by("point", &points.old), none),
        (fork, "blog/b", by("point", &points.backup), none),
        (fork, "blog/c", by("time", &points.new), "at or before"),
        (fork, "shop/typo", typo, "no claim bd is bound"),
        (revert, "blog/a", by("point", &points.old), none),
        (revert, "blog/b", by("backupId", &points.backup), none),
        (
            fork,
            "shop/early",
            at("2020-01-01T00:00:00+02:00"),
            "at or before",
        ),
        (fork, "shop/never", at("2020-02-31T00:00:00Z"), "is invalid"),
        (
            revert,
            "shop/late",
            at("2999-01-01T00:00:00Z"),
            "check its zone",
        ),
        (fork, "shop/secret", encrypted, "another encryption"),
        (fork, "shop/db", by("point", &points.old), "exists"),
        (fork, "shop/elsewhere", foreign, "is not of csi.ashlar.io"),
    ]);
    let mut both = by("point", &points.old);
    both["time"] = points.old["time"].clone();
    for (kind, spec) in [(fork, &both), (revert, &both), (revert, &at("yesterday"))] {
        let error = world.submit(kind, "shop/invalid", spec).unwrap_err();
        assert!(error.contains("is invalid"), "{error}");
    }
    let error = world.submit(fork, "shop/invalid", &at("2020-01-01T00:00:00"));
    assert!(error.unwrap_err().contains("seconds and a zone"));
    assert_eq!(world.stamp("shop/db"), 3);

    // The annotation alone gives a claim neither data nor an empty volume.
    world.new_claim("blog/a", &json!({ "ashlar.io/fork": "a" }), None);
    let claim = world.site.claim("blog/a").unwrap();
    let request = world.site.request(&claim["metadata"], &claim["spec"]);
    let error = world.site.create(&request).unwrap_err();
    assert!(error.message().contains("no restore point"), "{error}");
    let forged = r#"patch volumefork a --subresource=status --type=merge --patch={"status":{}}"#;
    let error = world.as_user("blog", forged).unwrap_err();
    assert!(error.contains("Forbidden"), "{error}");
}

fn a_stalled_fork_is_retried_or_fails(world: &World, volume: &str) {
    let Site { api, cluster, .. } = &world.site;
    world.site.class("late", "WaitForFirstConsumer", &json!({}));
    cluster.ok(&["snapshot", "create", volume, "--name=brief"]);
    let mut spec = by("point", &cluster.json(&["snapshot", "show", "brief"]));
    spec["storageClassName"] = json!("late");
    world.submit("VolumeFork", "shop/stalled", &spec).unwrap();
    world.phase("VolumeFork", "shop/stalled", &["Running"]);

    // Its claim has no node, as after a full pool.
    api.create("nodes", &json!({ "metadata": { "name": "node-1" } }));
    let labels = json!({
        "app.kubernetes.io/name": "ashlar",
        "app.kubernetes.io/instance": "ashlar",
        "app.kubernetes.io/component": "csi-node",
    });
    let pod =
        json!({ "nodeName": "node-1", "containers": [{ "name": "driver", "image": "none" }] });
    api.create(
        "pods",
        &json!({ "metadata": { "name": "plugin", "labels": labels }, "spec": pod }),
    );
    let ready =
        json!({ "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] });
    api.patch("pods", "plugin/status", &json!({ "status": ready }));
    wait_until("a selected node", LIMIT, || {
        let claim = world.site.claim("shop/stalled")?;
        (claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"] == "node-1")
            .then_some(())
    });
    api.remove("pods", "plugin");

    cluster.ok(&["snapshot", "delete", "brief", "--yes"]);
    let status = world.phase("VolumeFork", "shop/stalled", &["Failed"]);
    assert!(
        text(&status["message"]).contains("deleted first"),
        "{status}"
    );
    // A new request does not take over the old one's claim.
    world.as_user("shop", "delete volumefork stalled").unwrap();
    world.refused(&[("VolumeFork", "shop/stalled", spec, "exists")]);
}

fn a_deleted_claim_is_forked(world: &World, points: &Points) {
    let first = world.site.claim("shop/first").unwrap();
    let deletion = "delete pvc/db pvc/first volumefork/db";
    world.as_user("shop", deletion).unwrap();
    // external-provisioner repeats a call whose response it has missed, in order to delete.
    let repeated = world.site.request(&first["metadata"], &first["spec"]);
    world.site.create(&repeated).unwrap();
    world.new_claim("shop/first", &Value::Null, None);
    world.site.create(&repeated).unwrap();

    let status = world.points("shop/db", [0, 1]);
    assert_eq!(status["bound"], false);
    assert_eq!(world.fork("shop/db", &by("time", &points.new)), 2);
    wait_until("the new volume has no backup", LIMIT, || {
        let status = world.points("shop/db", [0, 1]);
        let is_gone = world.site.api.get("shop/restorepoints", "first").is_none();
        (status["bound"] == true && status["lastBackup"].is_null() && is_gone).then_some(())
    });
}

fn a_namesake_inherits_only_by_permission(world: &World, points: &Points, volume: &str) {
    let api = &world.site.api;
    api.remove("namespaces", "shop");
    wait_until("the end of the namespace", LIMIT, || {
        api.get("namespaces", "shop").is_none().then_some(())
    });
    world.namespace("shop");
    // An administrator hands over the retained volume, but not its past. Without the claim's name
    // in the reference, the pending claim `blog/a` could take it.
    let reserved = json!({ "spec": { "claimRef": { "uid": null, "resourceVersion": null } } });
    api.patch("persistentvolumes", volume, &reserved);
    world.new_claim("shop/db", &Value::Null, Some(volume));
    world.points("shop/db", [0, 0]);
    let (fork, revert) = ("VolumeFork", "VolumeRevert");
    world.refused(&[
        (fork, "shop/a", by("point", &points.old), "no such"),
        (fork, "shop/b", by("time", &points.new), "inherit"),
        (revert, "shop/c", by("point", &points.backup), "no such"),
        (revert, "shop/e", by("backupId", &points.backup), "inherit"),
    ]);
    (world.site.cluster).ok(&["snapshot", "create", volume, "--name=own"]);
    world.points("shop/db", [1, 0]);

    let permit = "annotate namespace shop ashlar.io/inherit-restore-points=true";
    assert!(world.kubectl(permit).status.success());
    world.points("shop/db", [3, 1]);
    assert_eq!(world.fork("shop/heir", &by("point", &points.old)), 1);
}

#[test]
fn a_thousand_idle_claims_cause_no_write() {
    let Some(mut world) = World::start() else {
        return;
    };
    let Site { api, cluster, .. } = &world.site;
    cluster.ok(&["pool", "update", "default", "--overprovision=100000"]);
    world.namespace("shop");
    for n in 0..1000 {
        let name = format!("v{n}");
        let volume = world.site.create(&create(&name, 16 << 20, &[])).unwrap();
        let spec = json!({
            "capacity": { "storage": "16Mi" },
            "accessModes": ["ReadWriteOnce"],
            "volumeMode": "Block",
            "storageClassName": "plain",
            "csi": { "driver": "csi.ashlar.io", "volumeHandle": volume.volume_id },
        });
        let persistent = json!({ "metadata": { "name": name }, "spec": spec });
        api.create("persistentvolumes", &persistent);
        world.new_claim(&format!("shop/{name}"), &Value::Null, Some(&name));
        cluster.ok(&["snapshot", "create", &name, "--name", &name]);
    }
    wait_until("a list for each claim", LIMIT * 3, || {
        std::thread::sleep(Duration::from_secs(5));
        let all = api.all("shop/restorepoints");
        let listed = all.iter().filter(|o| o["status"]["snapshots"] == 1);
        (listed.count() == 1000).then_some(())
    });
    world.a_restart_writes_nothing();
}

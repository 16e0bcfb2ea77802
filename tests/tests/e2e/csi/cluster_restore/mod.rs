//! Claims come back in a new cluster, through `kubectl ashlar restore` and through their class.
#![expect(clippy::unwrap_used, reason = "tests")]

mod releases;

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_tests::e2e::csi::create;
use ashlar_tests::e2e::{Helper, Kubernetes, have, wait_until};
use serde_json::{Value, json};
use tonic::Code;

use super::site::{LIMIT, Site, text};

const SIZE: usize = 32 << 20;
/// The name, class, volume mode and access mode of each claim.
const CLAIMS: [[&str; 4]; 4] = [
    ["shop/data", "plain", "Filesystem", "ReadWriteOnce"],
    ["shop/vault", "secret", "Filesystem", "ReadWriteOnce"],
    ["blog/data", "plain", "Block", "ReadWriteOnce"],
    ["blog/web", "plain", "Filesystem", "ReadWriteMany"],
];

/// The bytes of the volume of claim number `n`.
fn contents(n: usize) -> Vec<u8> {
    let mut bytes = vec![0; SIZE];
    let data: Vec<_> = (0..256 << 10).map(|at| (at % 251 + n) as u8).collect();
    for at in [n << 20, SIZE - data.len()] {
        bytes[at..at + data.len()].copy_from_slice(&data);
    }
    bytes
}

fn create_claims(site: &Site, size: &str) {
    for namespace in ["shop", "blog"] {
        let object = json!({ "metadata": { "name": namespace } });
        site.api.create("namespaces", &object);
    }
    for [claim, class, volume_mode, access_mode] in CLAIMS {
        let (namespace, name) = claim.split_once('/').unwrap();
        let spec = json!({
            "storageClassName": class,
            "volumeMode": volume_mode,
            "accessModes": [access_mode],
            "resources": { "requests": { "storage": size } },
        });
        let object = json!({ "metadata": { "name": name }, "spec": spec });
        (site.api).create(&format!("{namespace}/persistentvolumeclaims"), &object);
    }
    CLAIMS.iter().for_each(|claim| site.provision(claim[0]));
}

fn create_classes(site: &Site, mut parameters: Value) {
    site.class("plain", "Immediate", &parameters);
    parameters["encryption"] = json!("luks2");
    site.class("secret", "Immediate", &parameters);
}

fn backups(site: &Site) -> Vec<Value> {
    let listed = site.cluster.json(&["backup", "claims"]);
    listed["backups"].as_array().unwrap().clone()
}

/// Fills the claims of a cluster, waits for their scheduled backups, and destroys the cluster.
/// Returns its id.
fn back_up_and_destroy(repository: &Path) -> String {
    let site = Site::start(repository);
    let _operator = site.operator();
    let class = json!({ "backupSchedule": "* * * * *", "backupKeep": "1" });
    create_classes(&site, class);
    site.cluster.ok(&["backup", "init"]);
    create_claims(&site, "32Mi");
    for (n, [claim, class, ..]) in CLAIMS.into_iter().enumerate() {
        let volume = site.volume(claim);
        site.attached(&volume, |nbd| {
            for (part, at) in contents(n).chunks(256 << 10).zip(0..) {
                if part.contains(&100) {
                    nbd.write(at << 18, part).unwrap();
                }
            }
        });
        wait_until("the operator records the class", LIMIT, || {
            let shown = site.cluster.json(&["volume", "show", &volume]);
            (shown["labels"]["ashlar.io/claim-class"] == class).then_some(())
        });
    }
    let written = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let all = wait_until("a backup of each claim", LIMIT, || {
        let all = backups(&site);
        let is_new = |b: &Value| b["snapshot_unix_ms"].as_u64() > Some(written.as_millis() as u64);
        let is_done = |b: &Value| is_new(b) && b["group_complete"] == true;
        (all.len() == CLAIMS.len() && all.iter().all(is_done)).then_some(all)
    });
    assert_eq!(all[0]["snapshot_unix_ms"], all[1]["snapshot_unix_ms"]);
    text(&all[0]["cluster_id"]).to_owned()
}

#[test]
fn claims_come_back_in_a_new_cluster() {
    if !Kubernetes::is_installed() || !have(&["kubectl"]) {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let repository = directory.path().join("repository");
    let old = back_up_and_destroy(&repository);
    let site = Site::start(&repository);
    site.prepare_plugin();
    a_class_starts_claims_from_their_backups(&site, &old);
    a_claim_is_empty_only_with_proof(&site, &repository, &old);
    the_command_checks_its_plan_first(&site, &old);
    the_command_resumes_after_a_kill(&site, &old);
}

fn a_class_starts_claims_from_their_backups(site: &Site, old: &str) {
    create_classes(site, json!({ "restoreFromBackup": "true" }));
    let named = json!({ "metadata": { "annotations": { "ashlar.io/restore-clusters": old } } });
    for class in ["plain", "secret"] {
        site.api.patch("storageclasses", class, &named);
    }
    // Less than the backups, as after an expansion that the manifests lack.
    create_claims(site, "24Mi");
    for (n, [claim, ..]) in CLAIMS.into_iter().enumerate() {
        assert!(site.read(&site.volume(claim)) == contents(n), "{claim}");
    }
    wait_until("an event for each claim of shop", LIMIT, || {
        let events = site.api.all("shop/events").into_iter();
        (events
            .filter(|e| e["reason"] == "RestoredFromBackup")
            .count()
            == 2)
            .then_some(())
    });
}

fn a_claim_is_empty_only_with_proof(site: &Site, repository: &Path, old: &str) {
    let provision = |volume: &str, namespace: &str, more: (&str, &str)| {
        let parameters = [
            ("restoreFromBackup", "true"),
            ("csi.storage.k8s.io/pvc/namespace", namespace),
            ("csi.storage.k8s.io/pvc/name", "data"),
            more,
        ];
        site.create(&create(volume, SIZE as i64, &parameters))
    };
    let unnamed = json!({ "metadata": { "annotations": null } });
    site.api.patch("storageclasses", "plain", &unnamed);
    let named = ("restoreClusters", old);
    let refusal = |namespace, more| provision("refused", namespace, more).unwrap_err();
    let unnamed = refusal("shop", ("replicas", "1"));
    assert!(unnamed.message().contains(old), "{unnamed}");
    assert!(refusal("blog", named).message().contains("Block"));

    let aside = repository.with_extension("aside");
    fs::rename(repository, &aside).unwrap();
    assert!(refusal("other", named).message().contains("backup init"));
    fs::rename(&aside, repository).unwrap();
    let corrupt = repository.join(format!("volumes/{old}"));
    fs::create_dir(&corrupt).unwrap();
    fs::write(corrupt.join(format!("{old}.manifest")), "corrupt").unwrap();
    assert_eq!(refusal("other", named).code(), Code::Unavailable);
    fs::remove_dir_all(corrupt).unwrap();
    assert!(
        !site
            .cluster
            .ashlar(&["volume", "show", "refused"])
            .status
            .success()
    );

    provision("elsewhere", "other", named).unwrap();
    provision("successor", "shop", ("restoreIgnoreClusters", "*")).unwrap();
    for volume in ["elsewhere", "successor"] {
        assert!(site.read(volume) == vec![0; SIZE], "{volume}");
    }
    // The empty successor's retention, under the same schedule name, spares its predecessor.
    let before = backups(site);
    let predecessor = before.iter().find(|b| b["claim"] == "shop/data").unwrap();
    let to = format!("--to=file://{}", repository.display());
    let schedule = format!("--schedule={}", text(&predecessor["schedule"]));
    for _ in 0..2 {
        let create = ["backup", "create", "--volume=successor", "--keep=1"];
        site.cluster.ok(&[&create[..], &[&to, &schedule]].concat());
    }
    let after = backups(site);
    assert!(after.len() == before.len() + 1 && after.contains(predecessor));
    // A repeated request keeps the volume, although the claim has a backup by now.
    provision("successor", "shop", ("restoreIgnoreClusters", "*")).unwrap();
}

const MAPPED: &str = "--all --yes --map-namespace shop=shop-2 --map-namespace blog=blog-2";

fn the_command_checks_its_plan_first(site: &Site, old: &str) {
    let expect = |arguments: &str, code: i32, expected: &str| {
        let output = site.restore(arguments).output().unwrap();
        let shown = [output.stdout, output.stderr].concat();
        let shown = String::from_utf8_lossy(&shown);
        println!("restore {arguments}\n{shown}");
        assert!(output.status.code() == Some(code) && shown.contains(expected));
    };
    let claim = site.claim("shop/data");
    expect("--all --yes", 0, "shop/data exists, and is left alone");
    assert_eq!(site.claim("shop/data"), claim);
    expect(MAPPED, 2, "select one with --cluster");
    let mapped = format!("{MAPPED} --cluster {old}");
    let early = format!("{mapped} --at 2020-01-01T00:00:00Z");
    expect(&early, 3, "no backup matches");
    let unencrypted = format!("{mapped} --map-class secret=plain");
    expect(&unencrypted, 4, "no StorageClass plain with encryption");
    site.cluster
        .ok(&["pool", "update", "default", "--overprovision", "100"]);
    expect(&mapped, 4, "--ignore-space");
    site.cluster
        .ok(&["pool", "update", "default", "--overprovision", "1000"]);
    expect(&format!("{mapped} --dry-run"), 0, "need 2 MiB");
    assert_eq!(site.api.get("namespaces", "shop-2"), None);
}

fn the_command_resumes_after_a_kill(site: &Site, old: &str) {
    site.class("late", "WaitForFirstConsumer", &json!({}));
    let arguments = format!("{MAPPED} --map-class plain=late");
    let first = site
        .restore(&format!("{arguments} --cluster {old}"))
        .spawn();
    let first = Helper(first.unwrap());
    site.provision("shop-2/data");
    drop(first);
    // As if the kill had come before this object.
    let claim = site.claim("blog-2/web").unwrap();
    let snapshot = text(&claim["spec"]["dataSource"]["name"]);
    site.api.remove("blog-2/volumesnapshots", snapshot);

    let late = site
        .restore(&format!("{arguments} --timeout 0"))
        .output()
        .unwrap();
    let shown = String::from_utf8_lossy(&late.stdout);
    assert!(
        late.status.code() == Some(5) && shown.contains("blog-2/web: 0 B of 512 KiB"),
        "{late:?}"
    );

    let second = site.restore(&arguments).spawn();
    let mut second = Helper(second.unwrap());
    for claim in ["shop-2/vault", "blog-2/data", "blog-2/web"] {
        site.provision(claim);
    }
    assert!(second.0.wait().unwrap().success());
    for (n, [claim, class, volume_mode, access_mode]) in CLAIMS.into_iter().enumerate() {
        let claim = claim.replace('/', "-2/");
        let object = site.claim(&claim).unwrap();
        let spec = &object["spec"];
        assert_eq!(spec["storageClassName"], class.replace("plain", "late"));
        assert_eq!(spec["volumeMode"], volume_mode);
        assert_eq!(spec["accessModes"], json!([access_mode]));
        assert!(object["metadata"]["annotations"]["ashlar.io/restore-backup"].is_null());
        assert!(site.read(&site.volume(&claim)) == contents(n), "{claim}");
    }
    assert!(site.api.all("volumesnapshotcontents").is_empty());
}

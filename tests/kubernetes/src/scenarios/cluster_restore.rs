//! `docs/recovery/cluster-restore.md`: a cluster is destroyed, and both ways bring its claims back
//! in a new one. Only the bucket and the keys are carried over.

use std::process::Stdio;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use super::default_install::{NODES, remove_storage_worker};
use super::no_quorum;
use crate::cluster::{Cluster, SOURCE};
use crate::kubectl::{Kubectl, list, text};
use crate::process::{self, Background, wait_until};
use crate::release::{Release, install_prerequisites};
use crate::s3;

const CLAIMS: usize = 4;
const WRAPPING_KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
/// By namespace: the scripts that write the records, and that print their checksums.
const APPLICATIONS: [(&str, &str, &str); 2] = [
    (
        "shop",
        "psql -c 'CREATE TABLE orders AS SELECT generate_series(1, 10000) AS id, random() AS price'
         dd if=/dev/urandom of=/vault/file bs=1M count=2 conv=fsync
         grep CRYPT-LUKS2 /sys/dev/block/$(mountpoint --fs-devno /vault)/dm/uuid",
        "psql -Atc \"SELECT count(*), md5(string_agg(orders::text, '' ORDER BY id)) FROM orders\"
         md5sum /vault/file",
    ),
    (
        "blog",
        "dd if=/dev/urandom of=/dev/raw bs=1M seek=3 count=2 conv=fsync
         dd if=/dev/urandom of=/web/file bs=1M count=2 conv=fsync
         grep ' /web nfs4 ' /proc/mounts",
        "md5sum /dev/raw /web/file",
    ),
];

pub fn run(open: impl Fn() -> Cluster) {
    let old = open();
    let (id, records) = fill_and_back_up(&install(&old));
    no_quorum::run(&Release::new(&old));
    let bucket = old.path("..").canonicalize().unwrap().join("bucket");
    // A failed run may have left one.
    let _ = std::fs::remove_dir_all(&bucket);
    std::fs::rename(old.path("s3"), &bucket).unwrap();
    drop(old);

    let new = open();
    std::fs::rename(&bucket, new.path("s3")).unwrap();
    let release = install(&new);
    restore_with_the_command(&release);
    assert_eq!(checksums(&new), records);

    new.kubectl().finish("delete namespace shop blog");
    new.kubectl()
        .finish("delete storageclass ashlar-protected ashlar-encrypted");
    release.delete_workloads();
    let _server = restore_with_gitops(&release, &id);
    assert_eq!(checksums(&new), records);
    release.wait_healthy();
}

fn install(cluster: &Cluster) -> Release<'_> {
    remove_storage_worker(cluster);
    install_prerequisites(cluster);
    let release = Release::install(cluster, &NODES, &["snapshots.enabled=true"]);
    s3::create_secret(&release);
    release.system.run(&format!(
        "create secret generic encryption --from-literal=wrappingKey={WRAPPING_KEY}"
    ));
    release.upgrade(&s3::SETTINGS);
    release
}

fn create_classes(release: &Release<'_>, plain: &Value) {
    let mut encrypted = plain.clone();
    encrypted["encryption"] = json!("luks2");
    for step in ["stage", "publish"] {
        let key = format!("csi.storage.k8s.io/node-{step}-secret");
        encrypted[format!("{key}-name")] = json!("encryption");
        encrypted[format!("{key}-namespace")] = json!(release.system.namespace);
    }
    for (name, binding, parameters) in [
        ("ashlar-protected", "WaitForFirstConsumer", plain),
        ("ashlar-encrypted", "Immediate", &encrypted),
    ] {
        release.system.apply(&json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": { "name": name },
            "provisioner": "csi.ashlar.io",
            "volumeBindingMode": binding,
            "parameters": parameters,
        }));
    }
}

fn deploy(cluster: &Cluster) {
    for (namespace, ..) in APPLICATIONS {
        let mut helm = cluster.tool("helm");
        helm.args(["install", "main", &format!("{SOURCE}/application")]);
        process::run(helm.args(["--create-namespace", "--namespace", namespace]));
    }
}

fn exec(cluster: &Cluster, namespace: &'static str, script: &str) -> String {
    let kubectl = Kubectl { cluster, namespace };
    kubectl.finish("rollout status statefulset/main");
    kubectl.exec("main-0", script)
}

fn checksums(cluster: &Cluster) -> String {
    APPLICATIONS
        .map(|(namespace, _, read)| exec(cluster, namespace, read))
        .concat()
}

/// Returns the cluster's id, and the checksums of what scheduled backups hold.
fn fill_and_back_up(release: &Release<'_>) -> (String, String) {
    let cluster = release.cluster;
    let _server = s3::serve(cluster);
    cluster.plugin("backup init");
    create_classes(
        release,
        &json!({ "backupSchedule": "* * * * *", "restoreFromBackup": "true" }),
    );
    deploy(cluster);
    for (namespace, write, _) in APPLICATIONS {
        exec(cluster, namespace, write);
    }
    let written = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis() as u64;
    let records = checksums(cluster);
    assert!(records.starts_with("10000|"), "{records}");
    let id = wait_until("a scheduled backup of each claim", || {
        let mut backups = list(&release.query("backup claims")["backups"]).to_vec();
        backups.retain(|b| {
            b["snapshot_unix_ms"].as_u64() > Some(written) && b["group_complete"] == true
        });
        backups.dedup_by_key(|backup| backup["claim"].clone());
        (backups.len() == CLAIMS).then(|| text(&backups[0]["cluster_id"]).to_owned())
    });
    (id, records)
}

fn restore_with_the_command(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    let _server = s3::serve(cluster);
    create_classes(release, &json!({}));
    let selected = cluster.plugin("restore --selector=tier=web --dry-run");
    assert!(
        selected.contains("blog/web") && !selected.contains("blog/raw"),
        "{selected}"
    );

    let (start, line) = (Instant::now(), "restore --all --yes --timeout=5m");
    let killed = Background(
        cluster
            .plugin_command(line)
            .stdout(Stdio::null())
            .spawn()
            .unwrap(),
    );
    wait_until("the claims", || {
        (kubectl.items("pvc --namespace=shop").len() == 2).then_some(())
    });
    drop(killed);
    let output = cluster.plugin(line);
    println!("{output}  restored in {:.0?}", start.elapsed());
    assert!(output.contains("resume") && output.contains("Restored 4 claims"));
    // Helm refuses a claim without its marks, and Kubernetes a smaller request.
    deploy(cluster);
    assert!(cluster.plugin(line).contains("nothing to restore"));
    wait_until("the deletion of the temporary snapshots", || {
        kubectl
            .items("volumesnapshots,volumesnapshotcontents --all-namespaces")
            .is_empty()
            .then_some(())
    });
}

/// Returns the S3 server, which starts only after the claims.
fn restore_with_gitops(release: &Release<'_>, old: &str) -> Background {
    let cluster = release.cluster;
    create_classes(
        release,
        &json!({ "restoreFromBackup": "true", "restoreClusters": old }),
    );
    deploy(cluster);
    let shop = Kubectl {
        cluster,
        namespace: "shop",
    };
    let events = "events --field-selector=involvedObject.name=vault,reason=ProvisioningFailed";
    let event = wait_until("an event that names the cause", || {
        shop.items(events)
            .into_iter()
            .find(|event| text(&event["message"]).contains("Connection refused"))
    });
    println!("  without the repository: {}", text(&event["message"]));
    assert_eq!(shop.get("pvc/vault")["status"]["phase"], "Pending");
    assert_eq!(release.volume_count(), 0);
    s3::serve(cluster)
}

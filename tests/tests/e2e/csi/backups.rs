//! VolumeSnapshots that are backups in S3, and the schedules of a StorageClass.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::File;
use std::time::Duration;

use ashlar_tests::e2e::csi::{Driver, create};
use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, Helper, NbdClient, S3Server, binary, wait_until,
};
use csi_driver::rpc::{self, volume_content_source};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tonic::{Code, Status};

const LIMIT: Duration = Duration::from_secs(300);
const REPOSITORY: &str = "--repository=s3://backups/claims";
const SIZE: i64 = 32 << 20;

/// A cluster with a CSI controller.
struct Site {
    runtime: Runtime,
    driver: Driver,
    cluster: Cluster,
}

impl Site {
    fn new() -> Self {
        let cluster = Cluster::up(ClusterSpec {
            members: 1,
            daemons: 1,
            tls: true,
            environment: &[("ASHLAR_BACKUP_WORKER", "external")],
            ..ClusterSpec::default().with_disks("256MiB")
        });
        cluster.wait_feature_level();
        cluster.ok(&["pool", "create", "default", "--replicas", "1"]);
        let ca = cluster.tls_dir("ca").display().to_string();
        let [_, controller] = ["backup", "controller"].map(|role| {
            let out = cluster.tls_dir(role).display().to_string();
            cluster.ok(&["certs", "issue", role, "x", "--ca", &ca, "--out", &out]);
            out
        });
        Self {
            runtime: Runtime::new().unwrap(),
            driver: Driver::launch(
                &cluster,
                "csi",
                &["--mode", "controller", "--tls-dir", &controller],
            ),
            cluster,
        }
    }

    fn worker(&self, s3: &S3Server) -> Helper {
        let mut command = self.cluster.command(&binary("ashlar"));
        command.args([
            "backup",
            "worker",
            REPOSITORY,
            "--metadata",
            &self.cluster.metadata(),
        ]);
        command
            .env("ASHLAR_TLS_DIR", self.cluster.tls_dir("backup"))
            .envs(s3.environment());
        command.stderr(File::create(self.cluster.dir().join("logs/worker.log")).unwrap());
        Helper(command.spawn().unwrap())
    }

    /// Repeats a call while it is in progress, as the sidecars do.
    fn retry<T>(
        &self,
        call: impl AsyncFn(&Driver) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Status> {
        wait_until("a CSI call", LIMIT, || {
            match self.runtime.block_on(call(&self.driver)) {
                Err(status) if matches!(status.code(), Code::Unavailable | Code::Aborted) => None,
                result => Some(result.map(tonic::Response::into_inner)),
            }
        })
    }

    fn create(&self, request: &rpc::CreateVolumeRequest) -> Result<rpc::Volume, Status> {
        self.retry(async |d| d.controller().create_volume(request.clone()).await)
            .map(|r| r.volume.unwrap())
    }

    fn attached(&self, volume: &str, work: impl FnOnce(&mut NbdClient)) {
        let export = Export::start(&self.cluster, volume);
        work(&mut NbdClient::connect_unix(export.socket(), volume).unwrap());
        assert!(export.stop().success());
    }

    fn backups(&self, s3: &S3Server) -> Vec<Value> {
        let mut command = self.cluster.command(&binary("ashlar"));
        let output = command
            .args(["backup", "list", "-o", "json", REPOSITORY])
            .envs(s3.environment())
            .output();
        serde_json::from_slice(&output.unwrap().stdout).unwrap_or_default()
    }
}

fn restore(name: &str, size: i64, handle: &str) -> rpc::CreateVolumeRequest {
    let snapshot = volume_content_source::SnapshotSource {
        snapshot_id: handle.to_owned(),
    };
    let source = Some(volume_content_source::Type::Snapshot(snapshot));
    rpc::CreateVolumeRequest {
        volume_content_source: Some(rpc::VolumeContentSource { r#type: source }),
        ..create(name, size, &[])
    }
}

#[test]
fn a_volume_snapshot_is_restored_from_s3_in_another_cluster() {
    let (old, new) = (Site::new(), Site::new());
    let Some(s3) = S3Server::start(&old.cluster, "backups") else {
        return;
    };
    let volume = old.create(&create("pvc-1", SIZE, &[])).unwrap();
    old.attached("pvc-1", |nbd| nbd.write_stamp(5, 1).unwrap());
    let request = rpc::CreateSnapshotRequest {
        name: "snapshot-1".to_owned(),
        source_volume_id: volume.volume_id,
        parameters: [("type".to_owned(), "backup".to_owned())].into(),
        ..Default::default()
    };
    let snapshot = || {
        old.retry(async |d| d.controller().create_snapshot(request.clone()).await)
            .unwrap()
            .snapshot
            .unwrap()
    };
    let pending = snapshot();
    assert!(!pending.ready_to_use, "there is no worker yet");
    old.attached("pvc-1", |nbd| nbd.write_stamp(5, 2).unwrap());
    let worker = old.worker(&s3);
    let handle = wait_until("the upload", LIMIT, || {
        Some(snapshot()).filter(|s| s.ready_to_use)
    })
    .snapshot_id;
    assert_eq!(handle, pending.snapshot_id);
    assert!(snapshot().ready_to_use);
    assert_eq!(old.backups(&s3).len(), 1);
    wait_until("the dashboard's list", LIMIT, || {
        (old.cluster.json(&["dashboard", "--print", "backups"])["backups"][0]["volume"] == "pvc-1")
            .then_some(())
    });
    drop((worker, old));

    let _worker = new.worker(&s3);
    let list = rpc::ListSnapshotsRequest {
        snapshot_id: handle.clone(),
        ..Default::default()
    };
    let listed = || {
        new.retry(async |d| d.controller().list_snapshots(list.clone()).await)
            .unwrap()
            .entries
    };
    assert_eq!(listed()[0].snapshot.as_ref().unwrap().size_bytes, SIZE);
    let refused = |request| new.create(&request).unwrap_err().code();
    assert_eq!(
        refused(restore("pvc-2", SIZE / 2, &handle)),
        Code::OutOfRange
    );
    assert_eq!(
        refused(restore(
            "pvc-2",
            SIZE,
            &format!("backup-{}", uuid::Uuid::from_u128(1))
        )),
        Code::NotFound
    );
    let request = restore("pvc-2", 2 * SIZE, &handle);
    assert_eq!(
        new.create(&request).unwrap().content_source,
        request.volume_content_source
    );
    new.attached("pvc-2", |nbd| {
        assert_eq!((nbd.size, nbd.read_stamp(5).unwrap()), (2 * SIZE as u64, 1));
        nbd.write_stamp(5, 3).unwrap();
    });

    let delete = rpc::DeleteSnapshotRequest {
        snapshot_id: handle,
        ..Default::default()
    };
    for _ in 0..2 {
        new.retry(async |d| d.controller().delete_snapshot(delete.clone()).await)
            .unwrap();
    }
    assert!(listed().is_empty() && new.backups(&s3).is_empty());
    // A repeated request neither needs the backup nor restores it again.
    new.create(&request).unwrap();
    new.attached("pvc-2", |nbd| assert_eq!(nbd.read_stamp(5).unwrap(), 3));
}

#[test]
fn a_storage_class_schedules_snapshots_and_backups() {
    let site = Site::new();
    let Some(s3) = S3Server::start(&site.cluster, "backups") else {
        return;
    };
    let _worker = site.worker(&s3);
    for bad in [
        &[("backupSchedule", "daily")][..],
        &[("backupKeep", "3")],
        &[("snapshotSchedule", "* * * * *"), ("snapshotKeep", "0")],
    ] {
        assert_eq!(
            site.create(&create("bad", SIZE, bad)).unwrap_err().code(),
            Code::InvalidArgument,
            "{bad:?}"
        );
    }
    let class = [
        ("backupSchedule", "* * * * *"),
        ("snapshotSchedule", "* * * * *"),
        ("csi.storage.k8s.io/pvc/namespace", "shop"),
    ];
    let volume = site.create(&create("pvc-1", SIZE, &class)).unwrap();
    site.attached("pvc-1", |nbd| nbd.write_stamp(5, 1).unwrap());
    let written = site.backups(&s3).len();
    let backup = wait_until("a backup after the write", LIMIT, || {
        site.backups(&s3).into_iter().nth(written + 1)
    });
    let schedules = site.cluster.json(&["schedule", "list"]);
    let schedules = schedules.as_array().unwrap();
    assert!(
        schedules.len() == 2
            && schedules
                .iter()
                .all(|s| s["succeeded_unix_ms"].as_u64() > Some(0)),
        "{schedules:?}"
    );
    let table = site.cluster.ok(&["schedule", "list"]);
    assert!(table.contains("claims of shop"), "{table}");

    // Deleting a VolumeSnapshot that refers to a scheduled backup leaves the backup to its schedule.
    let handle = format!("backup-{}", backup["id"].as_str().unwrap());
    let delete = rpc::DeleteSnapshotRequest {
        snapshot_id: handle.clone(),
        ..Default::default()
    };
    site.retry(async |d| d.controller().delete_snapshot(delete.clone()).await)
        .unwrap();
    site.create(&restore("pvc-2", SIZE, &handle)).unwrap();
    site.attached("pvc-2", |nbd| assert_eq!(nbd.read_stamp(5).unwrap(), 1));

    // The snapshot for the next backup goes with the schedule, and the others stay.
    let counts = || {
        let all = site.cluster.json(&["snapshot", "list", "pvc-1"]);
        ["backup-", "class-snapshot-"].map(|prefix| {
            let names = all.as_array().unwrap().iter().map(|s| &s["name"]);
            (names.filter(|name| name.as_str().unwrap().starts_with(prefix))).count()
        })
    };
    assert_ne!(counts()[0], 0);
    let request = rpc::ControllerModifyVolumeRequest {
        volume_id: volume.volume_id,
        mutable_parameters: [("backupSchedule".to_owned(), "none".to_owned())].into(),
        ..Default::default()
    };
    site.retry(async |d| {
        let mut controller = d.controller();
        controller.controller_modify_volume(request.clone()).await
    })
    .unwrap();
    wait_until("the end of the base", LIMIT, || {
        (counts()[0] == 0).then_some(())
    });
    assert_ne!(counts()[1], 0);
}

#[test]
fn an_attributes_class_gives_changes_and_removes_the_schedule_of_a_claim() {
    let site = Site::new();
    let map = |pairs: &[(&str, &str)]| {
        let owned = pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        owned.collect()
    };
    let expect = |expected: Value| {
        wait_until(&format!("the schedules {expected}"), LIMIT, || {
            let all = site.cluster.json(&["schedule", "list"]);
            let found = all.as_array().unwrap().iter().map(|s| {
                let name = s["name"].as_str().unwrap().rsplit_once('-').unwrap().0;
                json!([name, s["keep"], s["keep_for"]])
            });
            (Value::from_iter(found) == expected).then_some(())
        });
    };
    let class = [
        ("backupSchedule", "@yearly"),
        ("backupKeepFor", "yearly=3y"),
        ("snapshotSchedule", "@yearly"),
        ("csi.storage.k8s.io/pvc/namespace", "shop"),
    ];
    let request = rpc::CreateVolumeRequest {
        mutable_parameters: map(&[("snapshotSchedule", "none")]),
        ..create("pvc-1", SIZE, &class)
    };
    let volume = site.create(&request).unwrap();
    assert_eq!(site.create(&request).unwrap(), volume);
    let backups = json!(["class-backup-shop", 1, "yearly=3y"]);
    expect(json!([backups]));

    let modify = |pairs: &[(&str, &str)]| {
        let request = rpc::ControllerModifyVolumeRequest {
            volume_id: volume.volume_id.clone(),
            mutable_parameters: map(pairs),
            ..Default::default()
        };
        site.retry(async |d| {
            d.controller()
                .controller_modify_volume(request.clone())
                .await
        })
    };
    let shown = || site.cluster.json(&["volume", "show", "pvc-1"])["labels"].clone();
    let (before, yearly) = (shown(), ("snapshotSchedule", "@yearly"));
    for bad in [
        &[("weight", "7"), ("snapshotSchedule", "daily")][..],
        &[("snapshotKeepFor", "daily=30d")],
        &[yearly, ("snapshotKeepFor", "30d")],
        &[yearly, ("snapshotKeep", "501")],
    ] {
        assert_eq!(
            modify(bad).unwrap_err().code(),
            Code::InvalidArgument,
            "{bad:?}"
        );
    }
    // The pool has one disk.
    modify(&[yearly, ("replicas", "3")]).unwrap_err();
    assert_eq!(shown(), before);

    let ages = "hourly=2d,daily=30d";
    modify(&[yearly, ("snapshotKeepFor", ages), ("weight", "7")]).unwrap();
    assert_eq!(shown()["ashlar.io/weight"], "7");
    expect(json!([backups, ["class-snapshot-shop", 1, ages]]));
    modify(&[yearly, ("backupSchedule", "none")]).unwrap();
    expect(json!([["class-snapshot-shop", 7, null]]));
}

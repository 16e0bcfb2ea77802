//! The examples of `docs/volumes/restore-points.md`. A user with the role `edit` drops a PostgreSQL
//! table, forks the claim from before that, and reverts it. A second namespace sees nothing. The
//! cluster has no snapshot CRDs.

use serde_json::{Value, json};

use crate::kubectl::{Kubectl, list, text};
use crate::process::{run_with_input, wait_until};
use crate::release::Release;
use crate::workload::claim;
use crate::{manual, s3};

const PAGE: &str = "restore-points.md";
const PAGE_TIME: &str = "2027-01-31T14:00:00+01:00";
const ROWS: &str = "10000\n";

/// A user who has the name of a namespace, and the role `edit` there.
#[derive(Clone, Copy)]
struct User<'a>(Kubectl<'a>);

impl<'a> User<'a> {
    fn create(admin: Kubectl<'a>, namespace: &'static str) -> Self {
        let admin = Kubectl { namespace, ..admin };
        admin.run(&format!("create namespace {namespace}"));
        admin.run(&format!(
            "create rolebinding edit --clusterrole=edit --user={namespace}"
        ));
        wait_until("the namespace's service account", || {
            admin.items("serviceaccounts").pop()
        });
        Self(admin)
    }

    fn line(self, line: &str) -> String {
        format!("--as={} {line}", self.0.namespace)
    }

    fn finish(self, line: &str) {
        self.0.finish(&self.line(line));
    }

    fn apply(self, object: &(impl ToString + ?Sized)) {
        let mut command = self.0.command(&self.line("apply --filename=-"));
        run_with_input(&mut command, &object.to_string());
    }

    /// Starts PostgreSQL in a pod that has the name of its claim.
    fn start_database(self, claim: &str) {
        let variables = [
            ("PGDATA", "/data/postgres"),
            ("PGUSER", "postgres"),
            ("POSTGRES_PASSWORD", "a-password-for-tests"),
        ];
        self.apply(&json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": claim },
            "spec": {
                "containers": [{
                    "name": "postgres",
                    "image": "postgres:15",
                    "env": variables.map(|(name, value)| json!({ "name": name, "value": value })),
                    "readinessProbe": { "exec": { "command": ["pg_isready"] }, "periodSeconds": 2 },
                    "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
                }],
                "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": claim } }],
            },
        }));
        self.finish(&format!("wait pod/{claim} --for=condition=Ready"));
    }

    fn sql(self, pod: &str, statement: &str) -> String {
        let line = self.line(&format!("exec {pod} -- psql -tAc"));
        crate::process::run(self.0.command(&line).arg(statement))
    }

    fn now(self) -> String {
        let query = r#"SELECT to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"')"#;
        self.sql("data", query).trim().to_owned()
    }

    /// Waits until the claim `data` has a snapshot and a backup from after now.
    fn wait_points(self) {
        let now = self.now();
        wait_until("a new snapshot and a new backup", || {
            let status = self.0.get("restorepoints/data")["status"].take();
            let is_new = |field: &str| text(&status[field]) > now.as_str();
            (is_new("lastSnapshot") && is_new("lastBackup")).then_some(())
        });
    }

    /// Waits for a request to succeed, and returns the type of its point.
    fn complete(self, request: &str) -> Value {
        self.finish(&format!("wait {request} --for=condition=Complete"));
        self.0.get(request)["status"]["point"]["type"].take()
    }

    fn rows(self, claim: &str) -> String {
        self.start_database(claim);
        let rows = self.sql(claim, "SELECT count(*) FROM orders");
        self.finish(&format!("delete pod {claim}"));
        rows
    }
}

pub fn run(release: &Release<'_>) {
    let (cluster, admin) = (release.cluster, release.cluster.kubectl());
    let _server = s3::serve(cluster);
    s3::create_secret(release);
    release.upgrade(&s3::SETTINGS[1..]);
    admin.apply(&json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": { "name": "protected" },
        "provisioner": "csi.ashlar.io",
        "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": {
            "snapshotSchedule": "* * * * *",
            "snapshotKeep": "60",
            "backupSchedule": "* * * * *",
            "backupKeep": "60",
        },
    }));
    let (shop, blog) = (User::create(admin, "shop"), User::create(admin, "blog"));
    shop.apply(&claim("data", "protected", "ReadWriteOnce"));
    shop.start_database("data");
    shop.sql(
        "data",
        "CREATE TABLE orders AS SELECT generate_series(1, 10000) AS id",
    );
    shop.wait_points();
    let before = shop.now();
    std::thread::sleep(std::time::Duration::from_secs(1));
    shop.sql("data", "DROP TABLE orders");
    shop.wait_points();
    print!("{}", shop.0.run(&shop.line("get restorepoints")));
    let example = |kind| manual::object(PAGE, kind).replace(PAGE_TIME, &before);

    shop.apply(&example("VolumeFork"));
    shop.complete("volumefork/data-before");
    assert_eq!(shop.rows("data-before"), ROWS);
    assert_eq!(shop.sql("data", "SELECT to_regclass('orders')"), "\n");

    shop.apply(&example("VolumeRevert"));
    shop.0
        .wait_for("volumerevert/undo", "/status/phase", "Pending");
    shop.finish("delete pod data");
    shop.complete("volumerevert/undo");
    assert_eq!(shop.rows("data"), ROWS);

    let points = shop.0.get("restorepoints/data")["status"]["points"].take();
    a_second_namespace_sees_nothing(blog, list(&points), &example("VolumeFork"));

    shop.finish("delete pvc data");
    shop.apply(&example("VolumeFork").replace("data-before", "data"));
    assert_eq!(shop.complete("volumefork/data"), "Backup");
    assert_eq!(shop.rows("data"), ROWS);

    admin.finish("delete namespace shop blog");
    // The host's kernel would keep the devices.
    release.delete_workloads();
}

fn a_second_namespace_sees_nothing(blog: User<'_>, points: &[Value], by_time: &str) {
    let listed = blog.0.run(&blog.line("get restorepoints --output=name"));
    assert_eq!(listed, "");
    let mut peek = (blog.0).command(&blog.line("get restorepoints --namespace=shop"));
    let refusal = peek.output().unwrap().stderr;
    assert!(String::from_utf8_lossy(&refusal).contains("Forbidden"));
    blog.apply(by_time);
    for type_ in ["Snapshot", "Backup"] {
        let point = points.iter().find(|point| point["type"] == type_).unwrap();
        blog.apply(&json!({
            "apiVersion": "ashlar.io/v1alpha1",
            "kind": "VolumeFork",
            "metadata": { "name": type_.to_lowercase() },
            "spec": { "claimName": "data", "point": point["id"] },
        }));
    }
    for fork in ["data-before", "snapshot", "backup"] {
        (blog.0).wait_for(&format!("volumefork/{fork}"), "/status/phase", "Failed");
    }
    assert!(blog.0.items("pvc").is_empty());
}

//! An S3 server beside the control plane, with the bucket `bucket`.

use std::process::Stdio;

use serde_json::json;

use crate::cluster::Cluster;
use crate::process::Background;
use crate::release::Release;

const ADDRESS: &str = "10.77.0.1:9000";
const SECRET: &str = "a-secret-for-tests";

/// The chart values of a default repository there, with the Secret of [`create_secret`].
pub const SETTINGS: [&str; 5] = [
    "snapshots.enabled=true",
    "backups.enabled=true",
    "backups.secretName=backups",
    "backups.repository=s3://bucket/claims",
    "backups.repositoryKey=key",
];

pub fn serve(cluster: &Cluster) -> Background {
    let (data, attributes) = (cluster.path("s3/data"), cluster.path("s3/attributes"));
    std::fs::create_dir_all(data.join("bucket")).unwrap();
    std::fs::create_dir_all(&attributes).unwrap();
    let mut server = cluster.tool("versitygw");
    server.args(["--port", ADDRESS, "--access", "ashlar"]);
    server.args(["--secret", SECRET, "posix", "--sidecar"]);
    server.arg(attributes).arg(data).stdout(Stdio::null());
    Background(server.spawn().unwrap())
}

/// Creates the Secret `backups`, with the credentials and a repository key.
pub fn create_secret(release: &Release<'_>) {
    release.system.apply(&json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": "backups", "namespace": release.system.namespace },
        "stringData": {
            "AWS_ENDPOINT_URL": format!("http://{ADDRESS}"),
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "ashlar",
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "key": "correct horse battery staple",
        },
    }));
}

//! The chart mounts a repository from an NFS server, for the workers and for a restore in place.

use std::os::unix::fs::chown;

use serde_json::json;

use super::snapshots::revert;
use crate::cluster::{Cluster, DISKLESS_WORKER};
use crate::manual;
use crate::process::{Background, wait_until};
use crate::release::{Release, install_prerequisites};
use crate::workload::{ALL_READY, claim, mount};

const SERVER: &str = "10.77.0.1";

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    let _server = serve(cluster);
    install_prerequisites(cluster);
    release.upgrade(&[
        "snapshots.enabled=true,backups.enabled=true",
        &format!("backups.nfs.server={SERVER},backups.nfs.path=/backups"),
        "backups.repository=file:///mnt/backups/ashlar",
        // Only the workers have an NFS client.
        &format!(r"backups.nodeSelector.kubernetes\.io/hostname={DISKLESS_WORKER}"),
    ]);
    mount(kubectl, &claim("data", "ashlar", "ReadWriteOnce"));
    kubectl.finish(ALL_READY);
    kubectl.exec("data", "echo monday | dd of=/data/note conv=fsync");
    kubectl.apply(&manual::object("kubernetes-backups.md", "VolumeSnapshot"));
    kubectl.wait_for("volumesnapshot/monday", "/status/readyToUse", true);
    assert!(cluster.path("nfs/export/ashlar/packs").is_dir());

    kubectl.exec("data", "echo tuesday | dd of=/data/note conv=fsync");
    let id = release.query("backup claims default/data")["backups"][0]["id"].take();
    revert(kubectl, "data", json!({ "backupId": id }), "Succeeded");
    assert_eq!(kubectl.exec("data", "cat /data/note"), "monday\n");

    kubectl.finish("delete volumesnapshots --all");
    kubectl.finish("delete volumesnapshotcontents --all");
    release.upgrade(&[
        "backups.enabled=false,backups.repository=,backups.repositoryKey=",
        "backups.nfs.server=,backups.nfs.path=",
    ]);
    wait_until("the end of the mounts", || {
        release.pods("backup").is_empty().then_some(())
    });
}

/// Exports a directory as a NAS does: root is squashed, and the workers' user owns it.
fn serve(cluster: &Cluster) -> Background {
    let directory = cluster.path("nfs");
    std::fs::create_dir_all(directory.join("export")).unwrap();
    chown(directory.join("export"), Some(65532), Some(65532)).unwrap();
    let path = directory.display();
    let config = format!(
        r#"NFS_CORE_PARAM {{ Protocols = 4; Bind_Addr = {SERVER}; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; }}
NFSv4 {{ Graceless = true; Only_Numeric_Owners = true; RecoveryRoot = "{path}"; }}
EXPORT {{
    Export_Id = 1; Path = "{path}/export"; Pseudo = "/backups"; Protocols = 4; Access_Type = RW;
    Squash = Root_Squash; SecType = sys; FSAL {{ Name = VFS; }}
}}
"#
    );
    std::fs::write(directory.join("config"), config).unwrap();
    let mut server = cluster.tool("ganesha.nfsd");
    for (option, file) in [("-f", "config"), ("-L", "log"), ("-p", "pid")] {
        server.arg(option).arg(directory.join(file));
    }
    Background(server.arg("-F").spawn().unwrap())
}

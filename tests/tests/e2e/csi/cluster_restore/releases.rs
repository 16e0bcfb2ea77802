//! The record of claims and its search beside an earlier release: 0.3.0, which does not know them,
//! in a long run, and otherwise the previous one.

use std::path::{Path, PathBuf};

use ashlar_platform::unstable::PREVIOUS_LEVEL;
use ashlar_tests::e2e::csi::{Driver, create};
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, Helper, NbdClient, binary, wait_until};
use tokio::runtime::Runtime;

use crate::csi::site::{LIMIT, text};

#[test]
fn the_previous_release_shares_backups_and_never_makes_a_claim_empty() {
    let previous = std::env::var_os("ASHLAR_0_3_PROGRAMS");
    let previous = previous.or_else(|| std::env::var_os("ASHLAR_PREVIOUS_PROGRAMS"));
    let previous = previous.map_or_else(|| binary("ashlar"), |d| PathBuf::from(d).join("ashlar"));
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        environment: vec![
            ("ASHLAR_BACKUP_WORKER", "external"),
            ("ASHLAR_SPEAK_LEVEL", &*PREVIOUS_LEVEL.to_string().leak()),
        ]
        .leak(),
        ..ClusterSpec::default()
    });
    cluster.wait_feature_level();
    cluster.ok(&["pool", "create", "default", "--replicas", "1"]);
    let (runtime, driver) = (
        Runtime::new().unwrap(),
        Driver::controller_only(&cluster, "csi"),
    );
    let provision = |volume: &str, namespace: &str, restores: &str| {
        let parameters = [
            ("restoreFromBackup", restores),
            ("csi.storage.k8s.io/pvc/namespace", namespace),
            ("csi.storage.k8s.io/pvc/name", "data"),
        ];
        let request = create(volume, 16 << 20, &parameters);
        wait_until("CreateVolume", LIMIT, || {
            let call = async { driver.controller().create_volume(request.clone()).await };
            match runtime.block_on(call) {
                Err(status) if status.message().contains("in progress") => None,
                result => Some(result.map(|r| r.into_inner().volume.unwrap().volume_id)),
            }
        })
    };
    let swap_stamp = |volume: &str, stamp| {
        let export = Export::start(&cluster, volume);
        let mut nbd = NbdClient::connect_unix(export.socket(), volume).unwrap();
        let old = nbd.read_stamp(5).unwrap();
        nbd.write_stamp(5, stamp).unwrap();
        drop(nbd);
        assert!(export.stop().success());
        old
    };
    let repository = format!("--repository=file://{}", cluster.scratch("r").display());
    let backup = |program: &Path, words: &[&str]| {
        let mut command = cluster.command(program);
        command.args(["--metadata", &cluster.metadata(), "backup"]);
        command.args(words).arg(&repository);
        command
    };
    let ok = |program: &Path, words: &[&str]| {
        let output = backup(program, words).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };

    let id = provision("first", "shop", "false").unwrap();
    swap_stamp("first", 7);
    let worker = Helper(backup(&previous, &["worker"]).spawn().unwrap());
    println!("{}", provision("second", "shop", "true").unwrap_err());
    ok(&previous, &["create", "--volume=first"]);
    // A previous release may know the request, or refuse it.
    if let Err(refusal) = provision("second", "shop", "true") {
        assert!(refusal.message().contains("upgrade"), "{refusal}");
    }
    drop(worker);
    let _worker = Helper(backup(&binary("ashlar"), &["worker"]).spawn().unwrap());
    provision("second", "shop", "true").unwrap();
    assert_eq!(swap_stamp("second", 8), 7);

    // As the operator records a move to another namespace. A copy of these labels has no effect.
    let bound = format!("ashlar.io/bound-volume={id}");
    for volume in ["first", "second"] {
        cluster.ok(&[
            "volume",
            "label",
            volume,
            "ashlar.io/bound-claim=blog/data",
            &bound,
        ]);
        ok(&binary("ashlar"), &["create", "--volume", volume]);
    }
    let listed = cluster.json(&["backup", "claims"]);
    let listed = listed["backups"].as_array().unwrap().iter();
    let claims: Vec<_> = listed
        .map(|b| (text(&b["claim"]), b["volume_id"] == id))
        .collect();
    assert_eq!(
        claims,
        [
            ("blog/data", true),
            ("shop/data", true),
            ("shop/data", false)
        ]
    );
    ok(&previous, &["verify"]);
}

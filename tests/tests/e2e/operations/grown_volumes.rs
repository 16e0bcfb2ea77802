//! An attached volume splits its replica groups and outgrows its disks.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata::ViewSnapshotRequest;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, binary, wait_until};
use nbd_client::extents::BlockLists;

const LIMIT: Duration = Duration::from_secs(300);
const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;
const OLD_SIZE: usize = 24 * MIB;
/// More than a disk of 64 MiB holds.
const NEW_SIZE: usize = 72 * MIB;

fn connect(export: &Export, name: &str) -> NbdClient {
    NbdClient::connect_unix(export.socket(), name).unwrap()
}

/// Writes the volume from the end of `image` up to `size`.
fn fill(client: &mut NbdClient, image: &mut Vec<u8>, size: usize) {
    for offset in (image.len()..size).step_by(MIB) {
        image.extend_from_slice(&vec![(offset / MIB) as u8 + 1; MIB]);
        client.write(offset as u64, &image[offset..]).unwrap();
    }
    client.flush().unwrap();
}

fn verify(client: &mut NbdClient, image: &[u8]) {
    for (part, expected) in image.chunks(MIB).enumerate() {
        assert!(
            client.read((part * MIB) as u64, MIB).unwrap() == expected,
            "MiB {part}"
        );
    }
}

/// Checks and overwrites blocks of every chunk, and checks the snapshot, until `stop` closes.
fn work(
    head: &mut NbdClient,
    snapshot: &mut NbdClient,
    original: &[u8],
    stop: Receiver<()>,
) -> Vec<u8> {
    let mut image = original.to_vec();
    for step in 0_usize.. {
        if stop.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Disconnected) {
            break;
        }
        let offset = step * 5 * MIB % OLD_SIZE + step % 7 * BLOCK;
        let block = &mut image[offset..][..BLOCK];
        assert!(
            head.read(offset as u64, BLOCK).unwrap() == block,
            "step {step}"
        );
        block[..8].copy_from_slice(&step.to_le_bytes());
        head.write(offset as u64, block).unwrap();
        assert!(
            snapshot.read(offset as u64, BLOCK).unwrap() == original[offset..][..BLOCK],
            "step {step}"
        );
    }
    image
}

fn wait_spread(cluster: &Cluster) {
    wait_until("eight groups to spread over nine disks", LIMIT, || {
        let replicas = cluster.json(&["replica", "list", "v"]);
        let replicas = replicas.as_array()?;
        let mut groups = BTreeMap::<&str, u32>::new();
        for replica in replicas {
            *groups.entry(replica["disk_id"].as_str()?).or_default() += 1;
        }
        (replicas.len() == 24 && groups.values().all(|count| *count <= 3)).then_some(())
    });
    wait_until("the old disks to free the moved groups", LIMIT, || {
        let used = cluster.used_by_disk().iter().sum::<u64>() as usize / 3;
        (OLD_SIZE..OLD_SIZE + 4 * MIB).contains(&used).then_some(())
    });
}

/// Replaces the metadata with what the disks know.
fn recover_metadata(cluster: &Cluster) {
    cluster.ok(&["dev", "kill", "metadata-1"]);
    std::fs::remove_dir_all(cluster.dir().join("metadata-1")).unwrap();
    let mut start = cluster.command(&binary("ashlar"));
    start
        .env("ASHLAR_METADATA_RECOVER", "true")
        .arg("--dir")
        .arg(cluster.dir());
    assert!(
        start
            .args(["dev", "start", "metadata-1"])
            .status()
            .unwrap()
            .success()
    );
    wait_until("the disks to register", LIMIT, || {
        let output = cluster.ashlar(&["-o", "json", "disk", "list"]);
        let disks: Vec<serde_json::Value> = serde_json::from_slice(&output.stdout).ok()?;
        (disks.len() == 9).then_some(())
    });
    cluster.ok(&["metadata", "recover", "--from-disks", "--yes"]);
}

#[test]
fn an_attached_volume_with_a_snapshot_outgrows_a_disk() {
    let spec = ClusterSpec {
        members: 1,
        disks_per_daemon: 3,
        ..ClusterSpec::default()
    };
    let cluster = Cluster::up(spec.with_disks("64MiB"));
    cluster.wait_feature_level();
    cluster.volume("v", "24MiB", 3);
    let export = Export::start(&cluster, "v");
    let mut head = connect(&export, "v");
    let mut original = Vec::new();
    fill(&mut head, &mut original, OLD_SIZE);
    cluster.ok(&["snapshot", "create", "v", "--name", "s"]);
    let snapshot_export = Export::start_snapshot(&cluster, "s", "s");
    let mut snapshot = connect(&snapshot_export, "s");

    // The listing starts with one group, and stands still until the runtime runs again.
    let id = cluster.json(&["snapshot", "list"])[0]["id"].take();
    let id = SnapshotId(
        uuid::Uuid::parse_str(id.as_str().unwrap())
            .unwrap()
            .into_bytes(),
    );
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut listing = runtime.block_on(async {
        let lists = BlockLists::new(&[cluster.metadata()], None).unwrap();
        lists.changed(id, None, 0).await.unwrap()
    });
    let view_as_older_program = async || {
        let mut client = MetadataClient::connect(format!("http://{}", cluster.metadata()))
            .await
            .unwrap();
        let request = ViewSnapshotRequest {
            snapshot_id: id.to_vec(),
            ..Default::default()
        };
        client.view_snapshot(request).await
    };

    let mut image = std::thread::scope(|scope| {
        let (running, stop) = channel();
        let worker = scope.spawn(|| work(&mut head, &mut snapshot, &original, stop));
        cluster.ok(&["volume", "resize", "v", "72MiB"]);
        wait_spread(&cluster);
        drop(running);
        worker.join().unwrap()
    });
    assert!(image != original);
    let extent = runtime.block_on(listing.next()).unwrap().unwrap();
    assert_eq!((extent.offset, extent.length), (0, OLD_SIZE as u64));
    assert_eq!(runtime.block_on(listing.next()), Ok(None));
    let view = runtime.block_on(view_as_older_program()).unwrap();
    let groups = view.into_inner().volume.unwrap().groups;
    assert_eq!(groups.len(), 1);
    assert!(groups[0].replicas.is_empty(), "no disk has every chunk");

    // NBD reports the size in the handshake.
    let mut head = connect(&export, "v");
    fill(&mut head, &mut image, NEW_SIZE);
    verify(&mut head, &image);
    verify(&mut snapshot, &original);
    cluster.wait_redundant("v", LIMIT);
    assert!(export.stop().success());
    snapshot_export.kill();

    recover_metadata(&cluster);
    let export = Export::start(&cluster, "v");
    verify(&mut connect(&export, "v"), &image);
    assert!(export.stop().success());

    let disks = cluster.json(&["disk", "list"]);
    cluster.ok(&["dev", "down"]);
    for disk in disks.as_array().unwrap() {
        assert!(disk["capacity_bytes"].as_u64().unwrap() < NEW_SIZE as u64);
        let report =
            storage_daemon::check::check(disk["path"].as_str().unwrap().as_ref(), true).unwrap();
        assert!(report.sound(), "{report}");
    }
}

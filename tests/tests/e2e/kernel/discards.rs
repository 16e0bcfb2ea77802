//! A storage daemon's discards on Linux 6.1, whose io_uring has none.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_tests::e2e::uml::{Kernel, Network};
use ashlar_tests::e2e::{AttachNode, Cluster, Export, NbdClient, place, wait_until};

const LIMIT: Duration = Duration::from_secs(180);

/// The disk is an attached volume, which like a SATA SSD has discards but no WRITE ZEROES.
#[test]
fn freed_pages_of_a_block_device_are_discarded() {
    if !Kernel::selected().is_installed() {
        return;
    }
    let network = Network::new(1);
    let cluster = Cluster::up(network.cluster());
    let mut node = AttachNode::boot(&network, &cluster, 1, "node-1");
    cluster.volume("disk", "256MiB", 1);
    node.json("attach disk");
    place("storage-daemon", &node.share(""));
    node.ok(&format!(
        "cp /share/storage-daemon /run/ && /run/storage-daemon format --log-size 16MiB /dev/nbd0 || exit
         setsid /run/storage-daemon serve --insecure --metadata {} --node-name guest \
             --data-dir /tmp/state --disk /dev/nbd0 --admin-listen 10.77.0.11:7000 \
             --data-listen 10.77.0.11:7001 >/share/daemon.log 2>&1 </dev/null &",
        cluster.metadata()
    ));
    wait_until("the guest's disk", LIMIT, || {
        let disks = cluster.json(&["disk", "list"]);
        let alive = disks
            .as_array()?
            .iter()
            .filter(|disk| disk["alive"] == true);
        (alive.count() == 4).then_some(())
    });
    cluster.volume("v", "8MiB", 4);
    let export = Export::start(&cluster, "v");
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    client.wait_at_most(LIMIT).unwrap();
    client.write(0, &vec![7; 4 << 20]).unwrap();
    client.flush().unwrap();
    drop(client);
    assert!(export.stop().success());

    let mut discarded_bytes = || {
        let sectors = node.ok("awk '{ print $14 }' /sys/block/nbd0/stat");
        512 * sectors.trim().parse::<u64>().unwrap()
    };
    let before = discarded_bytes();
    cluster.ok(&["volume", "delete", "v", "--yes"]);
    wait_until("discards", LIMIT, || {
        (discarded_bytes() - before >= 2 << 20).then_some(())
    });
}

//! PostgreSQL under pgbench, with its data and WAL on two mirrored volumes.

use std::time::Duration;

use ashlar_tests::e2e::postgres::{
    self, CHECK, COMMITS, MAKE_ON_TWO, MOUNT_TWO, START, attach, check, committed, fill, script,
};
use ashlar_tests::e2e::uml::{HOST_ADDRESS, Network, Node};
use ashlar_tests::e2e::{ClusterSpec, Export, wait_until};

use super::site::{LIMIT, Site, pair};

const MORE: &str = "as PG/pgbench -h /run/postgresql -n -t 50 bench >/dev/null\n\
    as PG/psql -h /run/postgresql -q bench -c 'insert into ledger select max(n) + 1 from ledger'\n";
const STOP: &str = "as PG/pg_ctl -D /pg/data -w stop\numount /pg /wal\n";
const SET_UP: Duration = Duration::from_secs(600);

/// Boots a node that has the site's volumes as its two devices, and runs a script there.
fn boot(
    network: &Network,
    site: &Site,
    number: u16,
    parts: &[&str],
) -> (Node, [Export; 2], String) {
    let ports = [("data", 10800 + 2 * number), ("log", 10801 + 2 * number)];
    let exports = ports.map(|(volume, port)| {
        Export::start_tcp(
            &site.cluster,
            volume,
            volume,
            &format!("{HOST_ADDRESS}:{port}"),
            &[],
        )
    });
    let mut node = Node::boot(
        network,
        number.into(),
        &site.cluster.scratch(&format!("node{number}")),
    );
    let output = node.ok(&script(&[&attach(&ports), &parts.concat()]), SET_UP);
    (node, exports, output)
}

#[test]
fn a_database_recovers_on_the_standby_and_fails_back() {
    if !postgres::is_there() {
        return;
    }
    let network = Network::new(3);
    let [mut a, b] = pair(&ClusterSpec {
        members: 1,
        namespace: Some(network.name().to_owned()),
        ..ClusterSpec::default().with_disks("2GiB")
    });
    a.ok("volume create data --size 512MiB");
    a.ok("volume create log --size 512MiB");
    a.ok("mirror enable db --volume data --volume log --interval 10s");
    let (mut node, exports, _) = boot(&network, &a, 1, &[MAKE_ON_TWO, START, &fill(2)]);
    node.start(&script(&[COMMITS]));
    let share = a.cluster.scratch("node1");
    let mut mirrored = 0;
    for _ in 0..3 {
        mirrored = wait_until("commits", LIMIT, || {
            Some(committed(&share)).filter(|n| *n >= mirrored + 10)
        });
        b.catch_up();
    }
    a.kill();
    node.power_off();
    drop(exports);

    println!("{}", b.ok("mirror promote db --force"));
    let (node, exports, output) = boot(&network, &b, 2, &[MOUNT_TWO, START, CHECK, MORE, STOP]);
    let recovered = check(&output);
    println!(
        "{recovered} of {} commits were recovered",
        committed(&share)
    );
    assert!(
        recovered >= mirrored,
        "{mirrored} commits preceded the last point"
    );
    node.power_off();
    assert!(exports.into_iter().all(|export| export.stop().success()));

    a.restart();
    a.wait_state("split-brain");
    a.ok("volume detach data --yes");
    a.ok("volume detach log --yes");
    a.ok("mirror demote db");
    a.ok("mirror resync db --yes");
    b.ok("mirror demote db");
    a.ok("mirror promote db");
    let (_node, _exports, output) = boot(&network, &a, 3, &[MOUNT_TWO, START, CHECK]);
    assert_eq!(check(&output), recovered + 1);
}

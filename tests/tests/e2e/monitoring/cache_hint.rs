//! The hint of `ashlar top` for a sector cache that is too small.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::process::{Command, Stdio};
use std::time::Duration;

use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, Helper, RestartedDaemon, have, wait_until};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(180);
/// The smallest cache covers 512 MiB.
const DATA_MIB: u64 = 1280;

fn fio(export: &Export, options: &str) -> Helper {
    let child = Command::new("fio")
        .args(["--thread", "--name=job", "--ioengine=nbd", "--iodepth=8"])
        .arg(format!("--uri={}", export.uri()))
        .arg(format!("--size={DATA_MIB}m"))
        .args(options.split(' '))
        .stdout(Stdio::null())
        .spawn();
    Helper(child.unwrap())
}

fn shortage(cluster: &Cluster) -> Option<Value> {
    cluster.json(&["top"])["cache_shortages"].get(0).cloned()
}

fn finish_without_hint(cluster: &Cluster, mut job: Helper) {
    let status = wait_until("fio to end", LIMIT, || {
        assert_eq!(shortage(cluster), None);
        job.0.try_wait().unwrap()
    });
    assert!(status.success());
}

#[test]
fn top_names_the_cache_size_that_ends_the_misses() {
    if !have(&["fio"]) {
        return;
    }
    let spec = ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    };
    let cluster = Cluster::up(spec.with_disks("2GiB"));
    cluster.volume("data", "1536MiB", 1);
    let daemon = RestartedDaemon::replace(&cluster, 1, &["--cache-mib", "4"]);
    let export = Export::start(&cluster, "data");
    finish_without_hint(&cluster, fio(&export, "--rw=write --bs=1m --end_fsync=1"));
    // Each page once, in 20 s. Most reads miss.
    let one_pass = fio(&export, "--rw=randread --bs=64k --rate_iops=1000");
    finish_without_hint(&cluster, one_pass);

    let random = "--rw=randread --bs=4k --norandommap --rate_iops=1000 --time_based --runtime";
    // Backups read snapshots.
    cluster.ok(&["snapshot", "create", "data", "--name", "s"]);
    let snapshot = Export::start_snapshot(&cluster, "s", "s");
    finish_without_hint(&cluster, fio(&snapshot, &format!("{random}=25")));
    snapshot.stop();

    let job = fio(&export, &format!("{random}=180"));
    let found = wait_until("the hint", LIMIT, || shortage(&cluster));
    let mib = |field: &str| found[field].as_u64().unwrap() >> 20;
    assert_eq!(mib("cache_bytes"), 4, "{found}");
    assert!(mib("active_bytes").abs_diff(DATA_MIB) < 64, "{found}");
    let needed = mib("needed_cache_bytes").to_string();
    assert!(
        cluster
            .ok(&["top"])
            .contains(&format!("from 4 to {needed}."))
    );

    drop(job);
    export.stop();
    drop(daemon);
    cluster.start_daemon("daemon-1");
    let _daemon = RestartedDaemon::replace(&cluster, 1, &["--cache-mib", &needed]);
    let export = Export::start(&cluster, "data");
    let job = fio(&export, &format!("{random}=45"));
    wait_until("the hint to go", LIMIT, || {
        shortage(&cluster).is_none().then_some(())
    });
    finish_without_hint(&cluster, job);
}

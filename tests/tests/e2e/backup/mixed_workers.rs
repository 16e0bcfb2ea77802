//! Workers with and without a key, next to the leader's own worker (J12, J13).
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, Helper, binary, wait_until};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(150);

fn worker(cluster: &Cluster, args: &[&str]) -> Helper {
    let mut command = cluster.command(&binary("ashlar"));
    command.args(["backup", "worker", "--metadata", &cluster.metadata()]);
    Helper(command.args(args).spawn().unwrap())
}

fn wait_for(cluster: &Cluster, schedule: &str, outcome: &str) -> Value {
    wait_until(&format!("{schedule} is {outcome}"), SOON, || {
        let shown = cluster.json(&["schedule", "show", schedule]);
        (shown["last"]["outcome"] == outcome).then_some(shown)
    })
}

#[test]
fn workers_without_the_key_leave_new_repositories_to_the_one_that_has_it() {
    let cluster = Cluster::up(ClusterSpec {
        daemons: 1,
        tls: true,
        ..ClusterSpec::default()
    });
    cluster.volume("v", "4MiB", 1);
    assert!(Export::start(&cluster, "v").stop().success());
    let url = |name: &str| format!("file://{}", cluster.scratch(name).display());
    cluster.ok(&["backup", "create", "--volume=v", "--to", &url("plain")]);
    std::fs::write(cluster.scratch("key"), [5; 32]).unwrap();
    let key = format!("--key-file={}", cluster.scratch("key").display());

    // One member misses the worker. Then the worker and its leader are lost, and the rest restart.
    let first = cluster.leader();
    let [leader, informed, offline] =
        [0, 1, 2].map(|step| format!("metadata-{}", (first + step - 1) % 3 + 1));
    cluster.ok(&["dev", "kill", &offline]);
    let is_recorded = |member: &str| {
        let file = cluster.dir().join(member).join("backup-key-schedules");
        file.exists().then_some(())
    };
    let configured = worker(&cluster, &[&key]);
    wait_until("the key is recorded", SOON, || is_recorded(&informed));
    drop(configured);
    for (action, member) in [
        ("kill", &leader),
        ("kill", &informed),
        ("start", &offline),
        ("start", &informed),
    ] {
        cluster.ok(&["dev", action, member]);
    }
    wait_until("the record spreads", SOON, || is_recorded(&offline));

    let secret = ["a", "b", "c"];
    for name in secret.into_iter().chain(["plain"]) {
        let line = format!("schedule create {name} --volume=v --keep=1 --backup-to");
        let words: Vec<_> = line.split(' ').collect();
        cluster.ok(&[&words[..], &[&url(name), "--cron=* * * * *"]].concat());
    }
    assert_eq!(wait_for(&cluster, "plain", "done")["failures"], 0);
    for name in secret {
        let shown = wait_for(&cluster, name, "failed").to_string();
        assert!(shown.contains("another worker had a key"), "{shown}");
        assert!(!cluster.scratch(name).exists());
    }

    let _workers = [worker(&cluster, &[]), worker(&cluster, &[&key])];
    for name in secret {
        wait_for(&cluster, name, "done");
        let backups = cluster.json(&["backup", "list", "--from", &url(name), &key]);
        assert_eq!(backups[0]["schedule"], name);
        let without_key = cluster.ashlar(&["backup", "list", "--from", &url(name)]);
        assert_eq!(without_key.status.code(), Some(2));
    }
}

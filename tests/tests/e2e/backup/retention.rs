//! Retention by age with real processes. `ashlar_proto::unstable::retention` simulates whole years.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, Helper, binary, wait_until};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(400);

fn site(environment: &'static [(&'static str, &'static str)]) -> Cluster {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        tls: true,
        environment,
        ..ClusterSpec::default().with_disks("256MiB")
    });
    cluster.volume("v", "4MiB", 1);
    cluster
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn kept(cluster: &Cluster, line: &str) -> Value {
    let schedule = cluster.json(&words(line));
    json!([schedule["keep"], schedule["keep_for"]])
}

#[track_caller]
fn assert_refused(cluster: &Cluster, line: &str, why: &str) {
    let output = cluster.ashlar(&words(line));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains(why),
        "{output:?}"
    );
}

#[test]
fn ages_stay_until_they_are_replaced_and_outlive_the_leader() {
    let cluster = site(&[]);
    cluster.wait_feature_level();
    let create = "schedule create s --cron @yearly --volume v";
    assert_refused(&cluster, create, "--keep <KEEP>|--keep-for");
    assert_refused(
        &cluster,
        &format!("{create} --keep-for daily=1m"),
        "m means minutes",
    );
    let (aged, ages) = (
        format!("{create} --keep-for daily=30d,hourly=48h"),
        "hourly=2d,daily=30d",
    );
    for _ in 0..2 {
        assert_eq!(kept(&cluster, &aged), json!([1, ages]));
    }
    assert_refused(&cluster, &format!("{create} --keep 1"), "other settings");
    assert_eq!(
        kept(&cluster, "schedule update s --keep 3"),
        json!([3, ages])
    );
    for action in ["kill", "start"] {
        cluster.ok(&["dev", action, "metadata-1"]);
    }
    cluster.leader();
    assert_eq!(kept(&cluster, "schedule show s"), json!([3, ages]));
    assert_eq!(cluster.json(&["schedule", "list"])[0]["keep_for"], ages);
    let weekly = kept(&cluster, "schedule update s --keep-for weekly=1y");
    assert_eq!(weekly, json!([3, "weekly=1y"]));
    assert_refused(
        &cluster,
        "schedule update s --keep-for none",
        "needs --keep",
    );
    let counted = kept(&cluster, "schedule update s --keep-for none --keep 5");
    assert_eq!(counted, json!([5, null]));
}

#[test]
fn ages_wait_until_no_older_member_can_lead() {
    let cluster = site(&[("ASHLAR_SPEAK_LEVEL", "9")]);
    wait_until("level 9", LIMIT, || {
        (cluster.json(&["status"])["feature_level"] == 9).then_some(())
    });
    let create = "schedule create s --cron @yearly --volume v --keep 2";
    let level = "needs feature level 10";
    assert_refused(&cluster, &format!("{create} --keep-for daily=30d"), level);
    assert_eq!(kept(&cluster, create), json!([2, null]));
    assert_refused(&cluster, "schedule update s --keep-for daily=30d", level);
}

#[test]
fn runs_keep_the_first_point_of_the_hour_and_the_newest() {
    let cluster = site(&[("ASHLAR_BACKUP_WORKER", "external")]);
    cluster.wait_feature_level();
    assert!(Export::start(&cluster, "v").stop().success());
    let [ca, role] = ["ca", "backup"].map(|name| cluster.tls_dir(name).display().to_string());
    cluster.ok(&["certs", "issue", "backup", "x", "--ca", &ca, "--out", &role]);
    let mut worker = cluster.command(&binary("ashlar"));
    worker.args(["backup", "worker", "--metadata", &cluster.metadata()]);
    let _worker = Helper(worker.env("ASHLAR_TLS_DIR", role).spawn().unwrap());
    wait_until("an hour that goes on for a while", LIMIT, || {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        (now.as_secs() % 3600 < 55 * 60).then_some(())
    });
    let url = format!("file://{}", cluster.scratch("repository").display());
    for line in ["local".to_owned(), format!("away --backup-to {url}")] {
        let line = format!("schedule create {line} --volume v --keep-for hourly=1d --cron");
        cluster.ok(&[words(&line), vec!["* * * * *"]].concat());
    }
    let ids = |schedule: &str| {
        let (line, is_own): (_, fn(&Value) -> bool) = match schedule {
            "local" => ("snapshot list v".to_owned(), |s| {
                s["state"] == "ready" && s["labels"]["ashlar.io/schedule"] == "local"
            }),
            _ => (format!("backup list --from {url}"), |_| true),
        };
        let all = cluster.json(&words(&line));
        let own = all.as_array().unwrap().iter().filter(|point| is_own(point));
        let mut ids = Vec::from_iter(own.map(|point| point["id"].to_string()));
        ids.sort();
        ids
    };
    let after = |runs: u64| {
        ["local", "away"].map(|name| {
            wait_until(&format!("run {runs} of {name}"), LIMIT, || {
                let shown = cluster.json(&["schedule", "show", name]);
                assert_eq!(shown["failures"], 0, "{shown}");
                (shown["runs"] == runs && shown["last"]["outcome"] == "done").then_some(())
            });
            ids(name)
        })
    };
    let [first, second, third] = [1, 2, 3].map(after);
    for kind in 0..2 {
        let [first, second, third] = [&first, &second, &third].map(|all| &all[kind]);
        assert_eq!([first.len(), second.len(), third.len()], [1, 2, 2]);
        assert!(third.contains(&first[0]) && third != second, "{third:?}");
    }
}

//! Arguments as people type them, and the short forms of commands.

use serde_json::json;

use crate::harness::{Cluster, Outcome, column};

#[test]
fn commas_separate_labels_and_selectors_filter_lists() {
    let c = Cluster::with_volumes(&["plain"]);
    let volume = c.json("volume create db --size 1Gi --labels team=a,env=prod,zones=x,y");
    let expected = json!({ "team": "a", "env": "prod", "zones": "x,y" });
    assert_eq!(volume["labels"], expected);
    c.ok("snapshot create db --name kept --labels team=a,keep=yes");
    c.ok("snapshot create db --name other");
    for (line, expected) in [
        ("volume ls -l team=a,env=prod", &["db"][..]),
        ("volume ls -l team=a -l env=test", &[]),
        ("volume ls -l !team", &["plain"]),
        ("snapshot ls -l keep", &["kept"]),
        ("node ls -l team", &[]),
        ("disk ls -l team", &[]),
    ] {
        assert_eq!(column(&c.json(line), "name"), expected, "{line}");
    }
    let pool = c.json("pool create fast --selector media=nvme,rack=1");
    assert_eq!(pool["selector"], json!({ "media": "nvme", "rack": "1" }));
    let changed = c.json("volume label db env=test,zones-,team-");
    assert_eq!(changed["labels"], json!({ "env": "test" }));
    c.ok("volume rm plain --yes");
    assert_eq!(column(&c.json("volume ls"), "name"), ["db"]);
}

#[test]
fn an_ambiguous_size_keeps_its_meaning_with_a_warning() {
    let c = Cluster::with_volumes(&[]);
    let created = c.ok("-o json volume create v --size 100M");
    assert_eq!(created.json()["size_bytes"], 100 << 20);
    created.reports("write 100MiB or 100MB");
    c.ok("volume create w --size 1024")
        .reports("1024 has no unit");
    let set = c.ok("-o json volume set v --read-bandwidth 100MiB/s --burst-seconds 1m");
    let limits = &set.json()["limits"];
    assert_eq!(limits["read_bytes_per_second"], 100 << 20);
    assert_eq!(limits["burst_seconds"], 60);
    set.omits("warning");
    c.run("status --timeout 18446744073709551615")
        .exits(2)
        .reports("at most");
}

#[test]
fn a_weight_is_an_integer_from_1_to_1000() {
    let c = Cluster::with_volumes(&["plain"]);
    assert_eq!(c.json("volume show plain")["weight"], 100);
    assert_eq!(
        c.json("volume create db --size 1Gi --weight 500")["weight"],
        500
    );
    assert_eq!(c.json("volume set db --weight 1000")["weight"], 1000);
    c.run("volume set db --weight 0")
        .exits(2)
        .reports("1 to 1000");
    for line in [
        "volume label db ashlar.io/weight=high",
        "volume create bad --size 1Gi --labels ashlar.io/weight=1001",
    ] {
        c.run(line).reports("1 to 1000");
    }
    assert_eq!(column(&c.json("volume ls"), "name"), ["db", "plain"]);
    assert_eq!(c.json("volume show db")["weight"], 1000);
}

#[test]
fn labels_cannot_control_the_terminal() {
    let c = Cluster::with_volumes(&["v"]);
    let value = "a\u{1b}[8m\nb\u{202e}c";
    let label = Outcome::of(c.command("volume label v").arg(format!("note={value}")));
    for outcome in [label, c.ok("volume show v"), c.ok("volume usage --by note")] {
        outcome
            .prints(r"a\u{1b}[8m\nb\u{202e}c")
            .omits("\u{1b}")
            .omits("\u{202e}");
    }
    assert_eq!(c.json("volume show v")["labels"]["note"], value);
}

#[test]
fn yaml_has_the_fields_of_json() {
    let c = Cluster::with_volumes(&["v"]);
    c.ok("volume label v flag=no,number=1_000");
    c.ok("snapshot create v --name s");
    for line in [
        "volume ls",
        "snapshot show s",
        "schedule ls",
        "volume pv v",
        "version",
    ] {
        let yaml = c.ok(&format!("-o yaml {line}")).stdout;
        let parsed: serde_json::Value = serde_saphyr::from_str(&yaml).unwrap();
        assert_eq!(parsed, c.json(line), "{yaml}");
    }
}

#[test]
fn status_and_version_describe_the_cluster() {
    let c = Cluster::start();
    assert_eq!(
        c.json("status")["members"],
        c.json("cluster status")["members"]
    );
    let release = env!("CARGO_PKG_VERSION");
    c.ok("version")
        .prints(&format!("Client: {release} Server: {release}"));
    let offline = format!("version --timeout 1 --metadata {}", c.closed_address());
    c.run(&offline).exits(5).prints(release);
    c.ok(&format!("{offline} --client")).omits("Server");
}

#[test]
fn a_schedule_takes_a_time_zone_and_steps() {
    let c = Cluster::with_volumes(&["v"]);
    let create = |cron: &str| {
        let line = "-o json schedule create s --volume v --keep 1 --cron";
        Outcome::of(c.command(line).arg(cron))
    };
    create("CRON_TZ=Nowhere 0 3 * * *")
        .exits(2)
        .reports("unknown time zone");
    create(&"1,".repeat(50_000))
        .exits(2)
        .reports("longer than 1024 bytes");
    // India is at UTC+05:30 all year.
    let schedule = create("CRON_TZ=Asia/Kolkata 0 0/6 * * *").exits(0).json();
    let minutes = schedule["next_unix_ms"].as_u64().unwrap() / 60_000;
    assert_eq!((minutes + 330) % 360, 0);
    c.ok("schedule show s").prints(":30:00 UTC");
}

#[test]
fn an_error_about_a_huge_argument_reaches_the_user() {
    let c = Cluster::start();
    let name = "é".repeat(50_000);
    c.run(&format!("schedule show {name}")).exits(3);
}

#[test]
fn the_latest_backup_is_selected_only_without_doubt() {
    let c = Cluster::with_volumes(&["v"]);
    let url = format!("file://{}/repository", c.directory().display());
    c.ok("snapshot create v --name old");
    c.ok("snapshot create v --name new");
    // The newest data counts, not the last upload.
    for snapshot in ["new", "old"] {
        c.ok(&format!("backup create --to {url} --snapshot {snapshot}"));
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let location = ashlar_backup::Location {
        url: url.clone(),
        key_file: None,
    };
    let repository = runtime.block_on(location.open()).unwrap();
    let latest = runtime.block_on(ashlar_backup::restore::latest(&repository, "v"));
    assert_eq!(latest.unwrap().origin.snapshot_name, "new");

    let restore = format!("backup restore --from {url} --volume copy --latest");
    c.run(&format!("{restore} other")).exits(3);
    c.ok("snapshot rm old new --yes");
    c.ok("volume rm v --yes");
    c.ok("volume create v --size 1GiB");
    c.ok(&format!("backup create --to {url} --volume v"));
    c.run(&format!("{restore} v"))
        .exits(2)
        .reports("several volumes");
}

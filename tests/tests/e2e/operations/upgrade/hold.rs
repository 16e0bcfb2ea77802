//! An upgrade from the previous release with a hold: work, roll back, upgrade again and finalize.

use std::process::Output;

use ashlar_platform::level::LEVEL;
use ashlar_platform::testing::skipped;
use ashlar_platform::unstable::PREVIOUS_LEVEL;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, wait_until};
use serde_json::{Value, json};

use super::writer::{BLOCKS, Writer, verify};
use super::{LIMIT, Release, assert_refused, level, older_cluster, older_program, replace};

const MEMBERS: [&str; 3] = ["metadata-1", "metadata-2", "metadata-3"];
const DAEMONS: [&str; 3] = ["daemon-1", "daemon-2", "daemon-3"];

/// A cluster under verified I/O.
struct Site {
    /// The client of `v`, and its load. It is absent only while it is replaced.
    client: Option<(Export, Writer)>,
    cluster: Cluster,
    old: Release,
}

/// The release that a process runs.
#[derive(Clone, Copy, PartialEq)]
enum Runs {
    Old,
    New,
}

impl Site {
    fn start(old: Release) -> Self {
        // Both releases get this environment, as from one unit file. While this release adds no
        // level, its debug build claims the next one.
        let mut environment = vec![("ASHLAR_HOLD_FEATURE_LEVEL", "true")];
        if u64::from(LEVEL) == old.level {
            environment.push(("ASHLAR_SPEAK_LEVEL", &*(LEVEL + 1).to_string().leak()));
        }
        let spec = ClusterSpec {
            environment: environment.leak(),
            ..ClusterSpec::default()
        };
        let mut site = Self {
            client: None,
            cluster: older_cluster(&old, spec),
            old,
        };
        site.start_client(Runs::Old, vec![0; BLOCKS as usize]);
        site
    }

    fn export(&self, volume: &str, runs: Runs) -> Export {
        let cluster = &self.cluster;
        match runs {
            Runs::Old => Export::start_by(
                cluster,
                volume,
                older_program(&self.old, cluster, "nbd-client"),
            ),
            Runs::New => Export::start(cluster, volume),
        }
    }

    fn start_client(&mut self, runs: Runs, stamps: Vec<u64>) {
        let export = self.export("v", runs);
        verify(&export, "v", &stamps);
        let writer = Writer::start(&export, stamps);
        writer.wait_for_flush();
        self.client = Some((export, writer));
    }

    /// Returns the stamp of each block.
    fn stop_client(&mut self) -> Vec<u64> {
        let (export, writer) = self.client.take().unwrap();
        let stamps = writer.stop();
        assert!(export.stop().success());
        stamps
    }

    fn replace_client(&mut self, runs: Runs) {
        let stamps = self.stop_client();
        self.start_client(runs, stamps);
    }

    fn replace(&self, processes: [&str; 3], runs: Runs) {
        let (_, writer) = self.client.as_ref().unwrap();
        for process in processes {
            replace(
                &self.cluster,
                writer,
                process,
                (runs == Runs::Old).then_some(&self.old),
            );
            assert_eq!(level(&self.cluster), self.old.level, "after {process}");
        }
    }

    /// Keeps a daemon of this release stopped until its replica of `v` needs a rebuild.
    fn rebuild(&self) {
        self.cluster.ok(&["dev", "kill", "daemon-1"]);
        wait_until("a replica to leave the in-sync set", LIMIT, || {
            let states = self.cluster.replica_states("v");
            states.iter().any(|state| state != "in-sync").then_some(())
        });
        self.cluster.start_daemon("daemon-1");
        self.cluster.wait_redundant("v", LIMIT);
    }

    fn verify_volume(&self, volume: &str, runs: Runs, stamps: &[u64]) {
        let export = self.export(volume, runs);
        verify(&export, volume, stamps);
        assert!(export.stop().success());
    }

    /// Runs a command of the previous release.
    fn old_ashlar(&self, line: &str) -> Output {
        let mut command = older_program(&self.old, &self.cluster, "ashlar");
        command.args(["-o", "json", "--metadata", &self.cluster.metadata()]);
        command.args(line.split(' ')).output().unwrap()
    }

    fn old_json(&self, line: &str) -> Value {
        let output = self.old_ashlar(line);
        assert!(output.status.success(), "{line}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn json(&self, line: &str) -> Value {
        self.cluster.json(&Vec::from_iter(line.split(' ')))
    }

    fn finalize(&self) -> Output {
        self.cluster.ashlar(&["cluster", "finalize", "--yes"])
    }

    /// Waits until the leader's reconciler has found that only the hold keeps the level.
    fn wait_for_hold(&self, next: u64) {
        let line = format!("`ashlar cluster finalize` raises it to {next}");
        wait_until("only the hold to keep the level", LIMIT, || {
            let log = format!("logs/metadata-{}.log", self.cluster.leader());
            let log = std::fs::read_to_string(self.cluster.dir().join(log)).unwrap();
            log.contains(&line).then_some(())
        });
    }
}

fn assert_fails(output: &Output, code: i32, part: &str) {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(code) && error.contains(part),
        "{output:?}"
    );
}

#[test]
fn the_previous_release_returns_under_io_until_the_upgrade_is_finalized() {
    let previous = u64::from(PREVIOUS_LEVEL);
    let Some(old) = Release::of("ASHLAR_PREVIOUS_PROGRAMS", previous) else {
        return skipped("needs ASHLAR_PREVIOUS_PROGRAMS");
    };
    let mut site = Site::start(old);
    let next = site.json("status")["this_program_speaks"].as_u64().unwrap();
    // False only for a release build that adds no level.
    let adds_level = next > previous;
    // Releases from 0.5.0 on have the command.
    if site.json("version")["server"] == "0.4.0" {
        assert_fails(&site.finalize(), 4, "leader runs an older release");
    }

    site.replace(MEMBERS, Runs::New);
    let at_snapshot = site.stop_client();
    site.json("snapshot create v --name s");
    site.start_client(Runs::New, at_snapshot.clone());
    site.replace(DAEMONS, Runs::New);

    site.json("snapshot create v --name busy");
    site.json("volume create clone --from-snapshot s");
    site.json("volume label v team=blue");
    site.json("volume resize v 96MiB");
    site.verify_volume("clone", Runs::New, &at_snapshot);
    site.rebuild();
    // It has the image of the state, as a Raft snapshot does.
    let backup = site.cluster.scratch("metadata.backup");
    site.json(&format!("metadata backup {}", backup.display()));
    if adds_level {
        site.wait_for_hold(next);
        let unconfirmed = site.cluster.ashlar(&["cluster", "finalize"]);
        assert_fails(&unconfirmed, 2, "confirmation required");
    }
    let status = wait_until("a healthy cluster", LIMIT, || {
        Some(site.json("status")).filter(|status| status["health"] == "ok")
    });
    assert_eq!(status["feature_level"], previous);
    assert_eq!(status["upgrade"]["held_by"], json!([1, 2, 3]));
    assert_eq!(status["upgrade"]["held_back"], adds_level);
    let summary = status["upgrade"]["summary"].as_str().unwrap();
    assert!(summary.contains("hold") && site.cluster.ok(&["status"]).contains(summary));

    // The chart's pre-rollback Job runs this.
    site.old_json("cluster preflight rollback --members=3");
    site.replace(DAEMONS, Runs::Old);
    site.replace(MEMBERS, Runs::Old);
    site.replace_client(Runs::Old);
    let volume = site.old_json("volume show v");
    assert_eq!(volume["size_bytes"], 96 << 20);
    assert_eq!(volume["labels"]["team"], "blue");
    site.old_json("volume create second --from-snapshot s");
    for clone in ["clone", "second"] {
        site.verify_volume(clone, Runs::Old, &at_snapshot);
    }
    site.old_json("snapshot delete busy --yes");
    // This refusal comes after the backup was decoded.
    let restore = site.old_ashlar(&format!("metadata restore {}", backup.display()));
    assert_fails(&restore, 4, "this metadata cluster is in use");
    site.old_json("scrub start v --wait");

    // The client goes first, so that no new leader waits for its predecessor.
    site.replace_client(Runs::New);
    site.replace(MEMBERS, Runs::New);
    if adds_level {
        let refused = site.finalize();
        for node in 1..=3 {
            assert_fails(&refused, 4, &format!("storage daemon of node-{node}"));
        }
    }
    site.replace(DAEMONS, Runs::New);
    wait_until("every process to report", LIMIT, || {
        (site.json("status")["upgrade"]["waiting_for"] == json!([])).then_some(())
    });
    for from in [previous, next] {
        let expected = json!({"previous_level": from, "feature_level": next});
        assert_eq!(site.json("cluster finalize --yes"), expected);
    }
    let upgrade = &site.json("status")["upgrade"];
    assert_eq!(upgrade["held_by"], json!([1, 2, 3]));
    assert_eq!(upgrade["held_back"], false);
    if adds_level {
        let refused = site.old_ashlar("cluster preflight rollback");
        assert_fails(&refused, 4, "feature level");
        assert_refused(&site.old, &site.cluster, next);
    }
    let stamps = site.stop_client();
    site.verify_volume("v", Runs::New, &stamps);
    site.verify_volume("second", Runs::New, &at_snapshot);
}

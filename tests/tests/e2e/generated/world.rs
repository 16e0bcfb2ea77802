//! A cluster whose wall clock can be stepped, and a second one that must stay untouched.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::time::{Duration, SystemTime};

use ashlar_platform::unstable::ProcessMutant;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, binary, wait_until};
use tempfile::TempDir;

use super::gate::{Gated, Stop};
use super::model::{Image, SIZE, State};

pub struct World {
    pub cluster: Cluster,
    pub stranger: Cluster,
    addresses: (String, String),
    clock: File,
    _files: TempDir,
}

impl World {
    pub fn start(mutant: Option<ProcessMutant>) -> Self {
        let files = tempfile::tempdir().unwrap();
        let path = |name: &str| &*files.path().join(name).display().to_string().leak();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/src/chaos/clock.c");
        let cc = ["-shared", "-fPIC", "-o", path("clock.so"), source];
        assert!(Command::new("cc").args(cc).status().unwrap().success());
        let clock = File::create(path("clock")).unwrap();
        clock.set_len(8).unwrap();
        let mutant = mutant.map_or("", |mutant| format!("{mutant:?}").leak());
        let environment = [
            ("LD_PRELOAD", path("clock.so")),
            ("ASHLAR_CLOCK", path("clock")),
            (ProcessMutant::VARIABLE, mutant),
        ];
        // A lone member would ignore the clock's steps (K1).
        let [cluster, stranger] = [(3, "8GiB"), (1, "128MiB")].map(|(members, disk_size)| {
            let cluster = Cluster::up(ClusterSpec {
                members,
                daemons: 1,
                disk_size,
                environment: environment.to_vec().leak(),
                ..ClusterSpec::default()
            });
            cluster.ok(&["pool", "create", "default", "--overprovision", "1000"]);
            cluster
        });
        cluster.wait_feature_level();
        std::fs::write(cluster.scratch("image"), Image::FILE.bytes()).unwrap();
        cluster.volume("clock", "4MiB", 1);
        let member = cluster.metadata().split(',').next().unwrap().to_owned();
        Self {
            addresses: (member, stranger.metadata()),
            cluster,
            stranger,
            clock,
            _files: files,
        }
    }

    pub fn set_clock(&self, minutes_ahead: i64) {
        let nanoseconds = (minutes_ahead * 60_000_000_000).to_ne_bytes();
        self.clock.write_all_at(&nanoseconds, 0).unwrap();
    }

    /// Also waits until snapshots are dated by the new time.
    pub fn adopt_clock(&self, minutes_ahead: i64) {
        self.set_clock(minutes_ahead);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
        let mut probes = 0..;
        wait_until("the cluster time", Duration::from_secs(120), || {
            std::thread::sleep(Duration::from_millis(500));
            let name = format!("at{minutes_ahead}-{}", probes.next().unwrap());
            let taken = self.json(&format!("snapshot create clock --name {name}"));
            self.json(&format!("snapshot delete {name} --yes"));
            let seconds = taken[0]["created_unix_ms"].as_i64().unwrap() / 1000;
            ((seconds - now) / 60 - minutes_ahead)
                .abs()
                .le(&5)
                .then_some(())
        });
    }

    /// In a command line, `@` stands for the directory of scratch files.
    fn words(&self, line: &str) -> Vec<String> {
        let line = line.replace('@', self.cluster.scratch("").to_str().unwrap());
        line.split(' ').map(|word| word.replace('_', " ")).collect()
    }

    pub fn json(&self, line: &str) -> serde_json::Value {
        let words = self.words(line);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let text = self.cluster.ok(&[&["-o", "json"], &words[..]].concat());
        serde_json::from_str(&text).unwrap_or_default()
    }

    pub fn start_gated(&self, line: &str, stop: Option<Stop>, log: &str) -> Gated {
        let mut command = self.cluster.command(&binary("ashlar"));
        command.args(self.words(line));
        let addresses = (&self.addresses.0[..], &self.addresses.1[..]);
        Gated::start(command, addresses, stop, self.cluster.scratch(log))
    }

    pub fn show(&self, volume: &str) -> Option<serde_json::Value> {
        let output = self
            .cluster
            .ashlar(&["-o", "json", "volume", "show", volume]);
        let is_absent = output.status.code() == Some(3);
        assert!(output.status.success() || is_absent, "{output:?}");
        (!is_absent).then(|| serde_json::from_slice(&output.stdout).unwrap())
    }

    /// `None` for contents that are no whole image.
    pub fn state(&self, volume: &str) -> Option<State> {
        match self.show(volume) {
            None => Some(State::Absent),
            Some(shown) if is_locked(&shown) => Some(State::Locked),
            Some(_) => {
                let bytes = self.attached(volume, |client| client.read(0, SIZE).unwrap());
                Image::of(&bytes).map(State::Holds)
            }
        }
    }

    /// One request, so that a scheduled snapshot has all of it or nothing.
    pub fn write(&self, volume: &str, image: Image) {
        self.attached(volume, |client| client.write(0, &image.bytes()).unwrap());
    }

    fn attached<T>(&self, volume: &str, work: impl FnOnce(&mut NbdClient) -> T) -> T {
        let export = Export::start(&self.cluster, volume);
        let result = work(&mut NbdClient::connect_unix(export.socket(), volume).unwrap());
        assert!(export.stop().success());
        result
    }
}

pub fn is_locked(shown: &serde_json::Value) -> bool {
    let health = shown["health"].as_str().unwrap();
    ["restoring", "reverting", "waiting"].contains(&health) || !shown["reverting"].is_null()
}

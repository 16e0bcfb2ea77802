//! A cluster with its mirror worker.

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_tests::e2e::{Cluster, ClusterSpec, Helper, binary, wait_until};
use serde_json::Value;

use super::relay::Relay;

pub const LIMIT: Duration = Duration::from_secs(300);

pub struct Site {
    worker: Option<Helper>,
    arguments: Vec<String>,
    /// Carries what this cluster pulls from its peer. Only outside a network namespace.
    relay: Option<Relay>,
    pub cluster: Cluster,
}

pub fn small() -> ClusterSpec {
    ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default().with_disks("256MiB")
    }
}

pub fn now_unix_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis() as u64
}

/// Two clusters with a pool each, and running workers.
pub fn pair(spec: &ClusterSpec) -> [Site; 2] {
    let clusters = [(); 2].map(|()| Cluster::up(spec.clone()));
    let port = |side: usize| clusters[side].spare_port().unwrap_or(7430 + side as u16);
    let addresses = [0, 1].map(|side| format!("127.0.0.1:{}", port(side)));
    let link_ca = clusters[0].scratch("link-ca").display().to_string();
    clusters[0].ok(&["certs", "init", "--ca", &link_ca]);
    let mut side = 0;
    clusters.map(|cluster| {
        let peer = addresses[1 - side].clone();
        let relay = spec.namespace.is_none().then(|| Relay::to(peer.clone()));
        let peer = relay.as_ref().map_or(peer, |relay| relay.address.clone());
        let mut site = Site {
            worker: None,
            arguments: Vec::new(),
            relay,
            cluster,
        };
        let link = site.issue(&link_ca, "link");
        site.arguments = vec![
            format!("--listen={}", addresses[side]),
            format!("--peer={peer}"),
            format!("--link-tls-dir={}", link.display()),
            format!("--metadata={}", site.cluster.metadata()),
        ];
        if spec.tls {
            let own = site.issue(&site.cluster.tls_dir("ca").display().to_string(), "mirror");
            site.arguments.push(format!("--tls-dir={}", own.display()));
        }
        site.cluster.wait_feature_level();
        site.ok(&format!("pool create default --replicas {}", spec.daemons));
        site.start_worker(&[]);
        side += 1;
        site
    })
}

impl Site {
    /// Issues a certificate with the mirror role into a scratch directory.
    fn issue(&self, ca: &str, name: &str) -> PathBuf {
        let out = self.cluster.scratch(name);
        self.ok(&format!(
            "certs issue mirror {name} --ca {ca} --out {}",
            out.display()
        ));
        out
    }

    /// `replaced` has arguments of the form `--name=value`.
    pub fn start_worker(&mut self, replaced: &[&str]) {
        self.kill_worker();
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.cluster.dir().join("logs/mirror.log"));
        let flag = |argument: &str| argument.split('=').next().unwrap().to_owned();
        let kept = self
            .arguments
            .iter()
            .filter(|own| replaced.iter().all(|new| flag(new) != flag(own)));
        let mut command = self.cluster.command(&binary("ashlar"));
        command.args(["mirror", "worker"]).args(kept).args(replaced);
        self.worker = Some(Helper(command.stderr(log.unwrap()).spawn().unwrap()));
    }

    pub fn kill_worker(&mut self) {
        self.worker = None;
    }

    pub fn worker_pid(&self) -> u32 {
        self.worker.as_ref().unwrap().0.id()
    }

    /// Kills the worker and all processes of the cluster.
    pub fn kill(&mut self) {
        self.kill_worker();
        self.processes()
            .iter()
            .for_each(|name| drop(self.ok(&format!("dev kill {name}"))));
    }

    pub fn restart(&mut self) {
        let processes = self.processes();
        let (daemons, members): (Vec<_>, Vec<_>) = processes
            .iter()
            .partition(|name| name.starts_with("daemon"));
        members
            .iter()
            .for_each(|name| drop(self.ok(&format!("dev start {name}"))));
        daemons
            .iter()
            .for_each(|name| self.cluster.start_daemon(name));
        self.start_worker(&[]);
    }

    fn processes(&self) -> Vec<String> {
        let status = self.json("dev status");
        let all = status["processes"]
            .as_array()
            .or(status.as_array())
            .unwrap();
        all.iter()
            .map(|p| p["name"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Bytes on the link since the last call, with TLS and HTTP/2.
    pub fn take_received_bytes(&self) -> u64 {
        self.relay.as_ref().unwrap().take_bytes()
    }

    /// Runs a command line without quoting.
    pub fn ok(&self, line: &str) -> String {
        self.cluster.ok(&line.split(' ').collect::<Vec<_>>())
    }

    pub fn json(&self, line: &str) -> Value {
        self.cluster.json(&line.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    pub fn refused(&self, line: &str, reason: &str) {
        let output = self.cluster.ashlar(&line.split(' ').collect::<Vec<_>>());
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains(reason),
            "{line}: {error}"
        );
    }

    /// Waits until the cluster's only mirror meets a condition.
    pub fn wait(&self, what: &str, is_met: impl Fn(&Value) -> bool) -> Value {
        wait_until(what, LIMIT, || {
            Some(self.json("mirror status")[0].clone()).filter(&is_met)
        })
    }

    pub fn wait_state(&self, state: &str) {
        self.wait(state, |m| m["state"] == state);
    }

    pub fn wait_problem(&self, text: &str) {
        self.wait(text, |m| {
            m["problem"].as_str().is_some_and(|p| p.contains(text))
        });
    }

    /// Waits until this standby has all earlier writes.
    pub fn catch_up(&self) {
        let now = now_unix_ms();
        self.wait("a new point", |m| {
            m["recovery_point_unix_ms"].as_u64() > Some(now)
        });
    }

    /// The names of a volume's snapshots.
    pub fn snapshots(&self, volume: &str) -> Vec<String> {
        let all = self.json(&format!("snapshot list {volume}"));
        let ready = all
            .as_array()
            .unwrap()
            .iter()
            .filter(|s| s["state"] == "ready");
        ready
            .map(|s| s["name"].as_str().unwrap().to_owned())
            .collect()
    }
}

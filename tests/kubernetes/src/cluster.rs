//! The machines of the test cluster, as `cluster/cluster.sh` creates them.
//!
//! Invariant: the cluster has its own network, mount and PID namespaces, and ends with the process
//! that started it.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::kubectl::{Kubectl, text};
use crate::process::{Background, run, wait_until};

/// The directory of this crate.
pub const SOURCE: &str = env!("CARGO_MANIFEST_DIR");

/// A node by its number. The workers 4 and 5 have their own kernels. The others share the host's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Node(pub u8);

/// The worker that both stores and mounts in the scenarios.
pub const STORAGE_WORKER: Node = Node(4);
/// The worker that only mounts.
pub const DISKLESS_WORKER: Node = Node(5);

impl Node {
    /// The node of a scheduled pod.
    pub fn of(pod: &serde_json::Value) -> Self {
        let number = text(&pod["spec"]["nodeName"]).trim_start_matches("node-");
        Self(number.parse().unwrap())
    }
}

impl std::fmt::Display for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node-{}", self.0)
    }
}

pub struct Cluster {
    tools: PathBuf,
    programs: PathBuf,
    directory: PathBuf,
    /// The host's id of the cluster's PID 1.
    init: String,
    /// `unshare` and the lock on the directory, if this process started the cluster.
    owned: Option<(Background, File)>,
}

impl Cluster {
    /// Joins the cluster that runs in `directory`, or starts a new one there.
    pub fn open(tools: &Path, programs: &Path, directory: &Path) -> Self {
        let tools = std::path::absolute(tools).unwrap();
        assert!(
            tools.join("kubernetes/objects.yaml").exists(),
            "{} has no Kubernetes: run .ci/kubernetes.sh",
            tools.display()
        );
        std::fs::create_dir_all(directory).unwrap();
        let lock = File::create(directory.join("lock")).unwrap();
        let directory = directory.canonicalize().unwrap().join("cluster");
        let is_new = lock.try_lock().is_ok();
        let mut owned = is_new.then(|| (start(&tools, &directory), lock));
        for stage in ["booting", "ready"] {
            let what = format!("the cluster in {}", directory.display());
            wait_until(&what, || {
                if let Some((process, _)) = &mut owned {
                    let status = process.0.try_wait().unwrap();
                    assert!(status.is_none(), "{what} exited: see cluster.log there");
                }
                directory.join(stage).exists().then_some(())
            });
        }
        let init = std::fs::read_to_string(directory.join("init.pid")).unwrap();
        Self {
            tools,
            programs: std::path::absolute(programs).unwrap(),
            directory,
            init: init.trim().to_owned(),
            owned,
        }
    }

    /// A path in the cluster's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// A path among what `.ci/kubernetes.sh` has prepared.
    pub fn prepared(&self, name: &str) -> PathBuf {
        self.tools.join("kubernetes").join(name)
    }

    /// A test tool or a binary of the host, to be run in the cluster's network.
    pub fn tool(&self, name: &str) -> Command {
        let built = [self.prepared("bin").join(name), self.tools.join(name)];
        let built = built.into_iter().find(|path| path.exists());
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.init, "--net"]);
        command.arg(built.unwrap_or_else(|| name.into()));
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = [
            self.programs.clone(),
            self.prepared("bin"),
            self.tools.clone(),
        ]
        .into_iter()
        .chain(std::env::split_paths(&path));
        command.env("PATH", std::env::join_paths(path).unwrap());
        command.env("KUBECONFIG", self.path("admin.conf"));
        command.env("KUBECACHEDIR", self.path("cache"));
        command
    }

    /// Runs `kubectl ashlar`.
    pub fn plugin(&self, line: &str) -> String {
        run(&mut self.plugin_command(line))
    }

    pub fn plugin_command(&self, line: &str) -> Command {
        let mut command = self.tool("kubectl");
        command.arg("ashlar").args(line.split_whitespace());
        command
    }

    /// kubectl in the namespace of the workloads.
    pub fn kubectl(&self) -> Kubectl<'_> {
        Kubectl {
            cluster: self,
            namespace: "default",
        }
    }

    /// Runs a shell script on a node as root.
    pub fn on(&self, node: Node, script: &str) -> String {
        let mut ssh = self.tool("ssh");
        ssh.arg("-F").arg(self.path("ssh.conf"));
        run(ssh.arg(format!("10.77.0.10{}", node.0)).arg(script))
    }

    /// Cuts a node's power. A worker loses its page cache too.
    pub fn power_off(&self, node: Node) {
        self.signal(&[&node.to_string()], "KILL");
    }

    /// Signals nodes, or processes of the control plane.
    pub fn signal(&self, names: &[&str], signal: &str) {
        for name in names {
            let pid = std::fs::read_to_string(self.path(&format!("{name}.pid"))).unwrap();
            run(self.inside().args(["kill", "-s", signal, pid.trim()]));
        }
    }

    /// Shuts down a worker that runs systemd. Returns what its console shows until it is off.
    pub fn shut_down(&self, worker: Node) -> String {
        let console = || std::fs::read(self.path(&format!("{worker}.log"))).unwrap();
        let start = console().len();
        // The pause lets SSH return.
        self.on(worker, "(sleep 1; systemctl poweroff) >/dev/null 2>&1 &");
        wait_until("the worker to power off", || {
            let shown = String::from_utf8_lossy(&console()[start..]).into_owned();
            shown.contains("reboot: ").then_some(shown)
        })
    }

    /// Erases a control node that is off, with its disk.
    pub fn erase(&self, node: Node) {
        // Its processes may still be exiting.
        let state = self.path(&node.to_string());
        wait_until("the node to be erased", || {
            std::fs::remove_dir_all(&state).ok()
        });
    }

    /// Boots a control node of the storage pool, and waits until its kubelet has reported.
    pub fn boot_storage_node(&self, node: Node) {
        let (kubectl, lease) = (
            self.kubectl(),
            format!("lease/{node} --namespace=kube-node-lease"),
        );
        let renewed = || kubectl.get(&lease)["spec"]["renewTime"].take();
        let before = renewed();
        let mut command = self.inside();
        command
            .arg("sh")
            .arg(format!("{SOURCE}/cluster/control-boot.sh"));
        command
            .arg(self.tools.join("kubernetes"))
            .arg(&self.directory);
        run(command.args([&node.0.to_string(), "ashlar.io/storage=true"]));
        wait_until("the node's kubelet", || {
            let now = renewed();
            (now != before && !now.is_null()).then_some(())
        });
        kubectl.finish(&format!("wait node/{node} --for=condition=Ready"));
    }

    /// Limits the traffic to a control node, such as `10mbit`, until its next boot or `None`.
    pub fn limit_link(&self, node: Node, rate: Option<&str>) {
        let queue = rate.map_or("pfifo".to_owned(), |rate| {
            format!("tbf rate {rate} burst 256k latency 50ms")
        });
        let line = format!("qdisc replace dev node{} root {queue}", node.0);
        run(self.tool("tc").args(line.split_whitespace()));
    }

    /// Boots a worker again, and waits until it is Ready.
    pub fn power_on(&self, worker: Node) {
        let (kubectl, node) = (self.kubectl(), format!("node/{worker}"));
        let boot = || kubectl.get(&node)["status"]["nodeInfo"]["bootID"].take();
        let before = boot();
        let mut command = self.inside();
        command.args(["setsid", "--fork", "sh"]);
        command.arg(format!("{SOURCE}/cluster/worker-boot.sh"));
        command.arg(self.tools.join("kubernetes"));
        run(command.arg(&self.directory).arg(worker.0.to_string()));
        wait_until("the worker's kubelet", || (boot() != before).then_some(()));
        kubectl.finish(&format!("wait {node} --for=condition=Ready"));
    }

    fn inside(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.init, "--net", "--mount", "--pid"]);
        command
    }
}

fn start(tools: &Path, directory: &Path) -> Background {
    if directory.exists() {
        std::fs::remove_dir_all(directory).unwrap();
    }
    std::fs::create_dir(directory).unwrap();
    println!("Starting a cluster in {}", directory.display());
    let log = File::create(directory.join("cluster.log")).unwrap();
    let child = Command::new("setpriv")
        .args(["--pdeathsig=KILL", "unshare", "--net", "--mount", "--pid"])
        .args(["--fork", "--kill-child=KILL", "sh"])
        .arg(format!("{SOURCE}/cluster/cluster.sh"))
        .arg(tools.join("kubernetes"))
        .arg(directory)
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn();
    Background(child.unwrap())
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for what in ["pods --output=wide", "events --field-selector=type=Warning"] {
                let line = format!("get {what} --all-namespaces");
                let _ = self.kubectl().command(&line).status();
            }
            eprintln!("Logs and disks stay in {}", self.directory.display());
        } else if let Some((process, _)) = &mut self.owned {
            // PID 1 exits last, so nothing writes to the directory once `unshare` has reaped it.
            run(Command::new("kill").args(["-KILL", &self.init]));
            process.0.wait().unwrap();
            std::fs::remove_dir_all(&self.directory).unwrap();
        }
    }
}

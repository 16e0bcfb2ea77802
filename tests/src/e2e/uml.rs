//! Nodes with a real kernel, on a bridge in a network namespace of the test: user-mode Linux, or
//! Debian's Linux 6.12 under QEMU.
//!
//! Invariants: a node is one process tree in a pid namespace of its own, so that SIGKILL is a power cut;
//! everything goes when [`Network`] is dropped, or the test process dies.

use std::fs::File;
use std::net::TcpListener;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::thread::{CpuSet, LinkNameSpaceType, move_into_link_name_space, sched_getaffinity};

use super::tools::{have, run_ok, wait_until};
use super::watchdog::Watchdog;

/// The kernel.
pub const KERNEL: &str = "/usr/bin/linux.uml";
/// The host's address on the nodes' bridge.
pub const HOST_ADDRESS: &str = "10.77.0.1";
/// Programs that nodes need on the host.
pub const PROGRAMS: &[&str] = &[
    KERNEL, "busybox", "ip", "insmod", "unshare", "nsenter", "pgrep", "taskset",
];

/// The emulator for [`Kernel::Debian`].
const QEMU: &str = "qemu-system-x86_64";
/// Kernel parameters under it. The timer check fails on a busy host, and mitigations cost time.
const QEMU_PARAMETERS: &str = "console=ttyS0 no_timer_check mitigations=off";
/// It only ends a hang. An emulated boot takes about 20 s of CPU time, and other tests compete for it.
const BOOT_LIMIT: Duration = Duration::from_secs(600);

/// The kernel of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kernel {
    /// User-mode Linux.
    UserMode,
    /// Debian's Linux 6.12 with its default module parameters, emulated by QEMU. It needs no KVM.
    Debian,
}

impl Kernel {
    /// The kernel that `ASHLAR_NODE_KERNEL` names: `uml` (the default) or `6.12`.
    ///
    /// # Panics
    /// If the variable has another value.
    pub fn selected() -> Self {
        match std::env::var("ASHLAR_NODE_KERNEL").as_deref() {
            Err(std::env::VarError::NotPresent) | Ok("" | "uml") => Self::UserMode,
            Ok("6.12") => Self::Debian,
            other => panic!("ASHLAR_NODE_KERNEL must be `uml` or `6.12`, not {other:?}"),
        }
    }

    /// Whether this machine can boot it. If not, the running test is reported as skipped.
    pub fn is_installed(self) -> bool {
        let initramfs = debian_kernel().join("initramfs");
        have(PROGRAMS) && (self == Self::UserMode || have(&[QEMU, &initramfs.to_string_lossy()]))
    }
}

/// Where `.ci/install-kernel.sh` puts Debian's kernel: `ASHLAR_KERNEL_DIR`, or `target/kernel`.
fn debian_kernel() -> PathBuf {
    let in_target = || super::tools::profile_directory().with_file_name("kernel");
    std::env::var_os("ASHLAR_KERNEL_DIR").map_or_else(in_target, PathBuf::from)
}

/// A network namespace with a bridge and a tap for each node.
pub struct Network {
    name: String,
    _watchdog: Watchdog,
}

impl Network {
    /// Makes the namespace with room for `nodes` nodes.
    ///
    /// # Panics
    /// If the machine refuses (no root, no tap).
    pub fn new(nodes: u32) -> Self {
        let name = format!("ashlar-{}", std::process::id());
        let network = Self {
            _watchdog: Watchdog::arm("ip", &["netns", "del", &name]),
            name,
        };
        run_ok("ip", &["netns", "add", &network.name]);
        let mut script = format!(
            "ip link set lo up; ip link add br0 type bridge stp_state 0 forward_delay 0\n\
             ip addr add {HOST_ADDRESS}/24 dev br0; ip link set br0 up\n"
        );
        for node in 1..=nodes {
            script.push_str(&format!(
                "ip tuntap add tap{node} mode tap vnet_hdr; ip link set tap{node} master br0 up\n"
            ));
        }
        let namespace = network.path();
        run_ok(
            "nsenter",
            &[&format!("--net={namespace}"), "sh", "-ec", &script],
        );
        network
    }

    /// Name of the namespace.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Listens where nodes reach the test.
    ///
    /// # Panics
    /// If the machine refuses.
    pub fn listen(&self) -> TcpListener {
        let namespace = File::open(self.path()).expect("the namespace");
        // Only the thread goes there. What it opened stays there.
        let there = std::thread::spawn(move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            TcpListener::bind((HOST_ADDRESS, 0))
        });
        there.join().expect("a thread").expect("a port")
    }

    fn path(&self) -> String {
        format!("/run/netns/{}", self.name)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let _ = Command::new("ip")
            .args(["netns", "del", &self.name])
            .status();
    }
}

impl Network {
    /// What a cluster is made of that the nodes reach.
    pub fn cluster(&self) -> super::ClusterSpec {
        super::ClusterSpec {
            namespace: Some(self.name.clone()),
            address: HOST_ADDRESS,
            disk_size: "2GiB",
            ..super::ClusterSpec::default()
        }
    }
}

/// What the kernel needs beside it on processors with AMX, made in the node's directory; see `uml/xstate.c`.
fn preloaded(share: &Path) -> Option<PathBuf> {
    let processor = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    if !processor.contains(" amx_tile") {
        return None;
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("uml/xstate.c");
    let library = share.join("xstate.so");
    let (from, to) = (source.display().to_string(), library.display().to_string());
    run_ok("cc", &["-shared", "-fPIC", "-O2", "-o", &to, &from]);
    Some(library)
}

/// The CPU for a node. User-mode Linux switches between host processes at each system call, which
/// costs a quarter less on one CPU.
fn cpu_of(number: u32) -> usize {
    let allowed = sched_getaffinity(None).expect("the CPU affinity");
    let mut cpus = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
    let position = (std::process::id() + number) % allowed.count();
    cpus.nth(position as usize).expect("a CPU")
}

/// Adds user-mode Linux to a command, up to further kernel parameters.
fn add_user_mode(command: &mut Command, number: u32, share: &Path, init: &Path) {
    std::fs::create_dir_all(share.join("uml")).expect("share");
    if let Some(library) = preloaded(share) {
        command.env("LD_PRELOAD", library);
    }
    command
        .args(["taskset", "--cpu-list", &cpu_of(number).to_string()])
        .args([KERNEL, "mem=1G", "root=/dev/root", "rootfstype=hostfs"])
        .args([
            "rootflags=/",
            "ro",
            "con=null",
            "ssl=null",
            "con0=fd:0,fd:1",
        ])
        .arg(format!("umid=ashlar-n{number}"))
        .arg(format!("uml_dir={}", share.join("uml").display()))
        .arg(format!("init={}", init.display()))
        .arg(format!(
            "vec0:transport=tap,ifname=tap{number},depth=128,gro=1"
        ))
        .arg(format!("SHARE={}", share.display()));
}

/// Adds QEMU to a command, up to the kernel parameters.
fn add_qemu(command: &mut Command, number: u32, share: &Path) {
    let export = |tag: &str, path: &Path, options: &str| {
        let path = path.display();
        format!("local,mount_tag={tag},path={path},multidevs=remap,{options}")
    };
    command
        .args([QEMU, "-accel", "tcg", "-cpu", "Westmere", "-m", "1G"])
        .args(["-nodefaults", "-no-reboot", "-display", "none"])
        .args([
            "-serial",
            "stdio",
            "-device",
            "virtio-net-pci,netdev=net,romfile=",
        ])
        .arg("-netdev")
        .arg(format!(
            "tap,id=net,ifname=tap{number},script=no,downscript=no"
        ))
        .arg("-virtfs")
        .arg(export(
            "root",
            Path::new("/"),
            "security_model=none,readonly=on",
        ))
        // QEMU supports unix sockets on a share only if it maps file types.
        .arg("-virtfs")
        .arg(export("share", share, "security_model=mapped-file"))
        .arg("-kernel")
        .arg(debian_kernel().join("vmlinuz"))
        .arg("-initrd")
        .arg(debian_kernel().join("initramfs"))
        .arg("-append");
}

/// A booted node. Dropping it cuts its power.
pub struct Node {
    child: Child,
    share: PathBuf,
    commands: u32,
    _watchdog: Watchdog,
}

impl Node {
    /// Boots node `number` (from 1) on [`Kernel::selected`]; `share` becomes its /share.
    ///
    /// # Panics
    /// If it is not up in time.
    pub fn boot(network: &Network, number: u32, share: &Path) -> Self {
        Self::boot_on(Kernel::selected(), network, number, share)
    }

    /// As [`Self::boot`], on a given kernel.
    ///
    /// # Panics
    /// If it is not up in time.
    pub fn boot_on(kernel: Kernel, network: &Network, number: u32, share: &Path) -> Self {
        std::fs::create_dir_all(share).expect("share");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("uml/node-init.sh");
        let console = std::fs::File::create(share.join("console")).expect("console");
        let parameters = [
            "quiet loglevel=3 panic=-1".to_owned(),
            format!("SCRIPT={}", script.display()),
            format!("NODE=n{number}"),
            format!("IP=10.77.0.1{number}/24"),
            format!("MAC=02:00:00:4d:00:1{number}"),
        ]
        .join(" ");
        let mut command = Command::new("setsid");
        command
            .args(["nsenter", &format!("--net={}", network.path())])
            .args(["unshare", "--pid", "--fork", "--kill-child=KILL"]);
        match kernel {
            Kernel::UserMode => add_user_mode(&mut command, number, share, &script),
            Kernel::Debian => add_qemu(&mut command, number, share),
        }
        let child = command
            .arg(match kernel {
                Kernel::UserMode => parameters,
                Kernel::Debian => {
                    let modules = debian_kernel().join("lib/modules");
                    format!(
                        "{parameters} {QEMU_PARAMETERS} MODULES={}",
                        modules.display()
                    )
                }
            })
            .stdin(Stdio::null())
            .stdout(console.try_clone().expect("console"))
            .stderr(console)
            .spawn()
            .expect("setsid starts");
        let mut node = Self {
            _watchdog: Watchdog::arm("kill", &["-KILL", &child.id().to_string()]),
            child,
            share: share.to_owned(),
            commands: 0,
        };
        let ready = node.share.join("ready");
        wait_until("the node boots", BOOT_LIMIT, || {
            if let Ok(Some(status)) = node.child.try_wait() {
                panic!("the node ended ({status}): {}", node.console());
            }
            let is_ready = ready.exists();
            // Each time, because user-mode Linux starts its own session during the boot.
            node.raise_cpu_share();
            is_ready.then_some(())
        });
        node
    }

    /// With autogroup scheduling, a whole node would get as much CPU as a single daemon, and
    /// its programs would run into their time-outs. This triples its share.
    fn raise_cpu_share(&self) {
        if let Some(kernel) = self.kernel() {
            // Without autogroup scheduling, the file is absent and nothing needs raising.
            let _ = std::fs::write(format!("/proc/{kernel}/autogroup"), "-5");
        }
    }

    /// The kernel is the child of `unshare`, which is the child that this process started.
    fn kernel(&self) -> Option<rustix::process::Pid> {
        let id = self.child.id();
        let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children")).ok()?;
        rustix::process::Pid::from_raw(children.split_whitespace().next()?.parse().ok()?)
    }

    fn console(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.share.join("console")).unwrap_or_default())
            .into_owned()
    }

    /// Starts a shell script in the node and returns its number.
    ///
    /// # Panics
    /// If the share cannot be written.
    pub fn start(&mut self, script: &str) -> u32 {
        self.commands += 1;
        let n = self.commands;
        let temporary = self.share.join(format!("{n}.tmp"));
        let variable = ashlar_platform::reactor::backend::VARIABLE;
        let script = match std::env::var(variable) {
            Ok(backend) => format!("export {variable}={backend}\n{script}"),
            Err(_) => script.to_owned(),
        };
        std::fs::write(&temporary, script).expect("share");
        std::fs::rename(temporary, self.share.join(format!("{n}.cmd"))).expect("share");
        n
    }

    /// Output of a script so far.
    pub fn output(&self, number: u32) -> String {
        let bytes = std::fs::read(self.share.join(format!("{number}.out"))).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Exit status of a script, once it has ended.
    pub fn status(&self, number: u32) -> Option<i32> {
        std::fs::read_to_string(self.share.join(format!("{number}.rc")))
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    /// Runs a shell script in the node, which must succeed; its output.
    ///
    /// # Panics
    /// If it fails, or has not ended after `limit`.
    pub fn ok(&mut self, script: &str, limit: Duration) -> String {
        let n = self.start(script);
        self.finish(n, limit)
    }

    /// Waits for a script, which must succeed; its output.
    ///
    /// # Panics
    /// If it fails, or has not ended after `limit`.
    pub fn finish(&mut self, number: u32, limit: Duration) -> String {
        let start = std::time::Instant::now();
        loop {
            if let Some(status) = self.status(number) {
                let output = self.output(number);
                assert_eq!(status, 0, "in the node: {output}");
                return output;
            }
            assert!(
                start.elapsed() < limit,
                "not within {limit:?}: {}\nconsole: {}",
                self.output(number),
                self.console()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Freezes the whole machine, as a hypervisor may.
    ///
    /// # Panics
    /// If it is gone.
    pub fn freeze(&self) {
        self.signal(rustix::process::Signal::STOP);
    }

    /// Lets it go on.
    ///
    /// # Panics
    /// If it is gone.
    pub fn thaw(&self) {
        self.signal(rustix::process::Signal::CONT);
    }

    fn signal(&self, signal: rustix::process::Signal) {
        let kernel = self.kernel().expect("the node runs");
        rustix::process::kill_process(kernel, signal).expect("signalled");
    }

    /// Cuts the node's power.
    pub fn power_off(mut self) {
        self.cut();
    }

    fn cut(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        // The tap stays busy until the whole process tree is gone.
        std::thread::sleep(Duration::from_millis(300));
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- console\n{}", self.console());
        }
        self.cut();
    }
}

//! Machines of a cluster as network namespaces on a bridge, whose links can be cut, one-way, slow and lossy.
//!
//! Invariants:
//! - Nothing is reachable from outside; the namespaces go when [`Network`] is dropped, and those of a run that was killed when the
//!   next one begins.
//! - A link is hurt at the bridge, between the machines: they see silence, as with a cable that was pulled, and no error.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

/// First part of the namespaces' names; the process id of the run follows.
const PREFIX: &str = "ashlar-chaos-";

/// A machine, by its place in the network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Host(pub usize);

/// What is wrong between machines.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Trouble {
    /// Nothing from the first reaches the second.
    OneWay(Host, Host),
    /// Nothing leaves the machine.
    Mute(Host),
    /// Nothing reaches the machine.
    Deaf(Host),
    /// Both.
    Cut(Host),
    /// Nothing reaches this TCP port of the machine.
    Firewall(Host, u16),
    /// So many percent of the packets from and to the machine are lost.
    Lossy(Host, u64),
    /// So many Mbit/s each way, with a queue; and late by some ms where the kernel can do that.
    Slow(Host, u64),
}

/// The namespaces.
#[derive(Debug)]
pub struct Network {
    prefix: String,
    names: Vec<String>,
    troubles: BTreeMap<u64, Trouble>,
    /// The kernel has netem.
    delays: bool,
}

fn script(shell: &str) -> Result<()> {
    let output = Command::new("sh")
        .args(["-ec", shell])
        .stdin(Stdio::null())
        .output()
        .context("sh")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {}", shell.trim(), said.trim());
    Ok(())
}

/// Deletes the namespaces of runs whose process is gone.
fn delete_left_over() {
    for entry in std::fs::read_dir("/run/netns")
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        let process = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next());
        let Some(process) = process.and_then(|p| p.parse::<u32>().ok()) else {
            continue;
        };
        if !PathBuf::from(format!("/proc/{process}")).exists() {
            let _ = script(&format!("ip netns del {name}"));
        }
    }
}

impl Network {
    /// Makes machines of these names (short: they are names of network interfaces, too).
    ///
    /// # Errors
    /// Where the machine has no network namespaces, veth, bridge or nftables, or this is not root.
    pub fn new(names: &[String]) -> Result<Self> {
        delete_left_over();
        let mut network = Self {
            prefix: format!("{PREFIX}{}", std::process::id()),
            names: names.to_vec(),
            troubles: BTreeMap::new(),
            delays: false,
        };
        let bridge = network.bridge();
        let mut shell = format!(
            "ip netns add {bridge}\n\
             ip -n {bridge} link add br0 type bridge stp_state 0 forward_delay 0\n\
             ip -n {bridge} link set br0 up\n"
        );
        for (index, name) in names.iter().enumerate() {
            let (space, address) = (network.namespace(Host(index)), network.address(Host(index)));
            shell.push_str(&format!(
                "ip netns add {space}\n\
                 ip -n {bridge} link add {name} type veth peer name eth0 netns {space}\n\
                 ip -n {bridge} link set {name} master br0 up\n\
                 ip -n {space} link set lo up\n\
                 ip -n {space} addr add {address}/24 dev eth0\n\
                 ip -n {space} link set eth0 up\n"
            ));
        }
        script(&shell)?;
        network.apply()?;
        let netem = format!("tc -n {bridge} qdisc add dev br0 root netem delay 1ms");
        network.delays = script(&netem).is_ok();
        if network.delays {
            script(&format!("tc -n {bridge} qdisc del dev br0 root"))?;
        }
        Ok(network)
    }

    fn bridge(&self) -> String {
        format!("{}-bridge", self.prefix)
    }

    fn namespace(&self, host: Host) -> String {
        format!("{}-{}", self.prefix, self.name(host))
    }

    /// The machine's name.
    pub fn name(&self, host: Host) -> &str {
        self.names.get(host.0).map_or("?", String::as_str)
    }

    /// The machine's address.
    pub fn address(&self, host: Host) -> String {
        format!("10.78.0.{}", host.0 + 10)
    }

    /// What starts a program on a machine; the program takes the place of this command's process, and dies with the thread that
    /// started it.
    pub fn command(&self, host: Host) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "nsenter"]);
        command.arg(format!("--net=/run/netns/{}", self.namespace(host)));
        command.arg("--");
        command
    }

    /// A trouble, for people.
    pub fn describe(&self, trouble: &Trouble) -> String {
        match *trouble {
            Trouble::OneWay(a, b) => {
                format!("nothing from {} reaches {}", self.name(a), self.name(b))
            }
            Trouble::Mute(host) => format!("nothing from {} reaches anybody", self.name(host)),
            Trouble::Deaf(host) => format!("nothing reaches {}", self.name(host)),
            Trouble::Cut(host) => format!("{} is cut off", self.name(host)),
            Trouble::Firewall(host, port) => format!("{} blocks port {port}", self.name(host)),
            Trouble::Lossy(host, percent) => {
                format!("{} loses {percent} % of its packets", self.name(host))
            }
            Trouble::Slow(host, rate) => format!("{} has {rate} Mbit/s", self.name(host)),
        }
    }

    /// Begins a trouble; `id` ends it.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn begin(&mut self, id: u64, trouble: Trouble) -> Result<()> {
        if let Trouble::Slow(host, rate) = trouble {
            self.shape(host, Some(rate))?;
        }
        self.troubles.insert(id, trouble);
        self.apply()
    }

    /// Ends a trouble.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn end(&mut self, id: u64) -> Result<()> {
        match self.troubles.remove(&id) {
            None => Ok(()),
            Some(Trouble::Slow(host, _)) => self.shape(host, None),
            Some(_) => self.apply(),
        }
    }

    /// Limits the rate to and from a machine, or ends that.
    fn shape(&self, host: Host, rate: Option<u64>) -> Result<()> {
        let ends = [
            (self.bridge(), self.name(host)),
            (self.namespace(host), "eth0"),
        ];
        let mut shell = String::new();
        for (space, device) in ends {
            let change = match rate {
                // Two that overlapped were one.
                None => format!("tc -n {space} qdisc del dev {device} root || true\n"),
                Some(rate) if self.delays => format!(
                    "tc -n {space} qdisc replace dev {device} root netem delay 20ms 15ms rate {rate}mbit limit 2000\n"
                ),
                Some(rate) => format!(
                    "tc -n {space} qdisc replace dev {device} root tbf rate {rate}mbit burst 64kb latency 500ms\n"
                ),
            };
            shell.push_str(&change);
        }
        script(&shell)
    }

    /// Gives the bridge the rules that belong to the troubles there are, in one step.
    fn apply(&self) -> Result<()> {
        let from = |host| format!("iifname \"{}\"", self.name(host));
        let to = |host| format!("oifname \"{}\"", self.name(host));
        let mut rules = String::new();
        for trouble in self.troubles.values() {
            match *trouble {
                Trouble::OneWay(a, b) => rules += &format!("{} {} drop\n", from(a), to(b)),
                Trouble::Mute(host) => rules += &format!("{} drop\n", from(host)),
                Trouble::Deaf(host) => rules += &format!("{} drop\n", to(host)),
                Trouble::Cut(host) => rules += &format!("{} drop\n{} drop\n", from(host), to(host)),
                Trouble::Lossy(host, percent) => {
                    for end in [from(host), to(host)] {
                        rules += &format!("{end} numgen random mod 100 < {percent} drop\n");
                    }
                }
                Trouble::Firewall(host, port) => {
                    rules += &format!("{} tcp dport {port} drop\n", to(host));
                }
                Trouble::Slow(..) => {}
            }
        }
        let bridge = self.bridge();
        script(&format!(
            "nsenter --net=/run/netns/{bridge} nft -f - <<'END'\n\
             table bridge chaos\n\
             delete table bridge chaos\n\
             table bridge chaos {{\nchain forward {{\ntype filter hook forward priority 0; policy accept;\n{rules}}}\n}}\nEND\n"
        ))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let spaces = (0..self.names.len()).map(|index| self.namespace(Host(index)));
        for space in spaces.chain([self.bridge()]) {
            // One that was never made is as good as one that is gone.
            let _ = script(&format!("ip netns del {space}"));
        }
    }
}

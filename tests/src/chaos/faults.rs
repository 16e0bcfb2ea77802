//! Carries the schedule out on the cluster's processes, network, disks and clocks, and sees to it that what ends is started again, as
//! a supervisor does.
//!
//! Invariants:
//! - One thread starts all processes of the cluster: they die with it.
//! - After [`Driver::heal`] nothing is wrong any more, and everything runs.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use rustix::process::Signal;

use super::cluster::{Cluster, DAEMONS, DATA_PORT, MEMBERS};
use super::ledger::Ledger;
use super::network::{Host, Trouble};
use super::process::Process;
use super::schedule::{Fault, Planned};
use super::timeline::Timeline;

/// Pause before a process that ended by itself is started again.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// A superseded client that can reach the cluster has to end within this time.
const SUPERSEDED_ENDS: Duration = Duration::from_secs(60);
/// Pause between two looks at what is due.
const TEND_EVERY: Duration = Duration::from_millis(50);
/// Machines that a ledger's volume is used on, by turns.
const HOSTS_PER_LEDGER: u32 = 2;

/// A process and what is to happen to it next.
struct Seat {
    process: Process,
    host: Host,
    back_at: Duration,
    thaw_at: Option<Duration>,
    /// It was asked to end.
    asked: bool,
}

impl Seat {
    fn new(process: Process, host: Host) -> Self {
        Self {
            process,
            host,
            back_at: Duration::ZERO,
            thaw_at: None,
            asked: false,
        }
    }

    fn kill(&mut self, back_at: Duration) {
        self.process.kill();
        self.thaw_at = None;
        self.back_at = back_at;
    }

    fn freeze(&mut self, until: Duration) {
        self.process.signal(Signal::STOP);
        self.thaw_at = self.thaw_at.max(Some(until));
    }

    /// Starts it, or lets it go on, if it is time.
    fn tend(&mut self, cluster: &Cluster, timeline: &Timeline) -> Result<()> {
        let now = timeline.now();
        if let Some(status) = self.process.take_end() {
            if !std::mem::take(&mut self.asked) || !status.success() {
                timeline.say(format!("{} ended: {status}", self.process.name));
            }
            self.back_at = self.back_at.max(now + RESTART_PAUSE);
            self.thaw_at = None;
        }
        if self.thaw_at.is_some_and(|at| at <= now) {
            self.process.signal(Signal::CONT);
            self.thaw_at = None;
        }
        if !self.process.is_there() && self.back_at <= now {
            self.process.start(cluster.starter(self.host)?)?;
        }
        Ok(())
    }
}

/// The clients of a volume: the one that has it, and those that had it and do not know yet.
struct Clients {
    ledger: Arc<Ledger>,
    index: u32,
    seat: Seat,
    superseded: Vec<(Seat, Duration)>,
}

/// What ends when its time has come.
enum Lasting {
    Trouble(u64),
    Disk(usize),
    Clock(Host),
}

/// A fault of a storage node that lasts until [`Driver::heal`].
#[derive(Clone, Copy, Debug)]
pub enum Outage {
    /// Its daemon does not run.
    Dead,
    /// Its heartbeats work, but nobody reaches its disk.
    DataPortBlocked,
}

/// Hurts and heals.
pub struct Driver {
    cluster: Arc<Cluster>,
    timeline: Arc<Timeline>,
    members: Vec<Seat>,
    daemons: Vec<Seat>,
    clients: Vec<Clients>,
    lasting: Vec<(Duration, Lasting)>,
    troubles: u64,
}

impl Driver {
    /// A driver of a cluster whose processes it starts now.
    ///
    /// # Errors
    /// If one cannot be started.
    pub fn new(cluster: &Arc<Cluster>, timeline: &Arc<Timeline>) -> Result<Self> {
        let mut driver = Self {
            cluster: cluster.clone(),
            timeline: timeline.clone(),
            members: Vec::new(),
            daemons: Vec::new(),
            clients: Vec::new(),
            lasting: Vec::new(),
            troubles: 0,
        };
        for member in 0..MEMBERS {
            let seat = Seat::new(cluster.member(member)?, cluster.member_host(member));
            driver.members.push(seat);
        }
        for daemon in 0..DAEMONS {
            let seat = Seat::new(cluster.daemon(daemon)?, cluster.daemon_host(daemon));
            driver.daemons.push(seat);
        }
        driver.tend()?;
        Ok(driver)
    }

    /// Has a volume served, from now on.
    ///
    /// # Errors
    /// If the client cannot be started.
    pub fn serve(&mut self, ledger: &Arc<Ledger>) -> Result<()> {
        let index = self.clients.len() as u32;
        let seat = self.new_client(ledger, index)?;
        self.clients.push(Clients {
            ledger: ledger.clone(),
            index,
            seat,
            superseded: Vec::new(),
        });
        self.tend()
    }

    /// A client that takes the volume over, on the next of its machines.
    fn new_client(&self, ledger: &Ledger, index: u32) -> Result<Seat> {
        // The number is known only when the socket is: so sockets are numbered by what comes next.
        let number = ledger.newest() + 1;
        let name = format!("{}-client-{number}", ledger.name);
        let socket = self.socket(&name);
        let process = self
            .cluster
            .client(&name, ["--volume", &ledger.name], &socket)?;
        ledger.hand_over(&socket);
        let host = index * HOSTS_PER_LEDGER + number % HOSTS_PER_LEDGER;
        Ok(Seat::new(process, self.cluster.client_host(host as usize)))
    }

    fn socket(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(format!("{name}.sock"))
    }

    /// Does what is due.
    ///
    /// # Errors
    /// If the machine refuses something that it did before.
    pub fn tend(&mut self) -> Result<()> {
        let now = self.timeline.now();
        let due = |at: &Duration| *at <= now;
        let ended: Vec<_> = self.lasting.extract_if(.., |(at, _)| due(at)).collect();
        for (_, lasting) in ended {
            self.end(lasting)?;
        }
        let clients = self.clients.iter_mut().map(|c| &mut c.seat);
        for seat in self
            .members
            .iter_mut()
            .chain(&mut self.daemons)
            .chain(clients)
        {
            seat.tend(&self.cluster, &self.timeline)?;
        }
        for clients in &mut self.clients {
            clients.superseded.retain_mut(|(seat, thawed)| {
                if seat.thaw_at.is_some_and(|at| at <= now) {
                    seat.process.signal(Signal::CONT);
                    seat.thaw_at = None;
                }
                let late = *thawed + SUPERSEDED_ENDS < now;
                if late {
                    let name = &seat.process.name;
                    self.timeline
                        .violation(format!("{name} was superseded and goes on"));
                }
                seat.process.take_end().is_none() && !late
            });
        }
        Ok(())
    }

    fn end(&mut self, lasting: Lasting) -> Result<()> {
        match lasting {
            Lasting::Trouble(id) => self.cluster.network().end(id),
            Lasting::Clock(host) => self.cluster.set_clock(host, 0).map(|_| ()),
            Lasting::Disk(daemon) => {
                self.cluster.set_disk_faults(daemon, None)?;
                // Only an open with its recovery may look at such a disk again.
                let now = self.timeline.now();
                if let Some(seat) = self.daemons.get_mut(daemon) {
                    seat.kill(seat.back_at.max(now));
                }
                Ok(())
            }
        }
    }

    /// Ends everything that is wrong.
    ///
    /// # Errors
    /// As [`Driver::tend`].
    pub fn heal(&mut self) -> Result<()> {
        for (_, lasting) in std::mem::take(&mut self.lasting) {
            self.end(lasting)?;
        }
        let now = self.timeline.now();
        let superseded = self.clients.iter_mut().flat_map(|c| &mut c.superseded);
        for (seat, thawed) in superseded {
            seat.thaw_at = seat.thaw_at.map(|_| now);
            *thawed = now;
        }
        let clients = self.clients.iter_mut().map(|c| &mut c.seat);
        for seat in self
            .members
            .iter_mut()
            .chain(&mut self.daemons)
            .chain(clients)
        {
            seat.back_at = now;
            seat.thaw_at = seat.thaw_at.map(|_| now);
        }
        self.tend()
    }

    /// Does what is due, for a while.
    ///
    /// # Errors
    /// As [`Driver::tend`].
    pub fn tend_for(&mut self, length: Duration) -> Result<()> {
        let until = self.timeline.now() + length;
        while self.timeline.now() < until {
            self.tend()?;
            std::thread::sleep(TEND_EVERY);
        }
        Ok(())
    }

    /// Ends all processes in order: those that use volumes, the daemons, the metadata. Each must obey.
    pub fn stop(mut self, limit: Duration) {
        let clients = self.clients.iter_mut();
        for clients in clients {
            for (seat, _) in &clients.superseded {
                let name = &seat.process.name;
                self.timeline
                    .violation(format!("{name} was superseded and is still there"));
            }
            match clients.seat.process.stop(limit) {
                Ok(Some(status)) if status.success() => {}
                other => {
                    let name = &clients.seat.process.name;
                    self.timeline
                        .violation(format!("{name} ended with {other:?}"));
                }
            }
        }
        for seat in self.daemons.iter_mut().chain(&mut self.members) {
            if let Err(error) = seat.process.stop(limit) {
                self.timeline.violation(format!("{error:#}"));
            }
        }
    }

    /// Begins a fault.
    ///
    /// # Errors
    /// As [`Driver::tend`].
    pub fn begin(&mut self, planned: &Planned) -> Result<()> {
        let until = self.timeline.now() + planned.lasts;
        let pick = |count: usize| (planned.target % count as u64) as usize;
        let told = match planned.fault {
            Fault::KillDaemon => kill(&mut self.daemons, pick(DAEMONS), until),
            Fault::KillMember => kill(&mut self.members, pick(MEMBERS), until),
            Fault::FreezeDaemon => freeze(&mut self.daemons, pick(DAEMONS), until),
            Fault::FreezeMember => freeze(&mut self.members, pick(MEMBERS), until),
            Fault::KillLeader => match self.leader() {
                Some(leader) => kill(&mut self.members, leader, until) + ", the leader",
                None => "nobody leads: no leader is killed".to_owned(),
            },
            Fault::Majority => {
                let first = kill(&mut self.members, pick(MEMBERS), until);
                let second = (pick(MEMBERS) + 1) % MEMBERS;
                format!("{first}; {}", kill(&mut self.members, second, until))
            }
            Fault::Rolling => self.restart(planned.target as usize),
            Fault::Cut | Fault::OneWay | Fault::Slow | Fault::Lossy => {
                self.trouble(planned, until)?
            }
            Fault::Disk => self.disk(pick(DAEMONS), planned.choice, until)?,
            Fault::Clock => self.clock(planned, until)?,
            Fault::KillClient | Fault::TakeOver if self.clients.is_empty() => String::new(),
            Fault::KillClient => self.kill_client(planned, until)?,
            Fault::TakeOver => self.take_over(planned, until)?,
            // They have threads of their own.
            Fault::Snapshots | Fault::Operator | Fault::Full => String::new(),
        };
        let lasts = planned.lasts.as_secs_f64();
        self.timeline.say(format!("{told} ({lasts:.1} s)"));
        Ok(())
    }

    /// Takes a storage node out.
    ///
    /// # Errors
    /// As [`Driver::tend`].
    pub fn begin_outage(&mut self, daemon: usize, outage: Outage) -> Result<()> {
        match outage {
            Outage::Dead => self.daemons[daemon].kill(Duration::MAX),
            Outage::DataPortBlocked => {
                let trouble = Trouble::Firewall(self.cluster.daemon_host(daemon), DATA_PORT);
                self.troubles += 1;
                self.cluster.network().begin(self.troubles, trouble)?;
                let lasting = Lasting::Trouble(self.troubles);
                self.lasting.push((Duration::MAX, lasting));
            }
        }
        Ok(())
    }

    fn leader(&self) -> Option<usize> {
        let status = self.cluster.ashlar(&["cluster", "status"]).ok()?;
        let leader = status["leader_id"].as_u64().filter(|id| *id > 0)?;
        Some(leader as usize - 1)
    }

    /// Asks one process to end; it comes back as soon as it has.
    fn restart(&mut self, target: usize) -> String {
        let mut seats = self.members.iter_mut().chain(&mut self.daemons);
        let Some(seat) = seats.nth(target) else {
            return String::new();
        };
        seat.process.signal(Signal::TERM);
        seat.asked = true;
        format!("{} is restarted", seat.process.name)
    }

    /// A machine whose network is hurt: a daemon's, a member's or a client's.
    fn host(&self, target: u64) -> Host {
        let clients = self.clients.iter().map(|c| c.seat.host);
        let daemons = (0..DAEMONS).map(|d| self.cluster.daemon_host(d));
        let members = (0..MEMBERS).map(|m| self.cluster.member_host(m));
        let all: Vec<Host> = daemons.chain(members).chain(clients).collect();
        all[(target % all.len() as u64) as usize]
    }

    fn trouble(&mut self, planned: &Planned, until: Duration) -> Result<String> {
        let (host, choice) = (self.host(planned.target), planned.choice);
        let trouble = match planned.fault {
            Fault::OneWay if self.host(choice) != host => Trouble::OneWay(host, self.host(choice)),
            Fault::Slow => Trouble::Slow(host, 2 + choice % 60),
            Fault::Lossy => Trouble::Lossy(host, 1 + choice % 20),
            _ => match choice % 4 {
                0 => Trouble::Mute(host),
                1 => Trouble::Deaf(host),
                _ => Trouble::Cut(host),
            },
        };
        let mut network = self.cluster.network();
        let told = network.describe(&trouble);
        self.troubles += 1;
        network.begin(self.troubles, trouble)?;
        self.lasting.push((until, Lasting::Trouble(self.troubles)));
        Ok(told)
    }

    fn disk(&mut self, daemon: usize, choice: u64, until: Duration) -> Result<String> {
        let kinds = [
            "sync",
            "write",
            "read/7",
            "write/50",
            "sync/5",
            "read write sync",
        ];
        let operations = kinds[(choice % kinds.len() as u64) as usize];
        self.cluster.set_disk_faults(daemon, Some(operations))?;
        self.lasting.push((until, Lasting::Disk(daemon)));
        Ok(format!("disk of daemon-{} fails: {operations}", daemon + 1))
    }

    fn clock(&mut self, planned: &Planned, until: Duration) -> Result<String> {
        let host = self.host(planned.target);
        let jumps = [-86_400, -3_600, -60, -1, 1, 60, 3_600, 86_400];
        let jump = jumps[(planned.choice % jumps.len() as u64) as usize];
        let name = self.cluster.network().name(host).to_owned();
        if !self.cluster.set_clock(host, jump)? {
            return Ok("no C compiler: clocks stay as they are".to_owned());
        }
        self.lasting.push((until, Lasting::Clock(host)));
        Ok(format!("clock of {name} jumps by {jump} s"))
    }

    fn kill_client(&mut self, planned: &Planned, until: Duration) -> Result<String> {
        let index = (planned.target % self.clients.len() as u64) as usize;
        let ledger = self.clients[index].ledger.clone();
        self.clients[index].seat.process.kill();
        let mut seat = self.new_client(&ledger, self.clients[index].index)?;
        seat.back_at = until;
        let old = std::mem::replace(&mut self.clients[index].seat, seat);
        Ok(format!("{} is killed", old.process.name))
    }

    fn take_over(&mut self, planned: &Planned, until: Duration) -> Result<String> {
        let index = (planned.target % self.clients.len() as u64) as usize;
        let (ledger, number) = {
            let clients = &self.clients[index];
            (clients.ledger.clone(), clients.index)
        };
        if ledger.served_by() != ledger.newest() {
            return Ok(format!("{} is not served yet: no take-over", ledger.name));
        }
        let mut old_host = None;
        match planned.choice % 3 {
            0 => self.clients[index].seat.freeze(until),
            1 => old_host = Some(self.clients[index].seat.host),
            _ => {}
        }
        if let Some(host) = old_host {
            self.troubles += 1;
            let mut network = self.cluster.network();
            network.begin(self.troubles, Trouble::Cut(host))?;
            self.lasting.push((until, Lasting::Trouble(self.troubles)));
        }
        let new = self.new_client(&ledger, number)?;
        let told = format!("{} takes {} over", new.process.name, ledger.name);
        let old = std::mem::replace(&mut self.clients[index].seat, new);
        let told = match planned.choice % 3 {
            0 => format!("{told} from a frozen one"),
            1 => format!("{told} from one that is cut off"),
            _ => told,
        };
        self.clients[index].superseded.push((old, until));
        Ok(told)
    }
}

fn kill(seats: &mut [Seat], index: usize, back_at: Duration) -> String {
    seats[index].kill(back_at);
    format!("{} is killed", seats[index].process.name)
}

fn freeze(seats: &mut [Seat], index: usize, until: Duration) -> String {
    seats[index].freeze(until);
    format!("{} is frozen", seats[index].process.name)
}

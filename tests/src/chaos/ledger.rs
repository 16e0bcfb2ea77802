//! A volume whose every request is remembered and judged: many threads fight over a few blocks, and the oracle of the simulator
//! says whether what they saw is what a correct volume can show.
//!
//! Invariants:
//! - Time is cut into rounds, each with blocks of its own, so that judging a long run costs no more than its length. What a round
//!   left is read again when it is over, and once more at the end.
//! - Client processes have ascending numbers. One counts as serving when it has answered a read; only what it did after that is
//!   remembered, so the histories' times are never too early.

use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ashlar_platform::clock::{self, Time};
use ashlar_platform::sim::Rng;

use super::timeline::Timeline;
use crate::e2e::NbdClient;
use crate::sim::history::{self, History, Kind, Operation, OperationId, Outcome, SECTOR, Value};
use crate::sim::oracle;
use crate::sim::workload::{Request, Workload, whole_blocks};

/// Sectors that belong to a round: two chunks, so that requests cross the border of one.
const ROUND_SECTORS: u64 = 16_384;
/// Most rounds; the volume has room for them.
const ROUNDS_MAX: u64 = 120;
/// Shortest round.
const ROUND_MIN: Duration = Duration::from_secs(12);
/// Bytes of the volume.
pub const VOLUME_BYTES: u64 = ROUNDS_MAX * ROUND_SECTORS * SECTOR as u64;
/// Threads that make requests, one at a time each.
pub const WORKERS: u64 = 6;
/// Requests per second of all of them together, when nothing is slow.
const REQUESTS_PER_SECOND: u64 = 120;
/// An answer that takes longer means that the volume is stuck: no fault lasts half as long.
pub const STUCK: Duration = Duration::from_secs(180);
/// Waits from here on are told at the end.
const WAIT_TOLD: Duration = Duration::from_secs(1);
/// Pause before another try to reach the volume's client.
const RECONNECT: Duration = Duration::from_millis(50);
/// Bytes that are read at once.
const READ_SECTORS: u64 = 256;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Where and when requests go.
#[derive(Debug)]
pub struct Round {
    first: u64,
    workload: Workload,
    history: Mutex<History>,
}

/// The client process that the volume is used through.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Access {
    client: u32,
    socket: PathBuf,
}

/// A connection to one client process.
pub struct Session {
    client: u32,
    nbd: NbdClient,
}

/// The volume and everything that was done to it.
#[derive(Debug)]
pub struct Ledger {
    /// Name of the volume.
    pub name: String,
    timeline: Arc<Timeline>,
    /// Disks may be full: writes may fail for that.
    pub full: Arc<AtomicBool>,
    seed: u64,
    round_length: Duration,
    rounds: Mutex<Vec<Arc<Round>>>,
    access: Mutex<Access>,
    serving: Mutex<Vec<(u32, Time)>>,
    /// Connections that end when the volume is handed over; the others wait for what the old client still says.
    leaving: Mutex<Vec<UnixStream>>,
    answered: AtomicU64,
    /// When anybody last got what was asked for, by the run's clock.
    served: Mutex<Duration>,
}

/// Whether the server answered, with an error, and not the socket.
fn is_refusal(error: &io::Error) -> bool {
    let codes = [
        rustix::io::Errno::PERM,
        rustix::io::Errno::IO,
        rustix::io::Errno::NOMEM,
        rustix::io::Errno::INVAL,
        rustix::io::Errno::NOSPC,
        rustix::io::Errno::OVERFLOW,
        rustix::io::Errno::NOTSUP,
        rustix::io::Errno::SHUTDOWN,
    ];
    let code = error.raw_os_error();
    codes.iter().any(|c| Some(c.raw_os_error()) == code)
}

/// Whether the server says that there is no space left.
pub fn is_no_space(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::NOSPC.raw_os_error())
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
    )
}

impl Ledger {
    /// A volume that will be used for so long.
    pub fn new(
        name: &str,
        seed: u64,
        length: Duration,
        timeline: &Arc<Timeline>,
        full: &Arc<AtomicBool>,
    ) -> Self {
        // Load goes on for a while after the faults.
        let share = length.mul_f64(1.2) / ROUNDS_MAX as u32;
        Self {
            name: name.to_owned(),
            timeline: timeline.clone(),
            full: full.clone(),
            seed,
            round_length: share.max(ROUND_MIN),
            rounds: Mutex::default(),
            access: Mutex::new(Access {
                client: 0,
                socket: PathBuf::new(),
            }),
            serving: Mutex::default(),
            leaving: Mutex::default(),
            answered: AtomicU64::new(0),
            served: Mutex::new(timeline.now()),
        }
    }

    /// From now on the volume is used through another client process; its number. Whatever the one before it still answers
    /// may be an error.
    pub fn hand_over(&self, socket: &Path) -> u32 {
        let mut access = locked(&self.access);
        access.client += 1;
        access.socket = socket.to_owned();
        for stream in locked(&self.leaving).drain(..) {
            // One that has ended already is as good.
            let _ = stream.shutdown(Shutdown::Both);
        }
        access.client
    }

    /// Number of the newest client process.
    pub fn newest(&self) -> u32 {
        locked(&self.access).client
    }

    /// Number of the newest client process that has served.
    pub fn served_by(&self) -> u32 {
        locked(&self.serving)
            .last()
            .map_or(0, |(client, _)| *client)
    }

    /// Requests that were answered so far.
    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    /// The round that it is.
    pub fn round(&self) -> Arc<Round> {
        let mut rounds = locked(&self.rounds);
        let now = self.timeline.now().as_nanos() / self.round_length.as_nanos();
        let wanted = (now as u64).min(ROUNDS_MAX - 1);
        while rounds.len() as u64 <= wanted {
            let index = rounds.len() as u64;
            let mut rng = Rng::new(self.seed).fork(index);
            let nanoseconds = self.round_length.as_nanos() as u64;
            rounds.push(Arc::new(Round {
                first: index * ROUND_SECTORS,
                workload: Workload::generate(&mut rng, ROUND_SECTORS, nanoseconds, 1),
                history: Mutex::default(),
            }));
        }
        rounds[wanted as usize].clone()
    }

    /// A connection to the volume's client, once it serves.
    pub fn connect(&self) -> Option<Session> {
        let access = locked(&self.access).clone();
        let mut nbd = NbdClient::connect_unix(&access.socket, &self.name).ok()?;
        nbd.wait_at_most(STUCK).ok()?;
        nbd.read(0, SECTOR).ok()?;
        let mut serving = locked(&self.serving);
        // Another one may have taken its place meanwhile.
        if *locked(&self.access) != access {
            return None;
        }
        if serving.last().is_none_or(|(c, _)| *c < access.client) {
            serving.push((access.client, clock::now()));
        }
        Some(Session {
            client: access.client,
            nbd,
        })
    }

    /// Makes requests until the time is over.
    pub fn work(&self, worker: u64) {
        let mut rng = Rng::new(self.seed ^ ((worker + 1) << 32));
        let mut session = None;
        let pause = 2000 * WORKERS / REQUESTS_PER_SECOND;
        while !self.timeline.is_over() {
            let Some(current) = &mut session else {
                std::thread::sleep(RECONNECT);
                session = self.connect();
                // Half of them go with the volume, the others see what becomes of those who stay.
                if let Some(session) = session.as_ref().filter(|_| worker.is_multiple_of(2)) {
                    locked(&self.leaving).extend(session.nbd.socket());
                }
                continue;
            };
            let round = self.round();
            let request = round.workload.next(&mut rng);
            if self.request(&round, current, request).is_none() {
                session = None;
            }
            std::thread::sleep(Duration::from_millis(rng.below(pause)));
        }
    }

    /// One request from beginning to end; `None`: the connection is of no more use.
    fn request(&self, round: &Round, session: &mut Session, request: Request) -> Option<()> {
        let Request {
            kind,
            trim,
            count,
            fua,
            ..
        } = request;
        let first = round.first + request.first;
        let covered = match (kind, trim) {
            (Kind::Zero, true) => whole_blocks(first, count),
            _ => (first, count),
        };
        let id = {
            let mut history = locked(&round.history);
            history.begin(
                session.client,
                kind,
                covered.0,
                covered.1,
                fua,
                clock::now(),
            )
        };
        let (offset, length) = (first * SECTOR as u64, count as usize * SECTOR);
        let nbd = &mut session.nbd;
        let begun = clock::now();
        let result = match kind {
            Kind::Write => nbd
                .write_with(offset, &history::stamped(id, first, count), fua)
                .map(|()| Vec::new()),
            Kind::Zero => nbd
                .zero(offset, length as u32, trim, fua)
                .map(|()| Vec::new()),
            Kind::Flush => nbd.flush().map(|()| Vec::new()),
            Kind::Read => nbd.read(offset, length),
        };
        let ended = clock::now();
        let took = ended.since(begun);
        // How long a client waits that has lost the volume and cannot know it says nothing.
        if took >= WAIT_TOLD && locked(&self.access).client == session.client {
            self.timeline
                .waited(&format!("{} {kind:?}", self.name), took);
        }
        self.answered.fetch_add(1, Ordering::Relaxed);
        match result {
            Ok(bytes) => {
                *locked(&self.served) = self.timeline.now();
                let values = decoded(first, &bytes);
                let mut history = locked(&round.history);
                finish(&mut history, id, Outcome::Done(ended), values);
                Some(())
            }
            Err(error) => {
                if is_refusal(&error) {
                    finish(
                        &mut locked(&round.history),
                        id,
                        Outcome::Failed(ended),
                        vec![],
                    );
                }
                self.judge_error(session.client, kind, &error, took)
            }
        }
    }

    /// `Some`: the connection can be used again.
    fn judge_error(
        &self,
        client: u32,
        kind: Kind,
        error: &io::Error,
        took: Duration,
    ) -> Option<()> {
        if locked(&self.access).client != client {
            // Another client has the volume: this one has to fail, or to fall silent.
            return None;
        }
        if is_no_space(error) && self.full.load(Ordering::Relaxed) {
            return Some(());
        }
        if is_timeout(error) {
            let text = format!(
                "{} is stuck: no answer to a {kind:?} for {took:?}",
                self.name
            );
            self.timeline.violation(text);
        } else if is_refusal(error) {
            let text = format!("{}: a {kind:?} failed: {error}", self.name);
            self.timeline.violation(text);
        }
        // Else the client process ended, and whoever ended it knows why.
        None
    }

    /// A client that never gets to open the volume leaves no request unanswered: it is stuck all the same.
    fn look_for_service(&self, now: Duration) {
        let unserved = now.saturating_sub(*locked(&self.served));
        if unserved > STUCK {
            let text = format!("{} is stuck: nobody was served for {unserved:?}", self.name);
            self.timeline.violation(text);
        }
    }

    /// Reads what each round left when it is over, and judges it, until the time is over.
    pub fn audit(&self) {
        let mut next = 0;
        while self.timeline.pause(Duration::from_secs(1)) {
            self.look_for_service(self.timeline.now());
            // The last requests of a round take some time.
            let closed = {
                let rounds = locked(&self.rounds);
                let closed = rounds.len() > next + 2;
                closed.then(|| rounds[next].clone())
            };
            if let Some(round) = closed
                && self.read_all(&round).is_some()
            {
                self.judge(&round);
                next += 1;
            }
        }
    }

    /// Connects and writes one block durably. Returns whether the write was answered.
    pub fn write_once(&self) -> bool {
        let round = self.round();
        let (first, count) = round.workload.everything()[0];
        let request = Request {
            kind: Kind::Write,
            trim: false,
            first,
            count: count.min(8),
            fua: true,
        };
        let session = self.connect();
        session.is_some_and(|mut session| self.request(&round, &mut session, request).is_some())
    }

    /// Reads everything that a round may have touched. `None` if the client went away.
    fn read_all(&self, round: &Round) -> Option<()> {
        let mut session = self.connect()?;
        for (start, count) in round.workload.everything() {
            for first in (start..start + count).step_by(READ_SECTORS as usize) {
                let request = Request {
                    kind: Kind::Read,
                    trim: false,
                    first,
                    count: READ_SECTORS.min(start + count - first),
                    fua: false,
                };
                self.request(round, &mut session, request)?;
            }
        }
        Some(())
    }

    fn judge(&self, round: &Round) {
        let mut history = locked(&round.history);
        history.serving = locked(&self.serving).clone();
        if let Err(violation) = oracle::check(&history) {
            let told = oracle::sector_history(&history, violation.sector);
            self.timeline
                .violation(format!("{}: {violation}\n{told}", self.name));
        }
    }

    /// After the load: reads and judges everything. False if the volume's client does not answer.
    pub fn settle(&self) -> bool {
        let rounds = locked(&self.rounds).clone();
        for round in &rounds {
            // A client that was superseded at the last moment costs one try.
            if (0..3).all(|_| self.read_all(round).is_none()) {
                return false;
            }
            self.judge(round);
        }
        true
    }

    /// Enters what a snapshot shows of a round: reads that took effect between `begun` and `ended`.
    ///
    /// # Errors
    /// Those of the connection.
    pub fn read_snapshot(
        &self,
        round: &Round,
        nbd: &mut NbdClient,
        begun: Time,
        ended: Time,
    ) -> io::Result<Vec<Value>> {
        let mut all = Vec::new();
        for (start, count) in round.workload.everything() {
            let first = round.first + start;
            let bytes = nbd.read(first * SECTOR as u64, count as usize * SECTOR)?;
            let values = decoded(first, &bytes);
            all.extend_from_slice(&values);
            let mut history = locked(&round.history);
            history.operations.push(Operation {
                client: u32::MAX,
                kind: Kind::Read,
                first,
                count,
                fua: false,
                start: begun,
                outcome: Outcome::Done(ended),
                values,
            });
        }
        Ok(all)
    }
}

fn decoded(first: u64, bytes: &[u8]) -> Vec<Value> {
    let sectors = (first..).zip(bytes.chunks(SECTOR));
    sectors
        .map(|(s, bytes)| history::decode(s, bytes))
        .collect()
}

fn finish(history: &mut History, id: OperationId, outcome: Outcome, values: Vec<Value>) {
    if let Some(operation) = history.operations.get_mut(id.0 as usize) {
        operation.outcome = outcome;
        operation.values = values;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_nobody_gets_to_use_is_stuck() {
        let timeline = Arc::new(Timeline::default());
        let length = Duration::from_secs(300);
        let ledger = Ledger::new("v", 1, length, &timeline, &Arc::default());
        let begun = timeline.now();
        ledger.look_for_service(begun + STUCK / 2);
        assert!(timeline.violations().is_empty());
        ledger.look_for_service(begun + STUCK * 2);
        assert_eq!(timeline.violations().len(), 1);
    }
}

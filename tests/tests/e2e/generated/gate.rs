//! A process whose metadata calls pass through a proxy, which stops it at a chosen call.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

const POLL: Duration = Duration::from_millis(10);
const RUN_LIMIT: Duration = Duration::from_secs(180);
/// A held request may be a long poll, whose response is not worth waiting for.
const RESPONSE_LIMIT: Duration = Duration::from_secs(10);
const PREFACE_BYTES: usize = 24;

/// An HTTP/2 frame, with its header.
struct Frame(Vec<u8>);

impl Frame {
    const HEADER_BYTES: usize = 9;
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const END_STREAM: u8 = 1;

    fn read(from: &mut TcpStream) -> io::Result<Self> {
        let mut bytes = vec![0; Self::HEADER_BYTES];
        from.read_exact(&mut bytes)?;
        let length = u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]);
        bytes.resize(Self::HEADER_BYTES + length as usize, 0);
        from.read_exact(&mut bytes[Self::HEADER_BYTES..])?;
        Ok(Self(bytes))
    }

    fn stream(&self) -> u32 {
        u32::from_be_bytes(self.0[5..9].try_into().unwrap())
    }

    fn has_message(&self) -> bool {
        [Self::DATA, Self::HEADERS].contains(&self.0[3])
    }

    fn ends_message(&self) -> bool {
        self.has_message() && self.0[4] & Self::END_STREAM != 0
    }
}

/// Where a process is stopped.
#[derive(Clone, Copy, Debug)]
pub struct Stop {
    /// Counted from 0.
    pub call: u32,
    /// `None` holds the request until the process continues or dies. Otherwise the request passes,
    /// and the process stops this much later, perhaps amid its writes.
    pub after: Option<Duration>,
}

#[derive(Default)]
struct Gate {
    stop: Option<Stop>,
    process: OnceLock<Pid>,
    calls: AtomicU32,
    has_stopped: AtomicBool,
    /// The member has not responded to the held request.
    is_pending: AtomicBool,
    /// Set before the process is reaped, after which its id may be another's.
    is_open: std::sync::Mutex<bool>,
}

impl Gate {
    fn is_open(&self) -> bool {
        *self.is_open.lock().unwrap()
    }

    fn stop_process(&self) {
        let (process, is_open) = (*self.process.wait(), self.is_open.lock().unwrap());
        if !*is_open {
            kill_process(process, Signal::STOP).unwrap();
            self.has_stopped.store(true, SeqCst);
        }
    }

    /// Waits until the held request, if any, has taken effect.
    fn await_response(&self) {
        let began = Instant::now();
        while self.is_pending.load(SeqCst) && began.elapsed() < RESPONSE_LIMIT {
            sleep(POLL);
        }
    }

    /// `hold` runs before a request is held.
    fn on_call(self: &Arc<Self>, hold: impl FnOnce()) {
        let call = self.calls.fetch_add(1, SeqCst);
        match self.stop.filter(|stop| stop.call == call).map(|s| s.after) {
            None => {}
            Some(None) => {
                hold();
                self.is_pending.store(true, SeqCst);
                self.stop_process();
                while !self.is_open() {
                    sleep(POLL);
                }
            }
            Some(Some(delay)) => {
                let gate = Arc::clone(self);
                spawn(move || (sleep(delay), gate.stop_process()));
            }
        }
    }

    fn forward(self: &Arc<Self>, mut client: TcpStream, member: &str) -> io::Result<()> {
        let mut server = TcpStream::connect(member)?;
        server.set_nodelay(true).and(client.set_nodelay(true))?;
        let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
        let held = Arc::new(OnceLock::new());
        let (gate, awaited) = (Arc::clone(self), Arc::clone(&held));
        spawn(move || {
            while let Ok(frame) = Frame::read(&mut from) {
                if frame.ends_message() && awaited.get() == Some(&frame.stream()) {
                    gate.is_pending.store(false, SeqCst);
                }
                // The client may be dead.
                let _ = to.write_all(&frame.0);
            }
            // The member closes the connection of a client that pauses for long.
            let _ = to.shutdown(Shutdown::Both);
            if awaited.get().is_some() {
                gate.is_pending.store(false, SeqCst);
            }
        });
        let mut frames = || -> io::Result<()> {
            let (mut unsent, mut is_partial) = (vec![0; PREFACE_BYTES], false);
            client.read_exact(&mut unsent)?;
            loop {
                // A process that is stopped amid a request and then killed would never complete it.
                if !is_partial {
                    server.write_all(&std::mem::take(&mut unsent))?;
                }
                let frame = Frame::read(&mut client)?;
                unsent.extend(&frame.0);
                if frame.stream() != 0 {
                    is_partial = frame.has_message() && !frame.ends_message();
                }
                if frame.ends_message() {
                    self.on_call(|| held.set(frame.stream()).unwrap());
                }
            }
        };
        let ended = frames();
        // The member cancels a request whose connection closes at once.
        sleep(20 * POLL);
        if held.get().is_some() {
            self.await_response();
        }
        server.shutdown(Shutdown::Both).and(ended)
    }

    /// Returns an address that leads to `member` while the gate exists.
    fn listen(self: &Arc<Self>, member: &str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (gate, member) = (Arc::downgrade(self), member.to_owned());
        spawn(move || {
            while let Some(gate) = gate.upgrade() {
                if let Ok((client, _)) = listener.accept() {
                    let member = member.clone();
                    spawn(move || gate.forward(client, &member));
                }
                sleep(POLL);
            }
        });
        address
    }
}

/// How far a process has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    Stopped,
    Succeeded,
    Failed,
    Killed,
}

pub struct Gated {
    gate: Arc<Gate>,
    child: Child,
    log: PathBuf,
}

impl Gated {
    /// Runs `command` with three metadata addresses. The first leads to `stranger`.
    pub fn start(
        mut command: Command,
        (member, stranger): (&str, &str),
        stop: Option<Stop>,
        log: PathBuf,
    ) -> Self {
        let gate = Arc::new(Gate {
            stop,
            ..Gate::default()
        });
        let addresses = [
            stranger.to_owned(),
            gate.listen(member),
            gate.listen(member),
        ];
        command.env("ASHLAR_METADATA", addresses.join(","));
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let child = command.stderr(File::create(&log).unwrap()).spawn().unwrap();
        gate.process.set(Pid::from_child(&child)).unwrap();
        Self { gate, child, log }
    }

    /// Waits until the process stops or exits.
    pub fn wait(&mut self) -> Progress {
        let began = Instant::now();
        while !self.gate.has_stopped.swap(false, SeqCst) {
            let mut is_open = self.gate.is_open.lock().unwrap();
            if let Some(status) = self.child.try_wait().unwrap() {
                *is_open = true;
                return match status.code() {
                    Some(0) => Progress::Succeeded,
                    Some(_) => Progress::Failed,
                    None => Progress::Killed,
                };
            }
            drop(is_open);
            assert!(began.elapsed() < RUN_LIMIT, "it hangs: {}", self.errors());
            sleep(POLL);
        }
        Progress::Stopped
    }

    /// Signals the stopped process, and lets it continue. A held request arrives in any case.
    pub fn resume(&mut self, signal: Signal) -> Progress {
        for signal in [signal, Signal::CONT] {
            kill_process(Pid::from_child(&self.child), signal).unwrap();
        }
        *self.gate.is_open.lock().unwrap() = true;
        let progress = self.wait();
        if progress == Progress::Killed {
            self.gate.await_response();
        }
        progress
    }

    pub fn calls(&self) -> u32 {
        self.gate.calls.load(SeqCst)
    }

    pub fn errors(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Gated {
    fn drop(&mut self) {
        *self.gate.is_open.lock().unwrap() = true;
        let _ = (self.child.kill(), self.child.wait());
    }
}

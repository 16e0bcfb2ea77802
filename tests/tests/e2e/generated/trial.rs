//! Two operations on one volume name, as a seed chooses and interleaves them.

use std::time::{Duration, Instant};

use ashlar_platform::sim::Rng;
use ashlar_proto::unstable::lock::TAKE_OVER_AFTER;
use rustix::process::Signal;

use super::gate::{Gated, Progress, Stop};
use super::model::{Image, Model, Promise, State};
use super::world::{World, is_locked};

/// No operation makes more calls, apart from renewals and retries.
const CALLS: u64 = 32;
/// An abandoned lock is reported within this time, and rolled back after it (O5).
const REPORTED: std::ops::Range<Duration> = Duration::from_secs(25)..Duration::from_secs(55);
/// A lone command's pause. It exceeds the default `--timeout`.
const PAUSE: Duration = Duration::from_secs(15);
const UNLOCKED_WITHIN: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    Revert,
    RestoreInPlace,
    RestoreNew,
    Import,
    Backup,
    Delete,
    /// The following ones run only as the second operation, and the last two never stop.
    RestoreOlder,
    Write,
    Recreate,
}

impl Operation {
    const COMMANDS: [Self; 6] = [
        Self::Revert,
        Self::RestoreInPlace,
        Self::RestoreNew,
        Self::Import,
        Self::Backup,
        Self::Delete,
    ];

    fn creates(self) -> bool {
        matches!(self, Self::RestoreNew | Self::Import)
    }

    fn command(self, v: &str, older: &str) -> (String, Option<State>) {
        let restore = format!("backup restore --latest {v} --from file://@{v}-backups");
        let holds = |image| Some(State::Holds(image));
        match self {
            Self::Revert => (
                format!("snapshot revert {v} {v}-first --yes"),
                holds(Image::FIRST),
            ),
            Self::RestoreInPlace => (format!("{restore} --into {v} --yes"), holds(Image::SECOND)),
            Self::RestoreOlder => (
                format!("backup restore {older} --from file://@{v}-backups --into {v} --yes"),
                holds(Image::FIRST),
            ),
            Self::RestoreNew => (
                format!("{restore} --volume {v} --replicas 1"),
                holds(Image::SECOND),
            ),
            Self::Import => (
                format!("volume import {v} @image --replicas 1"),
                holds(Image::FILE),
            ),
            Self::Backup => (
                format!("backup create --volume {v} --to file://@{v}-later"),
                None,
            ),
            Self::Delete => (format!("volume delete {v} --yes"), Some(State::Absent)),
            Self::Write | Self::Recreate => unreachable!("not one command"),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub seed: u64,
    pub first: (Operation, Stop),
    /// What the first one gets when it continues.
    pub signal: Signal,
    /// It runs while the first one is stopped. If it stops too, it continues after the first.
    pub second: Option<(Operation, Option<Stop>)>,
    pub has_schedule: bool,
}

impl Plan {
    /// The seeds below this pause and kill every command at every call.
    pub const SWEEP: u64 = Operation::COMMANDS.len() as u64 * CALLS * 2;

    pub fn of(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let commands = Operation::COMMANDS.len() as u64;
        let first = Operation::COMMANDS[(seed % commands) as usize];
        let stops = [seed / commands % CALLS, rng.below(CALLS)].map(|call| Stop {
            call: call as u32,
            after: (rng.chance(1, 4)).then(|| Duration::from_millis(rng.below(30))),
        });
        let others = match first.creates() {
            true => [Operation::RestoreNew, Operation::Import],
            false => [Operation::Revert, Operation::Backup],
        };
        let others = [others, [Operation::RestoreInPlace, Operation::RestoreOlder]].concat();
        let second = match rng.below(10) {
            0 => None,
            1 | 2 => Some(Operation::Write),
            3 => Some(Operation::Recreate),
            4 => Some(Operation::Delete),
            _ => rng.pick(&others).copied(),
        };
        let signal = match seed / commands / CALLS % 2 {
            0 => Signal::CONT,
            _ => *rng
                .pick(&[Signal::KILL, Signal::KILL, Signal::HUP])
                .unwrap(),
        };
        Self {
            seed,
            first: (first, stops[0]),
            signal,
            second: second.map(|second| (second, rng.coin().then_some(stops[1]))),
            has_schedule: !first.creates() && rng.chance(1, 4),
        }
    }
}

pub type Verdict<T = ()> = Result<T, String>;

struct Running {
    operation: Operation,
    process: Gated,
    promise: Promise,
    progress: Progress,
}

pub struct Trial<'a> {
    world: &'a World,
    plan: Plan,
    name: String,
    older_backup: String,
    model: Model,
    story: Vec<String>,
    /// When the first operation began, and when the last one ended.
    times: (Instant, Instant),
}

impl<'a> Trial<'a> {
    /// Runs the operations. The volume may still be locked then.
    pub fn run(world: &'a World, plan: Plan, older_backup: String) -> Verdict<Self> {
        let name = format!("v{}", plan.seed);
        let state = prepare(world, &plan, &name);
        let mut trial = Self {
            older_backup,
            model: Model::new(state),
            story: vec![format!("{plan:?}")],
            times: (Instant::now(), Instant::now()),
            world,
            plan,
            name,
        };
        let mut first = trial.start(plan.first.0, Some(plan.first.1))?;
        let mut second = match plan.second {
            Some((operation @ (Operation::Write | Operation::Recreate), _)) => {
                trial.act(operation).map(|()| None)?
            }
            Some((operation, stop)) => {
                // Otherwise its first calls all wait for the takeover.
                if stop.is_some() && trial.model.now == State::Locked {
                    std::thread::sleep(TAKE_OVER_AFTER);
                }
                Some(trial.start(operation, stop)?)
            }
            None => None,
        };
        let is_undisturbed = plan.second.is_none() && plan.signal == Signal::CONT;
        if is_undisturbed && first.progress == Progress::Stopped {
            std::thread::sleep(PAUSE);
        }
        trial.resume(&mut first, plan.signal)?;
        if let Some(second) = &mut second {
            trial.resume(second, Signal::CONT)?;
        }
        let has_succeeded = first.progress == Progress::Succeeded;
        trial.require(has_succeeded || !is_undisturbed, "a mere pause failed it")?;
        trial.times.1 = Instant::now();
        Ok(trial)
    }

    fn require(&self, holds: bool, violation: &str) -> Verdict {
        let story = || format!("{violation}:\n  {}", self.story.join("\n  "));
        holds.then_some(()).ok_or_else(story)
    }

    fn observe(&mut self) -> Verdict<State> {
        let found = self.world.state(&self.name);
        self.story.push(format!("found {found:?}"));
        self.require(found.is_some(), "the contents are mixed")?;
        Ok(found.unwrap())
    }

    fn start(&mut self, operation: Operation, stop: Option<Stop>) -> Verdict<Running> {
        let (line, result) = operation.command(&self.name, &self.older_backup);
        let log = format!("{}-{}.log", self.name, self.story.len());
        let mut process = self.world.start_gated(&line, stop, &log);
        let is_kept = false;
        let mut running = Running {
            operation,
            promise: Promise { result, is_kept },
            progress: process.wait(),
            process,
        };
        self.check(&mut running).map(|()| running)
    }

    fn resume(&mut self, running: &mut Running, signal: Signal) -> Verdict {
        if running.progress != Progress::Stopped {
            return Ok(());
        }
        running.progress = running.process.resume(signal);
        if running.progress == Progress::Killed {
            // Its last request is still on the way.
            std::thread::sleep(Duration::from_millis(500));
        }
        self.check(running)
    }

    fn check(&mut self, running: &mut Running) -> Verdict {
        let (operation, progress) = (running.operation, running.progress);
        let (calls, errors) = (running.process.calls(), running.process.errors());
        (self.story).push(format!(
            "{operation:?} {progress:?} after {calls} calls: {errors}"
        ));
        let found = self.observe()?;
        let is_allowed = self.model.step(&mut running.promise, progress, found);
        self.require(is_allowed, "the contents contradict the outcome")
    }

    fn act(&mut self, operation: Operation) -> Verdict {
        let (world, v) = (self.world, &self.name.clone());
        self.story.push(format!("{operation:?}"));
        if operation == Operation::Recreate {
            if self.model.now != State::Absent {
                self.start(Operation::Delete, None)?;
            }
            if self.model.now == State::Absent {
                world.json(&format!("volume create {v} --size 4MiB --replicas 1"));
                self.model.adopt(State::Holds(Image::EMPTY));
            }
        }
        if let State::Holds(_) = self.model.now {
            world.write(v, Image::WRITTEN);
            self.model.adopt(State::Holds(Image::WRITTEN));
        }
        Ok(())
    }

    /// Waits for the cluster to end an abandoned operation, and checks what is left.
    pub fn finish(mut self) -> Verdict {
        let (world, v) = (self.world, &self.name.clone());
        while let Some(shown) = world.show(v).filter(is_locked) {
            let (oldest, newest) = (self.times.0.elapsed(), self.times.1.elapsed());
            let is_abandoned = newest > REPORTED.start && oldest < REPORTED.end;
            let is_reported = shown["health_reason"].to_string().contains("interrupted");
            self.require(is_reported || !is_abandoned, "nothing reports the lock")?;
            self.require(newest < UNLOCKED_WITHIN, "the volume stays locked")?;
            std::thread::sleep(Duration::from_secs(2));
        }
        let found = self.observe()?;
        self.require(found == self.model.base, "the old contents are lost")?;
        if self.plan.has_schedule {
            world.json(&format!("schedule delete {v} --yes"));
        }
        let later = world.cluster.scratch(&format!("{v}-later"));
        let from = format!("--from file://{}", later.display());
        if !later.join("volumes").exists() {
            return Ok(());
        }
        for backup in world
            .json(&format!("backup list {from}"))
            .as_array()
            .unwrap()
        {
            let id = backup["id"].as_str().unwrap();
            world.json(&format!(
                "backup restore {id} {from} --file @{v}.raw --overwrite"
            ));
            let bytes = std::fs::read(world.cluster.scratch(&format!("{v}.raw"))).unwrap();
            let image = Image::of(&bytes).map(State::Holds);
            self.story.push(format!("backup {id} has {image:?}"));
            let was_seen = image.is_some_and(|image| self.model.seen.contains(&image));
            self.require(was_seen, "a backup has contents that the volume never had")?;
        }
        Ok(())
    }
}

/// Makes the volume, its snapshot and the older backup, whose id it returns.
pub fn prepare_older(world: &World, seed: u64) -> String {
    let v = &format!("v{seed}");
    world.json(&format!("volume create {v} --size 4MiB --replicas 1"));
    world.write(v, Image::FIRST);
    world.json(&format!("snapshot create {v} --name {v}-first"));
    let backup = format!("backup create --snapshot {v}-first --to file://@{v}-backups");
    world.json(&backup)["id"].as_str().unwrap().to_owned()
}

/// Makes the latest backup, and returns the first state.
fn prepare(world: &World, plan: &Plan, v: &str) -> State {
    world.write(v, Image::SECOND);
    world.json(&format!(
        "backup create --volume {v} --to file://@{v}-backups"
    ));
    world.set_clock(-(Rng::new(!plan.seed).below(3000) as i64));
    if plan.first.0.creates() {
        world.json(&format!("volume delete {v} --yes"));
        return State::Absent;
    }
    world.write(v, Image::CURRENT);
    if plan.has_schedule {
        // The clock steps of other trials make it due.
        let (when, to) = ("--cron *_*_*_*_* --keep 9", format!("file://@{v}-later"));
        world.json(&format!(
            "schedule create {v} {when} --volume {v} --backup-to {to}"
        ));
    }
    State::Holds(Image::CURRENT)
}

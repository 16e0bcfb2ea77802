//! The commands that overwrite data (docs/operations/destructive-operations.md), each with a corrupt
//! source, interrupted, repeated and without space.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::cell::Cell;
use std::fs::{self, File};
use std::future::poll_fn;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use ashlar_backup::overwrite::Overwrite;
use ashlar_backup::{Failure, Progress, Silent};
use ashlar_platform::grpc::{ConnectOptions, FailoverClient, RetryPolicy};
use ashlar_proto::rpc::metadata as pb;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, binary, wait_until};
use rustix::process::{Pid, Signal, kill_process};

use super::losses;
use super::repositories::{image, noise};

const MIB: usize = 1 << 20;
const SIZE: usize = 16 * MIB;
const LIMIT: Duration = Duration::from_secs(120);
const STEP_MIN: Duration = Duration::from_millis(5);
const STEP_MAX: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq)]
enum Target {
    Volume,
    File,
}

const COMMANDS: [(&str, Target); 4] = [
    (
        "backup restore --latest v --from REPOSITORY --into v --yes",
        Target::Volume,
    ),
    ("snapshot revert v source --yes", Target::Volume),
    (
        "backup restore --latest v --from REPOSITORY --file FILE --overwrite",
        Target::File,
    ),
    (
        "volume export v FILE --snapshot source --overwrite",
        Target::File,
    ),
];

/// Runs `ashlar` in short steps, and signals it once `is_due`. Returns whether that ended it early.
pub(crate) fn interrupt(
    cluster: &Cluster,
    args: &[&str],
    signal: Signal,
    is_due: impl Fn() -> bool,
) -> bool {
    let mut command = cluster.command(&binary("ashlar"));
    command.arg("--dir").arg(cluster.dir()).args(args);
    let mut child = command.stdout(Stdio::null()).spawn().unwrap();
    let (pid, mut is_sent) = (Pid::from_child(&child), false);
    let mut step = STEP_MIN;
    while !is_sent && child.try_wait().unwrap().is_none() {
        std::thread::sleep(step);
        kill_process(pid, Signal::STOP).unwrap();
        let began = Instant::now();
        is_sent = is_due();
        // A busy machine does less in a step.
        step = (began.elapsed() / 2).clamp(STEP_MIN, STEP_MAX);
        if is_sent {
            kill_process(pid, signal).unwrap();
        }
        kill_process(pid, Signal::CONT).unwrap();
    }
    !child.wait().unwrap().success() && is_sent
}

/// The volume `v`, whose snapshot and backup hold `source`. Targets start with `old`.
struct World {
    cluster: Cluster,
    source: Vec<u8>,
    old: Vec<u8>,
}

impl World {
    fn start() -> Self {
        let cluster = Cluster::up(ClusterSpec {
            members: 1,
            daemons: 1,
            ..ClusterSpec::default().with_disks("256MiB")
        });
        cluster.wait_feature_level();
        cluster.volume("v", "16MiB", 1);
        let source = [noise(1, SIZE - MIB), vec![0; MIB]].concat();
        let world = Self {
            cluster,
            source,
            old: noise(2, SIZE),
        };
        world.set(Target::Volume, &world.source);
        world.succeeds("snapshot create v --name source");
        world.succeeds("backup create --snapshot source --to REPOSITORY");
        // An undo snapshot is exempt from this limit.
        world.succeeds("volume label v ashlar.io/snapshot-space-limit=1MiB");
        world
    }

    fn file(&self) -> PathBuf {
        self.cluster.scratch("image")
    }

    fn with_args<T>(&self, line: &str, run: impl FnOnce(&[&str]) -> T) -> T {
        println!("ashlar {line}");
        let url = format!("file://{}", self.cluster.scratch("repository").display());
        let line = line.replace("FILE", self.file().to_str().unwrap());
        run(&Vec::from_iter(line.replace("REPOSITORY", &url).split(' ')))
    }

    fn succeeds(&self, line: &str) -> String {
        self.with_args(line, |args| self.cluster.ok(args))
    }

    fn fails(&self, line: &str, code: i32) {
        let output = self.with_args(line, |args| self.cluster.ashlar(args));
        println!("{}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(output.status.code(), Some(code));
    }

    fn write<'a>(&self, volume: &str, mebibytes: impl Iterator<Item = &'a [u8]>) {
        let export = Export::start(&self.cluster, volume);
        let mut client = NbdClient::connect_unix(export.socket(), volume).unwrap();
        for (offset, data) in (0..).step_by(MIB).zip(mebibytes) {
            client.write(offset, data).unwrap();
        }
        drop(client);
        assert!(export.stop().success());
    }

    fn set(&self, target: Target, bytes: &[u8]) {
        match target {
            Target::Volume => self.write("v", bytes.chunks(MIB)),
            Target::File => fs::write(self.file(), bytes).unwrap(),
        }
    }

    /// The target is usable and has these bytes, and no undo snapshot is left.
    #[track_caller]
    fn assert_holds(&self, target: Target, bytes: &[u8]) {
        let found = match target {
            Target::Volume => image(&self.cluster, "v"),
            Target::File => fs::read(self.file()).unwrap(),
        };
        assert!(found == bytes);
        wait_until("the undo snapshot to go", LIMIT, || {
            self.cluster.json(&["snapshot", "list"])[1]
                .is_null()
                .then_some(())
        });
    }

    fn undo_snapshot(&self) -> String {
        let listed = self.succeeds("snapshot list v");
        let mut words = listed.split_whitespace();
        let undo = words.rfind(|word| word.starts_with("undo-"));
        undo.expect(&listed).to_owned()
    }

    fn is_locked(&self) -> bool {
        let shown = self.cluster.json(&["volume", "show", "v"]);
        shown["health"] == "restoring" || !shown["reverting"].is_null()
    }

    /// Interrupts a command after its first write, and until `is_wanted` accepts the outcome.
    fn interrupt(&self, line: &str, target: Target, signal: Signal, is_wanted: impl Fn() -> bool) {
        let has_written = || match target {
            Target::Volume => self.is_locked() && self.unique_bytes() > 0,
            Target::File => fs::read(self.file()).unwrap() != self.old,
        };
        wait_until("an interruption midway", LIMIT, || {
            self.set(target, &self.old);
            let ended = self.with_args(line, |args| {
                interrupt(&self.cluster, args, signal, has_written)
            });
            if ended && is_wanted() {
                return Some(());
            }
            self.succeeds(line);
            None
        });
    }

    /// The bytes that were written since the newest snapshot.
    fn unique_bytes(&self) -> u64 {
        // The query fails until the replica knows of that snapshot.
        let output = self.cluster.ashlar(&["-o", "json", "volume", "space", "v"]);
        let space: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        space["head"]["unique_bytes"].as_u64().unwrap_or(0)
    }

    /// Leaves less free space than the source's size.
    fn fill_disk(&self) {
        self.set(Target::Volume, &self.old);
        let disk = self.cluster.json(&["disk", "list"]);
        let capacity = disk[0]["capacity_bytes"].as_u64().unwrap() as usize;
        let mebibytes = (capacity - 3 * SIZE) / MIB;
        self.cluster.volume("neighbor", "256MiB", 1);
        self.write("neighbor", std::iter::repeat_n(&self.old[..MIB], mebibytes));
        wait_until("a heartbeat", LIMIT, || {
            (capacity - (self.cluster.used_by_disk()[0] as usize) < SIZE + 4 * MIB).then_some(())
        });
    }

    /// Corrupts a block near the end of both the backup and the snapshot.
    fn corrupt_sources(&self) {
        losses::corrupt(&self.cluster);
        let disks = self.cluster.json(&["disk", "list"]);
        corrupt_block(
            disks[0]["path"].as_str().unwrap(),
            &self.source[SIZE - 2 * MIB..],
        );
    }

    /// Reverts to a snapshot in this thread. `between` runs whenever the revert waits.
    fn revert(
        &self,
        name: &str,
        progress: &dyn Progress,
        is_cancelled: impl Fn() -> bool,
        mut between: impl FnMut(),
    ) -> Result<(), Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.unwrap().block_on(async {
            let options = ConnectOptions {
                keepalive: None,
                ..ConnectOptions::default()
            };
            let client = FailoverClient::new(&[self.cluster.metadata()], None, options).unwrap();
            let request = pb::GetSnapshotRequest {
                name: name.into(),
                ..Default::default()
            };
            let policy = RetryPolicy::with_deadline(LIMIT);
            let found = client.unary(&policy, "find", request, async |mut c, q| {
                c.get_snapshot(q).await
            });
            let snapshot = found.await.unwrap();
            let cluster = ashlar_backup::Cluster::new(client, policy);
            let revert = Overwrite::revert(&cluster, &snapshot, progress);
            let cancel = poll_fn(|_| {
                if is_cancelled() {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            });
            let mut running = Box::pin(revert.run(cancel));
            let stepped = poll_fn(|context| {
                let polled = running.as_mut().poll(context);
                between();
                polled
            });
            stepped.await.map(drop)
        })
    }
}

/// Corrupts every copy of the first block of `data` on a disk.
pub(super) fn corrupt_block(path: &str, data: &[u8]) {
    let disk = File::options().read(true).write(true).open(path).unwrap();
    let (mut start, mut copies) = ([0; 32], 0);
    for offset in (0..disk.metadata().unwrap().len()).step_by(4096) {
        disk.read_exact_at(&mut start, offset).unwrap();
        if data.starts_with(&start) {
            disk.write_all_at(&[0; 32], offset).unwrap();
            copies += 1;
        }
    }
    assert!(copies > 0);
    disk.sync_all().unwrap();
}

fn killed_and_repeated(world: &World, line: &str, target: Target) {
    world.interrupt(line, target, Signal::KILL, || true);
    for _ in 0..2 {
        world.succeeds(line);
        world.assert_holds(target, &world.source);
    }
}

fn abandoned(world: &World, line: &str, target: Target) {
    // A file has no way back.
    if target == Target::Volume {
        world.interrupt(line, target, Signal::KILL, || world.is_locked());
        world.succeeds(&format!(
            "snapshot revert v {} --yes",
            world.undo_snapshot()
        ));
        world.assert_holds(target, &world.old);
        world.interrupt(line, target, Signal::TERM, || !world.is_locked());
        world.assert_holds(target, &world.old);
    }
}

fn without_space(world: &World, line: &str, target: Target) {
    let old = match target {
        Target::Volume => &world.old[..],
        Target::File => &world.old[..SIZE / 2],
    };
    world.set(target, old);
    world.fails(line, 4);
    world.assert_holds(target, old);
    if target == Target::Volume {
        world.succeeds(&format!("{line} --no-undo"));
        // One changed block fits, with its way back.
        world.set(target, &old[..4096]);
        world.succeeds(line);
        world.assert_holds(target, &world.source);
    }
}

fn with_a_corrupt_source(world: &World, line: &str, target: Target) {
    world.set(target, &world.old);
    world.fails(line, 1);
    world.assert_holds(target, &world.old);
}

fn run_all(world: &World, scenario: fn(&World, &str, Target)) {
    for (line, target) in COMMANDS {
        scenario(world, line, target);
    }
}

#[test]
fn a_killed_overwrite_is_completed_by_repeating_it() {
    run_all(&World::start(), killed_and_repeated);
}

#[test]
fn an_interrupted_overwrite_can_be_abandoned() {
    run_all(&World::start(), abandoned);
}

#[test]
fn an_overwrite_that_cannot_finish_changes_nothing() {
    let world = World::start();
    world.fill_disk();
    run_all(&world, without_space);
    let events = world.cluster.ok(&["events", "--volume", "v"]);
    let aborted = "aborted a revert or restore of v that had changed nothing";
    assert!(events.contains(aborted), "{events}");
    world.corrupt_sources();
    run_all(&world, with_a_corrupt_source);
}

#[test]
fn a_write_just_before_the_lock_is_kept() {
    let world = World::start();
    let (is_polled, mut was_polled, mut has_written) = (Cell::new(false), false, false);
    let is_cancelled = || {
        is_polled.set(true);
        false
    };
    // The revert stops polling for a cancellation when its checks end and it requests the lock.
    let result = world.revert("source", &Silent, is_cancelled, || {
        if is_polled.take() {
            was_polled = true;
        } else if was_polled && !has_written {
            has_written = true;
            world.set(Target::Volume, &world.old);
        }
    });
    let message = result.unwrap_err().message;
    assert!(
        message.ends_with("wrote to it meanwhile; nothing was changed"),
        "{message}"
    );
    world.assert_holds(Target::Volume, &world.old);
}

/// Counts the passes over the source. The second one writes.
#[derive(Default)]
struct Passes(AtomicU32);

impl Progress for Passes {
    fn begin(&self, _total: u64) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn step(&self, _bytes: u64, _moved: u64) {}
}

#[test]
fn interrupted_zeroing_is_rolled_back_or_else_completed() {
    let world = World::start();
    let mut holes = world.old.clone();
    for blocks in holes.chunks_mut(2 * 4096) {
        blocks[..4096].fill(0);
    }
    world.succeeds("volume label v ashlar.io/snapshot-space-limit-");
    world.succeeds("snapshot delete source --yes");
    world.set(Target::Volume, &holes);
    world.succeeds("snapshot create v --name holes");
    let interrupted = || {
        wait_until("an interruption midway", LIMIT, || {
            // No data differs, and the 2,048 holes take many more polls.
            const POLLS: u32 = 24;
            world.set(Target::Volume, &world.old);
            let (passes, polls) = (Passes::default(), Cell::new(0));
            let is_cancelled = || {
                polls.set(polls.get() + u32::from(passes.0.load(Ordering::Relaxed) == 2));
                polls.get() == POLLS
            };
            let result = world.revert("holes", &passes, is_cancelled, || {});
            (polls.get() == POLLS).then_some(result)
        })
    };
    let message = interrupted().unwrap_err().message;
    assert!(message.ends_with("was rolled back"), "{message}");
    world.assert_holds(Target::Volume, &world.old);
    world.fill_disk();
    interrupted().unwrap();
    world.assert_holds(Target::Volume, &holes);
}

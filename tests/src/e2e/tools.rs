//! Finding and running programs.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::time::{Duration, Instant};

pub use ashlar_platform::testing::skipped;
use ashlar_platform::testing::{is_long_run, rounds};

/// A process that does not outlive the test that started it: fio without its server writes messages until the disk is full.
pub struct Helper(pub Child);

impl Drop for Helper {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Between two looks of [`wait_until`].
const REST_MIN: Duration = Duration::from_millis(20);
/// See [`REST_MIN`].
const REST_MAX: Duration = Duration::from_millis(500);
/// The same for what soon passes; see [`catch`].
const REST_MAX_PASSING: Duration = Duration::from_millis(200);

/// `target/PROFILE`. Cargo's layout below it is not stable, but its lock file is there.
pub(super) fn profile_directory() -> PathBuf {
    let exe = std::env::current_exe().expect("the test has a path");
    let found = exe.ancestors().find(|dir| dir.join(".cargo-lock").exists());
    found.expect("the test is below target/PROFILE").to_owned()
}

/// A binary of this workspace, beside the test's own (target/PROFILE), or in ASHLAR_BIN_DIR.
///
/// # Panics
/// If it was not built: `cargo build --workspace --bins` comes before the tests.
pub fn binary(name: &str) -> PathBuf {
    if let Some(dir) = std::env::var_os("ASHLAR_BIN_DIR") {
        return PathBuf::from(dir).join(name);
    }
    let path = profile_directory().join(name);
    assert!(
        path.exists(),
        "{} is not built: run `cargo build --workspace --bins` first (make test does)",
        path.display()
    );
    path
}

/// Puts a binary of this workspace into a directory, unless it is there; where that can be, as a second name of the same file: they are large, and
/// each node of a test wants some.
///
/// # Panics
/// If it was not built, or cannot be put there.
pub fn place(name: &str, directory: &Path) {
    let (built, placed) = (binary(name), directory.join(name));
    if !placed.exists() && std::fs::hard_link(&built, &placed).is_err() {
        std::fs::copy(&built, &placed).expect("room for a copy");
    }
}

/// The path of a program that `.ci/install-go-tools.sh` installs, whether or not it is there.
///
/// # Panics
/// If the test has no path.
pub fn go_tool(name: &str) -> String {
    let directory = std::env::var_os("ASHLAR_GO_TOOLS").map(PathBuf::from);
    let beside = || profile_directory().with_file_name("go-tools");
    let path = directory.unwrap_or_else(beside).join(name);
    path.to_string_lossy().into_owned()
}

/// Whether all these programs are installed. If not, says so loudly; under CI=true that is a failure.
///
/// # Panics
/// Under CI=true, if one is missing.
pub fn have(programs: &[&str]) -> bool {
    let missing: Vec<_> = programs.iter().filter(|p| which(p).is_none()).collect();
    if missing.is_empty() {
        return true;
    }
    skipped(&format!(
        "not installed: {missing:?} (see .ci/install-tools.sh)"
    ));
    false
}

fn which(program: &str) -> Option<PathBuf> {
    if program.contains('/') {
        return Path::new(program).exists().then(|| program.into());
    }
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin"].map(PathBuf::from))
        .map(|dir| dir.join(program))
        .find(|p| p.exists())
}

/// How often something slow is to happen: as the variable says; else `long` times under ASHLAR_LONG=true, and `usually` times without.
///
/// # Panics
/// If the variable is no number.
pub fn times(variable: &str, usually: u64, long: u64) -> u64 {
    let given = std::env::var(variable).ok();
    given.map_or(rounds(usually, long), |text| {
        text.parse().expect("a number")
    })
}

/// Prints a measured stall. Only a long run holds it to its bound, so that `make test` does not
/// depend on the speed of the machine.
///
/// # Panics
/// In a long run, if `stall` reaches `bound`.
#[track_caller]
pub fn report_stall(what: &str, stall: Duration, bound: Duration) {
    println!("{what}: {stall:?} (bound {bound:?})");
    assert!(stall < bound || !is_long_run(), "{what} took too long");
}

/// Runs a program to its end.
///
/// # Panics
/// If it cannot be started.
pub fn run<S: AsRef<OsStr>>(program: &str, args: &[S]) -> Output {
    Command::new(program)
        .args(args)
        .output()
        .unwrap_or_else(|e| panic!("{program} cannot be started: {e}"))
}

/// Runs a program that must succeed; returns its standard output.
///
/// # Panics
/// If it fails; its output is in the message.
pub fn run_ok<S: AsRef<OsStr>>(program: &str, args: &[S]) -> String {
    let output = run(program, args);
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{program} {:?} failed ({}):\n{stdout}\n{}",
        args.iter().map(AsRef::as_ref).collect::<Vec<_>>(),
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    stdout
}

/// Waits until `condition` yields a value.
///
/// Between two looks it rests for at least twice as long as one takes: many a look is a command that asks a whole cluster, and whoever is waited
/// for needs the processor as well.
///
/// # Panics
/// After `limit`.
pub fn wait_until<T>(what: &str, limit: Duration, condition: impl FnMut() -> Option<T>) -> T {
    look(what, limit, REST_MAX, condition)
}

/// As [`wait_until`], for a state that may have passed by the time of its next look.
///
/// # Panics
/// After `limit`.
pub fn catch<T>(what: &str, limit: Duration, condition: impl FnMut() -> Option<T>) -> T {
    look(what, limit, REST_MAX_PASSING, condition)
}

fn look<T>(
    what: &str,
    limit: Duration,
    rest_max: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> T {
    let start = Instant::now();
    loop {
        let asked = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        assert!(start.elapsed() < limit, "{what}: not within {limit:?}");
        let rest = (asked.elapsed() * 2).min(rest_max);
        std::thread::sleep(rest.max(REST_MIN));
    }
}

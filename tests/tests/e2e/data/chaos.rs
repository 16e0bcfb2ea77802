//! Faults on real processes, disks and networks: a minute of one schedule, or five minutes of a
//! random one in a long run. `make chaos` runs an hour.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use ashlar_platform::testing::rounds;
use ashlar_tests::chaos::PROGRAMS;
use ashlar_tests::e2e::{binary, have, skipped, times};

#[test]
fn faults_lose_nothing_and_no_volume_stays_stuck() {
    if !have(PROGRAMS) {
        return;
    }
    let seconds = times("ASHLAR_CHAOS_SECONDS", 60, 300).to_string();
    // A program of its own: what it starts dies with it.
    let mut run = Command::new(binary("ashlar-chaos"))
        .args(["--seconds", &seconds])
        .args(rounds(Some("--seed=1"), None))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut told = Vec::new();
    for line in BufReader::new(run.stdout.take().unwrap()).lines() {
        told.push(line.unwrap());
    }
    let status = run.wait().unwrap();
    if status.code() == Some(77) {
        skipped("needs root, network namespaces and nftables");
        return;
    }
    println!("{}", told.join("\n"));
    assert!(status.success(), "{status}; all that happened is above");
}

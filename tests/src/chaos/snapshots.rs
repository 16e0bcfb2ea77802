//! Snapshots of a volume that is written and whose cluster suffers: taken, read, read again, deleted.
//!
//! Invariants:
//! - What a snapshot shows counts as reads that took effect while it was taken; the volume's oracle judges them.
//! - It shows the same every time.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ashlar_platform::clock::{self, Time};
use ashlar_platform::sim::Rng;

use super::cluster::Cluster;
use super::ledger::{Ledger, Round, STUCK};
use super::network::Host;
use super::timeline::Timeline;
use crate::sim::history::Value;

/// Pause between two snapshots, in seconds.
const PAUSE: (u64, u64) = (4, 14);
/// Snapshots that are kept.
const KEPT: usize = 4;

struct Snapshot {
    name: String,
    round: Arc<Round>,
    begun: Time,
    ended: Time,
    seen: Option<Vec<Value>>,
}

/// Takes snapshots of one volume, on a machine of its own.
pub struct Photographer {
    cluster: Arc<Cluster>,
    timeline: Arc<Timeline>,
    ledger: Arc<Ledger>,
    host: Host,
    kept: Vec<Snapshot>,
    taken: u64,
    reads: u64,
}

impl Photographer {
    /// One that has taken nothing yet.
    pub fn new(
        cluster: &Arc<Cluster>,
        timeline: &Arc<Timeline>,
        ledger: &Arc<Ledger>,
        host: Host,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            timeline: timeline.clone(),
            ledger: ledger.clone(),
            host,
            kept: Vec::new(),
            taken: 0,
            reads: 0,
        }
    }

    /// Takes, reads and deletes until the time is over.
    pub fn work(&mut self, seed: u64) {
        let mut rng = Rng::new(seed);
        while self
            .timeline
            .pause(Duration::from_secs(rng.between(PAUSE.0, PAUSE.1)))
        {
            // What does not work while the cluster suffers is told, and tried again.
            if let Err(error) = self.take() {
                self.timeline.say(format!("no snapshot: {error:#}"));
            }
            if self.kept.is_empty() {
                continue;
            }
            let index = rng.index(self.kept.len());
            if let Err(error) = self.look(index, Duration::from_secs(30)) {
                self.timeline.say(format!("snapshot not read: {error:#}"));
            }
            if self.kept.len() > KEPT {
                let gone = self.kept.swap_remove(rng.index(self.kept.len()));
                let deleted = self
                    .cluster
                    .ashlar(&["snapshot", "delete", &gone.name, "--yes"]);
                if let Err(error) = deleted {
                    self.timeline.say(format!("{error:#}"));
                }
            }
        }
    }

    fn take(&mut self) -> Result<()> {
        self.taken += 1;
        let name = format!("{}-{}", self.ledger.name, self.taken);
        let round = self.ledger.round();
        let begun = clock::now();
        self.cluster
            .ashlar(&["snapshot", "create", &self.ledger.name, "--name", &name])?;
        self.kept.push(Snapshot {
            name,
            round,
            begun,
            ended: clock::now(),
            seen: None,
        });
        Ok(())
    }

    /// Reads a snapshot, and compares it with what it showed before.
    fn look(&mut self, index: usize, limit: Duration) -> Result<()> {
        let snapshot = self.kept.get_mut(index).context("there is a snapshot")?;
        self.reads += 1;
        let client = format!("snapshot-reader-{}", self.reads);
        let socket: PathBuf = self.cluster.directory().join(format!("{client}.sock"));
        let mut process = self
            .cluster
            .client(&client, ["--snapshot", &snapshot.name], &socket)?;
        process.start(self.cluster.starter(self.host)?)?;
        let mut nbd = process.served(&socket, &snapshot.name, limit)?;
        nbd.wait_at_most(STUCK)?;
        let seen =
            self.ledger
                .read_snapshot(&snapshot.round, &mut nbd, snapshot.begun, snapshot.ended)?;
        match &snapshot.seen {
            Some(before) if *before != seen => {
                let differs = before.iter().zip(&seen).position(|(a, b)| a != b);
                let text = format!(
                    "{} changed (sector {differs:?} of what is read)",
                    snapshot.name
                );
                self.timeline.violation(text);
            }
            _ => snapshot.seen = Some(seen),
        }
        Ok(())
    }

    /// Reads every snapshot that is left. Nothing is wrong any more, so all must be readable.
    pub fn settle(&mut self) {
        for index in 0..self.kept.len() {
            if let Err(error) = self.look(index, STUCK) {
                let name = &self.kept[index].name;
                self.timeline
                    .violation(format!("snapshot {name} cannot be read: {error:#}"));
            }
        }
        let (taken, reads) = (self.taken, self.reads);
        self.timeline
            .say(format!("{taken} snapshots taken, read {reads} times"));
    }
}

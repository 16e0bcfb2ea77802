//! What goes wrong in a run, and when: drawn from the seed before the run starts.
//!
//! Each seed enables a random subset of the kinds of faults ("swarm testing"), so that some seeds see
//! one kind many times and others see unusual mixtures.
//!
//! Invariant: a schedule that damages data (bit flips, disk errors) damages one node only, and then no
//! other node loses power or fails: two good replicas remain.

use ashlar_platform::sim::Rng;

/// Nanoseconds of a millisecond.
pub const MS: u64 = 1_000_000;

/// One thing that goes wrong. Durations are in nanoseconds; nodes count from 1.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Some connections of the client break.
    BreakConnections,
    /// A direction between two hosts is cut; host 0 is metadata, `CLIENT` the newest client.
    Cut {
        from: u32,
        to: u32,
        both: bool,
        duration: u64,
    },
    /// A node hears and reaches nobody.
    Isolate { node: u32, duration: u64 },
    /// A daemon is killed and starts again under the same boot.
    Crash { node: u32, down: u64 },
    /// Machines lose power at the same time and come back.
    PowerLoss {
        nodes: Vec<u32>,
        down: u64,
        with_client: bool,
    },
    /// A daemon is stopped and goes on later.
    Freeze { node: u32, duration: u64 },
    /// A disk is slow.
    SlowDisk {
        node: u32,
        factor: u32,
        duration: u64,
    },
    /// A disk does not answer.
    StuckDisk { node: u32, duration: u64 },
    /// A disk's operations fail from now on; the daemon is restarted on a healthy disk later.
    DiskErrors { node: u32, duration: u64 },
    /// A disk acknowledges some writes of data and does not carry them out, or writes them elsewhere.
    LyingDisk { node: u32, duration: u64 },
    /// Sectors become unreadable.
    BadSectors { node: u32, count: u32 },
    /// Bits flip on a disk.
    BitFlips { node: u32, count: u32 },
    /// The way between two hosts is there and not there, so many times.
    Flap {
        from: u32,
        to: u32,
        times: u32,
        off: u64,
        on: u64,
    },
    /// The leader of the metadata cluster is gone; another one leads after this time.
    NewLeader { gap: u64 },
    /// Who watches metadata sees the past.
    MetadataBehind { duration: u64 },
    /// The wall clock that the metadata leader sees jumps, in ms.
    ClockJump { ms: i64 },
    /// Nobody uses the volume for a while.
    Absence { duration: u64 },
    /// An operator drains a node, and takes it into service again later; in between its disk may be removed.
    Drain {
        node: u32,
        duration: u64,
        remove: bool,
    },
    /// An operator changes how many replicas the volume has, and how many of them writes need.
    Redundancy { replicas: u8, min_replicas: u8 },
    /// The volume's group count doubles (`splits`).
    SplitGroups,
    /// One group moves to another disk.
    MoveGroup { seed: u64 },
    /// An operator lets the volume go to the other pool, or back.
    Migrate { there: bool },
    /// An operator brings the volume back to a snapshot, of those that there are then the one at this place (modulo their number).
    Revert { place: usize },
    /// The other volume that takes up a disk is deleted (`full`).
    MakeRoom { node: u32 },
    /// A node's disk is saved, and restored later (`rollbacks`).
    TakeImage {
        node: u32,
        restore_after: u64,
        reboot: bool,
    },
    /// A node's disk goes back to its image. With `reboot` the whole node does.
    RestoreImage { node: u32, reboot: bool },
    /// The metadata cluster has no majority.
    MetadataDown { duration: u64 },
    /// One in `one_in` messages to and from metadata is lost.
    MetadataLossy { one_in: u64, duration: u64 },
    /// The client is killed; another one takes the volume over by force.
    CrashClient { reopen_after: u64, power: bool },
    /// The client is stopped; another one takes over; the old one wakes up.
    Zombie {
        takeover_after: u64,
        wakes_after: u64,
    },
    /// Another client takes over although the old one is well.
    Takeover,
    /// The client closes the volume and another one opens it.
    Handover,
    /// The client closes the volume and others read it, until another one takes it from them to write. Where
    /// `frozen_for` is not zero they are stopped by a signal shortly before that, and wake up later.
    Readers {
        count: u32,
        writer_after: u64,
        frozen_for: u64,
    },
    /// A client that shares the volume and does not hold it hears nothing of the others, who hear it; meanwhile one may be killed, or a
    /// third one is to hold the volume.
    Estrange {
        duration: u64,
        crash_after: Option<u64>,
        hand_over_after: Option<u64>,
    },
    /// An operator wants this client, which shares the volume, to hold it.
    HandOver { to: u32 },
    /// The node of a client that shares the volume loses the right to it. Neither that client nor the holder hears metadata for so long.
    Unpublish { deaf: u64 },
    /// The client reaches nobody, and is set aside.
    Away(Away),
    /// The client's process ends, and another one goes on for the same users. That one ends, too, so long after it serves.
    Restart { ends_after: Option<u64> },
    /// One node and the client reach only each other; another client takes over and cannot reach that
    /// node.
    Split {
        node: u32,
        takeover_after: u64,
        duration: u64,
    },
}

/// See [`Fault::Away`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Away {
    /// A node that is away together with the client.
    pub with: Option<u32>,
    /// How long; 0: it is well, and metadata are wrong.
    pub duration: u64,
    /// When metadata set it aside.
    pub set_aside_after: u64,
}

/// Stands for the newest client in [`Fault::Cut`].
pub const CLIENT: u32 = u32::MAX;

/// A run's faults, with times in nanoseconds from the start.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Schedule {
    /// When client load and faults end.
    pub duration: u64,
    /// Ascending.
    pub faults: Vec<(u64, Fault)>,
    /// Damage to data is among them.
    pub damages: bool,
}

impl Schedule {
    /// The same without some of its faults, which are named by their places.
    #[must_use]
    pub fn without(&self, left_out: &[usize]) -> Self {
        let faults = self.faults.iter().enumerate();
        let faults = faults.filter(|(place, _)| !left_out.contains(place));
        Self {
            faults: faults.map(|(_, fault)| fault.clone()).collect(),
            ..*self
        }
    }
}

/// Kinds of faults, to be enabled or not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Break,
    Cut,
    Isolate,
    Crash,
    PowerLoss,
    Freeze,
    Slow,
    Stuck,
    Metadata,
    ClientCrash,
    Zombie,
    Handover,
    Split,
    Blackout,
    DiskErrors,
    BitFlips,
    LyingDisk,
    BadSectors,
    Flap,
    NewLeader,
    MetadataBehind,
    ClockJump,
    Absence,
    Drain,
}

const DAMAGING: [Kind; 4] = [
    Kind::DiskErrors,
    Kind::BitFlips,
    Kind::LyingDisk,
    Kind::BadSectors,
];

const HARMLESS: [Kind; 19] = [
    Kind::Break,
    Kind::Cut,
    Kind::Isolate,
    Kind::Crash,
    Kind::PowerLoss,
    Kind::Freeze,
    Kind::Slow,
    Kind::Stuck,
    Kind::Metadata,
    Kind::ClientCrash,
    Kind::Zombie,
    Kind::Handover,
    Kind::Split,
    Kind::Blackout,
    Kind::Flap,
    Kind::NewLeader,
    Kind::MetadataBehind,
    Kind::ClockJump,
    Kind::Absence,
];

/// Draws a schedule; `operators`: with nodes that are drained.
pub fn generate(rng: &mut Rng, nodes: u32, damage_allowed: bool, operators: bool) -> Schedule {
    let damages = damage_allowed && rng.chance(1, 5);
    let mut kinds: Vec<Kind> = HARMLESS.to_vec();
    rng.shuffle(&mut kinds);
    kinds.truncate(rng.between(1, 5) as usize);
    if operators {
        kinds.push(Kind::Drain);
    }
    let victim = rng.between(1, u64::from(nodes)) as u32;
    if damages {
        kinds.retain(|k| *k != Kind::Blackout);
        kinds.push(*rng.pick(&DAMAGING).unwrap_or(&Kind::BitFlips));
    }
    let duration = rng.between(4_000, 12_000) * MS;
    let mut faults = Vec::new();
    if !rng.chance(1, 20) {
        let count = rng.between(1, 7);
        for _ in 0..count {
            let at = rng.between(0, duration);
            let kind = *rng.pick(&kinds).unwrap_or(&Kind::Break);
            let node = if damages {
                victim
            } else {
                rng.between(1, u64::from(nodes)) as u32
            };
            faults.push((at, fault(rng, kind, node, nodes)));
            // Trouble comes in pairs: many mistakes show only when two things happen at once.
            if rng.chance(1, 3) {
                let soon = at + rng.between(0, 80) * MS;
                let kind = *rng.pick(&kinds).unwrap_or(&Kind::Break);
                let other = rng.between(1, u64::from(nodes)) as u32;
                let node = if damages { victim } else { other };
                faults.push((soon.min(duration), fault(rng, kind, node, nodes)));
            }
        }
    }
    faults.sort_by_key(|(at, _)| *at);
    Schedule {
        duration,
        faults,
        damages,
    }
}

/// Adds readers to a schedule.
pub fn add_readers(rng: &mut Rng, schedule: &mut Schedule) {
    for _ in 0..rng.between(1, 4) {
        let at = rng.between(0, schedule.duration);
        let fault = Fault::Readers {
            count: rng.between(1, 3) as u32,
            writer_after: span(rng),
            frozen_for: if rng.coin() { span(rng) } else { 0 },
        };
        schedule.faults.push((at, fault));
    }
    schedule.faults.sort_by_key(|(at, _)| *at);
}

/// Adds changes of the number of replicas to a schedule in which no disk loses data: there may be one replica only.
pub fn add_changes(rng: &mut Rng, nodes: u32, schedule: &mut Schedule) {
    if schedule.damages || rng.coin() {
        return;
    }
    for _ in 0..rng.between(1, 4) {
        let at = rng.between(0, schedule.duration);
        let replicas = rng.between(1, u64::from(nodes.min(4)));
        let fault = Fault::Redundancy {
            replicas: replicas as u8,
            min_replicas: rng.between(1, replicas) as u8,
        };
        schedule.faults.push((at, fault));
    }
    schedule.faults.sort_by_key(|(at, _)| *at);
}

/// Adds migrations to another pool and back to a schedule.
pub fn add_migrations(rng: &mut Rng, schedule: &mut Schedule) {
    for _ in 0..rng.between(0, 3) {
        let at = rng.between(0, schedule.duration);
        let there = rng.chance(2, 3);
        schedule.faults.push((at, Fault::Migrate { there }));
    }
    schedule.faults.sort_by_key(|(at, _)| *at);
}

/// Adds reverts to snapshots to some schedules in which no disk loses data: what no replica can read would keep them from ending.
pub fn add_reverts(rng: &mut Rng, schedule: &mut Schedule) {
    if schedule.damages || !rng.chance(1, 3) {
        return;
    }
    for _ in 0..rng.between(1, 2) {
        let at = rng.between(schedule.duration / 4, schedule.duration * 3 / 4);
        let place = rng.below(1000) as usize;
        schedule.faults.push((at, Fault::Revert { place }));
    }
    schedule.faults.sort_by_key(|(at, _)| *at);
}

/// Adds to a schedule that some of the disks which others take up get room.
pub fn add_room(rng: &mut Rng, nodes: u32, schedule: &mut Schedule) {
    for node in 1..=nodes {
        if rng.coin() {
            let at = rng.between(schedule.duration / 4, schedule.duration);
            schedule.faults.push((at, Fault::MakeRoom { node }));
        }
    }
    schedule.faults.sort_by_key(|(at, _)| *at);
}

/// Adds to a schedule that clients which share the volume lose touch with each other: answers stay away, and holders go with them. It lasts
/// longer than a client waits for an answer, so that it sends its requests again, and begins while there are many to come from the others.
///
/// - With the same holder a write comes back over what was written since, if others were let past it before its sender had the answer (W3).
/// - With another one it does if that one served before everybody had come (W6). After a crash that is hardly to be seen: who has not come
///   when the lease is over is put out at that moment. So the holder hands over, which takes no lease, and soon: else many requests wait
///   for the answers that stay away, their writes are the first at the next holder, and nobody has read what they overwrite.
pub fn add_estrangement(rng: &mut Rng, schedule: &mut Schedule) {
    let (mut crash_after, mut hand_over_after) = (None, None);
    match rng.below(3) {
        0 => crash_after = Some(rng.between(20, 1_000) * MS),
        1 => hand_over_after = Some(rng.between(5, 200) * MS),
        _ => {}
    }
    let fault = Fault::Estrange {
        duration: rng.between(1_500, 6_000) * MS,
        crash_after,
        hand_over_after,
    };
    let at = rng.between(300 * MS, schedule.duration / 3);
    schedule.faults.push((at, fault));
    schedule.faults.sort_by_key(|(at, _)| *at);
}

/// Adds to a schedule that nodes lose the right to the volume, most of them while those that it is about do not hear of it.
pub fn add_unpublications(rng: &mut Rng, schedule: &mut Schedule) {
    for _ in 0..rng.between(1, 3) {
        let at = rng.between(300 * MS, schedule.duration * 3 / 4);
        let deaf = rng.chance(3, 4).then(|| rng.between(100, 6_000) * MS);
        let deaf = deaf.unwrap_or_default();
        schedule.faults.push((at, Fault::Unpublish { deaf }));
    }
    schedule.faults.sort_by_key(|(at, _)| *at);
}

/// Adds to a schedule that clients are away, or seem to be, and that their processes end. Sometimes all nodes lose power meanwhile.
pub fn add_absences(rng: &mut Rng, nodes: u32, schedule: &mut Schedule) {
    let blackout = |rng: &mut Rng| Fault::PowerLoss {
        nodes: (1..=nodes).collect(),
        down: rng.between(1, 500) * MS,
        with_client: false,
    };
    for _ in 0..rng.between(1, 3) {
        let at = rng.between(300 * MS, schedule.duration * 3 / 4);
        let node = rng.between(1, u64::from(nodes)) as u32;
        let duration = rng.between(500, 8_000) * MS;
        let away = Away {
            with: rng.coin().then_some(node),
            duration: if rng.chance(1, 4) { 0 } else { duration },
            set_aside_after: rng.between(0, 3_000) * MS,
        };
        schedule.faults.push((at, Fault::Away(away)));
        if rng.chance(1, 3) {
            let lost = at + away.set_aside_after + rng.between(0, 6_000) * MS;
            let lost = lost.min(schedule.duration);
            schedule.faults.push((lost, blackout(rng)));
        }
    }
    if rng.coin() {
        let at = rng.between(300 * MS, schedule.duration * 3 / 4);
        let ends_after = rng.chance(3, 4).then(|| rng.between(0, 50) * MS);
        schedule.faults.push((at, Fault::Restart { ends_after }));
        let lost = at + rng.between(0, 20) * MS;
        schedule.faults.push((lost, blackout(rng)));
    }
    schedule.faults.sort_by_key(|(at, _)| *at);
}

/// A duration: often short, sometimes beyond every timeout.
fn span(rng: &mut Rng) -> u64 {
    match rng.below(3) {
        0 => rng.between(1, 200) * MS,
        1 => rng.between(200, 1_500) * MS,
        _ => rng.between(1_500, 6_000) * MS,
    }
}

fn fault(rng: &mut Rng, kind: Kind, node: u32, nodes: u32) -> Fault {
    let duration = span(rng);
    match kind {
        Kind::Break => Fault::BreakConnections,
        Kind::Cut => {
            let ends = [
                (CLIENT, node),
                (node, CLIENT),
                (CLIENT, 0),
                (0, CLIENT),
                (node, 0),
            ];
            let other = rng.between(1, u64::from(nodes)) as u32;
            let (from, to) = *rng.pick(&ends).unwrap_or(&(node, other));
            let (from, to) = if other != node && rng.chance(1, 5) {
                (other, node)
            } else {
                (from, to)
            };
            Fault::Cut {
                from,
                to,
                both: rng.coin(),
                duration,
            }
        }
        Kind::Isolate => Fault::Isolate { node, duration },
        Kind::Crash => Fault::Crash {
            node,
            down: duration,
        },
        Kind::PowerLoss => Fault::PowerLoss {
            nodes: vec![node],
            down: duration,
            with_client: rng.chance(1, 5),
        },
        Kind::Blackout => Fault::PowerLoss {
            nodes: (1..=nodes).collect(),
            down: duration,
            with_client: rng.coin(),
        },
        Kind::Freeze => Fault::Freeze { node, duration },
        Kind::Slow => Fault::SlowDisk {
            node,
            factor: rng.between(5, 400) as u32,
            duration,
        },
        Kind::Stuck => Fault::StuckDisk { node, duration },
        Kind::DiskErrors => Fault::DiskErrors { node, duration },
        Kind::BitFlips => Fault::BitFlips {
            node,
            count: rng.between(1, 12) as u32,
        },
        Kind::LyingDisk => Fault::LyingDisk { node, duration },
        Kind::BadSectors => Fault::BadSectors {
            node,
            count: rng.between(1, 12) as u32,
        },
        Kind::Flap => Fault::Flap {
            from: CLIENT,
            to: if rng.chance(1, 4) { 0 } else { node },
            times: rng.between(2, 8) as u32,
            off: rng.between(1, 700) * MS,
            on: rng.between(1, 700) * MS,
        },
        Kind::NewLeader => Fault::NewLeader {
            gap: rng.between(0, 1_500) * MS,
        },
        Kind::MetadataBehind => Fault::MetadataBehind { duration },
        Kind::ClockJump => Fault::ClockJump {
            ms: rng.between(0, 20_000) as i64 - 10_000,
        },
        Kind::Absence => Fault::Absence { duration },
        Kind::Drain => Fault::Drain {
            node,
            duration,
            remove: rng.coin(),
        },
        Kind::Metadata if rng.coin() => Fault::MetadataDown { duration },
        Kind::Metadata => Fault::MetadataLossy {
            one_in: rng.between(2, 5),
            duration,
        },
        Kind::ClientCrash => Fault::CrashClient {
            reopen_after: duration,
            power: rng.coin(),
        },
        Kind::Zombie => Fault::Zombie {
            takeover_after: span(rng),
            wakes_after: duration,
        },
        Kind::Split => Fault::Split {
            node,
            takeover_after: span(rng),
            duration,
        },
        Kind::Handover if rng.coin() => Fault::Takeover,
        Kind::Handover => Fault::Handover,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_confined_to_one_node() {
        let mut damaging = 0;
        for seed in 0..500 {
            let schedule = generate(&mut Rng::new(seed), 3, true, false);
            assert!(schedule.faults.is_sorted_by_key(|(at, _)| *at));
            if !schedule.damages {
                continue;
            }
            damaging += 1;
            let mut hit: Vec<u32> = Vec::new();
            for (_, fault) in &schedule.faults {
                match fault {
                    Fault::PowerLoss { nodes, .. } => hit.extend(nodes),
                    Fault::Crash { node, .. }
                    | Fault::DiskErrors { node, .. }
                    | Fault::LyingDisk { node, .. }
                    | Fault::BadSectors { node, .. }
                    | Fault::BitFlips { node, .. } => hit.push(*node),
                    _ => {}
                }
            }
            hit.dedup();
            assert!(hit.len() <= 1, "{schedule:?}");
        }
        assert!(damaging > 50);
    }
}

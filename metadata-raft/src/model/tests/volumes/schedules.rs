//! Schedules: names, bounds, runs, and the image.

use RefusalCode::{AlreadyExists, InvalidArgument, NotFound};

use super::snapshots;
use super::*;
use crate::model::retention::AfterRun;
use crate::model::{BackupTarget, Outcome, Run, Schedule, ScheduleId, Target, UpdateSchedule};

const DAY_MS: u64 = 86_400_000;

fn schedule(name: &str) -> Schedule {
    Schedule {
        id: ScheduleId([name.len() as u8; 16]),
        name: name.to_owned(),
        cron: "0 3 * * *".to_owned(),
        target: Target::Volume(VOLUME),
        keep: 7,
        backup: None,
        paused: false,
        created_unix_ms: 1000,
        dealt_unix_ms: 1000,
        last: None,
        skipped: None,
        succeeded_unix_ms: 0,
        runs: 0,
        failures: 0,
        skips: 0,
    }
}

fn run(due_unix_ms: u64, outcome: Outcome) -> Operation {
    let ended_unix_ms = match outcome {
        Outcome::Running | Outcome::Waiting => 0,
        _ => due_unix_ms + 5,
    };
    Operation::RecordRun {
        schedule: schedule("nightly").id,
        run: Run {
            due_unix_ms,
            began_unix_ms: due_unix_ms + 1,
            ended_unix_ms,
            outcome,
        },
    }
}

fn pause(paused: bool, now_unix_ms: u64) -> Operation {
    Operation::PauseSchedule {
        name: "nightly".to_owned(),
        paused,
        now_unix_ms,
    }
}

fn unchanged() -> UpdateSchedule {
    UpdateSchedule {
        name: "nightly".to_owned(),
        cron: None,
        target: None,
        keep: None,
        now_unix_ms: 5000,
    }
}

/// The run of day `n`, which takes a snapshot if there is something to take it of; how many are left after it.
fn left_after_run(m: &mut Machine, n: u8) -> usize {
    let now_unix_ms = u64::from(n) * DAY_MS;
    m.ok(run(now_unix_ms, Outcome::Running));
    let schedule = m.state.schedules().get("nightly").unwrap().clone();
    let volume = m.state.volume(VOLUME);
    if volume.is_some_and(|v| schedule.target.selects(v)) {
        let new = NewSnapshot {
            id: snapshots::snapshot_id(n),
            name: format!("nightly-{n}"),
            volume: VOLUME,
            labels: schedule.snapshot_labels(),
        };
        m.ok(Operation::ReserveSnapshots(ReserveSnapshots {
            snapshots: vec![new],
            group: None,
            created_unix_ms: now_unix_ms,
        }));
        m.ok(snapshots::commit(&[(n, None)]));
    }
    let outdated = m.state.outdated_snapshots(&schedule);
    m.ok(Operation::DeleteSnapshots(outdated));
    let all = m.state.snapshots().iter();
    all.filter(|s| schedule.took(s)).count()
}

/// Of a schedule that keeps so many, after so many runs.
fn with_runs(keep: u32, runs: u8) -> Machine {
    let mut m = Machine::with_volume(3, 3);
    m.ok(Operation::CreateSchedule(Schedule {
        keep,
        ..schedule("nightly")
    }));
    for n in 1..=runs {
        assert_eq!(left_after_run(&mut m, n), usize::from(n).min(keep as usize));
    }
    m
}

/// A schedule with `daily=2d`, after five runs.
fn with_ages() -> Machine {
    let mut m = Machine::with_volume(3, 3);
    let nightly = Schedule {
        keep: 1,
        ..schedule("nightly")
    };
    m.ok(Action::CreateSchedule(Box::new(nightly), "daily=2d".parse().unwrap()).operation());
    let left: Vec<_> = (1..=5).map(|n| left_after_run(&mut m, n)).collect();
    assert_eq!(left, [1, 2, 3, 4, 4]);
    m
}

#[test]
fn ages_are_in_the_image_and_go_with_their_schedule() {
    let (mut m, id) = (with_ages(), schedule("nightly").id);
    let mut image = Vec::new();
    m.state.for_image().write_image(&mut image).unwrap();
    let read = State::read_image(&mut image.as_slice()).unwrap();
    assert_eq!(read.keep_for(id).to_string(), "daily=2d");
    m.ok(Operation::DeleteSchedule("nightly".to_owned()));
    assert!(m.state.keep_for(id).is_none());
}

#[test]
fn a_run_deletes_by_the_rule_of_its_end() {
    let id = schedule("nightly").id;
    let by_count = UpdateSchedule {
        keep: Some(100),
        ..unchanged()
    };
    for (change, count) in [
        (Operation::DeleteSchedule("nightly".to_owned()), u32::MAX),
        (
            Action::UpdateSchedule(by_count, Default::default()).operation(),
            100,
        ),
    ] {
        let mut m = with_ages();
        assert_eq!(m.state.count_for_older_worker(id), u32::MAX);
        m.ok(change);
        assert_eq!(m.state.outdated_after_run(id, &AfterRun::default()), []);
        assert_eq!(m.state.count_for_older_worker(id), count);
    }
}

#[test]
fn an_uneven_schedule_expires_the_snapshots_of_a_deleted_volume_in_time() {
    let mut m = with_ages();
    m.ok(Operation::UpdateSchedule(UpdateSchedule {
        cron: Some("0,1 3 * * *".to_owned()),
        ..unchanged()
    }));
    m.ok(Operation::DeleteVolume(VOLUME));
    let left: Vec<_> = (6..=13).map(|n| left_after_run(&mut m, n)).collect();
    assert_eq!(left.last(), Some(&0), "{left:?}");
}

#[test]
fn by_age_only_a_deleted_volume_loses_its_last_snapshot() {
    let unselected = Operation::UpdateSchedule(UpdateSchedule {
        target: Some(Target::Labels([("a".to_owned(), "b".to_owned())].into())),
        ..unchanged()
    });
    for (gone, last) in [(Operation::DeleteVolume(VOLUME), 0), (unselected, 1)] {
        let mut m = with_ages();
        m.ok(gone);
        let left: Vec<_> = (6..=10).map(|n| left_after_run(&mut m, n)).collect();
        assert_eq!(left, [3, 2, 1, last, last]);
    }
}

fn at_limit(held: &[u8]) -> AfterRun {
    AfterRun {
        at_limit: vec![VOLUME],
        held: held.iter().map(|n| snapshots::snapshot_id(*n).0).collect(),
    }
}

#[test]
fn snapshots_age_at_the_space_limit_but_not_while_runs_fail_otherwise() {
    for (after, expected) in [
        (at_limit(&[]), [3, 2, 1, 1, 1]),
        // The oldest is held, and does not hold up the others.
        (at_limit(&[2]), [4, 3, 2, 2, 2]),
        (AfterRun::default(), [4; 5]),
    ] {
        for mut m in [with_ages(), with_runs(4, 5)] {
            let id = schedule("nightly").id;
            let left = [6, 7, 8, 9, 10].map(|day| {
                m.ok(run(day * DAY_MS, Outcome::Running));
                let outdated = m.state.outdated_after_run(id, &after);
                m.ok(Operation::DeleteSnapshots(outdated));
                m.state.snapshots().iter().filter(|s| s.is_shown()).count()
            });
            assert_eq!(left, expected);
            let after_outage = m.state.outdated_after_run(id, &at_limit(&[2]));
            assert!(after_outage.len() <= usize::from(after.at_limit.is_empty()));
        }
    }
}

#[test]
fn the_target_of_a_revert_stays_and_does_not_hold_up_the_others() {
    let mut m = with_runs(3, 3);
    let (volume, snapshot) = (VOLUME, snapshots::snapshot_id(1));
    m.ok(Operation::BeginRevert { volume, snapshot });
    let nightly = Schedule {
        keep: 1,
        ..m.state.schedules().get("nightly").unwrap().clone()
    };
    let outdated = m.state.outdated_snapshots(&nightly);
    assert_eq!(outdated, [snapshots::snapshot_id(2)]);
    m.ok(Operation::DeleteSnapshots(outdated));
}

#[test]
fn a_schedule_that_is_to_keep_less_deletes_the_others_with_its_next_run() {
    let mut m = with_runs(5, 6);
    m.ok(Operation::UpdateSchedule(UpdateSchedule {
        keep: Some(3),
        ..unchanged()
    }));
    assert_eq!(left_after_run(&mut m, 7), 3);
}

#[test]
fn what_was_made_of_volumes_that_are_gone_goes_as_if_they_had_gone_on() {
    let elsewhere = Target::Labels([("app".to_owned(), "db".to_owned())].into());
    let unselected = Operation::UpdateSchedule(UpdateSchedule {
        target: Some(elsewhere),
        ..unchanged()
    });
    for gone in [Operation::DeleteVolume(VOLUME), unselected] {
        let mut m = with_runs(3, 5);
        m.ok(gone.clone());
        let left: Vec<_> = (6..=8).map(|n| left_after_run(&mut m, n)).collect();
        assert_eq!(left, [2, 1, 0]);

        // There was only one: it is as good as the first of many.
        let mut m = with_runs(3, 1);
        m.ok(gone.clone());
        let left: Vec<_> = (2..=4).map(|n| left_after_run(&mut m, n)).collect();
        assert_eq!(left, [1, 1, 0]);

        // Runs that failed deleted nothing, and do not count for more than one.
        let mut m = with_runs(3, 3);
        for n in 4..=9 {
            m.ok(run(n, Outcome::Running));
        }
        m.ok(gone);
        let left: Vec<_> = (10..=12).map(|n| left_after_run(&mut m, n)).collect();
        assert_eq!(left, [2, 1, 0]);
    }
}

#[test]
fn a_schedule_that_changes_stays_the_same_one() {
    let mut m = Machine::with_volume(3, 3);
    let update = Operation::UpdateSchedule;
    assert_eq!(m.refused(update(unchanged())), NotFound);
    m.ok(Operation::CreateSchedule(schedule("nightly")));
    m.ok(update(unchanged()));
    let found = |m: &Machine| m.state.schedules().get("nightly").unwrap().clone();
    assert_eq!(found(&m), schedule("nightly"));
    let hourly = UpdateSchedule {
        cron: Some("0 * * * *".to_owned()),
        ..unchanged()
    };
    m.ok(update(hourly.clone()));
    let expected = Schedule {
        cron: "0 * * * *".to_owned(),
        dealt_unix_ms: 5000,
        ..schedule("nightly")
    };
    assert_eq!(found(&m), expected);
    // A retry that comes late makes it miss nothing.
    m.ok(update(UpdateSchedule {
        now_unix_ms: 9000,
        ..hourly
    }));
    assert_eq!(found(&m), expected);
    let nothing = UpdateSchedule {
        keep: Some(0),
        ..unchanged()
    };
    assert_eq!(m.refused(update(nothing)), InvalidArgument);
    let nowhere = UpdateSchedule {
        target: Some(Target::Volume(VolumeId([77; 16]))),
        ..unchanged()
    };
    assert_eq!(m.refused(update(nowhere)), NotFound);
    assert_eq!(found(&m), expected);
}

#[test]
fn names_and_bounds_are_checked() {
    let mut m = Machine::with_volume(3, 3);
    let create = |s: Schedule| Operation::CreateSchedule(s);
    m.ok(create(schedule("nightly")));
    // Again, with another identity and another time: it is there.
    m.ok(create(Schedule {
        id: ScheduleId([9; 16]),
        created_unix_ms: 5,
        ..schedule("nightly")
    }));
    let found = m.state.schedules().get("nightly").unwrap();
    assert_eq!(found.id, schedule("nightly").id);
    let other = Schedule {
        keep: 8,
        ..schedule("nightly")
    };
    let refusal = m.run(create(other)).unwrap_err();
    assert_eq!(refusal.code, AlreadyExists);
    assert!(refusal.message.contains("schedule update"), "{refusal:?}");
    for wrong in [
        Schedule {
            name: "No".to_owned(),
            ..schedule("x")
        },
        Schedule {
            keep: 0,
            ..schedule("x")
        },
        Schedule {
            keep: 1_000_000,
            ..schedule("x")
        },
        Schedule {
            cron: "x".repeat(2000),
            ..schedule("x")
        },
        Schedule {
            target: Target::Labels(Labels::new()),
            ..schedule("x")
        },
    ] {
        assert_eq!(m.refused(create(wrong)), InvalidArgument);
    }
    let nowhere = Schedule {
        target: Target::Volume(VolumeId([77; 16])),
        ..schedule("x")
    };
    assert_eq!(m.refused(create(nowhere)), NotFound);
    m.ok(Operation::DeleteSchedule("nightly".to_owned()));
    assert_eq!(
        m.refused(Operation::DeleteSchedule("nightly".to_owned())),
        NotFound
    );
    assert_eq!(m.refused(pause(true, 0)), NotFound);
    // A run that ends after that changes nothing.
    m.ok(run(2000, Outcome::Done));
}

#[test]
fn a_run_that_waited_for_its_turn_is_counted_once_and_no_due_time_comes_again() {
    let mut m = Machine::with_volume(3, 3);
    m.ok(Operation::CreateSchedule(schedule("nightly")));
    m.ok(run(2000, Outcome::Waiting));
    // Hours pass.
    let later = 20 * 3_600_000;
    m.ok(run(later, Outcome::Skipped("it goes on".to_owned())));
    m.ok(run(2000, Outcome::Running));
    let found = m.state.schedules().get("nightly").unwrap();
    assert_eq!((found.runs, found.dealt_unix_ms), (1, later));
    let last = found.last.as_ref().map(|run| &run.outcome);
    assert_eq!(last, Some(&Outcome::Running));
}

#[test]
fn runs_are_counted_and_no_due_time_comes_again() {
    let mut m = Machine::with_volume(3, 3);
    m.ok(Operation::CreateSchedule(Schedule {
        backup: Some(BackupTarget {
            url: "file:///x".to_owned(),
            key_file: String::new(),
        }),
        ..schedule("nightly")
    }));
    m.ok(run(2000, Outcome::Running));
    m.ok(run(3000, Outcome::Skipped("it goes on".to_owned())));
    m.ok(run(2000, Outcome::Failed("no room".to_owned())));
    let found = m.state.schedules().get("nightly").unwrap().clone();
    assert_eq!((found.runs, found.failures, found.skips), (1, 1, 1));
    assert_eq!(found.dealt_unix_ms, 3000);
    assert_eq!(found.last.as_ref().map(|r| r.due_unix_ms), Some(2000));
    assert_eq!(found.skipped.as_ref().map(|r| r.due_unix_ms), Some(3000));
    assert_eq!(found.succeeded_unix_ms, 0);
    assert!(found.is_failing());
    m.ok(run(4000, Outcome::Running));
    m.ok(run(4000, Outcome::Done));
    m.ok(pause(true, 5000));
    m.ok(pause(false, 9000));
    let found = m.state.schedules().get("nightly").unwrap().clone();
    assert!(!found.is_failing());
    assert_eq!((found.succeeded_unix_ms, found.dealt_unix_ms), (4005, 9000));
    // A leader's clock was a year ahead, and was set right.
    let (year, now) = (365 * 24 * 3_600_000, 3_600_000);
    m.ok(run(year, Outcome::Running));
    m.ok(run(year, Outcome::Done));
    m.ok(run(now, Outcome::Running));
    let found = m.state.schedules().get("nightly").unwrap();
    assert_eq!(found.dealt_unix_ms, now);

    let failing = |m: &Machine| m.state.schedules().get("nightly").unwrap().is_failing();
    m.ok(run(now, Outcome::Done));
    assert!(!failing(&m), "what was skipped is long ago");
    m.ok(run(now + 1, Outcome::Skipped("nobody led".to_owned())));
    assert!(failing(&m));
    m.ok(pause(true, now + 1));
    assert!(!failing(&m), "nobody waits for it");

    let mut image = Vec::new();
    m.state.write_image(&mut image).unwrap();
    let read = State::read_image(&mut image.as_slice()).unwrap();
    assert_eq!(read.schedules(), m.state.schedules());
}

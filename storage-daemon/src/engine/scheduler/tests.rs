//! The scheduler's rules. `tests/contention` measures their effect.

use super::*;

const DATABASE: Owner = Owner::Volume(VolumeId([1; 16]));
const BULK: Owner = Owner::Volume(VolumeId([2; 16]));
const NOW: Time = Time(1_000_000_000);

const fn demand(kind: Kind, kib: u32) -> Demand {
    let bytes = kib << 10;
    Demand { kind, bytes }
}

/// Submits work, and returns the permits of what starts at once.
fn submit(
    scheduler: &mut Scheduler<()>,
    owner: Owner,
    demand: Demand,
    count: usize,
) -> Vec<Permit> {
    let started = (0..count).filter_map(|_| {
        let permit = scheduler.try_start(NOW, owner, demand);
        if permit.is_none() {
            scheduler.enqueue(NOW, owner, demand, ());
        }
        permit
    });
    started.collect()
}

/// A database has a read in flight, and its neighbor has used up its credit.
fn contended() -> Scheduler<()> {
    let mut scheduler = Scheduler::new();
    assert_eq!(
        submit(&mut scheduler, DATABASE, demand(Kind::Read, 4), 1).len(),
        1
    );
    for _ in 0..4 {
        let permit = submit(&mut scheduler, BULK, demand(Kind::Read, 1024), 1)[0];
        scheduler.finish(NOW, permit);
    }
    scheduler
}

#[test]
fn a_volume_alone_is_not_limited() {
    let mut scheduler = Scheduler::new();
    let permits = submit(&mut scheduler, BULK, demand(Kind::Paged, 1024), 64);
    assert_eq!(permits.len(), 64);
    assert_eq!(scheduler.window(NOW, &permits[63]), Window::UNLIMITED);
}

#[test]
fn light_work_passes_the_queue_of_a_neighbor() {
    let mut scheduler = contended();
    let permits = submit(&mut scheduler, BULK, demand(Kind::Read, 64), 10);
    assert_eq!(permits.len(), 2);
    assert!(scheduler.window(NOW, &permits[0]).limit() <= Some(DEPTH_FLOOR));
    let commit = submit(&mut scheduler, DATABASE, demand(Kind::Durable, 8), 1);
    assert_eq!(scheduler.window(NOW, &commit[0]), Window::UNLIMITED);
    assert!(scheduler.next(NOW).is_none());
}

#[test]
fn unsynced_writes_hold_further_ones_back_until_a_sync_begins() {
    let mut scheduler = contended();
    for permit in submit(&mut scheduler, BULK, demand(Kind::Paged, 64), 4) {
        scheduler.finish(NOW, permit);
    }
    assert!(scheduler.next(NOW).is_none());
    assert_eq!(scheduler.next_deadline(), Some(Time(0)));
    assert!(scheduler.take_sync_request(NOW));
    scheduler.on_sync_started(NOW);
    assert!(scheduler.next(NOW).is_some());
}

#[test]
fn write_back_is_not_limited_by_requests_that_wait_for_it() {
    let mut scheduler = contended();
    assert_eq!(
        submit(&mut scheduler, BULK, demand(Kind::Logged, 4), 4).len(),
        4
    );
    let write_back = Owner::Class(Class::WriteBack);
    assert!(submit(&mut scheduler, write_back, demand(Kind::Direct, 4), 16).is_empty());
    scheduler.set_pressure(Pressure {
        is_blocking: true,
        ..Pressure::default()
    });
    assert_eq!(std::iter::from_fn(|| scheduler.next(NOW)).count(), 16);
}

#[test]
fn an_idle_volume_is_forgotten_and_ends_the_contention() {
    let mut scheduler = Scheduler::<()>::new();
    let permit = submit(&mut scheduler, DATABASE, demand(Kind::Read, 4), 1)[0];
    scheduler.finish(NOW, permit);
    let (later, large) = (NOW.after(MEMORY), demand(Kind::Paged, 1024));
    assert!((0..64).all(|_| scheduler.try_start(later, BULK, large).is_some()));
    assert_eq!(scheduler.by_volume.len(), 1);
}

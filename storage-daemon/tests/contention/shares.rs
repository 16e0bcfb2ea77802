//! Busy volumes share the disks by weight.

use crate::device::Hardware;
use crate::load::{Job, LARGE_READS, LARGE_WRITES, SMALL_READS, SMALL_WRITES};
use crate::world::{HOSTS, World};
use crate::{Figures, MIB};

on_all_hardware!(two_volumes, fifty_volumes, nothing_starves);

fn two_volumes(hardware: Hardware) {
    shares(hardware, &[100, 300], 64 * MIB, 2);
}

fn fifty_volumes(hardware: Hardware) {
    let weights: Vec<u32> = (0..50).map(|i| [100, 200, 400][i % 3]).collect();
    shares(hardware, &weights, 4 * MIB, 8);
}

fn shares(hardware: Hardware, weights: &[u32], size: u64, periods: u64) {
    let mut figures = Figures::default();
    // A single replica stands for the local one, which serves all reads.
    for (job, replicas) in [(LARGE_WRITES, 3), (SMALL_WRITES, 3), (SMALL_READS, 1)] {
        let mut world = World::new(hardware);
        let users: Vec<(usize, u32)> = (weights.iter())
            .map(|weight| (world.create_full(HOSTS[0], size, replicas), *weight))
            .collect();
        world.set_weights(&users);
        // Smaller requests are counted in finer steps, and are otherwise the same once split.
        let bytes = job.bytes.min(MIB / 4);
        let stride = job.stride.min(bytes);
        let job = Job {
            bytes,
            stride,
            ..job
        };
        let reference = world.create_full(HOSTS[0], size * users.len() as u64, replicas);
        let alone = world.alone(reference, job).per_second;
        for (user, _) in &users {
            world.begin(*user, job);
            world.run_for(hardware.period / 2 / users.len() as u64);
        }
        world.run_for(hardware.period / 2);
        let duration = hardware.period * if job.bytes > 4096 { periods } else { 1 };
        // A volume's credit is worth 64 small requests, which must be a small part of its total.
        let requests = if job.bytes > 4096 {
            0
        } else {
            1000 * users.len()
        };
        let outcomes = world.measure_while(|w| {
            w.run_for(duration);
            while w.completed() < requests {
                w.run_for(hardware.period / 4);
            }
        });
        let total: f64 = outcomes.iter().map(|o| o.per_second).sum();
        let per_weight = total / f64::from(weights.iter().sum::<u32>());
        let errors = users.iter().map(|(user, weight)| {
            (outcomes[*user].per_second / per_weight / f64::from(*weight) - 1.0).abs()
        });
        let title = format!("{}, {} volumes, {}", hardware.name, users.len(), job.name);
        figures.at_most(
            &format!("{title}: worst error"),
            errors.fold(0.0, f64::max),
            0.15,
        );
        figures.at_least(&format!("{title}: total"), total / alone, 0.8);
    }
    figures.check();
}

/// The lowest weight beside the highest, with every kind of load and a scrub.
fn nothing_starves(hardware: Hardware) {
    let mut world = World::new(hardware);
    let jobs = [LARGE_WRITES, SMALL_WRITES, LARGE_READS, SMALL_READS];
    let users = [(); 8].map(|()| world.create_full(HOSTS[0], 16 * MIB, 3));
    let weights = users.map(|user| (user, if user < jobs.len() { 1 } else { 1000 }));
    world.set_weights(&weights);
    let scrubbed = world.create_full(HOSTS[1], 4 * MIB, 3);
    for (user, job) in users.into_iter().zip(jobs.into_iter().cycle()) {
        let depth = if user < jobs.len() { 4 } else { job.depth };
        let bytes = job.bytes.min(MIB / 4);
        world.begin(
            user,
            Job {
                depth,
                bytes,
                ..job
            },
        );
    }
    world.change(scrubbed, |volume| volume.view.scrub = 1);
    let outcomes = world.measure_while(|w| {
        let has_progressed = |w: &World, user: usize| {
            let load = w.users[user].load.as_ref().unwrap();
            load.latencies.len() >= 2
        };
        w.run_until(|w| {
            w.volume_of(scrubbed).view.scrub == 0 && users.iter().all(|u| has_progressed(w, *u))
        });
    });
    let longest = users.map(|user| outcomes[user].max).into_iter().max();
    let mut figures = Figures::default();
    let title = format!("{}: longest request, s", hardware.name);
    // The kernel resends a request after 5 s.
    figures.at_most(&title, longest.unwrap() as f64 / 1e9, 5.0);
    figures.check();
}

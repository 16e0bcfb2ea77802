//! One volume and its disks on several threads.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, wait_until};

const REQUEST: usize = 256 << 10;
const REQUESTS: u64 = 8;
const CLIENTS: u64 = 4;
const LIMIT: Duration = Duration::from_secs(300);

/// The I/O threads of a process that have used CPU time.
fn busy_io_threads(pid: u64) -> usize {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let is_busy = |stat: &String| {
        let (name, fields) = stat.rsplit_once(") ").unwrap();
        let mut times = fields.split(' ').skip(11).take(2);
        (name.contains("(io0 ") || name.contains("(io1 ")) && times.any(|ticks| ticks != "0")
    };
    let stats =
        tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("stat")).ok());
    stats.filter(is_busy).count()
}

/// One client's writes in a round. They are not aligned to pages, so the WAL takes a part of each.
fn writes(client: u64, round: u64) -> impl Iterator<Item = (u64, Vec<u8>)> {
    (client * REQUESTS..(client + 1) * REQUESTS).map(move |request| {
        let data = (round << 8 | request).to_le_bytes().repeat(REQUEST / 8);
        (request * REQUEST as u64 + 8192, data)
    })
}

fn verify(nbd: &mut NbdClient, client: u64, round: u64) {
    for (offset, data) in writes(client, round) {
        assert!(
            nbd.read(offset, REQUEST).unwrap() == data,
            "round {round} at {offset}"
        );
    }
}

/// Stops the writers, even if the test panics.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn io_threads_share_the_load_and_a_killed_daemon_loses_no_write() {
    let environment = &[("ASHLAR_IO_THREADS", "2")];
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        environment,
        ..ClusterSpec::default()
    });
    cluster.volume("v", "16MiB", 1);
    let export = Export::start(&cluster, "v");
    let (socket, stop) = (export.socket(), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _stop = Stop(stop);
        for client in 0..CLIENTS {
            scope.spawn(move || {
                let mut nbd = NbdClient::connect_unix(socket, "v").unwrap();
                for round in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                    for (offset, data) in writes(client, round) {
                        nbd.write(offset, &data).unwrap();
                    }
                    verify(&mut nbd, client, round);
                }
            });
        }
        for _ in 0..3 {
            let status = cluster.json(&["dev", "status"]);
            let mut processes = status["processes"].as_array().unwrap().iter();
            let daemon = processes.find(|p| p["name"] == "daemon-1").unwrap();
            let pids = [daemon["pid"].as_u64().unwrap(), export.pid().into()];
            wait_until("all I/O threads to work", LIMIT, || {
                (pids.map(busy_io_threads) == [2, 2]).then_some(())
            });
            cluster.ok(&["dev", "kill", "daemon-1"]);
            cluster.ok(&["dev", "start", "daemon-1"]);
        }
    });
    assert!(export.stop().success());
}

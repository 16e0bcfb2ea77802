//! Starting, awaiting and cancelling scrubs.

use crate::harness::{Client, Cluster, Outcome, column, pb, wait_until};

/// Runs `scrub start --wait` while a primary reports three corrupt blocks.
fn scrub(c: &Cluster, name: &str, unmended_blocks: u64) -> Outcome {
    c.attach(name, 1, pb::AttachMode::Exclusive);
    std::thread::scope(|scope| {
        let cli = scope.spawn(|| c.run(&format!("scrub start {name} --wait --wait-timeout 60")));
        wait_until("the scrub starts", || c.volume(name).scrub_number != 0);
        let volume = c.volume(name);
        let request = pb::ReportScrubRequest {
            volume_id: volume.volume_id,
            client_id: volume.holder.unwrap().client_id,
            epoch: volume.epoch,
            report: Some(pb::ScrubReport {
                number: volume.scrub_number,
                done: true,
                bad_blocks: 3,
                unmended_blocks,
                ..Default::default()
            }),
        };
        c.call(request, Client::report_scrub);
        c.close(name);
        cli.join().unwrap()
    })
}

#[test]
fn scrubs_are_started_shown_and_stopped() {
    let c = Cluster::with_volumes(&["a", "b"]);
    scrub(&c, "a", 0).exits(0);
    scrub(&c, "b", 1).exits(1).reports("1 unrecoverable");
    let all = c.json("scrub status");
    assert_eq!(column(&all, "state"), ["done", "done"]);
    assert_eq!(column(&all, "bad_blocks"), [3, 3]);
    c.ok("scrub status").prints("UNRECOVERABLE SKIPPED");

    c.ok("scrub start a");
    assert_eq!(c.json("scrub status a")["state"], "waiting", "detached");
    let running = || column(&c.json("scrub status --running"), "volume");
    assert_eq!(running(), ["a"]);
    c.run("scrub start a --wait --wait-timeout 1")
        .exits(5)
        .reports("scrub status a");
    c.ok("scrub stop --all");
    assert!(running().is_empty());
    c.run("scrub start").exits(2);
    c.run("scrub start c").exits(3);
}

#[test]
fn a_wait_ignores_earlier_results_and_deleted_volumes() {
    let c = Cluster::with_volumes(&["a", "b", "deleted"]);
    c.initialize("a");
    c.initialize("deleted");
    scrub(&c, "b", 1).exits(1);
    let is_polling = c.proxy.observe_sequence("StartScrubs", "ListScrubs");
    std::thread::scope(|scope| {
        let cli = scope.spawn(|| c.run("-o json scrub start --all --wait --wait-timeout 60"));
        wait_until("the CLI awaits the scrubs", || {
            is_polling() || cli.is_finished()
        });
        c.ok("volume delete deleted --yes");
        c.ok("scrub stop --all");
        let scrubs = cli.join().unwrap().exits(4).json();
        assert_eq!(column(&scrubs, "state"), ["stopped", "stopped"]);
    });
}

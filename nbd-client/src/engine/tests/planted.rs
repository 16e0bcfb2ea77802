//! Mistakes that simulated clusters show too seldom (`tests/tests/sim_planted.rs`), and the test here that sees each.

use ashlar_platform::planted::PlantedBug::{self, *};
use ashlar_platform::planted::is_seen;

use super::io::backpressure;
use super::membership::{eviction, exclusion, snapshots};
use super::repair::power_loss;
use super::{scenarios, sharing};

#[test]
fn each_is_seen_by_a_test() {
    let tests: [(PlantedBug, fn()); 11] = [
        (
            OldAnswersCount,
            exclusion::a_response_from_before_an_exclusion_does_not_count,
        ),
        (ReadInFlight, scenarios::a_read_returns_no_write_that_is_not_acknowledged),
        (
            OpenWithoutWait,
            scenarios::a_second_client_takes_over_and_the_first_stops_without_an_answer,
        ),
        (
            WatermarkToTargets,
            backpressure::a_rebuild_target_does_not_hear_of_the_watermark,
        ),
        (
            PullBeforeDrain,
            exclusion::a_rebuild_begins_when_older_writes_are_everywhere,
        ),
        (
            SwitchWithoutFlush,
            snapshots::writes_are_held_drained_and_flushed_before_the_report_and_carry_the_number_after,
        ),
        (
            ReconcileIntoHead,
            snapshots::a_write_from_before_a_number_keeps_its_own_when_it_is_reconciled,
        ),
        (
            LossForgotten,
            power_loss::whoever_goes_on_for_the_same_users_tells_of_a_loss,
        ),
        (
            FlushesForgotten,
            power_loss::a_disk_that_reboots_without_what_it_flushed_is_not_recovered,
        ),
        (
            CareEndsSuspicion,
            eviction::a_daemon_leaves_it_to_the_client_to_learn_of_a_loss,
        ),
        (
            ServeUnsettled,
            sharing::what_was_named_on_a_connection_that_ended_before_the_holder_serves_is_not_waited_for,
        ),
    ];
    for (bug, test) in tests {
        assert!(is_seen(bug, test), "{bug:?}");
    }
}

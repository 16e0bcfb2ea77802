//! Mistakes that simulated clusters show too seldom, as other replicas make up for them (`tests/tests/sim_planted.rs`), and the test here that sees each.

use ashlar_platform::planted::PlantedBug::{self, *};
use ashlar_platform::planted::is_seen;

use crate::crash::{
    power_cut_at_every_io_of_a_workload, power_cut_at_every_io_of_eager_write_back,
};
use crate::format_2::{
    a_full_disk_keeps_the_slot_of_a_block_that_is_trimmed_and_written_again,
    digests_follow_an_overwrite_through_a_power_cut_at_every_io,
};
use crate::read_errors::write_back_outlasts_an_outage_of_any_area;
use crate::semantics::the_rebuild_merge_takes_the_source_for_older_epochs_and_versions_for_newer;
use crate::shedding::a_parent_keeps_chunks_until_its_clone_no_longer_inherits_them;
use crate::tombstones::power_cut_at_every_io_of_the_table;

#[test]
fn each_is_seen_by_a_test() {
    let tests: [(PlantedBug, fn()); 9] = [
        (TableKeepsRemoved, power_cut_at_every_io_of_the_table),
        (
            PullUndoesNewer,
            the_rebuild_merge_takes_the_source_for_older_epochs_and_versions_for_newer,
        ),
        (AnswerBeforeLog, power_cut_at_every_io_of_a_workload),
        (TailBeforeHomes, power_cut_at_every_io_of_eager_write_back),
        (
            UnreadableIsCorrupt,
            write_back_outlasts_an_outage_of_any_area,
        ),
        (
            SectorsBeforeIntent,
            digests_follow_an_overwrite_through_a_power_cut_at_every_io,
        ),
        (
            FingerprintKept,
            digests_follow_an_overwrite_through_a_power_cut_at_every_io,
        ),
        (
            PackSlotFreedEarly,
            a_full_disk_keeps_the_slot_of_a_block_that_is_trimmed_and_written_again,
        ),
        (
            ShedsInheritedChunks,
            a_parent_keeps_chunks_until_its_clone_no_longer_inherits_them,
        ),
    ];
    for (bug, test) in tests {
        assert!(is_seen(bug, test), "{bug:?}");
    }
}

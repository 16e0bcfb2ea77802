//! The operator's controllers, between a real Kubernetes control plane and a real Ashlar cluster.
//!
//! The operator has the chart's settings and roles. Starting both clusters dominates the cost, so
//! each test runs several scenarios.
#![expect(clippy::unwrap_used, reason = "tests")]

mod drains;
mod events;
mod guards;
mod installation;
mod members;
mod resources;
mod space;
mod trust;
mod world;

use self::world::World;

#[test]
fn a_drain_waits_for_redundancy_and_moves_its_member() {
    if let Some(world) = World::start("operator.drainGuard=true") {
        drains::members_get_directories(&world);
        drains::a_drain_waits_for_redundancy(&world);
        drains::a_drained_member_moves(&world);
        members::a_member_leaves_a_tainted_node(&world);
        drains::an_override_works_with_all_nodes_cordoned(&world);
    }
}

#[test]
fn the_default_install_withstands_other_tools() {
    if let Some(world) = World::start("operator.drainGuard=true") {
        members::a_default_class_of_ashlar_strands_no_member(&world);
        guards::a_refused_guard_is_reported_and_blocks_the_cordon(&world);
        guards::old_guards_are_replaced_without_a_gap(&world);
        guards::a_spare_guard_lets_a_drain_begin_but_not_end(&world);
        guards::karpenter_waits_for_redundancy(&world);
        space::a_full_pool_is_reported(&world);
        installation::argo_cd_prunes_nothing(&world);
        trust::another_rendering_keeps_the_ca(&world);
        trust::a_deliberate_rotation_is_followed(&world);
    }
}

#[test]
fn the_other_controllers_work_and_report_failures() {
    let values = "networkPolicies.enabled=true,networkPolicies.nodeCIDRs={192.0.2.0/24},\
                  storage.hostDisk.maxSize=512Mi";
    if let Some(world) = World::start(values) {
        installation::a_node_without_disks_gets_a_file(&world);
        installation::a_pod_gets_its_nodes_certificate(&world);
        installation::a_refused_uninstall_is_undone(&world);
        installation::a_refused_rollback_is_undone(&world);
        resources::pools_follow_edits_on_both_sides(&world);
        resources::a_claim_is_shown_and_reverted(&world);
        installation::a_failing_controller_shows_in_metrics(&world);
        installation::a_stuck_start_shows_in_metrics(&world);
        resources::nothing_looks_healthy_without_the_metadata(&world);
    }
}

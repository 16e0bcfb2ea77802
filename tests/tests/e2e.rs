//! The end-to-end tests, in one program: as one for each file they would link the whole workspace some forty times.
//!
//! A new file `e2e_x.rs` gets its line here (`tidy.rs` says so if it has none). Its tests alone, after `cargo build --workspace --bins`:
//! `cargo test --workspace --test e2e e2e_x:: -- --test-threads=1`. One at a time: each starts whole clusters.

mod e2e_admin;
mod e2e_backup;
mod e2e_backup_postgres;
mod e2e_chaos;
mod e2e_clients;
mod e2e_clones;
mod e2e_congestion;
mod e2e_corruption;
mod e2e_crashes;
mod e2e_csi_claims;
mod e2e_csi_controller;
mod e2e_csi_node;
mod e2e_csi_sanity;
mod e2e_csi_scale;
mod e2e_csi_snapshots;
mod e2e_dashboard;
mod e2e_encryption;
mod e2e_full_member;
mod e2e_group_snapshots;
mod e2e_heal;
mod e2e_health;
mod e2e_limits;
mod e2e_metadata_recovery;
mod e2e_metrics;
mod e2e_node;
mod e2e_pod_failover;
mod e2e_postgres;
mod e2e_promotion;
mod e2e_readers;
mod e2e_readiness;
mod e2e_rollback;
mod e2e_schedule;
mod e2e_scrub;
mod e2e_secrets;
mod e2e_security;
mod e2e_service;
mod e2e_share;
mod e2e_share_controller;
mod e2e_sharing;
mod e2e_snapshot_reads;
mod e2e_snapshots;
mod e2e_tickets;
mod e2e_tiers;
mod e2e_tls;
mod e2e_traces;
mod e2e_upgrade;

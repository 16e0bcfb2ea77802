//! The heartbeat loop: reports the node and its disks to the metadata leader, and applies the
//! response.
//!
//! Invariants:
//! - A daemon with a duplicate identity sends nothing.
//! - Neither a busy disk nor a rejected one delays heartbeats. After two seconds without one, the
//!   daemon and all its disks count as down.

mod last_response;
mod orders;
mod registration;
mod report;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_platform::level;
use ashlar_platform::reactor::backend;
use ashlar_proto::identity_conflict::IdentityConflict;
use ashlar_proto::ids::DiskId;
use ashlar_proto::rpc::metadata::{
    CareOrders, HeartbeatRequest, HeartbeatResponse, OwnDisks, TicketTrust,
};
use ashlar_proto::ticket::PublicKey;
use nbd_client::client::is_about_the_member;
use tokio::sync::Mutex;
use tonic::{Code, Status};

use self::last_response::LastResponse;
use self::orders::Orders;
use self::registration::{REFUSED_PAUSE, Registration};
pub use self::report::disk_status;
use self::report::warn_nearly_full;
use super::offline_rebuild::OfflineRebuilder;
use super::rebuild_traces::Rebuilds;
use crate::daemon::{Daemon, DiskReport};
use crate::engine::{TicketPolicy, Trust};

/// Between heartbeats, until the cluster says otherwise.
const INTERVAL_DEFAULT: Duration = Duration::from_millis(500);
/// Bounds of what the cluster may say.
const INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(60));
/// Timeout of a disk query. There are up to two per heartbeat.
const DISK_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a duplicate repeats its error message.
const DUPLICATE_LOG_PERIOD: Duration = Duration::from_secs(60);

/// Registers and reports until the daemon ends.
pub async fn run(daemon: Arc<Daemon>, rebuilder: Arc<Mutex<OfflineRebuilder>>) {
    let mut registration = Registration::default();
    let mut nearly_full = BTreeSet::new();
    let mut rebuilds = Rebuilds::default();
    let mut interval = INTERVAL_DEFAULT;
    let mut last = LastResponse::default();
    let mut orders = Orders::default();
    loop {
        wait_while_duplicate(&daemon, &rebuilder).await;
        let reports = daemon.reports_within(DISK_TIMEOUT).await;
        warn_nearly_full(&reports, &mut nearly_full);
        rebuilds.follow(&reports);
        let outcome = send_heartbeat(
            &daemon,
            &reports,
            &rebuilder,
            &mut registration,
            &mut last,
            &mut orders,
        )
        .await;
        daemon.set_standing(standing(&daemon, &outcome, &registration).await);
        match outcome {
            Ok(Some(wanted)) => interval = wanted.clamp(INTERVAL_BOUNDS.0, INTERVAL_BOUNDS.1),
            Ok(None) => {}
            Err(status) if is_about_the_member(&status) => {
                tracing::debug!(%status, "no metadata member is reachable");
            }
            Err(status) if IdentityConflict::of(&status).is_some() => {
                registration.invalidate();
                tracing::warn!(why = status.message(), "cannot claim this node's identity");
                if IdentityConflict::of(&status) == Some(IdentityConflict::Confirmed) {
                    daemon.mark_duplicate(status.message());
                    daemon.close_disks().await;
                }
            }
            Err(status) => {
                tracing::error!(%status, node = daemon.config().node_name,
                    "the metadata cluster rejected this node; see the status for the cause");
                if status.code() == Code::AlreadyExists && daemon.regain_identity().await {
                    return;
                }
                tokio::time::sleep(REFUSED_PAUSE).await;
            }
        }
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = daemon.changed() => {}
        }
    }
}

/// Keeps a duplicate out of service until an operator has resolved the conflict.
async fn wait_while_duplicate(daemon: &Arc<Daemon>, rebuilder: &Mutex<OfflineRebuilder>) {
    let mut logged: Option<Instant> = None;
    while daemon.is_duplicate() {
        if logged.is_none_or(|at| at.elapsed() >= DUPLICATE_LOG_PERIOD) {
            logged = Some(Instant::now());
            let advice = daemon.duplicate_advice();
            tracing::error!("{advice}");
            daemon.set_standing(Err(advice));
        }
        let nothing = CareOrders::default();
        rebuilder.lock().await.follow(nothing, Instant::now()).await;
        tokio::time::sleep(INTERVAL_DEFAULT).await;
        // A disk may have been admitted just before the refusal.
        daemon.close_disks().await;
    }
}

/// Derives the node's readiness from the outcome of a heartbeat.
async fn standing(
    daemon: &Daemon,
    outcome: &Result<Option<Duration>, Status>,
    registration: &Registration,
) -> Result<(), String> {
    match outcome {
        Err(status) if is_about_the_member(status) => {
            return Err(format!(
                "no metadata member is reachable: {}",
                status.message()
            ));
        }
        Err(status) => {
            return Err(format!(
                "the metadata cluster rejected this node: {}",
                status.message()
            ));
        }
        Ok(_) => registration.check()?,
    }
    match daemon.disks_opening().await {
        0 => Ok(()),
        opening => Err(format!("{opening} disks are being opened")),
    }
}

async fn send_heartbeat(
    daemon: &Arc<Daemon>,
    reports: &[DiskReport],
    rebuilder: &Mutex<OfflineRebuilder>,
    registration: &mut Registration,
    last: &mut LastResponse,
    orders: &mut Orders,
) -> Result<Option<Duration>, Status> {
    registration.update(daemon, reports).await?;
    let request = HeartbeatRequest {
        instance: Some(daemon.instance()),
        claim_only: false,
        probes: Some(orders.prober.report()),
        accepts_backup_role: true,
        io_backend: backend::selected().backend().name().to_owned(),
        io_backend_reason: backend::selected().reason().to_owned(),
        disk_files: daemon.disk_files().await,
        certificate: ashlar_platform::identity::validity_report(),
        answer: Some(last.number),
        speaks_level: level::spoken(),
        release: level::RELEASE.to_owned(),
        node_id: daemon.node().to_vec(),
        // A disk that failed was registered by an earlier run, if ever.
        disks: reports
            .iter()
            .filter(|r| match r.failure {
                Some(_) => r.has_failed(),
                None => registration.has_disk(r.disk),
            })
            .map(disk_status)
            .collect(),
        ticket_keys: daemon
            .ticket_keys()
            .await
            .iter()
            .map(|k| k.0.to_vec())
            .collect(),
        connected_clients: last.found(reports),
        connections_without_ticket: reports.iter().map(|r| r.status.connections_bare).sum(),
        own_disks: daemon.own_disks().await.map(|own| OwnDisks {
            disk_ids: own.into_iter().map(DiskId::to_vec).collect(),
        }),
    };
    let heartbeat = daemon
        .metadata()
        .call(|mut client| {
            let request = request.clone();
            async move { client.heartbeat(request).await }
        })
        .await;
    let mut response = match heartbeat {
        Err(status) if status.code() == Code::NotFound => {
            registration.invalidate();
            return Ok(None);
        }
        other => other?,
    };
    *last = LastResponse::of(&response);
    if !response.known {
        registration.invalidate();
    }
    if let Some(trust) = trust_of(&response) {
        daemon.trust(trust, DISK_TIMEOUT).await;
    }
    registration.set_feature_level(response.feature_level);
    daemon
        .keep_level(response.feature_level, &response.feature_level_release)
        .await;
    daemon.set_awaited_disks(&response.awaited_disks).await;
    orders.dispatch(daemon, &mut response);
    if let Some(orders) = response.care {
        rebuilder.lock().await.follow(orders, Instant::now()).await;
    }
    let wanted = Duration::from_millis(u64::from(response.interval_ms));
    Ok((response.interval_ms > 0).then_some(wanted))
}

/// The ticket settings in a response. `None` keeps the current ones, as while the cluster awaits
/// recovery.
fn trust_of(response: &HeartbeatResponse) -> Option<Trust> {
    match &response.tickets {
        Some(tickets) => Some(trust(tickets)),
        // A member without a feature level predates tickets.
        None => (response.feature_level == 0).then(Trust::default),
    }
}

fn trust(tickets: &TicketTrust) -> Trust {
    let key = |bytes: &Vec<u8>| PublicKey::from_slice(bytes);
    Trust {
        policy: if tickets.required {
            TicketPolicy::Required
        } else {
            TicketPolicy::Optional
        },
        keys: tickets.keys.iter().filter_map(key).collect(),
        unix_ms: tickets.unix_ms,
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {

    use super::*;

    #[test]
    fn who_may_connect_stays_as_it_was_while_the_metadata_wait_to_be_recovered() {
        let waiting = HeartbeatResponse {
            feature_level: 1,
            ..HeartbeatResponse::default()
        };
        assert_eq!(trust_of(&waiting), None);
        // As of releases without tickets.
        let older = HeartbeatResponse::default();
        assert_eq!(trust_of(&older), Some(Trust::default()));
        let tickets = TicketTrust {
            required: true,
            ..TicketTrust::default()
        };
        let open = HeartbeatResponse {
            tickets: Some(tickets),
            ..waiting
        };
        let told = trust_of(&open).unwrap();
        assert_eq!(told.policy, TicketPolicy::Required);
    }
}

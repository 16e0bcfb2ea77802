//! Disks of other clusters, and the report of what heartbeats have no field for: disks that are not
//! served, and caches that are too small.

use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::grpc::{ConnectOptions, FailoverClient, RetryLimit, RetryPolicy};
use ashlar_platform::unstable::{ClusterBinding, call_any_service};
use ashlar_proto::ids::{ClusterId, DiskId};
use ashlar_proto::unstable::control::disks_client::DisksClient;
use ashlar_proto::unstable::control::{CacheShortage, ReportDisksRequest};

use super::paths::superblocks;
use super::{Daemon, DiskState, Slot};

const CHECK_PERIOD: Duration = Duration::from_secs(2);
/// An unchanged report is repeated after this many checks.
const CHECKS_PER_REPORT: u32 = 5;
const POLICY: RetryPolicy = RetryPolicy {
    limit: RetryLimit::OneRound,
    ..RetryPolicy::with_deadline(Duration::ZERO)
};

impl Daemon {
    /// I3: a daemon without a saved id starts from the one on its disks, if they agree.
    pub(super) async fn assume_cluster_of_disks(&self) {
        let binding = ClusterBinding::of(&self.config.metadata);
        if binding.id().is_some() {
            return;
        }
        let found = superblocks(self.paths().await).await.into_iter();
        let mut ids = found.filter_map(|(_, s)| Some(s?.cluster).filter(|id| !id.is_nil()));
        if let Some(id) = ids.next().filter(|first| ids.all(|id| id == *first)) {
            binding.assume(id);
        }
    }

    /// The open disks of another cluster, which are about to be stopped.
    pub(crate) async fn foreign_disks(&self) -> Vec<DiskId> {
        let own = ClusterBinding::of(&self.config.metadata).confirmed();
        let is_foreign = |slot: &&Slot| {
            let state = slot.handle.as_ref().map(|h| h.state().borrow().clone());
            matches!(state, Some(DiskState::Serving { identity, .. })
                if own.is_some_and(|own| own != identity.cluster))
        };
        let slots = self.disks.lock().await;
        slots.values().filter(is_foreign).map(|s| s.disk).collect()
    }

    pub(super) async fn report_disks(self: Arc<Self>) {
        let (addresses, tls) = (&self.config.metadata, self.config.tls.clone());
        let binding = ClusterBinding::of(addresses);
        let Ok(client) = FailoverClient::new(addresses, tls, ConnectOptions::default()) else {
            return;
        };
        // Even an empty first report is sent, to replace that of the previous process.
        let (mut reported, mut age) = (None, 0);
        loop {
            tokio::time::sleep(CHECK_PERIOD).await;
            let (cluster, reasons) = match (binding.id(), binding.outvoted_by()) {
                (None, _) => continue,
                (Some(own), None) => (own, self.failures().await),
                (Some(own), Some(other)) => (other, self.kept_disks(&binding, own).await),
            };
            age += 1;
            let shortages = self.cache_shortages().await;
            let is_empty = reasons.is_empty() && shortages.is_empty();
            let report = (reasons, shortages);
            if reported.as_ref() == Some(&report) && (is_empty || age < CHECKS_PER_REPORT) {
                continue;
            }
            (reported, age) = (Some(report.clone()), 0);
            let request = ReportDisksRequest {
                cluster_id: cluster.to_vec(),
                node_name: self.config.node_name.clone(),
                unserved: report.0,
                cache_shortages: report.1,
            };
            let send = |channel| {
                let request = request.clone();
                async move { DisksClient::new(channel).report_disks(request).await }
            };
            // An older member lacks the RPC, and another cluster's response counts as an error.
            let _ = call_any_service(&client, &POLICY, "report disks", send).await;
        }
    }

    async fn cache_shortages(&self) -> Vec<CacheShortage> {
        let disks = self.disks.lock().await;
        let shortages = disks.values().filter_map(|slot| {
            let shortage = slot.handle.as_ref()?.cache_shortage()?;
            Some(CacheShortage {
                disk_id: slot.disk.to_vec(),
                miss_percent: shortage.miss_percent,
                active_bytes: shortage.active_bytes,
                cache_bytes: shortage.cache_bytes,
                needed_cache_bytes: shortage.needed_cache_bytes,
            })
        });
        shortages.collect()
    }

    /// Why disks could not be opened.
    async fn failures(&self) -> Vec<String> {
        let disks = self.disks.lock().await;
        let missing = disks.iter().filter(|(_, slot)| slot.is_missing());
        let reasons = missing.filter_map(|(path, slot)| {
            let (path, why) = (path.display().to_string(), slot.failure.as_ref()?);
            Some(match why.starts_with(&path) {
                true => why.clone(),
                false => format!("{path}: {why}"),
            })
        });
        reasons.collect()
    }

    /// The disks that tie this daemon to the cluster `own`. Without any, it may join another (I3).
    async fn kept_disks(&self, binding: &ClusterBinding, own: ClusterId) -> Vec<String> {
        let paths = self.paths().await;
        let (count, found) = (paths.len(), superblocks(paths).await);
        let have_all_responded = found.len() == count;
        let file = self.config.data_dir.join("cluster-id");
        let kept = found.into_iter().filter_map(|(path, superblock)| {
            (superblock?.cluster == own).then(|| {
                format!(
                    "{}: belongs to cluster {own}, as does its daemon; if that cluster is gone for \
                     good, delete {} and erase the disk",
                    path.display(),
                    file.display()
                )
            })
        });
        let kept: Vec<_> = kept.collect();
        if kept.is_empty() && have_all_responded {
            binding.unpin();
        }
        kept
    }
}

//! One sample of the cluster's I/O statistics. It is also the JSON output of `top`.

use ashlar_platform::terminal::escape;
use metadata_raft::dashboard::view::{Disk, Overview, Rates, Volume, Volumes};
use metadata_raft::unstable::{CacheShortage, NodesReport};
use serde::Serialize;

use crate::client::Metadata;
use crate::error::Result;
use crate::size;

/// The largest page of volumes that the leader returns.
pub const VOLUMES_MAX: u64 = 500;

/// The sort order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Sort {
    /// Sort by requests per second
    Iops,
    /// Sort by throughput
    Bytes,
    /// Sort by 99th percentile latency; disks are sorted by IOPS
    Latency,
    /// Sort by used space
    Used,
    /// Sort by name
    Name,
}

impl Sort {
    /// The name in queries and on the screen.
    pub fn name(self) -> &'static str {
        match self {
            Self::Iops => "iops",
            Self::Bytes => "bytes",
            Self::Latency => "latency",
            Self::Used => "used",
            Self::Name => "name",
        }
    }
}

/// A disk with the name of its node.
#[derive(Serialize)]
pub struct DiskRow {
    pub node: String,
    #[serde(flatten)]
    pub disk: Disk,
}

/// Cluster totals, and sorted volumes and disks.
#[derive(Serialize)]
pub struct Sample {
    pub activity: Rates,
    /// Volumes that match the filter, including those beyond the limit.
    pub volumes_total: u64,
    pub volumes: Vec<Volume>,
    pub disks: Vec<DiskRow>,
    /// The largest need first.
    pub cache_shortages: Vec<CacheShortage>,
}

impl Sample {
    /// Queries the leader for all disks and the first `limit` volumes.
    pub async fn fetch(
        metadata: &mut Metadata,
        sort: Sort,
        filter: &str,
        limit: u64,
    ) -> Result<Self> {
        let limit = limit.clamp(1, VOLUMES_MAX).to_string();
        let query = [
            ("sort", sort.name()),
            ("filter", filter),
            ("page_size", limit.as_str()),
        ];
        let overview: Overview = metadata.view("overview", &[]).await?;
        let volumes: Volumes = metadata.view("volumes", &query).await?;
        let nodes: NodesReport = metadata.view("nodes", &[]).await?;
        let mut disks = Vec::new();
        for node in nodes.nodes {
            disks.extend(node.disks.into_iter().map(|disk| DiskRow {
                node: node.name.clone(),
                disk,
            }));
        }
        let key = |row: &DiskRow| match sort {
            Sort::Iops | Sort::Latency => row.disk.activity.iops(),
            Sort::Bytes => row.disk.activity.bytes_per_second(),
            Sort::Used => row.disk.used_bytes as f64,
            Sort::Name => 0.0,
        };
        disks.sort_by(|a, b| key(b).total_cmp(&key(a)));
        Ok(Self {
            activity: overview.activity,
            volumes_total: volumes.total,
            volumes: volumes.volumes,
            disks,
            cache_shortages: nodes.cache_shortages,
        })
    }

    /// The advice for the disk that needs the largest cache.
    pub fn cache_hint(&self) -> Option<String> {
        let (worst, others) = self.cache_shortages.split_first()?;
        let others = match others.len() {
            0 => String::new(),
            1 => " That also suffices for 1 other disk with misses.".to_owned(),
            count => format!(" That also suffices for {count} other disks with misses."),
        };
        Some(escape(&format!(
            "Cache misses take {}% of the requests of {}:{}. To cover its {} in use, raise \
             --cache-mib (chart: storage.cacheMiBPerDisk) from {} to {}.{others}",
            worst.miss_percent,
            worst.node,
            worst.path,
            size::format(worst.active_bytes),
            worst.cache_bytes >> 20,
            worst.needed_cache_bytes >> 20,
        )))
    }
}

//! The settings that the chart renders into the operator's ConfigMap.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::PodSpec;
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Deserialize, Debug)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Config {
    /// The prefix of the release's objects.
    pub name: String,
    /// The Helm release.
    pub release: String,
    pub driver_name: String,
    pub members: Members,
    /// The template of the pods that guard drains; `None` turns the guard off.
    pub guard_pod: Option<Value>,
    /// Whether each guard has a second pod. `None` stands for `auto`.
    pub spare_guard_pod: Option<bool>,
    pub revert_job: Value,
    /// Arguments of `ashlar backup restore` for the default repository; `None` if there is none.
    pub restore_arguments: Option<Vec<String>>,
    /// The chart's pool; `None` if it creates none.
    pub pool: Option<ChartPool>,
    pub host_disk: Option<HostDisk>,
    pub node_certificates: Option<NodeCertificates>,
    /// `None` unless the chart generates the CA that signs node certificates.
    pub trust: Option<Trust>,
    /// The ports that the nodes' tunnel addresses may reach; `None` without network policies.
    pub tunnel_ports: Option<Vec<u16>>,
}

#[derive(Deserialize, Debug)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Members {
    pub count: usize,
    /// The host directory below which new volumes of members lie.
    pub path: String,
    /// Whether the values name a StorageClass for them.
    pub has_class: bool,
    pub replace_after_seconds: i64,
}

#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct ChartPool {
    pub name: String,
    pub values: PoolValues,
}

/// The chart values that describe its pool.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PoolValues {
    /// `None` stands for `auto`.
    pub replicas: Option<u32>,
    pub failure_domain: String,
    /// `None` stands for `auto`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spread_zones: Option<bool>,
}

/// Disk files for nodes without a spare disk.
#[derive(Deserialize, Debug)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct HostDisk {
    /// Also in a cluster that was set up with disks of its own.
    pub always: bool,
    pub path: String,
    pub max_size: String,
    pub keep_free_percent: u32,
    /// The affinity and tolerations of the storage pods.
    pub placement: PodSpec,
}

#[derive(Deserialize, Debug)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NodeCertificates {
    pub signer_name: String,
    /// The directory with `ca.crt` and `ca.key`.
    pub authority: PathBuf,
    pub validity_seconds: u64,
}

#[derive(Deserialize, Debug)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Trust {
    /// The validity of a role's certificate that is issued again.
    pub validity_seconds: u64,
}

impl Config {
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let reading = || format!("cannot read --config {}", path.display());
        let text = ashlar_platform::input::file::read_config(path).with_context(reading)?;
        serde_json::from_slice(&text).with_context(reading)
    }

    /// The label selector of the release's objects.
    pub fn selector(&self) -> String {
        format!(
            "app.kubernetes.io/name=ashlar,app.kubernetes.io/instance={}",
            self.release
        )
    }
}

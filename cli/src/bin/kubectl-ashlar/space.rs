//! Whether Ashlar's pools can take new claims.

use ashlar_cli::unstable::error::Result;
use ashlar_platform::input::size;
use k8s_openapi::api::storage::v1::StorageClass;
use serde::Deserialize;

use crate::cluster::Cluster;
use crate::objects::{name, parameter};

/// A claim to create.
pub struct Need<'a> {
    pub claim: &'a str,
    pub class: &'a StorageClass,
    pub data_bytes: u64,
    pub size_bytes: u64,
}

#[derive(Default)]
pub struct Verdict {
    pub notes: Vec<String>,
    pub problems: Vec<String>,
}

#[derive(Deserialize)]
struct Pool {
    name: String,
    replicas: u64,
    overprovision_percent: u64,
    capacity_bytes: u64,
    used_bytes: u64,
    provisioned_bytes: u64,
}

/// With `ignore_space`, a lack of space is only a note.
pub fn check(cluster: &Cluster<'_>, claims: &[Need<'_>], ignore_space: bool) -> Result<Verdict> {
    let pools: Vec<Pool> = cluster.ashlar(&["pool", "list"])?;
    let mut verdict = Verdict::default();
    // Of all replicas, by pool: the data, and the sizes.
    let mut needs = vec![(0, 0); pools.len()];
    for need in claims {
        let at = match parameter(need.class, "pool") {
            Some(named) => pools.iter().position(|pool| pool.name == named),
            None => (pools.len() == 1).then_some(0),
        };
        let Some(at) = at else {
            let problem = format!("StorageClass {} names no existing pool", name(need.class));
            verdict.problems.push(format!("{}: {problem}", need.claim));
            continue;
        };
        let replicas = parameter(need.class, "replicas").unwrap_or_default();
        let replicas: u64 = replicas.parse().unwrap_or(pools[at].replicas);
        needs[at].0 += need.data_bytes * replicas;
        needs[at].1 += need.size_bytes * replicas;
    }
    for (pool, (data, sizes)) in pools.iter().zip(needs).filter(|(_, need)| need.1 > 0) {
        let free = pool.capacity_bytes.saturating_sub(pool.used_bytes);
        let limit = (pool.capacity_bytes / 100).saturating_mul(pool.overprovision_percent);
        let unpromised = limit.saturating_sub(pool.provisioned_bytes);
        let [a, b, c, d] = [data, free, sizes, unpromised].map(size::format);
        let line = format!(
            "pool {}: the replicas need {a} of {b} free, and provision {c} of {d} allowed",
            pool.name
        );
        if (data > free || sizes > unpromised) && !ignore_space {
            let hint = "add disks, select fewer claims, or pass --ignore-space";
            verdict.problems.push(format!("{line}; {hint}"));
        } else {
            verdict.notes.push(line);
        }
    }
    Ok(verdict)
}

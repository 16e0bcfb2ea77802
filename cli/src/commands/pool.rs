//! `ashlar pool`: disk selection and defaults for volumes.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_platform::input::labels::Labels;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use super::Context;
use crate::error::{CliError, Result};
use crate::output::{self, Column, cell};
use crate::size;

/// Subcommands of `ashlar pool`.
#[derive(Subcommand, Debug)]
pub enum PoolCommand {
    /// Create a pool
    Create {
        /// Name the new pool
        name: String,
        #[command(flatten)]
        spec: SpecArgs,
        /// Succeed without changing anything if a pool of this name exists
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List pools
    List,
    /// Show a pool's settings and capacity
    Show {
        /// Select the pool by name
        name: String,
    },
    /// Change the specified settings of a pool
    Update {
        /// Select the pool by name
        name: String,
        #[command(flatten)]
        spec: SpecArgs,
    },
    /// Delete a pool that has no volumes
    Delete {
        /// Select the pool by name
        name: String,
    },
}

/// The unit of replica anti-affinity.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureDomain {
    /// Place replicas on different disks
    Disk,
    /// Place replicas on different nodes
    Node,
    /// Place replicas in different zones (label topology.kubernetes.io/zone)
    Zone,
}

impl From<FailureDomain> for pb::FailureDomain {
    fn from(domain: FailureDomain) -> Self {
        match domain {
            FailureDomain::Disk => Self::Disk,
            FailureDomain::Node => Self::Node,
            FailureDomain::Zone => Self::Zone,
        }
    }
}

/// The policy for flattening clones automatically.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flatten {
    /// Flatten clones only on request
    Never,
    /// Flatten clones whose source volume or snapshot was deleted
    Orphaned,
    /// Flatten all clones
    Always,
}

impl From<Flatten> for pb::FlattenPolicy {
    fn from(flatten: Flatten) -> Self {
        match flatten {
            Flatten::Never => Self::Never,
            Flatten::Orphaned => Self::Orphaned,
            Flatten::Always => Self::Always,
        }
    }
}

/// Settings of a pool.
#[derive(Args, Debug, Default)]
pub struct SpecArgs {
    /// Set the default replica count of volumes [default for a new pool: 3]
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Spread replicas across this failure domain [default for a new pool: node]
    #[arg(long, value_enum)]
    failure_domain: Option<FailureDomain>,
    /// Keep the replicas of a volume in as many zones as possible, moving them if necessary
    /// [default for a new pool: true]
    #[arg(long, value_name = "BOOL")]
    spread_zones: Option<bool>,
    /// Use only disks that have this label, or whose node has it (repeatable) [default for a new
    /// pool: all disks]
    #[arg(long = "selector", value_name = "NAME=VALUE", value_parser = Labels::parse)]
    selector: Vec<Labels>,
    /// Clear the selector, so that the pool uses all disks
    #[arg(long, conflicts_with = "selector")]
    no_selector: bool,
    /// Limit provisioned space to this percentage of capacity, also when replicas move [default for
    /// a new pool: 1000]
    #[arg(long, value_name = "PERCENT")]
    overprovision: Option<u32>,
    /// Choose which clones are flattened in the background [default for a new pool: orphaned]
    #[arg(long, value_enum)]
    flatten: Option<Flatten>,
    /// Keep deleted volumes in the trash for this long, such as 7d; 0 turns the trash off [default
    /// for a new pool: 0]
    #[arg(long, value_name = "DURATION", value_parser = ashlar_platform::unstable::period::<0, { u64::MAX }>)]
    trash_retention: Option<u64>,
}

impl SpecArgs {
    fn apply(&self, mut spec: pb::PoolSpec) -> pb::PoolSpec {
        if let Some(replicas) = self.replicas {
            spec.replicas = replicas;
        }
        if let Some(domain) = self.failure_domain {
            spec.set_failure_domain(domain.into());
        }
        if !self.selector.is_empty() {
            spec.selector = Labels::collect(&self.selector);
        } else if self.no_selector {
            spec.selector.clear();
        }
        if let Some(percent) = self.overprovision {
            spec.overprovision_percent = percent;
        }
        if let Some(flatten) = self.flatten {
            spec.set_flatten(flatten.into());
        }
        spec.spread_zones = self.spread_zones;
        spec
    }

    fn is_empty(&self) -> bool {
        self.keeps_spec() && self.trash_retention.is_none()
    }

    fn keeps_spec(&self) -> bool {
        self.replicas.is_none()
            && self.failure_domain.is_none()
            && self.selector.is_empty()
            && !self.no_selector
            && self.overprovision.is_none()
            && self.flatten.is_none()
            && self.spread_zones.is_none()
    }

    /// Sets the trash retention, which is a separate request, and returns the resulting pool.
    async fn set_trash_retention(&self, pool: pb::Pool, context: &mut Context) -> Result<pb::Pool> {
        let changed = self
            .trash_retention
            .filter(|s| *s != pool.trash_retention_seconds);
        let Some(seconds) = changed else {
            return Ok(pool);
        };
        let doing = format!("set the trash retention of pool {:?}", pool.name);
        let request = pb::SetTrashRetentionRequest {
            request_id: request_id(),
            pool: pool.name,
            seconds,
        };
        context
            .metadata
            .call(&doing, request, async |mut c, q| {
                c.set_trash_retention(q).await
            })
            .await
    }
}

#[derive(Serialize)]
struct PoolView {
    id: String,
    name: String,
    replicas: u32,
    failure_domain: &'static str,
    /// `None`: the pool is older than the setting, and does not spread.
    spread_zones: Option<bool>,
    selector: BTreeMap<String, String>,
    overprovision_percent: u32,
    /// Which clones are made independent without being asked: `never`, `orphaned` or `always`.
    flatten: &'static str,
    disks: u32,
    capacity_bytes: u64,
    used_bytes: u64,
    provisioned_bytes: u64,
    volumes: u32,
    trash_retention_seconds: u64,
    /// Included in `volumes`.
    trash_volumes: u32,
    trash_bytes: u64,
}

impl PoolView {
    fn new(pool: pb::Pool) -> Self {
        let spec = pool.spec.unwrap_or_default();
        Self {
            id: output::id_text(&pool.pool_id),
            name: pool.name,
            replicas: spec.replicas,
            failure_domain: match spec.failure_domain() {
                pb::FailureDomain::Disk => "disk",
                pb::FailureDomain::Zone => "zone",
                pb::FailureDomain::Node | pb::FailureDomain::Unspecified => "node",
            },
            overprovision_percent: spec.overprovision_percent,
            flatten: match spec.flatten() {
                pb::FlattenPolicy::Never => "never",
                pb::FlattenPolicy::Always => "always",
                pb::FlattenPolicy::Orphaned | pb::FlattenPolicy::Unspecified => "orphaned",
            },
            selector: spec.selector.into_iter().collect(),
            spread_zones: spec.spread_zones,
            disks: pool.disk_count,
            capacity_bytes: pool.capacity_bytes,
            used_bytes: pool.used_bytes,
            provisioned_bytes: pool.provisioned_bytes,
            volumes: pool.volume_count,
            trash_retention_seconds: pool.trash_retention_seconds,
            trash_volumes: pool.trash_volume_count,
            trash_bytes: pool.trash_bytes,
        }
    }

    fn trash(&self) -> String {
        const DAY: u64 = 24 * 3600;
        let retention = match self.trash_retention_seconds {
            0 => "off".to_owned(),
            seconds if seconds.is_multiple_of(DAY) => format!("retention {}d", seconds / DAY),
            seconds => format!(
                "retention {}",
                humantime::format_duration(Duration::from_secs(seconds))
            ),
        };
        match self.trash_volumes {
            0 => retention,
            count => format!(
                "{retention}; {count} volume(s) use {}",
                size::format(self.trash_bytes)
            ),
        }
    }
}

/// Runs a command.
pub async fn run(command: &PoolCommand, context: &mut Context) -> Result<()> {
    match command {
        PoolCommand::Create {
            name,
            spec,
            if_not_exists,
        } => {
            let is_named = |pool: &pb::Pool| pool.name == *name;
            if *if_not_exists && context.metadata.pools("").await?.iter().any(is_named) {
                return show(name, context).await;
            }
            create(name, spec, context).await
        }
        PoolCommand::List => list(context).await,
        PoolCommand::Show { name } => show(name, context).await,
        PoolCommand::Update { name, spec } => update(name, spec, context).await,
        PoolCommand::Delete { name } => delete(name, context).await,
    }
}

async fn create(name: &str, spec: &SpecArgs, context: &mut Context) -> Result<()> {
    let defaults = pb::PoolSpec {
        selector: Default::default(),
        replicas: 3,
        failure_domain: pb::FailureDomain::Node as i32,
        overprovision_percent: 1000,
        flatten: pb::FlattenPolicy::Unspecified as i32,
        spread_zones: None,
    };
    let request = pb::CreatePoolRequest {
        request_id: request_id(),
        name: name.to_owned(),
        spec: Some(spec.apply(defaults)),
    };
    let pool = context
        .metadata
        .call(
            &format!("create pool {name:?}"),
            request,
            async |mut c, q| c.create_pool(q).await,
        )
        .await?;
    let view = PoolView::new(spec.set_trash_retention(pool, context).await?);
    let sentence = format!(
        "created pool {}: {} disk(s), {}",
        view.name,
        view.disks,
        size::format(view.capacity_bytes)
    );
    context.output.done(&view, &sentence)
}

async fn list(context: &mut Context) -> Result<()> {
    let pools: Vec<PoolView> = context
        .metadata
        .pools("")
        .await?
        .into_iter()
        .map(PoolView::new)
        .collect();
    let header = [
        Column::Left("name"),
        Column::Right("replicas"),
        Column::Left("domain"),
        Column::Right("disks"),
        Column::Right("capacity"),
        Column::Right("used"),
        Column::Right("provisioned"),
        Column::Right("volumes"),
        Column::Left("selector"),
    ];
    context.output.list(&pools, &header, |p| {
        vec![
            cell(&p.name),
            cell(p.replicas),
            cell(p.failure_domain),
            cell(p.disks),
            cell(size::format(p.capacity_bytes)),
            cell(size::format(p.used_bytes)),
            cell(size::format(p.provisioned_bytes)),
            cell(p.volumes),
            cell(output::labels(&p.selector)),
        ]
    })
}

async fn show(name: &str, context: &mut Context) -> Result<()> {
    let view = PoolView::new(context.metadata.pool(name).await?);
    let fields = [
        ("Pool", view.name.clone()),
        ("ID", view.id.clone()),
        ("Replicas", view.replicas.to_string()),
        ("Failure domain", view.failure_domain.to_owned()),
        (
            "Spread zones",
            view.spread_zones
                .map_or_else(|| "not chosen".to_owned(), |on| on.to_string()),
        ),
        ("Selector", output::labels(&view.selector)),
        ("Overprovision", format!("{} %", view.overprovision_percent)),
        ("Flatten policy", view.flatten.to_owned()),
        ("Disks", view.disks.to_string()),
        ("Capacity", size::format(view.capacity_bytes)),
        ("Used", size::format(view.used_bytes)),
        ("Provisioned", size::format(view.provisioned_bytes)),
        ("Volumes", view.volumes.to_string()),
        ("Trash", view.trash()),
    ];
    context.output.object(&view, &fields)
}

async fn update(name: &str, spec: &SpecArgs, context: &mut Context) -> Result<()> {
    if spec.is_empty() {
        return Err(CliError::usage("no changes specified")
            .hint("list the settings with `ashlar pool update --help`"));
    }
    let mut pool = context.metadata.pool(name).await?;
    if !spec.keeps_spec() {
        let request = pb::UpdatePoolRequest {
            request_id: request_id(),
            name: name.to_owned(),
            spec: Some(spec.apply(pool.spec.unwrap_or_default())),
        };
        let doing = format!("update pool {name:?}");
        let updated =
            (context.metadata).call(&doing, request, async |mut c, q| c.update_pool(q).await);
        pool = updated.await?;
    }
    let view = PoolView::new(spec.set_trash_retention(pool, context).await?);
    let sentence = format!("updated pool {}", view.name);
    context.output.done(&view, &sentence)
}

#[derive(Serialize)]
struct DeletedView<'a> {
    name: &'a str,
    deleted: bool,
}

async fn delete(name: &str, context: &mut Context) -> Result<()> {
    let request = pb::DeletePoolRequest {
        request_id: request_id(),
        name: name.to_owned(),
    };
    context
        .metadata
        .call(
            &format!("delete pool {name:?}"),
            request,
            async |mut c, q| c.delete_pool(q).await,
        )
        .await?;
    context.output.done(
        &DeletedView {
            name,
            deleted: true,
        },
        &format!("deleted pool {name}"),
    )
}

/// The name of the only pool there is.
pub async fn only_one(context: &mut Context) -> Result<String> {
    let mut pools = context.metadata.pools("").await?;
    match pools.len() {
        1 => Ok(pools.remove(0).name),
        0 => {
            Err(CliError::conflict("no pool exists")
                .hint("create one with `ashlar pool create NAME`"))
        }
        _ => Err(
            CliError::usage("several pools exist: select one with --pool")
                .hint("list the pools with `ashlar pool list`"),
        ),
    }
}

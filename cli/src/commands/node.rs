//! `ashlar node`: the machines that run a storage daemon.

use std::collections::BTreeMap;

use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use clap::Subcommand;
use serde::Serialize;

use super::maintenance::{self, DrainArgs, Target};
use super::{Context, SelectorArgs};
use crate::error::Result;
use crate::output::{self, Column, cell, health};

/// Subcommands of `ashlar node`.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List nodes
    List(SelectorArgs),
    /// Show a node and its disks
    Show {
        /// Select the node by name or ID
        node: String,
    },
    /// Mark a node unschedulable. Existing replicas stay in place
    Cordon {
        /// Select the node by name or ID
        node: String,
    },
    /// Mark a node schedulable again, ending a cordon or a drain
    Uncordon {
        /// Select the node by name or ID
        node: String,
    },
    /// Move all replicas off a node and keep it unschedulable until `uncordon`. Use `kubectl drain`
    /// for its pods
    Drain {
        /// Select the node by name or ID
        node: String,
        #[command(flatten)]
        wait: DrainArgs,
    },
    /// Deregister a node that has no disks or volumes. A node that is still running registers again
    Remove {
        /// Select the node by name or ID
        node: String,
    },
}

#[derive(Serialize)]
struct NodeView {
    id: String,
    name: String,
    alive: bool,
    last_heartbeat_age_ms: u64,
    service: &'static str,
    admin_address: String,
    /// Of the storage daemon; empty if it has none, or was not heard yet.
    release: String,
    /// Likewise.
    io_backend: String,
    io_backend_reason: String,
    labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disks: Option<Vec<super::disk::DiskView>>,
}

impl NodeView {
    fn new(node: pb::Node) -> Self {
        Self {
            id: output::id_text(&node.node_id),
            service: maintenance::name(node.service()),
            name: node.name,
            alive: node.alive,
            last_heartbeat_age_ms: node.last_heartbeat_age_ms,
            admin_address: node.admin_address,
            release: node.release,
            io_backend: node.io_backend,
            io_backend_reason: node.io_backend_reason,
            labels: node.labels.into_iter().collect(),
            disks: None,
        }
    }

    fn state(&self) -> &'static str {
        match (self.alive, self.admin_address.is_empty()) {
            // Without a storage daemon nobody sends heartbeats.
            (_, true) => "attach-only",
            (true, false) => "alive",
            (false, false) => "silent",
        }
    }

    fn shown(&self) -> String {
        maintenance::with_state(self.state(), self.service)
    }

    fn release(&self) -> &str {
        match self.release.as_str() {
            "" => "-",
            release => release,
        }
    }

    fn io_backend(&self) -> String {
        match self.io_backend.as_str() {
            "" => "-".to_owned(),
            name => format!("{name} ({})", self.io_backend_reason),
        }
    }

    fn heartbeat(&self) -> String {
        format!("{:.1} s ago", self.last_heartbeat_age_ms as f64 / 1000.0)
    }
}

/// Runs a command.
pub async fn run(command: &NodeCommand, context: &mut Context) -> Result<()> {
    match command {
        NodeCommand::List(selector) => list(selector, context).await,
        NodeCommand::Show { node } => show(node, context).await,
        NodeCommand::Cordon { node } => {
            let node = Target::node(&context.metadata.node(node).await?);
            maintenance::change(context, &node, pb::Service::Cordoned).await
        }
        NodeCommand::Uncordon { node } => {
            let node = Target::node(&context.metadata.node(node).await?);
            maintenance::change(context, &node, pb::Service::InUse).await
        }
        NodeCommand::Drain { node, wait } => {
            let node = Target::node(&context.metadata.node(node).await?);
            maintenance::drain(context, &node, Vec::new(), *wait).await
        }
        NodeCommand::Remove { node } => remove(node, context).await,
    }
}

async fn remove(name: &str, context: &mut Context) -> Result<()> {
    let node = context.metadata.node(name).await?;
    let request = pb::RemoveNodeRequest {
        request_id: request_id(),
        node_id: node.node_id.clone(),
    };
    let doing = format!("remove node {}", node.name);
    context
        .metadata
        .call(&doing, request, async |mut c, q| c.remove_node(q).await)
        .await?;
    let sentence = format!("removed node {}", node.name);
    context.output.done(&NodeView::new(node), &sentence)
}

async fn list(selector: &SelectorArgs, context: &mut Context) -> Result<()> {
    let nodes: Vec<NodeView> = context
        .metadata
        .nodes()
        .await?
        .into_iter()
        .filter(|node| selector.matches(&node.labels))
        .map(NodeView::new)
        .collect();
    let header = [
        Column::Left("name"),
        Column::Left("state"),
        Column::Left("heartbeat"),
        Column::Left("address"),
        Column::Left("release"),
        Column::Left("labels"),
        Column::Left("id"),
    ];
    context.output.list(&nodes, &header, |n| {
        vec![
            cell(&n.name),
            health(n.shown(), n.state() != "silent"),
            cell(n.heartbeat()),
            cell(&n.admin_address),
            cell(n.release()),
            cell(output::labels(&n.labels)),
            cell(&n.id),
        ]
    })
}

async fn show(name: &str, context: &mut Context) -> Result<()> {
    let node = context.metadata.node(name).await?;
    let disks: Vec<super::disk::DiskView> = context
        .metadata
        .disks()
        .await?
        .into_iter()
        .filter(|d| d.node_id == node.node_id)
        .map(super::disk::DiskView::new)
        .collect();
    let rows = disks.iter().map(super::disk::DiskView::row).collect();
    let mut view = NodeView::new(node);
    let fields = [
        ("Node", view.name.clone()),
        ("ID", view.id.clone()),
        ("State", view.shown()),
        ("Heartbeat", view.heartbeat()),
        ("Address", view.admin_address.clone()),
        ("Release", view.release().to_owned()),
        ("I/O", view.io_backend()),
        ("Labels", output::labels(&view.labels)),
    ];
    view.disks = Some(disks);
    context.output.object(&view, &fields)?;
    context.output.text("")?;
    context.output.table(&super::disk::HEADER, rows)
}

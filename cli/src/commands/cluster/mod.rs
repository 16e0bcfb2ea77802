//! `ashlar cluster`: health, space, rebuilds, tickets, upgrades and metadata membership.

mod finalize;
mod leaderless;
pub mod preflight;
mod repairs;
mod space;
mod status;
mod tickets;

use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use clap::Subcommand;
use serde::Serialize;

use self::tickets::PolicyName;
use super::Context;
use crate::error::{CliError, Result};

/// Subcommands of `ashlar cluster` that need a connection.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Show health and its causes, members, nodes, disks, space and redundancy
    Status,
    /// Show the progress and remaining time of replica rebuilds and moves
    Repairs,
    /// Show what uses the disks' space, and what would free most
    Space {
        /// Count only the disks of this pool
        #[arg(long)]
        pool: Option<String>,
    },
    /// Show the policy and signing keys for tickets, which authorize data connections
    Tickets,
    /// Set the ticket policy. On a running cluster, change from off to issue, then to require
    SetTickets {
        /// Apply this policy
        policy: PolicyName,
    },
    /// Rotate the ticket signing key without interrupting I/O
    RotateTicketKey,
    /// Finish an upgrade by raising the held feature level. No rollback is possible afterwards
    Finalize {
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
    /// Remove a metadata member whose data or machine is permanently lost
    RemoveMember {
        /// Select the member by the ID that `cluster status` shows
        id: u64,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
}

/// Runs a command.
pub async fn run(command: &ClusterCommand, context: &mut Context) -> Result<()> {
    match command {
        ClusterCommand::Status => status::show(context).await,
        ClusterCommand::Repairs => repairs::show(context).await,
        ClusterCommand::Space { pool } => space::show(pool.as_deref(), context).await,
        ClusterCommand::Tickets => tickets::show(context).await,
        ClusterCommand::SetTickets { policy } => tickets::set(*policy, context).await,
        ClusterCommand::RotateTicketKey => tickets::rotate(context).await,
        ClusterCommand::Finalize { yes } => finalize::run(*yes, context).await,
        ClusterCommand::RemoveMember { id, yes } => remove_member(*id, *yes, context).await,
    }
}

#[derive(Serialize)]
struct RemovedView {
    id: u64,
    /// Numbers of those that are left.
    members: Vec<u64>,
}

async fn remove_member(id: u64, yes: bool, context: &mut Context) -> Result<()> {
    let cluster = context.metadata.cluster().await?;
    let member = cluster.members.iter().find(|m| m.id == id);
    let member = member.ok_or_else(|| {
        CliError::not_found(format!("metadata member {id} not found"))
            .hint("list the members with `ashlar cluster status`")
    })?;
    let doing = format!(
        "permanently removes member {id} ({}) from the metadata cluster: the member must stay \
         stopped, and its ID cannot be reused",
        member.address
    );
    super::confirm_that(&doing, &id.to_string(), yes)?;
    let request = pb::RemoveMemberRequest {
        request_id: request_id(),
        id,
    };
    let doing = format!("remove member {id}");
    let after = context
        .metadata
        .call(&doing, request, async |mut c, q| c.remove_member(q).await)
        .await?;
    let view = RemovedView {
        id,
        members: after.members.iter().map(|m| m.id).collect(),
    };
    let sentence = format!(
        "removed member {id}; members remaining: {}",
        view.members.len()
    );
    context.output.done(&view, &sentence)
}

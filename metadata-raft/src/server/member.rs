//! The public handle of a running member.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use ashlar_platform::observe::Observer;
use ashlar_platform::web::Served;
use ashlar_proto::rpc::metadata as pb;

use super::dashboard::serve_dashboard;
use super::metrics::collect;
use crate::context::Context;
use crate::raft::types::MemberId;

/// A member, as seen by the process that hosts it.
pub struct Member {
    /// The member's id.
    pub id: MemberId,
    pub(super) context: Arc<Context>,
}

impl Member {
    /// This member's view of its cluster, and whether it is a voter that can serve requests.
    pub fn standing(&self) -> (ashlar_proto::rpc::metadata::Cluster, bool) {
        let consensus = &self.context.consensus;
        (consensus.cluster(), consensus.readiness().is_ok())
    }

    /// Sets how long a backup worker keeps its runs without polling.
    pub fn set_backup_lease(&self, lease: std::time::Duration) {
        self.context.leader.backup_runs().set_lease(lease);
    }

    /// Runs a backup worker as a child process whenever this member leads and has backup runs.
    /// Without this, backups need an external worker. Dropping the future stops the child.
    pub async fn supervise_backup_worker(&self, tls_dir: Option<&std::path::Path>) {
        crate::reconcilers::schedule::local_worker::supervise(&self.context, tls_dir).await;
    }

    /// This member's view of the membership and the leadership.
    pub fn cluster(&self) -> pb::Cluster {
        self.context.consensus.cluster()
    }

    /// Checks that this member can serve requests.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn readiness(&self) -> Result<(), String> {
        self.context.consensus.readiness()
    }

    /// Registers this member's readiness check and metrics.
    pub fn observe(self: &Arc<Self>, observer: &Observer) {
        let member = self.clone();
        observer.ready_when(move || member.readiness());
        let context = self.context.clone();
        observer.on_scrape(move |scrape| {
            collect(&context, &scrape);
            async {}
        });
    }

    /// Serves the dashboard until the returned value is dropped.
    ///
    /// # Errors
    /// The address cannot be bound, or the token file is unusable.
    pub async fn serve_dashboard(
        self: &Arc<Self>,
        listen: SocketAddr,
        token: Option<PathBuf>,
    ) -> io::Result<Served> {
        serve_dashboard(&self.context, listen, token).await
    }
}

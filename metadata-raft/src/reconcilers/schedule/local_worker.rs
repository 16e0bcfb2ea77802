//! The local backup worker: a child process of the leader, for runs that no other worker takes.
//!
//! Invariant: the child runs only while this leader has work for it.

use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata::DefaultBackupKeys;

use crate::context::Context;
use crate::leader::backup_runs::End;
use crate::leader::backup_workers::local_name;
use crate::reconcilers::child;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time for the child to report its runs and exit, before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn supervise(cx: &Context, tls_dir: Option<&Path>) -> Infallible {
    cx.leader.backup_runs().expect_local_worker();
    // J13: the child would report these, but external workers get runs before it starts.
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let has_key = is_set("ASHLAR_BACKUP_KEY_FILE");
    cx.leader.backup_keys.add(DefaultBackupKeys {
        schedules: has_key,
        default_repository: has_key && is_set("ASHLAR_BACKUP_REPOSITORY"),
    });
    loop {
        let name = local_name(cx.consensus.id());
        while !cx.leader.backup_runs().has_work_for(&name, Instant::now()) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        let started = Instant::now();
        let stop = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let runs = cx.leader.backup_runs();
                if !runs.has_work_for(&name, Instant::now())
                    || runs.is_worker_overdue(started, Instant::now())
                {
                    return;
                }
            }
        };
        let mut command = child::ashlar(cx, tls_dir);
        command.args(["backup", "worker", "--log-format=text"]);
        command.args(["--supervised", &name]);
        let end = match child::run(command, "backup worker", stop, STOP_TIMEOUT).await {
            None => End::Interrupted("the local backup worker stopped responding".to_owned()),
            Some(exit) => End::Failed(format!("local backup worker: {}", exit.text)),
        };
        cx.leader.backup_runs().worker_exited(&name, started, &end);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

//! Storage and replication of the record of default backup keys (J13).
//!
//! Invariant: a member responds only with a record that it has stored durably.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ashlar_proto::rpc::metadata::backup_key_record_client::BackupKeyRecordClient;
use ashlar_proto::rpc::metadata::backup_key_record_server::BackupKeyRecord;
use ashlar_proto::rpc::metadata::{self as pb, DefaultBackupKeys};
use futures::future::join_all;
use tonic::{Code, Request, Response, Status};

use crate::context::Context;
use crate::reconcilers::pacing::Reconciler;

const PERIOD: Duration = Duration::from_millis(500);
const MERGE_TIMEOUT: Duration = Duration::from_secs(3);

/// One member's copy of the record.
#[derive(Clone)]
pub(super) struct KeyRecord {
    cx: Arc<Context>,
    /// Locked while its files are written.
    directory: Arc<Mutex<PathBuf>>,
}

/// By member: the term of its last response, and its record.
type Stored = BTreeMap<u64, (u64, DefaultBackupKeys)>;

impl KeyRecord {
    pub fn new(cx: Arc<Context>, directory: PathBuf) -> Self {
        Self {
            cx,
            directory: Arc::new(Mutex::new(directory)),
        }
    }

    /// Merges the records of all members while this one leads.
    pub async fn replicate(self) {
        let mut reconciler = Reconciler::periodic(&self.cx.consensus);
        let mut stored = Stored::new();
        while reconciler.next_round().await {
            let term = self.cx.consensus.role().leading_term;
            if let Some(term) = term {
                self.round(term, &mut stored).await;
            }
            reconciler.pause(PERIOD, None).await;
        }
    }

    async fn round(&self, term: u64, stored: &mut Stored) {
        let (leader, members) = (&self.cx.leader, self.cx.consensus.cluster().members);
        let keys = leader.backup_keys.known();
        let is_current = |stored: &Stored, id| stored.get(&id) == Some(&(term, keys));
        let mut calls = Vec::new();
        for member in &members {
            if !is_current(stored, member.id) {
                let call = tokio::time::timeout(MERGE_TIMEOUT, self.merge_with(member, keys));
                calls.push(async move { Some((member.id, call.await.ok()?.ok()?)) });
            }
        }
        for (id, found) in join_all(calls).await.into_iter().flatten() {
            leader.backup_keys.add(found);
            stored.insert(id, (term, found));
        }
        let voters = members.iter().filter(|member| member.voter);
        let current = voters
            .clone()
            .filter(|member| is_current(stored, member.id));
        if current.count() > voters.count() / 2 {
            leader.backup_keys.confirm(term, keys);
        }
    }

    async fn merge_with(
        &self,
        member: &pb::Member,
        keys: DefaultBackupKeys,
    ) -> Result<DefaultBackupKeys, Status> {
        let response = if member.id == self.cx.consensus.id() {
            self.merge(Request::new(keys)).await
        } else {
            let channel = self.cx.peers.channel(&member.address)?;
            BackupKeyRecordClient::new(channel).merge(keys).await
        };
        match response {
            // An older member keeps no record.
            Err(status) if status.code() == Code::Unimplemented => Ok(keys),
            response => response.map(Response::into_inner),
        }
    }
}

#[tonic::async_trait]
impl BackupKeyRecord for KeyRecord {
    async fn merge(
        &self,
        request: Request<DefaultBackupKeys>,
    ) -> Result<Response<DefaultBackupKeys>, Status> {
        let record = &self.cx.leader.backup_keys;
        record.add(request.into_inner());
        let (keys, directory) = (record.known(), self.directory.clone());
        let stored = tokio::task::spawn_blocking(move || {
            store(
                &directory.lock().unwrap_or_else(PoisonError::into_inner),
                keys,
            )
        });
        let stored = stored.await.unwrap_or_else(|error| Err(error.into()));
        stored.map(Response::new).map_err(|error| {
            let message = format!("cannot record backup keys in the data directory: {error}");
            tracing::warn!("{message}");
            Status::unavailable(message)
        })
    }
}

/// Adds `keys` to the files in `directory`, and returns what they record.
fn store(directory: &Path, keys: DefaultBackupKeys) -> io::Result<DefaultBackupKeys> {
    let mark = |name: &str, is_set: bool| {
        let path = directory.join(name);
        match path.try_exists()? {
            false if is_set => ashlar_platform::fs::replace(&path, &[], 0o600).map(|()| true),
            exists => Ok(exists),
        }
    };
    Ok(DefaultBackupKeys {
        schedules: mark("backup-key-schedules", keys.schedules)?,
        default_repository: mark("backup-key-default-repository", keys.default_repository)?,
    })
}

//! The list of one group, from whichever replica answers.
//!
//! Invariant: what is below `next_chunk` was told completely, by one replica or another, and once.

use std::collections::VecDeque;
use std::time::Duration;

use ashlar_platform::grpc;
use ashlar_proto::access::Role;
use ashlar_proto::ids::{CHUNK_SIZE, DiskId};
use ashlar_proto::rpc::daemon as pb;
use ashlar_proto::rpc::daemon::storage_daemon_client::StorageDaemonClient;
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::{Status, Streaming};

use super::source::Source;
use super::{Extent, ExtentsError};

/// Time for a connection to a daemon.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for a part: a daemon looks at few chunks for it.
const PART_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after every replica was asked in vain.
const PAUSE: Duration = Duration::from_millis(500);
/// Time without an answer of any replica after which the list fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// See the module.
pub(super) struct GroupList {
    group: u32,
    next_chunk: u32,
    done: bool,
    extents: VecDeque<Extent>,
    stream: Option<(DiskId, Streaming<pb::ListBlocksPart>)>,
    /// Replicas that failed since one answered.
    failed: Vec<DiskId>,
}

impl GroupList {
    pub fn new(group: u32, first_chunk: u32) -> Self {
        Self {
            group,
            next_chunk: first_chunk,
            done: false,
            extents: VecDeque::new(),
            stream: None,
            failed: Vec::new(),
        }
    }

    /// Continues the lists with a multiple of their group count (docs/internals/groups.md, G2).
    pub fn split(lists: &mut Vec<Self>, count: u32) {
        let before = lists.len();
        for group in before as u32..count {
            let old = &mut lists[group as usize % before];
            // The stream would still deliver the chunks of the new group.
            old.stream = None;
            let new = Self {
                done: old.done,
                ..Self::new(group, old.next_chunk)
            };
            lists.push(new);
        }
    }

    /// Nothing that follows begins below this byte; `None`: nothing follows.
    pub fn position(&self) -> Option<u64> {
        match self.extents.front() {
            Some(extent) => Some(extent.offset),
            None if self.done => None,
            None => Some(u64::from(self.next_chunk) * CHUNK_SIZE),
        }
    }

    /// The next extent, if it is known.
    pub fn pop(&mut self) -> Option<Extent> {
        self.extents.pop_front()
    }

    /// Gets the next part, unless the groups have to be [split](Self::split) first.
    pub async fn fill(&mut self, source: &mut Source) -> Result<(), ExtentsError> {
        let (began, count) = (Instant::now(), source.group_count());
        while source.group_count() == count {
            let (disk, problem) = match self.part(source).await {
                Ok(()) => return Ok(()),
                Err(problem) => problem,
            };
            self.stream = None;
            tracing::info!(
                group = self.group,
                ?disk,
                problem,
                "continuing the block listing on another replica"
            );
            self.failed.extend(disk);
            if began.elapsed() >= PATIENCE {
                return Err(ExtentsError::Unavailable(format!(
                    "cannot list blocks on any replica of group {} ({problem}); check \
                     `ashlar volume show` and retry",
                    self.group
                )));
            }
            source.refresh().await?;
        }
        Ok(())
    }

    /// One part from the present replica, or from another one.
    async fn part(&mut self, source: &Source) -> Result<(), (Option<DiskId>, String)> {
        if self.stream.is_none() {
            self.connect(source).await?;
        }
        let Some((disk, stream)) = &mut self.stream else {
            return Err((None, "no stream".to_owned()));
        };
        let disk = *disk;
        match tokio::time::timeout(PART_TIMEOUT, stream.message()).await {
            Ok(Ok(Some(part))) => self
                .take(&part)
                .map_err(|problem| (Some(disk), problem.to_owned())),
            Ok(Ok(None)) => Err((Some(disk), "the listing is truncated".to_owned())),
            Ok(Err(status)) => Err((Some(disk), text(&status))),
            Err(_) => Err((Some(disk), "no response".to_owned())),
        }
    }

    async fn connect(&mut self, source: &Source) -> Result<(), (Option<DiskId>, String)> {
        let replicas = source.replicas(self.group);
        let untried = replicas.iter().find(|d| !self.failed.contains(d));
        let Some(disk) = untried.copied() else {
            self.failed.clear();
            tokio::time::sleep(PAUSE).await;
            return Err((None, "every in-sync replica failed".to_owned()));
        };
        let fail = |problem: String| (Some(disk), problem);
        let address = source
            .daemon(disk)
            .ok_or_else(|| fail("the address of its storage daemon is unknown".to_owned()))?;
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| fail(error.to_string()))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true);
        let request = source.request(disk, self.group, self.next_chunk);
        let ask = async {
            let channel = grpc::connect(&endpoint, source.tls(), Role::Node).await;
            let channel = channel.map_err(|e| grpc::failure_text(&e))?;
            let mut client = StorageDaemonClient::new(channel);
            let answer = client.list_blocks(request).await;
            answer.map_err(|status| text(&status))
        };
        match tokio::time::timeout(PART_TIMEOUT, ask).await {
            Ok(Ok(answer)) => {
                self.stream = Some((disk, answer.into_inner()));
                Ok(())
            }
            Ok(Err(problem)) => Err(fail(problem)),
            Err(_) => Err(fail("no response".to_owned())),
        }
    }

    /// Takes a part, if it makes sense.
    fn take(&mut self, part: &pb::ListBlocksPart) -> Result<(), &'static str> {
        let mut at = u64::from(self.next_chunk) * CHUNK_SIZE;
        for e in &part.extents {
            let end = e
                .offset
                .checked_add(e.length)
                .ok_or("an extent overflows")?;
            if e.length == 0 || e.offset < at {
                return Err("extents are not ascending");
            }
            at = end;
        }
        if !part.last && part.next_chunk <= self.next_chunk {
            return Err("the listing does not advance");
        }
        self.extents.extend(part.extents.iter().map(|e| Extent {
            offset: e.offset,
            length: e.length,
            data: !e.hole,
        }));
        self.done = part.last;
        self.next_chunk = part.next_chunk;
        self.failed.clear();
        Ok(())
    }
}

fn text(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

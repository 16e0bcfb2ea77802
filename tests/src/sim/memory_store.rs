//! The [`ReferenceStore`] on a simulated disk, which adds delays, failures and durability.
//!
//! It lets the session and the disk engine be simulated against something obviously right, so that a
//! failing seed tells whether the chunk store is to blame. It does a dummy I/O on its [`SimDisk`] for
//! every request, so answers are delayed, reordered, and fail when the disk fails.
//!
//! Persistence: a request takes effect when its I/O completes; a sync makes durable what had taken
//! effect when it was submitted. The contents live in [`Media`], which outlives the process.
//!
//! [`SimDisk`]: ashlar_platform::sim::SimDisk

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_platform::clock::Time;
use ashlar_platform::disk::{DiskCommand, IoToken, Persistence};
use ashlar_platform::sim::Rng;
use ashlar_proto::ids::Incarnation;
use bytes::Bytes;
use smallvec::smallvec;
use storage_daemon::engine::ChunkStore;
use storage_daemon::store::{
    StoreCommand, StoreError, StoreEvent, StoreIdentity, StoreReply, StoreRequest,
};
use storage_daemon::unstable::ReferenceStore;

/// Entries per answer: small, so that paging is exercised.
const PAGE_ENTRIES: usize = 7;

/// What is on the medium of one disk.
#[derive(Clone, Debug)]
pub struct Media {
    /// Who the disk is.
    pub identity: StoreIdentity,
    current: ReferenceStore,
    durable: ReferenceStore,
    /// Number of the sync that made `durable`: an older one that ends later changes nothing.
    durable_as_of: u64,
}

impl Media {
    /// An empty disk.
    pub fn new(identity: StoreIdentity) -> Self {
        let empty = ReferenceStore::new(identity.disk, PAGE_ENTRIES);
        Self {
            identity,
            current: empty.clone(),
            durable: empty,
            durable_as_of: 0,
        }
    }

    /// The machine lost power: blocks that are not durable are kept or lost one by one; the store begins
    /// another life.
    pub fn power_cut(&mut self, rng: &mut Rng) {
        let lose_all = rng.chance(1, 4);
        let mut after = self.durable.clone();
        for (volume, replica) in &mut after.replicas {
            replica.suspect = true;
            let Some(newer) = self.current.blocks.get(volume) else {
                continue;
            };
            let blocks = after.blocks.entry(*volume).or_default();
            for (at, block) in newer.iter() {
                if blocks.accepts_write(*at, block.version) && !lose_all && rng.coin() {
                    replica.highest = replica.highest.max(block.version);
                    blocks.insert(*at, block.clone());
                }
            }
            replica.written |= !blocks.is_empty();
        }
        self.identity.incarnation = Incarnation(rng.next_u64() | 1);
        self.identity.incarnation_changed = true;
        self.current = after.clone();
        self.durable = after;
        self.durable_as_of = 0;
    }
}

enum Work {
    Ready,
    Request {
        tag: u64,
        request: StoreRequest,
    },
    /// A write that must be durable, or a flush: the second I/O is a sync of what was current then.
    Synced {
        tag: u64,
        reply: Box<StoreReply>,
        as_of: u64,
        snapshot: ReferenceStore,
    },
}

/// The store of one process.
pub struct MemoryStore {
    media: Rc<RefCell<Media>>,
    work: BTreeMap<u64, Work>,
    next_token: u64,
    poisoned: bool,
    started: bool,
}

impl MemoryStore {
    /// A store on a medium; becomes ready after its first I/O.
    pub fn open(media: Rc<RefCell<Media>>) -> Self {
        media.borrow_mut().durable_as_of = 0;
        Self {
            media,
            work: BTreeMap::new(),
            next_token: 1,
            poisoned: false,
            started: false,
        }
    }

    fn submit(&mut self, work: Work, sync: bool, out: &mut Vec<StoreCommand>) {
        let token = IoToken(self.next_token);
        self.next_token += 1;
        self.work.insert(token.0, work);
        out.push(StoreCommand::Disk(if sync {
            DiskCommand::Sync { token }
        } else {
            let data = smallvec![Bytes::from_static(&[0; 512])];
            DiskCommand::Write {
                until: Persistence::Device,
                token,
                offset: 0,
                data,
            }
        }));
    }

    fn on_done(&mut self, work: Work, out: &mut Vec<StoreCommand>) {
        match work {
            Work::Ready => out.push(StoreCommand::Ready(self.media.borrow().identity)),
            Work::Synced {
                tag,
                reply,
                as_of,
                snapshot,
            } => {
                let mut media = self.media.borrow_mut();
                if as_of > media.durable_as_of {
                    media.durable = snapshot;
                    media.durable_as_of = as_of;
                }
                out.push(StoreCommand::Reply {
                    tag,
                    result: Ok(*reply),
                });
            }
            Work::Request { tag, request } => {
                let durable = is_durable(&request);
                let result = self.media.borrow_mut().current.execute(request);
                match result {
                    Ok(reply) if durable => {
                        let snapshot = self.media.borrow().current.clone();
                        let as_of = self.next_token;
                        self.submit(
                            Work::Synced {
                                tag,
                                reply: Box::new(reply),
                                as_of,
                                snapshot,
                            },
                            true,
                            out,
                        );
                    }
                    result => out.push(StoreCommand::Reply { tag, result }),
                }
            }
        }
    }

    fn poison(&mut self, message: String, out: &mut Vec<StoreCommand>) {
        for work in std::mem::take(&mut self.work).into_values() {
            if let Work::Request { tag, .. } | Work::Synced { tag, .. } = work {
                out.push(StoreCommand::Reply {
                    tag,
                    result: Err(StoreError::DiskFailed),
                });
            }
        }
        if !std::mem::replace(&mut self.poisoned, true) {
            out.push(StoreCommand::Poisoned {
                kind: std::io::ErrorKind::Other,
                message,
            });
        }
    }
}

fn is_durable(request: &StoreRequest) -> bool {
    match request {
        StoreRequest::Write { write, .. } => write.durable,
        StoreRequest::Trim { trim, .. } => trim.durable,
        StoreRequest::Flush { .. }
        | StoreRequest::Seal { .. }
        | StoreRequest::PutFence { .. }
        | StoreRequest::PutDescriptor { .. }
        | StoreRequest::PutLayers { .. }
        | StoreRequest::ClearSuspect { .. }
        | StoreRequest::DropReplica { .. }
        | StoreRequest::Shutdown => true,
        _ => false,
    }
}

impl ChunkStore for MemoryStore {
    fn step(&mut self, _now: Time, event: StoreEvent, out: &mut Vec<StoreCommand>) {
        match event {
            StoreEvent::Request { tag, request } => {
                if self.poisoned {
                    out.push(StoreCommand::Reply {
                        tag,
                        result: Err(StoreError::DiskFailed),
                    });
                } else {
                    self.submit(Work::Request { tag, request }, false, out);
                }
            }
            StoreEvent::Disk(completion) => {
                let Some(work) = self.work.remove(&completion.token.0) else {
                    return;
                };
                match completion.result {
                    Ok(_) => self.on_done(work, out),
                    Err(error) => {
                        self.work.insert(completion.token.0, work);
                        self.poison(error.to_string(), out);
                    }
                }
            }
            StoreEvent::Tick => {
                if !std::mem::replace(&mut self.started, true) {
                    self.submit(Work::Ready, false, out);
                }
            }
        }
    }

    fn next_deadline(&self) -> Option<Time> {
        (!self.started).then_some(Time(0))
    }
}

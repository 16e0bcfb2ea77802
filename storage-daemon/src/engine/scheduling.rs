//! Passes requests and the store's background I/O through the scheduler.
//!
//! Invariants:
//! - A queued client request is admitted. Any request of its volume that depends on the order, such
//!   as a fence, first starts it.
//! - A queued scrub or rebuild transfer is not admitted, so no fence waits for it. A read's epoch is
//!   checked when it starts, and a merge starts only if its pull still runs.
//! - A delayed disk command looks to the store like a slow device.
//! - Queued work starts before the store's tick, so that it shares a WAL batch.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::disk::{DiskCommand, IoToken};
use ashlar_proto::ids::{
    BLOCK_SIZE, BLOCKS_PER_PAGE, Epoch, ReplicaState, RequestId, SnapshotNumber, VolumeId,
};
use ashlar_proto::wire::{Read, RequestBody, Status};
use bytes::Bytes;

use super::rebuild::transfers::{PullAsk, merged_blocks};
use super::scheduler::{Class, Demand, Kind, Owner, Permit};
use super::{ChunkStore, ClientRequest, ConnectionId, DiskEngine, EngineCommand, Stage, Work};
use crate::store::{Job, ReplicaInfo, Store, StoreError, StoreEvent, StoreRequest};

/// The classes whose reads are not admitted while they wait.
const UNADMITTED: [Class; 3] = [Class::Scrub, Class::Rebuild, Class::LastCopy];
/// Reads of such a class that may wait; more get `Busy`.
const WAITING_MAX: usize = 256;
/// One that has waited this long gets `Busy`, well before its client would time out.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Work in the scheduler's queues.
pub(super) enum Waiting {
    /// The tag is that of its entry in the table.
    Client(u64, StoreRequest),
    Read(BackgroundRead),
    Merge(PullAsk),
    Disk(DiskCommand),
}

/// A read of a scrub or a rebuild.
pub(super) struct BackgroundRead {
    pub conn: ConnectionId,
    pub id: RequestId,
    pub volume: VolumeId,
    pub epoch: Epoch,
    pub read: Read,
    /// Whether the response omits the data.
    pub verifies: bool,
}

/// Whether a request may overtake the queued reads and writes of its volume, or queues with them. A
/// flush covers only acknowledged writes, and listings promise nothing about writes in flight.
pub(super) fn may_overtake(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::Read(_)
            | RequestBody::Write(_)
            | RequestBody::Trim(_)
            | RequestBody::Flush(_)
            | RequestBody::Ping
            | RequestBody::Verify(_)
            | RequestBody::Digest(_)
            | RequestBody::ChunkDigests(_)
            | RequestBody::PullStatus { .. }
    )
}

/// Whether the volume's last configuration has a group with a single in-sync replica.
pub(super) fn has_last_copy(info: &ReplicaInfo) -> bool {
    let mut groups = info.descriptor.iter().flat_map(|d| &d.groups);
    groups.any(|group| {
        let in_sync = group.iter().filter(|r| r.state == ReplicaState::InSync);
        in_sync.count() == 1 && group.len() > 1
    })
}

/// The owner and demand of a client's request, if it is scheduled.
#[inline]
fn demand_of(volume: VolumeId, request: &StoreRequest) -> Option<(Owner, Demand)> {
    let (kind, bytes) = match request {
        StoreRequest::Read { read, .. } => {
            let demand = reading(read);
            let is_snapshot = read.snapshot != SnapshotNumber::HEAD && !read.exact_layer;
            return Some(match is_snapshot {
                true => (Owner::Class(Class::SnapshotReads), demand),
                false => (Owner::Volume(volume), demand),
            });
        }
        StoreRequest::Write {
            write,
            client: true,
            ..
        } => {
            let range = write.range;
            let is_paged = (range.first | range.count).is_multiple_of(BLOCKS_PER_PAGE as u16);
            let kind = match (write.durable, is_paged) {
                (true, _) => Kind::Durable,
                (false, true) => Kind::Paged,
                (false, false) => Kind::Logged,
            };
            (kind, range.byte_len() as u32)
        }
        StoreRequest::Trim {
            trim, client: true, ..
        } if trim.durable => (Kind::Durable, 0),
        StoreRequest::Trim { client: true, .. } => (Kind::Logged, 0),
        StoreRequest::Flush { .. } => (Kind::Flush, 0),
        _ => return None,
    };
    Some((Owner::Volume(volume), Demand { kind, bytes }))
}

fn reading(read: &Read) -> Demand {
    Demand {
        kind: Kind::Read,
        bytes: read.range.byte_len() as u32,
    }
}

impl DiskEngine<Store> {
    /// Whether the disk should now start to write out its completed buffered writes (Q9). Beside
    /// heavy work that would speed commits up only during its pauses, which would then grow.
    #[inline]
    pub(crate) fn take_write_out(&mut self) -> bool {
        self.store.take_write_out() && !self.scheduler.protects_light()
    }
}

impl<S: ChunkStore> DiskEngine<S> {
    /// Hands an admitted request to the store, now or in its turn.
    #[inline]
    pub(super) fn schedule_request(
        &mut self,
        now: Time,
        mut client: ClientRequest,
        request: StoreRequest,
        out: &mut Vec<EngineCommand>,
    ) {
        if let Some((owner, demand)) = demand_of(client.volume, &request) {
            client.permit = self.scheduler.try_start(now, owner, demand);
            if client.permit.is_none() {
                let tag = self.table.insert(Work::Client(client));
                let waiting = Waiting::Client(tag, request);
                self.counters.delayed += 1;
                return self.scheduler.enqueue(now, owner, demand, waiting);
            }
        }
        self.ask(now, Work::Client(client), request, out);
    }

    /// Starts a read of a scrub or a rebuild, now or in its turn.
    pub(super) fn schedule_read(
        &mut self,
        now: Time,
        read: BackgroundRead,
        out: &mut Vec<EngineCommand>,
    ) -> Result<(), Status> {
        let class = match read.verifies {
            true => Class::Scrub,
            false => self.rebuild_class(read.volume),
        };
        if self.scheduler.queued_reads(class) >= WAITING_MAX {
            return Err(Status::Busy);
        }
        self.schedule(now, class, reading(&read.read), Waiting::Read(read), out);
        Ok(())
    }

    /// Starts a request of a pull. One that merges data waits for its turn.
    pub(super) fn schedule_pull(&mut self, now: Time, ask: PullAsk, out: &mut Vec<EngineCommand>) {
        let blocks = merged_blocks(&ask.request) as u32;
        if blocks == 0 {
            return self.ask_own_store(now, ask, None, out);
        }
        let demand = Demand {
            kind: Kind::Logged,
            bytes: blocks * BLOCK_SIZE as u32,
        };
        let class = self.rebuild_class(ask.key.0);
        self.schedule(now, class, demand, Waiting::Merge(ask), out);
    }

    /// Submits a disk command of the store. One of a background job waits for its turn.
    #[inline]
    pub(super) fn schedule_disk(
        &mut self,
        now: Time,
        command: DiskCommand,
        out: &mut Vec<EngineCommand>,
    ) {
        if let DiskCommand::Sync { token } = command {
            self.running_sync = Some(token);
            self.scheduler.on_sync_started(now);
        } else if let Some((class, demand)) = self.job_demand(&command)
            // Write-back alone creates no contention, so it need not be counted without any.
            && (class != Class::WriteBack || self.scheduler.is_limiting())
        {
            return self.schedule(now, class, demand, Waiting::Disk(command), out);
        }
        out.push(EngineCommand::Disk(command));
    }

    /// Accounts for a disk completion, before the store sees it.
    #[inline]
    pub(super) fn on_disk_completed(&mut self, now: Time, token: IoToken) {
        if self.running_sync.take_if(|sync| *sync == token).is_some() {
            self.scheduler.on_sync_ended(now);
        } else if !self.disk_permits.is_empty()
            && let Some(permit) = self.disk_permits.remove(&token)
        {
            self.scheduler.finish(now, permit);
        }
    }

    /// Starts the queued work whose turn has come.
    pub(super) fn run_scheduler(&mut self, now: Time, out: &mut Vec<EngineCommand>) {
        for class in UNADMITTED {
            while (self.scheduler.oldest_read(class)).is_some_and(|at| at.after(WAIT_MAX) <= now) {
                if let Some(Waiting::Read(read)) = self.scheduler.cancel_oldest_read(class) {
                    self.reply(read.conn, read.id, read.volume, Err(Status::Busy), out);
                }
            }
        }
        loop {
            self.update_pressure();
            let Some((permit, waiting)) = self.scheduler.next(now) else {
                break;
            };
            self.start(now, permit, waiting, out);
        }
        if self.scheduler.take_sync_request(now) {
            self.store.request_sync();
        }
    }

    /// Starts the queued requests of a volume.
    pub(super) fn expedite(&mut self, now: Time, volume: VolumeId, out: &mut Vec<EngineCommand>) {
        while self.scheduler.has_backlog()
            && let Some((permit, waiting)) = self.scheduler.expedite(now, Owner::Volume(volume))
        {
            self.start(now, permit, waiting, out);
        }
    }

    /// Ends a step: updates the scheduler, and empties it if the disk no longer serves.
    #[inline]
    pub(super) fn update_scheduler(
        &mut self,
        now: Time,
        is_tick: bool,
        out: &mut Vec<EngineCommand>,
    ) {
        if is_tick || self.scheduler.has_backlog() {
            self.update_pressure();
        }
        while self.scheduler.has_backlog()
            && self.refusal().is_some()
            && let Some((permit, waiting)) = self.scheduler.expedite_any(now)
        {
            self.start(now, permit, waiting, out);
        }
    }

    pub(super) fn scheduler_deadline(&self) -> Option<Time> {
        if !self.scheduler.has_backlog() {
            return None;
        }
        let oldest = UNADMITTED.map(|class| self.scheduler.oldest_read(class));
        let expiries = oldest.into_iter().flatten().map(|at| at.after(WAIT_MAX));
        expiries.chain(self.scheduler.next_deadline()).min()
    }

    fn update_pressure(&mut self) {
        let pressure = self.store.pressure(self.scheduler.is_limiting());
        self.scheduler.set_pressure(pressure);
    }

    fn rebuild_class(&self, volume: VolumeId) -> Class {
        match self.replicas.get(&volume).is_some_and(|r| r.has_last_copy) {
            true => Class::LastCopy,
            false => Class::Rebuild,
        }
    }

    fn job_demand(&self, command: &DiskCommand) -> Option<(Class, Demand)> {
        let (token, is_write, bytes) = match command {
            DiskCommand::Read { token, length, .. } => (token, false, *length),
            DiskCommand::Write { token, data, .. } => {
                (token, true, data.iter().map(Bytes::len).sum())
            }
            DiskCommand::Sync { .. } | DiskCommand::Discard { .. } => return None,
        };
        let (class, kind) = match self.store.job_of(*token)? {
            Job::WriteBack if is_write => (Class::WriteBack, Kind::Direct),
            Job::WriteBack => (Class::WriteBack, Kind::Read),
            Job::Coalesce => (Class::Coalesce, Kind::Copy),
            Job::Flatten => (Class::Flatten, Kind::Copy),
        };
        let bytes = bytes as u32;
        Some((class, Demand { kind, bytes }))
    }

    fn schedule(
        &mut self,
        now: Time,
        class: Class,
        demand: Demand,
        waiting: Waiting,
        out: &mut Vec<EngineCommand>,
    ) {
        let owner = Owner::Class(class);
        match self.scheduler.try_start(now, owner, demand) {
            Some(permit) => self.start(now, permit, waiting, out),
            None => self.scheduler.enqueue(now, owner, demand, waiting),
        }
    }

    fn start(&mut self, now: Time, permit: Permit, waiting: Waiting, out: &mut Vec<EngineCommand>) {
        match waiting {
            Waiting::Client(tag, request) => {
                if let Some(Work::Client(client)) = self.table.get_mut(tag) {
                    client.permit = Some(permit);
                }
                self.drive(now, StoreEvent::Request { tag, request }, out);
            }
            Waiting::Read(read) => {
                if let Err(status) = self.start_read(now, permit, &read, out) {
                    self.scheduler.cancel(now, permit);
                    self.reply(read.conn, read.id, read.volume, Err(status), out);
                }
            }
            Waiting::Merge(ask) if self.pull_runs(ask.key, ask.number) => {
                self.ask_own_store(now, ask, Some(permit), out);
            }
            Waiting::Merge(ask) => {
                self.scheduler.cancel(now, permit);
                // The pull may resume, and would wait for this merge.
                let dropped = Err(StoreError::Fenced(self.fence_of(ask.key.0)));
                self.on_pull_result(now, ask.key, ask.number, ask.token, dropped, out);
            }
            Waiting::Disk(command) => {
                if let DiskCommand::Read { token, .. } | DiskCommand::Write { token, .. } = command
                {
                    self.disk_permits.insert(token, permit);
                }
                out.push(EngineCommand::Disk(command));
            }
        }
    }

    fn start_read(
        &mut self,
        now: Time,
        permit: Permit,
        waited: &BackgroundRead,
        out: &mut Vec<EngineCommand>,
    ) -> Result<(), Status> {
        let (conn, volume, epoch, read) = (waited.conn, waited.volume, waited.epoch, waited.read);
        if let Some(status) = self.refusal() {
            return Err(status);
        }
        if !self.connections.contains_key(&conn) {
            return Err(Status::Busy);
        }
        let replica = self.replicas.get(&volume).filter(|r| !r.dropping);
        let fence = replica.map(|r| r.fence).ok_or(Status::UnknownVolume)?;
        let stage = match waited.verifies {
            true => Stage::Verify,
            false => Stage::Plain,
        };
        let bytes = read.range.byte_len();
        let mut client = self.client(conn, waited.id, volume, epoch, bytes, stage)?;
        if epoch < self.fence_of(volume) || !self.fencing.admit(volume, fence, epoch) {
            return Err(Status::Fenced);
        }
        (client.admitted, client.permit) = (true, Some(permit));
        self.account(conn, bytes, out);
        let request = StoreRequest::Read { volume, read };
        self.ask(now, Work::Client(client), request, out);
        Ok(())
    }
}

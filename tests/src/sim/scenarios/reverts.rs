//! Reverts to a snapshot during faults (S11).
//!
//! The scenario takes the steps of `nbd_client::revert` with the same engines: one session writes
//! the volume, one reads the snapshot, and replicas list the differences. The command suffers client
//! faults, and the operator repeats it, perhaps with another snapshot, until it completes.
//!
//! The oracle treats a revert as one write of the whole workload range (`History::revert`), with
//! the values that the volume had at the snapshot.

use std::collections::BTreeMap;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{
    BLOCK_SIZE, CHUNK_SIZE, ChunkIndex, GroupIndex, ReplicaState, SnapshotNumber,
};
use metadata_raft::model::Operation;
use nbd_client::engine::{
    ClientOp, ClientReply, ClientRequest, ReadSegments, Session, SessionEvent, SnapshotSource,
    StopReason,
};
use nbd_client::extents::Extent;
use nbd_client::revert::{beyond_end, pieces, restored};
use storage_daemon::engine::{AdminRequest, BlockList, EngineEvent};
use storage_daemon::store::{BlockListOrder, BlockRuns};

use crate::sim::client::{Client, ClientState};
use crate::sim::cluster::{Cluster, Timer};
use crate::sim::history::{Kind, OperationId, Outcome, SECTOR, Value};
use crate::sim::metadata::{VOLUME, node_of};
use crate::sim::node::NodeState;
use crate::sim::scenarios::snapshots::Taken;
use crate::sim::schedule::MS;
use crate::sim::workload::Request;

/// How often it is looked how far the command is.
const LOOK_NS: u64 = 5 * MS;
/// Looks after which a command that was stopped by a signal, or a replica that does not list, is given up.
const LOOKS_MAX: u32 = 200;
/// Tags of copies are this and their offset: no operation of the history has them.
const COPIES: u64 = 1 << 40;

/// What an operator wants, until it is done.
pub struct Revert {
    /// Chooses the snapshot.
    place: usize,
    /// The snapshot, once metadata have the begin.
    to: Option<Taken>,
    /// How often the command was carried out.
    commands: usize,
    command: Option<Command>,
}

/// The command, as long as its process lives.
struct Command {
    /// Holds the volume.
    writer: u32,
    /// Reads the snapshot; 0: nobody does, yet or any more.
    reader: u32,
    step: Step,
    /// When volume and snapshot were open.
    opened: Time,
    /// Runs of sectors that together are all that the workload may touch, and the read of what the snapshot has of them.
    looks: Vec<(u64, u64, Option<OperationId>)>,
    /// What they showed.
    shown: Vec<(u64, Vec<Value>)>,
    list: List,
    /// Pieces that are being read, by tag.
    compared: BTreeMap<u64, Piece>,
    /// Requests for copies that are not answered.
    copying: usize,
    /// Looks at which its process was stopped by a signal.
    stopped: u32,
    /// It dies when everything is done but for telling metadata.
    dies_late: bool,
}

/// A piece of the volume.
struct Piece {
    /// Reads that are not answered.
    reads: u32,
    /// What the snapshot shows.
    shown: ReadSegments,
    /// What the volume has; `None`: nobody can read it.
    there: Option<ReadSegments>,
}

#[derive(Clone, Copy)]
enum Step {
    Opens,
    Looks,
    Lists,
    Copies,
    Flushes(OperationId),
    /// Everything was durable at this time.
    Closes(Time),
}

/// The list of what differs, as far as it is known.
#[derive(Default)]
struct List {
    /// The group count that the listing began with.
    group_count: usize,
    group: u32,
    from: ChunkIndex,
    /// The replica that was asked, and the question's number.
    asked: Option<(u32, u64)>,
    /// Questions so far: each goes to another replica.
    questions: usize,
    /// Looks since the last one.
    waited: u32,
    extents: Vec<Extent>,
}

/// The command cannot go on, and is to be carried out again.
struct Broken;

impl List {
    fn take(&mut self, listed: &BlockRuns) {
        self.extents.extend(listed.runs.iter().map(|run| Extent {
            offset: u64::from(run.range.chunk.0) * CHUNK_SIZE
                + u64::from(run.range.first) * BLOCK_SIZE as u64,
            length: run.range.byte_len() as u64,
            data: run.data,
        }));
        self.group += u32::from(listed.next.is_none());
        self.from = listed.next.unwrap_or_default();
    }
}

impl Cluster {
    /// An operator wants to have the volume as it was. There is one such wish at a time.
    pub(in crate::sim) fn want_revert(&mut self, place: usize) {
        if self.revert.is_none() {
            self.revert = Some(Revert {
                place,
                to: None,
                commands: 0,
                command: None,
            });
            self.timer(LOOK_NS, Timer::Revert);
        }
    }

    /// Looks how far it is, and does what is next.
    pub(in crate::sim) fn revert_due(&mut self) {
        let Some(mut revert) = self.revert.take() else {
            return;
        };
        // Whoever wants something of metadata asks until they answer.
        let is_over = self.metadata_down == 0 && self.revert_goes_on(&mut revert);
        if !is_over {
            self.revert = Some(revert);
            self.timer(LOOK_NS, Timer::Revert);
        }
    }

    /// Whether the operator wants nothing more.
    fn revert_goes_on(&mut self, revert: &mut Revert) -> bool {
        let Some(to) = revert.to else {
            return self.vacate_to_revert(revert);
        };
        let Some(command) = &mut revert.command else {
            let dies_late = revert.commands == 0 && revert.place.is_multiple_of(5);
            revert.command = Some(self.start_command(revert.commands > 0, dies_late));
            revert.commands += 1;
            return false;
        };
        match self.command_goes_on(command, to) {
            Ok(done) => done,
            Err(Broken) => {
                self.tell(|| format!("REVERT to snapshot {} is interrupted", to.number.0));
                let (writer, reader) = (command.writer, command.reader);
                self.client_dies(reader, false);
                if self.clients.get(&writer).is_some_and(Client::runs) {
                    self.close(writer);
                }
                revert.command = None;
                // Who repeats it may want another one by now. That takes the volume from whoever still has it.
                if let Some(other) = self.snapshot_at(revert.place + revert.commands)
                    && self.begin_revert(other)
                {
                    revert.to = Some(other);
                }
                false
            }
        }
    }

    fn snapshot_at(&self, place: usize) -> Option<Taken> {
        let live = &self.metadata.snapshots.live;
        live.get(place % live.len().max(1)).copied()
    }

    /// Has everybody leave the volume, and begins when they have. Whether it is too late for that.
    fn vacate_to_revert(&mut self, revert: &mut Revert) -> bool {
        if !self.loading {
            return true;
        }
        let to = self.snapshot_at(revert.place);
        let Some(to) = to.filter(|_| self.metadata.volume().opened_once) else {
            return false;
        };
        if !self.metadata.vacate(None) {
            return false;
        }
        let holder = self.metadata.volume().holder.as_ref().map(|h| h.client);
        let Some(holder) = holder else {
            if self.begin_revert(to) {
                revert.to = Some(to);
            }
            return false;
        };
        let mut users = self.clients.values_mut();
        let user = users.find(|c| c.id == holder && c.serving && c.runs() && !c.closing);
        if let Some(user) = user {
            // And no other one after it.
            user.readers_follow = true;
            let host = user.host;
            self.close(host);
        }
        false
    }

    /// Whether metadata accept it.
    fn begin_revert(&mut self, to: Taken) -> bool {
        let begin = Operation::BeginRevert {
            volume: VOLUME,
            snapshot: to.id,
        };
        let is_begun = self.metadata.apply(begin).is_ok();
        if is_begun {
            self.tell(|| format!("REVERT to snapshot {} begins", to.number.0));
            self.metadata_changed();
        }
        is_begun
    }

    fn start_command(&mut self, again: bool, dies_late: bool) -> Command {
        // By force, if it is not the first one: whoever was here before is dead, or does the same.
        let writer = self.make_client(again, false);
        if let Some(client) = self.clients.get_mut(&writer) {
            client.reverts = true;
        }
        self.session(writer, SessionEvent::Start);
        self.newest = writer;
        Command {
            writer,
            reader: 0,
            step: Step::Opens,
            opened: self.now,
            looks: Vec::new(),
            shown: Vec::new(),
            list: List::default(),
            compared: BTreeMap::new(),
            copying: 0,
            stopped: 0,
            dies_late,
        }
    }

    /// Starts the session that reads the snapshot.
    fn open_snapshot(&mut self, to: Taken) -> u32 {
        let host = self.make_client(false, true);
        let now = self.now;
        if let Some(client) = self.clients.get_mut(&host) {
            let mut config = Client::config(host);
            config.read_only = true;
            config.snapshot = Some(SnapshotSource {
                number: to.number,
                size_bytes: to.size_bytes,
            });
            client.reverts = true;
            let session = Session::new(config, client.clock.local(now));
            client.replace_session(Box::new(session));
        }
        self.session(host, SessionEvent::Start);
        host
    }

    fn state_of(&self, host: u32) -> Option<ClientState> {
        self.clients.get(&host).map(|c| c.state.clone())
    }

    fn serves(&self, host: u32) -> bool {
        self.clients.get(&host).is_some_and(|c| c.serving)
    }

    /// Whether metadata have the end.
    fn command_goes_on(&mut self, command: &mut Command, to: Taken) -> Result<bool, Broken> {
        let writer = self.state_of(command.writer);
        if let Step::Closes(durable) = command.step
            && writer == Some(ClientState::Stopped(StopReason::Closed))
        {
            return self.end_revert(command, to, durable).map(|()| true);
        }
        if writer == Some(ClientState::Frozen) && command.stopped < LOOKS_MAX {
            command.stopped += 1;
            return Ok(false);
        }
        let reader = self.state_of(command.reader);
        let reads = command.reader == 0 || reader == Some(ClientState::Running);
        if writer != Some(ClientState::Running) || !reads {
            return Err(Broken);
        }
        match command.step {
            Step::Opens if !self.serves(command.writer) => {}
            Step::Opens if command.reader == 0 => command.reader = self.open_snapshot(to),
            Step::Opens if !self.serves(command.reader) => {}
            Step::Opens => {
                command.opened = self.now;
                command.looks = self.look(command.reader, to);
                command.step = Step::Looks;
            }
            Step::Looks => {
                let reader = self.clients.get(&command.reader);
                if reader.is_some_and(|c| c.in_flight.is_empty()) {
                    command.shown = self.shown(&command.looks, to)?;
                    command.step = Step::Lists;
                }
            }
            Step::Lists => {
                if self.list_goes_on(&mut command.list, to) {
                    self.begin_copies(command, to);
                    command.step = Step::Copies;
                }
            }
            Step::Copies => {
                self.copies_go_on(command);
                if command.copying == 0 {
                    self.close(command.reader);
                    command.reader = 0;
                    let flush = self.submit_plain(command.writer, Kind::Flush, 0, 0);
                    command.step = Step::Flushes(flush);
                }
            }
            Step::Flushes(id) => match self.history.get(id).map(|flush| flush.outcome) {
                Some(Outcome::Done(durable)) => {
                    command.step = Step::Closes(durable);
                    self.close(command.writer);
                }
                Some(Outcome::Pending) => {}
                Some(Outcome::Failed(_)) | None => return Err(Broken),
            },
            Step::Closes(_) => {}
        }
        Ok(false)
    }

    fn submit_plain(&mut self, host: u32, kind: Kind, first: u64, count: u64) -> OperationId {
        let request = Request {
            kind,
            trim: false,
            first,
            count,
            fua: false,
        };
        self.submit(host, request)
    }

    /// Reads all that the workload may touch from the snapshot.
    fn look(&mut self, reader: u32, to: Taken) -> Vec<(u64, u64, Option<OperationId>)> {
        let end = to.size_bytes / SECTOR as u64;
        let mut looks = Vec::new();
        for (first, count) in self.workload.everything() {
            let there = end.saturating_sub(first).min(count);
            let read = (there > 0).then(|| self.submit_plain(reader, Kind::Read, first, there));
            if let Some(id) = read
                && let Some(operation) = self.history.operations.get_mut(id.0 as usize)
            {
                operation.start = to.at;
            }
            looks.push((first, count, read));
        }
        looks
    }

    /// What was read: what the volume showed when the snapshot was taken, and zeroes beyond its end.
    fn shown(
        &mut self,
        looks: &[(u64, u64, Option<OperationId>)],
        to: Taken,
    ) -> Result<Vec<(u64, Vec<Value>)>, Broken> {
        let mut shown = Vec::new();
        for &(first, count, read) in looks {
            let mut values = Vec::new();
            if let Some(id) = read {
                let operation = self.history.operations.get_mut(id.0 as usize);
                let operation = operation.filter(|read| read.done().is_some());
                let operation = operation.ok_or(Broken)?;
                operation.outcome = Outcome::Done(to.at);
                values.clone_from(&operation.values);
            }
            values.resize(count as usize, Value::Zero);
            shown.push((first, values));
        }
        Ok(shown)
    }

    /// Asks one replica of each group, part by part; whether all is listed.
    fn list_goes_on(&mut self, list: &mut List, to: Taken) -> bool {
        if let Some((node, question)) = list.asked {
            let node = self.nodes.get_mut(&node);
            let listed = node.and_then(|n| n.listed.take_if(|(number, _)| *number == question));
            if let Some((_, runs)) = listed {
                list.take(&runs);
            } else if list.waited < LOOKS_MAX {
                list.waited += 1;
                return false;
            }
            list.asked = None;
        }
        let volume = self.metadata.volume();
        if list.group_count != volume.groups.len() {
            *list = List {
                group_count: volume.groups.len(),
                ..List::default()
            };
        }
        let Some(group) = volume.groups.get(list.group as usize) else {
            return true;
        };
        let in_sync = group.iter().filter(|r| r.state == ReplicaState::InSync);
        let is_up = |node: &u32| self.nodes.get(node).map(|n| n.state) == Some(NodeState::Up);
        let nodes: Vec<u32> = in_sync.map(|r| node_of(r.disk)).filter(is_up).collect();
        let order = BlockListOrder {
            group: GroupIndex(list.group),
            group_count: volume.groups.len() as u32,
            snapshot: SnapshotNumber::HEAD,
            base: Some(to.number),
            from: list.from,
        };
        let request = AdminRequest::ListBlocks(BlockList {
            volume: VOLUME,
            epoch: volume.epoch,
            order,
        });
        list.questions += 1;
        list.waited = 0;
        if let Some(&node) = nodes.get(list.questions % nodes.len().max(1)) {
            // No two questions are asked at one time.
            let tag = self.now.0;
            list.asked = Some((node, tag));
            self.engine(node, EngineEvent::Admin { tag, request });
        }
        false
    }

    fn begin_copies(&mut self, command: &mut Command, to: Taken) {
        let extents = std::mem::take(&mut command.list.extents).into_iter();
        for (offset, length) in extents.flat_map(|e| pieces(e, to.size_bytes)) {
            let read = ClientOp::Read {
                offset,
                length: length as u32,
            };
            let (tag, is_shown) = (COPIES + offset, offset < to.size_bytes);
            let piece = Piece {
                reads: 1 + u32::from(is_shown),
                shown: beyond_end(length),
                there: None,
            };
            command.copying += piece.reads as usize;
            command.compared.insert(tag, piece);
            if is_shown {
                self.copy(command.reader, tag, read.clone());
            }
            self.copy(command.writer, tag, read);
        }
    }

    fn copy(&mut self, host: u32, tag: u64, op: ClientOp) {
        self.session(host, SessionEvent::Client(ClientRequest { tag, op }));
    }

    /// What differs is written.
    fn copies_go_on(&mut self, command: &mut Command) {
        for host in [command.reader, command.writer] {
            let client = self.clients.get_mut(&host);
            let answers = client.map(|c| std::mem::take(&mut c.answers));
            for (tag, answer) in answers.unwrap_or_default() {
                command.copying -= 1;
                match (command.compared.get_mut(&tag), answer) {
                    (Some(piece), Ok(ClientReply::Data(shown))) if host == command.reader => {
                        piece.shown = shown;
                    }
                    (Some(piece), answer) if host == command.writer => {
                        piece.there = match answer {
                            Ok(ClientReply::Data(there)) => Some(there),
                            _ => None,
                        };
                    }
                    (_, Ok(_)) => {}
                    (_, Err(error)) => {
                        let offset = tag - COPIES;
                        self.problem(format!("a revert cannot copy byte {offset}: {error}"));
                    }
                }
                self.restore(command, tag);
            }
        }
    }

    /// Writes a piece where it differs, if this was the last of its reads.
    fn restore(&mut self, command: &mut Command, tag: u64) {
        let Some(piece) = command.compared.get_mut(&tag) else {
            return;
        };
        piece.reads -= 1;
        if piece.reads > 0 {
            return;
        }
        let piece = command.compared.remove(&tag);
        for (_, op) in piece.map_or_else(Vec::new, |p| restored(tag - COPIES, p.shown, p.there)) {
            self.copy(command.writer, tag, op);
            command.copying += 1;
        }
    }

    /// Told after the close, and refused if somebody opened the volume since.
    fn end_revert(&mut self, command: &Command, to: Taken, durable: Time) -> Result<(), Broken> {
        let writer = self.clients.get(&command.writer).ok_or(Broken)?;
        let end = Operation::EndRevert {
            volume: VOLUME,
            snapshot: to.id,
            client: writer.id,
            epoch: writer.closes,
        };
        if command.dies_late || self.metadata.apply(end).is_err() {
            return Err(Broken);
        }
        self.tell(|| format!("REVERT to snapshot {} is done", to.number.0));
        let between = (command.opened, durable);
        self.history.revert(command.writer, between, &command.shown);
        self.metadata_changed();
        if self.loading {
            self.timer(MS, Timer::NewClient { force: false });
        }
        Ok(())
    }
}

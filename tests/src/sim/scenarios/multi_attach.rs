//! Multi-attach (W1-W12): clients join, crash, freeze and become primary while all read and write.
//!
//! Invariant: these schedules never cut power to all in-sync replicas at once, because the oracle
//! models that loss for a single client only.

use std::collections::BTreeMap;

use ashlar_platform::clock::Time;
use ashlar_platform::sim::{ConnectionId as NetId, End, NetworkEvent, NetworkEventKind};
use ashlar_proto::ids::ClientId;
use ashlar_proto::ticket::PublicKey;
use ashlar_proto::wire::{
    HelloReply, PROTOCOL_VERSION_MIN, Reply, ReplyBody, Request, RequestBody, Window,
};
use metadata_raft::model::{Answer, LeaveSharing, OpenVolume, Operation, ShareVolume};
use nbd_client::engine::{
    CLIENT_ADDRESS, MetadataRequest, SessionCommand, SessionEvent, Sharer, SharerEvent,
};

use crate::sim::client::Client;
use crate::sim::cluster::{Cluster, Timer};
use crate::sim::frame::Frame;
use crate::sim::metadata::{Ask, Metadata};
use crate::sim::schedule::{Fault, Schedule};

/// Sharers that there are from the start.
pub const FIRST: u32 = 3;

/// Connections from other sharers, and who has proved to be there, greeted when by the holder's clock.
pub type Doors = BTreeMap<NetId, Option<(ClientId, Time)>>;

/// What a client calls the address of another one.
pub(in crate::sim) fn address(client: ClientId) -> String {
    format!("k{}", host_of(client))
}

pub(in crate::sim) fn host_of(client: ClientId) -> u32 {
    let mut host = [0; 4];
    host.copy_from_slice(&client.0[12..]);
    u32::from_be_bytes(host)
}

/// The client behind an address, if it is one's.
pub fn client_at(address: &str) -> Option<u32> {
    let host = address.strip_prefix(CLIENT_ADDRESS)?;
    host.strip_prefix('k')?.parse().ok()
}

/// The schedule without losses of power of storage nodes: see the module.
#[must_use]
pub fn without_power_losses(mut schedule: Schedule) -> Schedule {
    schedule
        .faults
        .retain(|(_, fault)| !matches!(fault, Fault::PowerLoss { .. }));
    schedule
}

impl Metadata {
    /// Carries out what only sharers ask.
    pub(in crate::sim) fn answer_sharer(&mut self, ask: &Ask) -> Option<SessionEvent> {
        let volume = self.volume().id;
        let operation = match ask.request {
            MetadataRequest::Share { since, take_from } => Operation::ShareVolume(ShareVolume {
                open: OpenVolume {
                    volume,
                    client: ask.client,
                    node: self.node_of_client(ask.client),
                    client_name: format!("client {}", host_of(ask.client)),
                    force: ask.force,
                },
                key: PublicKey([7; 32]),
                address: address(ask.client),
                since,
                take_from,
            }),
            MetadataRequest::PutOut { epoch, sharer } => Operation::LeaveSharing(LeaveSharing {
                volume,
                sharer,
                client: ask.client,
                epoch,
            }),
            _ => return None,
        };
        let shares = matches!(operation, Operation::ShareVolume(_));
        let response = self.answer_once(ask, operation);
        let view = Box::new(self.view());
        Some(match response {
            Ok(Answer::Opened {
                volume,
                previous_clean,
            }) => SessionEvent::Granted {
                view,
                previous_clean,
                first_open: !volume.opened_once,
            },
            Ok(_) if shares => SessionEvent::Granted {
                view,
                previous_clean: false,
                first_open: false,
            },
            Err(refusal) if shares => SessionEvent::OpenRefused {
                reason: refusal.message,
            },
            _ => SessionEvent::ConfigChanged(view),
        })
    }

    fn is_shared_by(&self, client: ClientId) -> bool {
        let state = self.state();
        let sharing = state.sharing(self.volume().id);
        sharing.is_some_and(|s| s.sharers.iter().any(|s| s.client == client))
    }
}

impl Cluster {
    /// Whether metadata hear a client: nobody takes the volume from one that they do.
    pub(in crate::sim) fn hears_client(&self, id: ClientId) -> bool {
        let host = host_of(id);
        let runs = self.clients.get(&host).is_some_and(Client::runs);
        runs && !self.cuts.contains_key(&(host, 0)) && !self.cuts.contains_key(&(0, host))
    }

    /// The engine of a client that shares the volume.
    pub(in crate::sim) fn share(&mut self, host: u32) {
        if self.setup.published {
            self.publish_to(host);
        }
        let now = self.now;
        if let Some(client) = self.clients.get_mut(&host) {
            let engine = Sharer::new(Client::config(host), client.clock.local(now));
            client.replace_session(Box::new(engine));
        }
    }

    /// Before a fault that is about a client: the holder in half of the cases, else any sharer.
    pub(in crate::sim) fn choose_sharer(&mut self) {
        let holder = self.metadata.volume().holder.as_ref().map(|h| h.client);
        let users = self.clients.values();
        let users = users.filter(|c| c.runs() && c.care.is_none() && !c.closing);
        let all: Vec<(u32, ClientId)> = users.map(|c| (c.host, c.id)).collect();
        let holds = all.iter().find(|(_, id)| Some(*id) == holder).copied();
        let any = self.rng.pick(&all).copied();
        let chosen = if self.rng.coin() { holds.or(any) } else { any };
        if let Some((host, _)) = chosen {
            self.newest = host;
        }
    }

    /// A forwarder hears nothing of the other sharers for a while. What it sends arrives, and is carried out; so others may see writes of
    /// which it does not know whether they happened. Where somebody is killed meanwhile it is the holder in most cases. Where the volume is
    /// handed over, it is to another one that hears everybody.
    pub(in crate::sim) fn estrange(
        &mut self,
        duration: u64,
        crash_after: Option<u64>,
        hand_over_after: Option<u64>,
    ) {
        let holder = self.metadata.volume().holder.as_ref().map(|h| h.client);
        let users = self.clients.values();
        let users = users.filter(|c| c.runs() && c.care.is_none());
        let (holds, forwards): (Vec<&Client>, Vec<&Client>) =
            users.partition(|c| Some(c.id) == holder);
        let forwards: Vec<u32> = forwards.iter().map(|c| c.host).collect();
        let others: Vec<u32> = holds.iter().map(|c| c.host).collect();
        let Some(&deaf) = self.rng.pick(&forwards) else {
            return;
        };
        let others = others.iter().chain(&forwards);
        let others = others.filter(|host| **host != deaf);
        self.cut(others.map(|host| (*host, deaf)).collect(), duration);
        if let Some(after) = crash_after {
            let crash = Fault::CrashClient {
                reopen_after: duration,
                power: false,
            };
            self.timer(after, Timer::Fault(crash));
        }
        let next = forwards.into_iter().find(|host| *host != deaf);
        if let (Some(after), Some(to)) = (hand_over_after, next) {
            self.timer(after, Timer::Fault(Fault::HandOver { to }));
        }
    }

    /// An operator wants this sharer to hold the volume.
    pub(in crate::sim) fn hand_over(&mut self, host: u32) {
        let Some(to) = self.clients.get(&host).map(|c| c.id) else {
            return;
        };
        let volume = self.metadata.volume().id;
        let order = Operation::HandOver { volume, to };
        if self.metadata_down == 0 && self.metadata.apply(order).is_ok() {
            self.tell(|| format!("k{} is to hold the volume", host_of(to)));
            self.metadata_changed();
        }
    }

    /// Whether a client other than the one that is looked at does as it should when everything is well: it shares the volume.
    pub(in crate::sim) fn shares_well(&self, client: &Client) -> bool {
        self.setup.shared
            && client.serving
            && client.in_flight.is_empty()
            && client.size_bytes == self.metadata.volume().size_bytes
            && self.metadata.is_shared_by(client.id)
    }

    /// What a holder wants done about a forwarder.
    pub(in crate::sim) fn sharer_command(&mut self, host: u32, command: SessionCommand) {
        match command {
            SessionCommand::Answer { link, reply } => {
                let net = NetId(link);
                let known = self.clients.get(&host).map(|c| c.doors.contains_key(&net));
                if known == Some(true) {
                    self.send(net, End::Acceptor, Frame::Reply(reply, Window::UNLIMITED));
                }
            }
            SessionCommand::HangUp { link } => {
                let net = NetId(link);
                let client = self.clients.get_mut(&host);
                if client.and_then(|c| c.doors.remove(&net)).is_some() {
                    self.net.close(self.now, net, End::Acceptor);
                }
            }
            _ => {}
        }
    }

    /// Something from a client that takes this one for the holder.
    pub(in crate::sim) fn sharer_network(&mut self, host: u32, event: NetworkEvent<Frame>) {
        let net = event.connection;
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        let link = net.0;
        match event.kind {
            NetworkEventKind::Accepted { .. } => drop(client.doors.insert(net, None)),
            NetworkEventKind::Message(Frame::Request(request)) => {
                let Some(known) = client.doors.get(&net).copied() else {
                    return;
                };
                self.sharer_request(host, net, known, request);
            }
            NetworkEventKind::Closed => {
                if client.doors.remove(&net).is_some() {
                    self.session(host, SessionEvent::Sharer(SharerEvent::Gone { link }));
                }
            }
            NetworkEventKind::Connected | NetworkEventKind::Message(Frame::Reply(..)) => {}
        }
    }

    fn sharer_request(
        &mut self,
        host: u32,
        net: NetId,
        known: Option<(ClientId, Time)>,
        request: Request,
    ) {
        let link = net.0;
        match (known, request.body) {
            (None, RequestBody::Hello(hello)) => {
                if let Some(client) = self.clients.get_mut(&host) {
                    let greeted = client.clock.local(self.now);
                    client.doors.insert(net, Some((hello.client, greeted)));
                }
                let reply = Reply {
                    id: request.id,
                    volume: request.volume,
                    fence: request.epoch,
                    incarnation: request.incarnation,
                    result: Ok(ReplyBody::Hello(HelloReply {
                        version: PROTOCOL_VERSION_MIN,
                        disk: hello.disk,
                        challenge: None,
                    })),
                };
                self.send(net, End::Acceptor, Frame::Reply(reply, Window::UNLIMITED));
            }
            (Some((client, greeted)), RequestBody::Join(join)) => {
                let id = request.id;
                let event = SharerEvent::Joined {
                    link,
                    greeted,
                    client,
                    id,
                    join,
                };
                self.session(host, SessionEvent::Sharer(event));
            }
            (_, body) => {
                let request = Box::new(Request { body, ..request });
                let event = SharerEvent::Request { link, request };
                self.session(host, SessionEvent::Sharer(event));
            }
        }
    }
}

//! Client processes: their sessions, what these command, their connections to the nodes.
//!
//! Invariant: a session that said Stopped is never stepped again; that it commands something after it is a problem.

use ashlar_platform::sim::{ConnectionId as NetId, End, HostId, NetworkEvent, NetworkEventKind};
use ashlar_proto::ids::Epoch;
use ashlar_proto::wire::ReplyBody;
use nbd_client::engine::{MetadataRequest, Session, SessionCommand, SessionEvent, StopReason};

use super::super::client::{Client, ClientState, Link, LinkState};
use super::super::frame::Frame;
use super::super::metadata;
use super::super::node;
use super::super::scenarios::multi_attach;
use super::{CONNECT_TIMEOUT_NS, Cluster, FIRST_CLIENT, Timer, external, hello};

impl Cluster {
    /// Starts a client process that opens the volume.
    pub(in crate::sim) fn new_client(&mut self, force: bool) {
        self.newest = self.start_client(force, false);
    }

    /// Starts a client process; its host number.
    pub(in crate::sim) fn start_client(&mut self, force: bool, reads: bool) -> u32 {
        let host = self.make_client(force, reads);
        if self.setup.shared {
            self.share(host);
        }
        let lasts = self.setup.absent && !reads;
        if let Some(client) = self.clients.get_mut(&host).filter(|_| lasts) {
            client.device.grant = Some(Epoch(0));
        }
        self.session(host, SessionEvent::Start);
        host
    }

    /// The daemon of a node holds the volume, to which nobody writes.
    pub(super) fn start_carer(&mut self, node: u32) {
        let host = self.make_client(false, false);
        self.tell(|| format!("k{host} cares for the volume on n{node}"));
        if let Some(client) = self.clients.get_mut(&host) {
            client.care = Some(node);
            let mut config = Client::config(host);
            config.cares = true;
            let session = Session::new(config, client.clock.local(self.now));
            client.replace_session(Box::new(session));
        }
        self.part(host, node);
        self.session(host, SessionEvent::Start);
    }

    /// A session is to end in good order.
    pub(in crate::sim) fn close(&mut self, host: u32) {
        if let Some(client) = self.clients.get_mut(&host) {
            client.closing = true;
            self.session(host, SessionEvent::Close);
        }
    }

    pub(in crate::sim) fn make_client(&mut self, force: bool, reads: bool) -> u32 {
        let last = self.clients.keys().next_back();
        let host = last.map_or(FIRST_CLIENT, |last| last + 1);
        let mut config = Client::config(host);
        config.read_only = reads;
        let clock = node::clock(&mut self.rng, self.setup.drift_ppm);
        self.clients
            .insert(host, Client::new(host, force, config, clock, self.now));
        self.tell(|| format!("k{host} starts, force {force}, reads {reads}"));
        host
    }

    pub(in crate::sim) fn session(&mut self, host: u32, event: SessionEvent) {
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        if !client.runs() {
            return;
        }
        let mut commands = std::mem::take(&mut self.session_commands);
        client.step(self.now, event, &mut commands);
        for command in commands.drain(..) {
            self.session_command(host, command);
        }
        self.session_commands = commands;
    }

    fn session_command(&mut self, host: u32, command: SessionCommand) {
        let Some(command) = self.divert_session_command(host, command) else {
            return;
        };
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        if let ClientState::Stopped(_) = client.state {
            return self.problem(format!("client {host} goes on after Stopped: {command:?}"));
        }
        match command {
            SessionCommand::Connect { disk, address } => {
                self.unlink(host, disk);
                let target =
                    metadata::node_at(&address).or_else(|| multi_attach::client_at(&address));
                let Some(target) = target else {
                    return;
                };
                let to = external::route(self.external.as_ref(), host, target);
                let net = self.net.connect(self.now, HostId(host), to);
                self.note(|| format!("k{host} connects to n{target} (c{})", net.0));
                if let Some(client) = self.clients.get_mut(&host) {
                    client.links.insert(
                        disk,
                        Link {
                            net,
                            state: LinkState::Connecting,
                        },
                    );
                    client.disks.insert(net, disk);
                }
                self.timer(
                    CONNECT_TIMEOUT_NS,
                    Timer::ConnectTimeout { client: host, net },
                );
            }
            SessionCommand::Disconnect { disk } => self.unlink(host, disk),
            SessionCommand::Send { disk, request } => {
                let link = client.links.get(&disk).copied();
                if let Some(link) = link.filter(|l| l.state == LinkState::Up) {
                    let frame = Frame::Request(request);
                    self.note(|| {
                        format!(
                            "k{host} -> n{} c{} {}",
                            metadata::node_of(disk),
                            link.net.0,
                            frame.brief()
                        )
                    });
                    self.send(link.net, End::Connector, frame);
                }
            }
            // It says so twice a second, to whoever leads.
            SessionCommand::Metadata(MetadataRequest::Follows { revision }) => {
                client.followed = revision;
            }
            SessionCommand::Metadata(request) => self.ask(host, request),
            SessionCommand::Reply { tag, result } => self.reply(host, tag, result),
            SessionCommand::Serving { size_bytes } => {
                client.serving = true;
                let has_user = client.has_user();
                let reads_snapshot = client.reads && client.reverts;
                let again = client.device.left();
                self.size_told(host, size_bytes);
                self.tell(|| format!("k{host} SERVES"));
                if reads_snapshot {
                    // Nothing of the volume is settled by that.
                    return;
                }
                if !self.setup.shared {
                    self.history.serving.push((host, self.now));
                }
                if !self.leaves_loss_open(host) {
                    self.settle_total_loss();
                }
                self.serves_again(host);
                let users = if has_user { self.workload.depth } else { 0 };
                for _ in again..users {
                    self.arm_submit(host);
                }
            }
            SessionCommand::Loss { untold } => client.device.note_loss(untold),
            SessionCommand::Resized { size_bytes } => self.size_told(host, size_bytes),
            SessionCommand::Answer { .. } | SessionCommand::HangUp { .. } => {
                self.sharer_command(host, command);
            }
            SessionCommand::Stopped { reason } => {
                self.tell(|| format!("k{host} STOPS {reason:?}"));
                self.stop_client(host, ClientState::Stopped(reason));
            }
        }
    }

    pub(in crate::sim) fn stop_client(&mut self, host: u32, state: ClientState) {
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        let closed = client.closing && state == ClientState::Stopped(StopReason::Closed);
        if closed && client.has_user() && !client.readers_follow && self.loading {
            let absence = client.absence;
            self.timer(absence, Timer::NewClient { force: false });
        }
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        client.state = state;
        client.serving = false;
        client.pending.clear();
        for net in std::mem::take(&mut client.doors).into_keys() {
            self.net.close(self.now, net, End::Acceptor);
        }
        for disk in client.links.keys().copied().collect::<Vec<_>>() {
            self.unlink(host, disk);
        }
        self.ended(host);
    }

    /// Openers race and answers get lost: whoever was granted the volume last is the client to look at.
    /// If nobody is left, one more opens it; before the end of a revert it would be refused.
    pub(in crate::sim) fn follow_holder(&mut self) {
        if self.revert.is_some() || self.is_expected() {
            return;
        }
        let holder = self.metadata.volume().holder.as_ref().map(|h| h.client);
        let granted = self
            .clients
            .values()
            .find(|c| Some(c.id) == holder && c.runs() && c.care.is_none());
        if let Some(client) = granted {
            self.newest = client.host;
        } else if !self.clients.values().any(|c| c.runs() && c.care.is_none()) {
            self.new_client(true);
        }
    }

    fn unlink(&mut self, host: u32, disk: ashlar_proto::ids::DiskId) {
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        if let Some(link) = client.links.remove(&disk) {
            client.disks.remove(&link.net);
            self.net.close(self.now, link.net, End::Connector);
        }
    }

    pub(super) fn connect_timeout(&mut self, host: u32, net: NetId) {
        let Some(client) = self.clients.get(&host) else {
            return;
        };
        let Some(&disk) = client.disks.get(&net) else {
            return;
        };
        if client.runs()
            && client
                .links
                .get(&disk)
                .is_some_and(|l| l.state != LinkState::Up)
        {
            self.unlink(host, disk);
            self.session(host, SessionEvent::ReplicaDown { disk });
        }
    }

    pub(in crate::sim) fn client_network(&mut self, host: u32, event: NetworkEvent<Frame>) {
        if event.end == End::Acceptor {
            return self.sharer_network(host, event);
        }
        let net = event.connection;
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        let Some(&disk) = client.disks.get(&net) else {
            return;
        };
        let Some(link) = client.links.get_mut(&disk) else {
            return;
        };
        match event.kind {
            NetworkEventKind::Connected => {
                link.state = LinkState::Greeting;
                let hello = hello(client.id, disk);
                self.send(net, End::Connector, Frame::Request(hello));
            }
            NetworkEventKind::Message(Frame::Reply(reply, _))
                if link.state == LinkState::Greeting =>
            {
                if matches!(reply.result, Ok(ReplyBody::Hello(_))) {
                    link.state = LinkState::Up;
                    self.session(host, SessionEvent::ReplicaUp { disk });
                } else {
                    self.unlink(host, disk);
                    self.session(host, SessionEvent::ReplicaDown { disk });
                }
            }
            NetworkEventKind::Message(Frame::Reply(reply, window)) => {
                if reply.has_window() {
                    client.advise(disk, window);
                }
                self.session(host, SessionEvent::Reply { disk, reply });
            }
            NetworkEventKind::Closed => {
                client.links.remove(&disk);
                client.disks.remove(&net);
                self.note(|| format!("k{host} lost n{} (c{})", metadata::node_of(disk), net.0));
                self.session(host, SessionEvent::ReplicaDown { disk });
            }
            NetworkEventKind::Accepted { .. } | NetworkEventKind::Message(Frame::Request(_)) => {}
        }
    }
}

//! The metadata cluster as its clients see it: the real state machine on two members, of which one leads.
//!
//! Consensus itself is not simulated (openraft has its own tests): there is one sequence of commands. The leader applies each
//! at once and answers; the other member applies it later, and whoever watches there sees the past. When the leadership changes the
//! follower has caught up, what the former leader had in memory is gone ([`super::leader`]), and the former leader goes on from a
//! snapshot of the state. Delays, lost messages and lack of a majority are the cluster's business (`cluster.rs`).
//!
//! Invariant: after the same commands both members have the same state, to the byte.

use std::collections::VecDeque;
use std::sync::Arc;

use ashlar_platform::clock::Time;
use ashlar_platform::level::{LEVEL, RELEASE};
use ashlar_proto::ids::{
    ClientId, ClusterId, DiskId, Epoch, Incarnation, NodeId, PoolId, ReplicaState, Version,
    VolumeId,
};
use ashlar_proto::volume::VolumeView;
use metadata_raft::model::{
    self, Answer, ChangeReplicas, Command, CreateVolume, Disk, FailureDomain, Node, OpenVolume,
    Operation, Pool, PoolSpec, RequestKey, Response, State, Volume, view,
};
use nbd_client::engine::{MetadataRequest, ScrubReport, SessionEvent};

use super::leader::Leader;
use super::scenarios::snapshots::Snapshots;

/// Shape of the cluster and its volume.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Storage nodes, one disk each.
    pub nodes: u32,
    /// Replicas of the volume.
    pub replicas: u8,
    /// Its fewest in-sync replicas.
    pub min_replicas: u8,
    /// Its replica groups.
    pub groups: u32,
    /// Its size.
    pub size_bytes: u64,
}

/// What a client asks, with what the answer needs.
#[derive(Clone, Debug)]
pub struct Ask {
    /// Who.
    pub client: ClientId,
    /// Distinguishes the client's asks; a retry keeps it.
    pub number: u64,
    /// What.
    pub request: MetadataRequest,
    /// Take the volume from another holder.
    pub force: bool,
    /// A daemon asks, which holds the volume while nobody writes to it.
    pub care: Option<NodeId>,
    /// To bring the volume back to a snapshot.
    pub reverts: bool,
    /// The client can come back (R11); the grant by which it has the volume.
    pub lasting: Option<Epoch>,
}

/// The service.
pub struct Metadata {
    /// Of the leader.
    pub(super) state: State,
    /// Of the other member.
    follower: State,
    /// Commands that it has not applied yet.
    behind: VecDeque<Command>,
    pub(super) volume: VolumeId,
    /// Whether clients are told of floors. Below feature level 3 they are not.
    pub(super) has_floors: bool,
    /// What only the leader knows.
    pub(super) leader: Leader,
    /// The volume as it last was.
    pub(super) deleted: Option<Arc<Volume>>,
    /// By how much wall clocks are wrong.
    pub(super) clock_offset_ms: i64,
    requests: u64,
    /// Those of the volume.
    pub(super) snapshots: Snapshots,
    /// Scrubs that were carried through.
    pub(super) scrubs: Vec<ScrubReport>,
}

/// The cluster's identity in simulations.
pub const CLUSTER: ClusterId = ClusterId([0xc1; 16]);
/// The volume's identity in simulations.
pub const VOLUME: VolumeId = VolumeId([0x70; 16]);

/// Identity of the node (1, 2, ..) of a disk.
pub fn node_id(number: u32) -> NodeId {
    let mut id = [0x0d; 16];
    id[15] = number as u8;
    NodeId(id)
}

/// Identity of a node's disk.
pub fn disk_id(number: u32) -> DiskId {
    let mut id = [0xd1; 16];
    id[15] = number as u8;
    DiskId(id)
}

/// The label of all nodes but the first, which [`OTHER_POOL`] wants.
fn tier() -> (String, String) {
    ("tier".to_owned(), "other".to_owned())
}

/// Number of the node of a disk.
pub fn node_of(disk: DiskId) -> u32 {
    u32::from(disk.0[15])
}

/// The address under which a node's disk is reached.
pub fn address(number: u32) -> String {
    format!("10.0.0.{number}:7000")
}

/// The node behind an address.
pub fn node_at(address: &str) -> Option<u32> {
    address
        .strip_prefix("10.0.0.")?
        .strip_suffix(":7000")?
        .parse()
        .ok()
}

/// The pool of all nodes, and that of all but the first.
const POOL: PoolId = PoolId([0x90; 16]);
const OTHER_POOL: PoolId = PoolId([0x91; 16]);

impl Metadata {
    /// An operator lets the volume go to the other pool, or back.
    pub(super) fn migrate(&mut self, there: bool) {
        let migrate = Operation::MigrateVolume {
            volume: self.volume,
            to: if there { OTHER_POOL } else { POOL },
            now_unix_ms: 1,
        };
        // Refused where the volume is gone.
        let _ = self.apply(migrate);
    }

    /// A cluster with registered nodes and disks, and one volume of this identity.
    pub fn new(shape: Shape, volume: VolumeId) -> Self {
        let mut this = Self {
            state: State::new(),
            follower: State::new(),
            behind: VecDeque::new(),
            volume,
            has_floors: true,
            leader: Leader::new(Time(0)),
            deleted: None,
            clock_offset_ms: 0,
            requests: 0,
            snapshots: Snapshots::default(),
            scrubs: Vec::new(),
        };
        this.must(Operation::InitializeCluster(CLUSTER));
        this.must(Operation::RaiseLevel {
            level: LEVEL,
            release: RELEASE.to_owned(),
        });
        for number in 1..=shape.nodes {
            this.must(Operation::RegisterNode(Node {
                id: node_id(number),
                name: format!("node{number}"),
                labels: (number > 1).then(tier).into_iter().collect(),
                admin_address: format!("10.0.0.{number}:7001"),
            }));
            this.must(Operation::RegisterDisk(disk_record(number, Incarnation(0))));
        }
        let pool = POOL;
        let spec = PoolSpec {
            failure_domain: FailureDomain::Node,
            ..PoolSpec::default()
        };
        this.must(Operation::CreatePool(Pool {
            id: pool,
            name: "pool".to_owned(),
            spec: spec.clone(),
        }));
        this.must(Operation::CreatePool(Pool {
            id: OTHER_POOL,
            name: "other".to_owned(),
            spec: PoolSpec {
                selector: [tier()].into(),
                ..spec
            },
        }));
        let groups = (0..shape.groups).map(|g| {
            let disks = (0..u32::from(shape.replicas)).map(|r| disk_id((g + r) % shape.nodes + 1));
            disks.collect()
        });
        this.must(Operation::CreateVolume(CreateVolume {
            volume,
            name: "volume".to_owned(),
            size_bytes: shape.size_bytes,
            pool,
            replicas: shape.replicas,
            min_replicas: shape.min_replicas,
            groups: groups.collect(),
            labels: Default::default(),
            created_unix_ms: 1,
        }));
        this
    }

    pub(super) fn must(&mut self, operation: Operation) {
        if let Err(refusal) = self.apply(operation) {
            panic!("the simulated cluster cannot be set up: {refusal}");
        }
    }

    pub(super) fn apply(&mut self, operation: Operation) -> Response {
        self.requests += 1;
        let mut key = [0xee; 16];
        key[8..].copy_from_slice(&self.requests.to_be_bytes());
        self.apply_next(Command {
            request: RequestKey(key),
            operation,
        })
    }

    /// A majority has the command: the leader applies it.
    fn apply_next(&mut self, command: Command) -> Response {
        let response = model::apply(&mut self.state, &command);
        self.behind.push_back(command);
        response
    }

    /// The other member applies what it has not applied yet.
    pub(super) fn follow(&mut self) {
        for command in self.behind.drain(..) {
            // The leader has answered.
            let _ = model::apply(&mut self.follower, &command);
        }
    }

    /// The other member leads from now on. What is wrong, if anything.
    pub(super) fn change_leader(&mut self, now: Time) -> Result<(), String> {
        self.follow();
        let image = image_of(&self.state)?;
        if image != image_of(&self.follower)? {
            return Err("two metadata members differ after the same commands".to_owned());
        }
        self.state = State::read_image(&mut &image[..]).map_err(|e| e.to_string())?;
        std::mem::swap(&mut self.state, &mut self.follower);
        self.leader = Leader::new(now);
        Ok(())
    }

    /// The volume now, or as it was when it was deleted. Panics if it never existed.
    pub fn volume(&self) -> &Volume {
        match self.state.volume(self.volume).or(self.deleted.as_ref()) {
            Some(volume) => volume,
            None => panic!("the simulated volume is gone"),
        }
    }

    /// The floor that applies to the volume's replica on a disk (R12).
    pub fn floor_of(&self, disk: DiskId) -> Version {
        let floor = self.state.floors().of(self.volume);
        floor.map_or(Version::ZERO, |floor| floor.of(disk))
    }

    /// The volume that the volume was cloned from.
    pub fn origin(&self) -> Option<&Volume> {
        self.state
            .volume(super::scenarios::clones::ORIGIN)
            .map(|v| &**v)
    }

    /// From now on the clone is the volume.
    pub(super) fn is_cloned(&mut self) {
        self.volume = VOLUME;
    }

    /// Whether every replica is in sync.
    pub fn fully_redundant(&self) -> bool {
        self.volume()
            .all_replicas()
            .all(|(_, r)| r.state == ReplicaState::InSync)
    }

    /// The volume as its clients get it.
    pub fn view(&self, now: Time) -> VolumeView {
        self.view_of(&self.state, self.volume(), now)
    }

    /// As the member has it whose state that is.
    fn view_of(&self, state: &State, volume: &Volume, now: Time) -> VolumeView {
        let mut message = view::volume(state, volume);
        message.floor.take_if(|_| !self.has_floors);
        let disks = view::endpoints(&self.state, volume, |d| {
            self.leader.alive(&self.state, d, now)
        });
        match VolumeView::from_messages(&message, &disks) {
            Ok(view) => view,
            Err(error) => panic!("metadata made a view that its clients refuse: {error}"),
        }
    }

    /// Number of the scrub that is wanted; 0: none.
    pub(super) fn running_scrub(&self) -> u64 {
        self.state.running_scrub(self.volume)
    }

    /// The volume as who watches at the other member gets it, if that is newer than a revision.
    pub(super) fn watched(&self, now: Time, revision: u64) -> Option<VolumeView> {
        let volume = self.follower.volume(self.volume)?;
        (volume.revision > revision).then(|| self.view_of(&self.follower, volume, now))
    }

    /// Carries out a client's command, however often it is sent.
    pub(super) fn answer_once(&mut self, ask: &Ask, operation: Operation) -> Response {
        let mut key = ask.client.0;
        key[..8].copy_from_slice(&ask.number.to_be_bytes());
        self.apply_next(Command {
            request: RequestKey(key),
            operation,
        })
    }

    /// Carries out what a client asks; the event to answer it with. (*Held* has no answer: see `held`.)
    pub fn answer(&mut self, now: Time, ask: &Ask, opened_once_before: bool) -> SessionEvent {
        if let Some(event) = self.answer_sharer(now, ask) {
            return event;
        }
        let operation = match &ask.request {
            MetadataRequest::Share { .. }
            | MetadataRequest::PutOut { .. }
            | MetadataRequest::Follows { .. }
            | MetadataRequest::Refresh => {
                return SessionEvent::ConfigChanged(Box::new(self.view(now)));
            }
            MetadataRequest::ReportHeld { .. }
            | MetadataRequest::SaveScrub { .. }
            | MetadataRequest::ReportScrub { .. }
            | MetadataRequest::Confirm => {
                return SessionEvent::Confirmed(Box::new(self.view(now)));
            }
            MetadataRequest::Join => Operation::JoinVolume(OpenVolume {
                volume: self.volume,
                client: ask.client,
                node: NodeId::NIL,
                client_name: format!("client {}", ask.client.0[15]),
                force: ask.force,
            }),
            MetadataRequest::Open => {
                let open = OpenVolume {
                    volume: self.volume,
                    client: ask.client,
                    node: ask.care.unwrap_or(NodeId::NIL),
                    client_name: format!("client {}", ask.client.0[15]),
                    force: ask.force,
                };
                match (ask.care, ask.lasting) {
                    (Some(_), _) => Operation::OpenToCare(open),
                    (None, _) if ask.reverts => Operation::OpenToRevert(open),
                    (None, None) => Operation::OpenVolume(open),
                    (None, Some(grant)) => Operation::OpenToLast(open, grant),
                }
            }
            MetadataRequest::ChangeReplicas { epoch, changes }
                if self.spares(now, ask.client, changes) =>
            {
                return SessionEvent::ChangeAnswer {
                    epoch: *epoch,
                    applied: false,
                    view: Box::new(self.view(now)),
                };
            }
            MetadataRequest::ChangeReplicas { epoch, changes } => {
                let changes = changes.iter().map(|c| model::ReplicaChange {
                    group: c.group,
                    disk: c.disk,
                    state: c.state,
                    incarnation: c.incarnation,
                });
                Operation::ChangeReplicas(ChangeReplicas {
                    volume: self.volume,
                    client: ask.client,
                    epoch: *epoch,
                    changes: changes.collect(),
                })
            }
            MetadataRequest::RaiseFloor { epoch, floor } => {
                let operation = Operation::RaiseFloor {
                    volume: self.volume,
                    client: ask.client,
                    epoch: *epoch,
                    floor: floor.clone(),
                };
                // The client looks the volume up whether or not the floor was recorded.
                drop(self.answer_once(ask, operation));
                return SessionEvent::ConfigChanged(Box::new(self.view(now)));
            }
            MetadataRequest::Close { epoch, clean } => Operation::CloseVolume {
                volume: self.volume,
                client: ask.client,
                epoch: *epoch,
                clean: *clean,
            },
        };
        match self.answer_once(ask, operation) {
            Ok(Answer::Opened {
                volume,
                previous_clean,
            }) => SessionEvent::Granted {
                view: Box::new(self.view_of(&self.state, &volume, now)),
                previous_clean,
                first_open: !opened_once_before,
            },
            Ok(Answer::Changed {
                applied, volume, ..
            }) => SessionEvent::ChangeAnswer {
                epoch: match ask.request {
                    MetadataRequest::ChangeReplicas { epoch, .. } => epoch,
                    _ => Epoch(0),
                },
                applied,
                view: Box::new(self.view_of(&self.state, &volume, now)),
            },
            Ok(_) => SessionEvent::CloseAnswer,
            Err(refusal) => match ask.request {
                MetadataRequest::Join if !self.volume().is_readable() => SessionEvent::NotReadable,
                MetadataRequest::Open | MetadataRequest::Join => SessionEvent::OpenRefused {
                    reason: refusal.message,
                },
                _ => SessionEvent::ConfigChanged(Box::new(self.view(now))),
            },
        }
    }
}

fn image_of(state: &State) -> Result<Vec<u8>, String> {
    let mut image = Vec::new();
    state
        .for_image()
        .write_image(&mut image)
        .map_err(|e| e.to_string())?;
    Ok(image)
}

pub(super) fn disk_record(number: u32, incarnation: Incarnation) -> Disk {
    Disk {
        id: disk_id(number),
        node: node_id(number),
        path: "/dev/sim".to_owned(),
        data_address: address(number),
        capacity_bytes: 1 << 30,
        incarnation,
        labels: Default::default(),
    }
}

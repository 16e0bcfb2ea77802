//! The metadata cluster as its clients see it: the production leader, and a member that lags.
//!
//! Consensus itself is not simulated: there is one sequence of commands. The leader applies each at
//! once and responds. While the follower lags, a client that watches there sees the past. When the
//! leadership changes, the follower catches up, and the next leader starts from a snapshot of that
//! state. `cluster` adds delays, lost messages and the lack of a quorum.
//!
//! Invariant: after the same commands both members have the same state, to the byte.

use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::level::{LEVEL, RELEASE};
use ashlar_proto::ids::{
    ClientId, ClusterId, DiskId, Epoch, Incarnation, NodeId, PoolId, ReplicaState, Version,
    VolumeId,
};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::volume::VolumeView;
use metadata_raft::model::{
    self, Answer, ChangeReplicas, Command, CreateVolume, Disk, FailureDomain, Node, OpenVolume,
    Operation, Part, Pool, PoolSpec, RequestKey, Response, Service, State, Volume, view,
};
use metadata_raft::raft::state_machine::StateGuard;
use nbd_client::engine::{MetadataRequest, ScrubReport, SessionEvent};

use super::leadership::{Leadership, Loops};
use super::scenarios::snapshots::Snapshots;

/// The capacity that every disk reports.
pub(super) const CAPACITY_BYTES: u64 = 1 << 30;
/// The leader's `--replace-after` where lost disks are replaced, and its default.
const REPLACE_SOON: Duration = Duration::from_secs(3);
const REPLACE_AFTER: Duration = Duration::from_secs(600);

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
    pub(super) leadership: Leadership,
    /// The state of the other member. To save time, it catches up only before a lag or an election.
    follower: State,
    pub(super) volume: VolumeId,
    /// Whether clients are told of floors. Below feature level 3 they are not.
    pub(super) has_floors: bool,
    /// The volume in the leader's state, or as it was last there.
    latest: Option<Arc<Volume>>,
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

    /// A cluster with registered nodes and disks, and one volume of this identity. With `relocates`,
    /// the leader moves replicas, and replaces offline disks in seconds.
    pub fn new(shape: Shape, volume: VolumeId, relocates: bool) -> Self {
        let replace_after = if relocates {
            REPLACE_SOON
        } else {
            REPLACE_AFTER
        };
        let mut leadership = Leadership::new(replace_after);
        if relocates {
            leadership.start(Loops::Relocation);
        }
        let mut this = Self {
            leadership,
            follower: State::new(),
            volume,
            has_floors: true,
            latest: None,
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
        let response = self.leadership.leader.commit(command);
        self.refresh();
        response
    }

    /// Follows every call that may commit a command.
    fn refresh(&mut self) {
        let volume = self.state().volume(self.volume).cloned();
        self.latest = volume.or(self.latest.take());
    }

    /// The leader's state.
    pub(super) fn state(&self) -> StateGuard<'_> {
        self.leadership.leader.state()
    }

    /// The other member applies what it has not applied yet.
    pub(super) fn follow(&mut self) {
        for command in self.leadership.leader.take_committed() {
            // The leader has answered.
            let _ = model::apply(&mut self.follower, &command);
        }
    }

    /// Another member leads from now on. What is wrong, if anything.
    pub(super) fn change_leader(&mut self) -> Result<(), String> {
        self.follow();
        let image = image_of(&self.state())?;
        if image != image_of(&self.follower)? {
            return Err("two metadata members differ after the same commands".to_owned());
        }
        let restored = State::read_image(&mut &image[..]).map_err(|e| e.to_string())?;
        self.leadership.elect(restored);
        Ok(())
    }

    /// Runs the leader's reconcilers.
    pub(super) fn reconcile(&mut self) {
        self.leadership.run();
        self.refresh();
    }

    /// The leader's response to a heartbeat.
    pub(super) fn heartbeat(&mut self, request: pb::HeartbeatRequest) -> pb::HeartbeatResponse {
        let leadership = &self.leadership;
        let response = leadership.call(leadership.leader.heartbeat(request));
        self.refresh();
        response.expect("the leader accepts a heartbeat")
    }

    /// A daemon registers its disk, after a removal or with a new incarnation.
    pub(super) fn register_disk(&mut self, number: u32, incarnation: Incarnation) {
        let disk = disk_record(number, incarnation);
        let request = self
            .leadership
            .leader
            .register_disk(pb::RegisterDiskRequest {
                disk_id: disk.id.to_vec(),
                node_id: disk.node.to_vec(),
                path: disk.path,
                data_address: disk.data_address,
                capacity_bytes: disk.capacity_bytes,
                incarnation: incarnation.0,
                ..pb::RegisterDiskRequest::default()
            });
        let response = self.leadership.call(request);
        response.expect("the leader accepts a node's own disk");
    }

    /// An operator removes a disk. Returns false while replicas are on it.
    pub(super) fn remove_disk(&mut self, number: u32) -> bool {
        let request = self.leadership.leader.remove_disk(pb::RemoveDiskRequest {
            disk_id: disk_id(number).to_vec(),
            ..pb::RemoveDiskRequest::default()
        });
        self.leadership.call(request).is_ok()
    }

    /// An operator drains or uncordons a node. Returns whether that was accepted.
    pub(super) fn serve(&mut self, number: u32, service: Service) -> bool {
        if service == Service::InUse {
            // A disk that was removed returns cordoned.
            let part = Part::Disk(disk_id(number));
            self.must(Operation::SetService { part, service });
        }
        let part = Part::Node(node_id(number));
        self.apply(Operation::SetService { part, service }).is_ok()
    }

    /// Has a daemon leave the volume for an open, or else a revert. Returns whether that may go on.
    pub(super) fn vacate(&mut self, opener: Option<&Ask>) -> bool {
        let opener = opener.map(|ask| self.open_of(ask));
        let is_vacated = self.leadership.vacate(self.volume, opener);
        self.refresh();
        is_vacated
    }

    /// Has a daemon open the detached volume and close it cleanly.
    pub(super) fn await_closed(&mut self) {
        self.leadership.leader.await_closed(self.volume);
    }

    /// The volume now, or as it was when it was deleted. Panics if it never existed.
    pub fn volume(&self) -> &Volume {
        self.latest.as_ref().expect("the simulated volume exists")
    }

    /// The floor that applies to the volume's replica on a disk (R12).
    pub fn floor_of(&self, disk: DiskId) -> Version {
        let state = self.state();
        let floor = state.floors().of(self.volume);
        floor.map_or(Version::ZERO, |floor| floor.of(disk))
    }

    /// The volume that the volume was cloned from.
    pub fn origin(&self) -> Option<Arc<Volume>> {
        self.state()
            .volume(super::scenarios::clones::ORIGIN)
            .cloned()
    }

    /// From now on the clone is the volume.
    pub(super) fn is_cloned(&mut self) {
        self.volume = VOLUME;
        self.refresh();
    }

    /// Whether every replica is in sync.
    pub fn fully_redundant(&self) -> bool {
        self.volume()
            .all_replicas()
            .all(|(_, r)| r.state == ReplicaState::InSync)
    }

    /// The volume as its clients get it.
    pub fn view(&self) -> VolumeView {
        self.view_of(&self.state(), self.volume())
    }

    /// As the member has it whose state that is.
    fn view_of(&self, state: &State, volume: &Volume) -> VolumeView {
        let mut message = view::volume(state, volume);
        message.floor.take_if(|_| !self.has_floors);
        let disks = self.leadership.leader.endpoints(volume);
        match VolumeView::from_messages(&message, &disks) {
            Ok(view) => view,
            Err(error) => panic!("metadata made a view that its clients refuse: {error}"),
        }
    }

    /// Number of the scrub that is wanted; 0: none.
    pub(super) fn running_scrub(&self) -> u64 {
        self.state().running_scrub(self.volume)
    }

    /// The volume as who watches at the other member gets it, if that is newer than a revision.
    pub(super) fn watched(&self, lags: bool, revision: u64) -> Option<VolumeView> {
        let current = self.state();
        let state = if lags { &self.follower } else { &*current };
        let volume = state.volume(self.volume)?;
        (volume.revision > revision).then(|| self.view_of(state, volume))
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

    fn open_of(&self, ask: &Ask) -> OpenVolume {
        OpenVolume {
            volume: self.volume,
            client: ask.client,
            node: ask.care.unwrap_or(NodeId::NIL),
            client_name: format!("client {}", ask.client.0[15]),
            force: ask.force,
        }
    }

    /// Carries out what a client asks, and returns the response. `None`: the client must retry.
    pub fn answer(&mut self, ask: &Ask, opened_once_before: bool) -> Option<SessionEvent> {
        if let Some(event) = self.answer_sharer(ask) {
            return Some(event);
        }
        let operation = match &ask.request {
            MetadataRequest::Share { .. }
            | MetadataRequest::PutOut { .. }
            | MetadataRequest::Follows { .. }
            | MetadataRequest::Refresh => {
                return Some(SessionEvent::ConfigChanged(Box::new(self.view())));
            }
            MetadataRequest::ReportHeld { .. }
            | MetadataRequest::SaveScrub { .. }
            | MetadataRequest::ReportScrub { .. }
            | MetadataRequest::Confirm => {
                return Some(SessionEvent::Confirmed(Box::new(self.view())));
            }
            MetadataRequest::Join => Operation::JoinVolume(self.open_of(ask)),
            MetadataRequest::Open => {
                let open = self.open_of(ask);
                match (ask.care, ask.lasting) {
                    (Some(_), _) => Operation::OpenToCare(open),
                    (None, _) if ask.reverts => Operation::OpenToRevert(open),
                    (None, None) => Operation::OpenVolume(open),
                    (None, Some(grant)) => Operation::OpenToLast(open, grant),
                }
            }
            MetadataRequest::ChangeReplicas { epoch, changes } => {
                let reported = changes.iter().map(|c| pb::ReplicaChange {
                    disk_id: c.disk.to_vec(),
                    silent_ms: c.silent_ms,
                    ..pb::ReplicaChange::default()
                });
                let reported: Vec<_> = reported.collect();
                let changes = changes.iter().map(|c| model::ReplicaChange {
                    group: c.group,
                    disk: c.disk,
                    state: c.state,
                    incarnation: c.incarnation,
                });
                let change = ChangeReplicas {
                    volume: self.volume,
                    client: ask.client,
                    epoch: *epoch,
                    changes: changes.collect(),
                };
                let veto = self.leadership.leader.veto_exclusion(&change, &reported);
                if self.leadership.call(veto).ok()?.is_some() {
                    return Some(SessionEvent::ChangeAnswer {
                        epoch: *epoch,
                        applied: false,
                        view: Box::new(self.view()),
                    });
                }
                Operation::ChangeReplicas(change)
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
                return Some(SessionEvent::ConfigChanged(Box::new(self.view())));
            }
            MetadataRequest::Close { epoch, clean } => Operation::CloseVolume {
                volume: self.volume,
                client: ask.client,
                epoch: *epoch,
                clean: *clean,
            },
        };
        Some(match self.answer_once(ask, operation) {
            Ok(Answer::Opened {
                volume,
                previous_clean,
            }) => SessionEvent::Granted {
                view: Box::new(self.view_of(&self.state(), &volume)),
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
                view: Box::new(self.view_of(&self.state(), &volume)),
            },
            Ok(_) => SessionEvent::CloseAnswer,
            Err(refusal) => match ask.request {
                MetadataRequest::Join if !self.volume().is_readable() => SessionEvent::NotReadable,
                MetadataRequest::Open | MetadataRequest::Join => SessionEvent::OpenRefused {
                    reason: refusal.message,
                },
                _ => SessionEvent::ConfigChanged(Box::new(self.view())),
            },
        })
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
        capacity_bytes: CAPACITY_BYTES,
        incarnation,
        labels: Default::default(),
    }
}

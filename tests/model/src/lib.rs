//! An explicit-state model of the replication rules (R0 to R12 in `docs/internals/replication.md`),
//! of snapshots (`docs/internals/snapshots.md`) and of shared mode: one file per rule.
//!
//! # How to read it
//!
//! A [`state`] is everything that replicas, clients and Raft know, what is on its way between them, and what the
//! [`oracle`] has seen. Each file named after a rule lists the *steps* that the rule allows in a state, and says of each
//! in a sentence what happens. [`explore`](mod@explore) tries all of them, breadth first, as often as the [`bounds`] allow,
//! from a start at which client A serves and nothing was written. It reports the first state that the oracle refuses,
//! and the sentences on the way there: a shortest counter-example.
//!
//! Each condition that a rule asks for is one of the [`clauses`]. Taken away, it yields a counter-example in one of the
//! [`scenarios`]; with all of them there is none. `ashlar-model --list` lists both, `ashlar-model --without NAME` tells the
//! history. The tests do that for every clause.
//!
//! # What is modelled
//!
//! - One or two blocks, or one block in two layers; two or three replicas; up to three clients, each of which may crash,
//!   be replaced without knowing it, or close.
//! - Messages that are lost, late, doubled and overtaken. Exclusions without any reason. Power losses that take any part of
//!   what was not flushed, of one replica or of all under a holder that lives on, of which one may stay away; and restarts
//!   that take nothing.
//! - Rebuilds, also across opens, power losses of source and target, and snapshots. Trims whose tombstones are
//!   forgotten. Bad blocks and their repair.
//! - Leases by clocks that drift. Reads and renewals whose answers are slow.
//! - A client that reads while nobody holds the volume, and is not told when somebody does; a daemon that rebuilds the volume beside it.
//! - A holder that is set aside although it may live, daemons that have the volume meanwhile, and its return.
//! - A node that boots from an earlier image, and the floor that exposes it.
//! - A node that forwards a write to the holder, and lives on when the holder does not.
//! - In a model of its own, [`w14_resend`]: the only client of a multi-attach volume crashes.
//!
//! # What is not
//!
//! - Liveness: a state in which nothing happens any more is no violation. Metadata that is not available is a command that
//!   does not happen.
//! - `min_replicas`; sub-block writes; the log inside a store ("superseded" is answered once what supersedes is logged, R3);
//!   descriptors (a configuration is durable on the replicas before it is relied on, R0); several replica groups.
//! - Processes of one client that follow each other, and what one notes for the next (R5).
//! - Groups of volumes that are snapshotted together (S3: hold times); merged layers (S6, S7); clones.
//! - Of shared mode all but W3 and W6: one node forwards one write, on a connection that brings nothing late (W4), and is never put out (W8).
//! - Rollbacks together with rebuilds or snapshots, and of a disk that keeps its incarnation. The simulator has those.
//! - A rebuild that gives up on a block that is corrupt at every source. Here it waits for an intact one (`copy-verifies`).
//! - Torn writes are lost ones here: a store that would show half of a block shows a bad one (R8).
//! - Answers other than of reads and renewals arrive with what they answer; only requests are late. A flush and a fence are
//!   applied and answered in one step.
//!
//! # Conditions of the rules that the model does not need
//!
//! In these bounds nothing breaks without them, so they are no clauses, and the steps happen also where the rule forbids
//! them:
//!
//! - R9: a tombstone is forgotten only with *all replicas in sync* ([`r9_trim`]).
//! - R6: the lease is judged *when the answer arrives*; when the replica answers does as well ([`r6_reads`]).
//! - R7: *any change of the configuration* restarts a rebuild. Only an open does, and a new rebuild.
//! - S2, for one volume: writes are *held until the commit* ([`snapshots`]).
//!
//! They may still be what makes an implementation simple. A larger bound may need them.

pub mod bounds;
pub mod clauses;
pub mod clocks;
pub mod explore;
pub mod faults;
pub mod oracle;
pub mod r0_configuration;
pub mod r10_readers;
pub mod r11_absence;
pub mod r12_rollback;
pub mod r1_open;
pub mod r2_reconcile;
pub mod r3_write;
pub mod r4_exclude;
pub mod r5_flush;
pub mod r5_recover;
pub mod r6_reads;
pub mod r7_rebuild;
pub mod r8_integrity;
pub mod r9_trim;
pub mod scenarios;
pub mod shared_mode;
pub mod snapshots;
pub mod state;
pub mod w14_resend;

use bounds::{Bounds, Geometry};
use clauses::{Clause, Clauses};
use explore::Steps;
use state::{Client, List, Message, PLACES, Phase, ReplicaState, Request, State};

/// The rules, as far as they are on, in a world of a certain size.
#[derive(Clone, Copy, Debug)]
pub struct Model {
    pub clauses: Clauses,
    pub bounds: Bounds,
}

impl Model {
    pub fn has(&self, clause: Clause) -> bool {
        self.clauses.has(clause)
    }

    /// Client A serves, every replica is in sync, and nothing was ever written.
    pub fn initial(&self) -> State {
        let mut state = State {
            left: self.bounds.budget,
            ..State::default()
        };
        state.raft.epoch = r1_open::FIRST;
        state.raft.holder = Some(0);
        state.clients[0] = Client {
            phase: Phase::Serving,
            epoch: r1_open::FIRST,
            ..Client::default()
        };
        for (index, replica) in state.replicas.iter_mut().enumerate() {
            replica.store.fence = r1_open::FIRST;
            if index >= self.bounds.in_sync {
                replica.state = ReplicaState::Stale;
            }
            replica.was_in_sync = replica.state == ReplicaState::InSync;
            replica.views[0].state = replica.state;
        }
        r12_rollback::begin(self, &mut state);
        state
    }

    /// Everything that can happen next, one file per rule.
    pub fn steps(&self, state: &State, steps: &mut Steps) {
        r0_configuration::steps(self, state, steps);
        r1_open::steps(self, state, steps);
        r2_reconcile::steps(self, state, steps);
        r3_write::steps(self, state, steps);
        r4_exclude::steps(self, state, steps);
        r5_flush::steps(self, state, steps);
        r5_recover::steps(self, state, steps);
        r6_reads::steps(self, state, steps);
        r7_rebuild::steps(self, state, steps);
        r8_integrity::steps(self, state, steps);
        r9_trim::steps(self, state, steps);
        r10_readers::steps(self, state, steps);
        r11_absence::steps(self, state, steps);
        r12_rollback::steps(self, state, steps);
        snapshots::steps(self, state, steps);
        shared_mode::steps(self, state, steps);
        clocks::steps(self, state, steps);
        faults::steps(self, state, steps);
    }

    /// Whether a replica takes requests of this client: the fence lets it, and it is of the incarnation that it knows.
    fn reachable(&self, state: &State, client: usize, replica: usize) -> bool {
        let replica = &state.replicas[replica];
        let known = replica.views[client].incarnation == replica.store.incarnation
            || !self.has(Clause::Incarnation);
        known && replica.store.fence <= state.clients[client].epoch
    }

    /// Drops what can never matter again, so that states which differ only in it are one.
    fn tidy(&self, state: &mut State) {
        for replica in &mut state.replicas {
            let store = replica.store;
            replica.messages.retain(|message: &Message| {
                let connected = message.incarnation == store.incarnation;
                let wanted = match message.request {
                    Request::Pull => message.epoch == store.rebuild,
                    // R1: refused when it would be applied.
                    Request::Write | Request::Repair => {
                        message.epoch >= store.fence || !self.has(Clause::FenceAtApply)
                    }
                };
                connected && wanted
            });
            if state.left.power_losses == 0 {
                replica.store.older = [List::default(); PLACES];
            }
        }
        for block in 0..PLACES {
            let flushed = state.oracle.flushed[block];
            let floor = state.oracle.floor[block];
            let may_be_lost = state.left.power_losses > 0;
            state.oracle.seen[block].retain(|&seen| may_be_lost && seen > flushed && seen < floor);
        }
    }

    /// "block 2, " where there is more than one.
    fn block_name(&self, block: usize) -> String {
        match self.bounds.geometry {
            Geometry::TwoBlocks => format!("block {}, ", block + 1),
            Geometry::OneBlock | Geometry::TwoLayers => String::new(),
        }
    }

    /// "layer 1: ", "block 2: ", or nothing where there is only one place.
    fn block_or_layer(&self, place: usize) -> String {
        match self.bounds.geometry {
            Geometry::OneBlock => String::new(),
            Geometry::TwoBlocks => format!("block {}: ", place + 1),
            Geometry::TwoLayers => format!("layer {place}: "),
        }
    }

    /// " in layer 1", " in block 2".
    fn place_name(&self, place: usize) -> String {
        match self.bounds.geometry {
            Geometry::OneBlock => String::new(),
            Geometry::TwoBlocks => format!(" in block {}", place + 1),
            Geometry::TwoLayers => format!(" in layer {place}"),
        }
    }
}

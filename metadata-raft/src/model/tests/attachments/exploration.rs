//! Every attachment state that two clients and a storage daemon can give a degraded volume.
//!
//! It uses only names that the previous release has, so that it also runs there.

use std::collections::{BTreeSet, VecDeque};

use ashlar_proto::ids::SnapshotId;
use ashlar_proto::ticket::PublicKey;

use super::publications::{detach, publish, unpublish};
use crate::model::tests::*;

const DAEMON: u8 = 3;

fn opening(n: u8, force: bool) -> OpenVolume {
    OpenVolume {
        volume: VOLUME,
        client: client(n),
        node: NodeId(id16(n)),
        client_name: format!("client {n}"),
        force,
    }
}

fn operations(m: &Machine) -> Vec<Operation> {
    let (volume, epoch, snapshot) = (VOLUME, m.volume().epoch, SnapshotId::NIL);
    let mut all = vec![
        Operation::OpenToCare(opening(DAEMON, false)),
        close(DAEMON, epoch.0, true),
        close(DAEMON, epoch.0, false),
        Operation::BeginRevert { volume, snapshot },
        Operation::OpenToRevert(opening(1, false)),
        publish("node-1", AttachMode::Exclusive),
    ];
    for n in [1, 2] {
        let (client, node) = (client(n), format!("node-{n}"));
        let grant = m.state.writer(m.volume()).filter(|a| a.client == client);
        let share = |force| {
            Operation::ShareVolume(ShareVolume {
                open: opening(n, force),
                key: PublicKey([n; 32]),
                address: node.clone(),
                since: 0,
                take_from: None,
            })
        };
        all.extend([
            Operation::OpenVolume(opening(n, true)),
            Operation::OpenToLast(opening(n, false), grant.map_or(Epoch(0), |a| a.epoch)),
            Operation::JoinVolume(opening(n, false)),
            share(false),
            share(true),
            close(n, epoch.0, true),
            Operation::CloseToReturn {
                volume,
                client,
                epoch,
                clean: n == 1,
            },
            Operation::SetAside {
                volume,
                client,
                epoch,
            },
            Operation::LeaveSharing(LeaveSharing {
                volume,
                sharer: client,
                client,
                epoch,
            }),
            detach(n),
            Action::Detach {
                volume,
                client,
                evicted_grant: Some(grant.map_or(epoch, |a| a.epoch)),
            }
            .operation(),
            publish(&node, AttachMode::ReadOnly),
            publish(&node, AttachMode::Shared),
            unpublish(&node),
        ]);
    }
    all.retain(|operation| operation.level() <= m.state.level().0);
    all
}

/// What distinguishes two states. Epochs and the order of clients do not.
fn summary(m: &Machine) -> String {
    let (state, v) = (&m.state, m.volume());
    let attached = state.attachments(v).map(|a| (a.client, a.mode as u8));
    let sharers = state.sharing(VOLUME).into_iter().flat_map(|s| &s.sharers);
    let clients: BTreeSet<_> = attached
        .chain(sharers.map(|s| (s.client, u8::MAX)))
        .collect();
    // A new epoch turns a returning client into an evicted one.
    let mut moved = copy(m);
    moved.ok(move_replica(1, 4));
    let evicted = [state, &moved.state].map(|state| state.absent(VOLUME).is_some());
    format!(
        "{:?}",
        (clients, evicted, v.clean, v.reverting, &v.publications)
    )
}

fn copy(m: &Machine) -> Machine {
    Machine {
        state: m.state.clone(),
        next: m.next,
    }
}

/// Tries every command in every state, and returns the states. `visit` gets each outcome.
pub(in crate::model::tests) fn explore(
    level: u32,
    mut visit: impl FnMut(&Response, &State),
) -> Vec<Machine> {
    let mut first = Machine::with_volume(4, 3);
    first.ok(Operation::RaiseLevel {
        level,
        release: "test".into(),
    });
    first.open(1, false).unwrap();
    for (disk, state) in [(2, InSync), (3, InSync), (1, Stale)] {
        assert!(first.change(1, first.volume().epoch.0, disk, state));
    }
    first.ok(close(1, first.volume().epoch.0, true));
    let mut seen = BTreeSet::from([summary(&first)]);
    let (mut queue, mut states) = (VecDeque::from([first]), Vec::new());
    while let Some(before) = queue.pop_front() {
        for operation in operations(&before) {
            let mut after = copy(&before);
            visit(&after.run(operation), &after.state);
            if after.volume() != before.volume() && seen.insert(summary(&after)) {
                queue.push_back(after);
            }
        }
        states.push(before);
    }
    states
}

#[test]
fn every_state_reaches_a_rebuild_after_all_clients_die() {
    let states = explore(ashlar_platform::level::LEVEL, |_, _| {});
    assert!(states.len() > 100, "{}", states.len());
    for mut m in states {
        let (summary, epoch) = (summary(&m), m.volume().epoch);
        if !m.volume().is_left_to_care() {
            let (volume, client) = (VOLUME, m.state.writer(m.volume()).unwrap().client);
            m.run(Operation::SetAside {
                volume,
                client,
                epoch,
            })
            .expect(&summary);
        }
        assert!(m.state.neglected().eq([VOLUME]), "{summary}");
        m.run(Operation::OpenToCare(opening(DAEMON, false)))
            .expect(&summary);
        m.ok(begin(m.volume().epoch.0, 1));
        assert!(m.change(DAEMON, m.volume().epoch.0, 1, InSync), "{summary}");
    }
}

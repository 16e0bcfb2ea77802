//! Metadata: what clients ask of it, what it tells them, and which losses of power took everything there was.
//!
//! Invariants:
//! - A question is asked again until it is answered, as a real client does; only the first answer counts.
//! - While questions get lost, some also arrive late: long after another copy was answered, or as the only one, of a client that is gone by then.

use ashlar_platform::clock::Time;
use ashlar_proto::ids::ReplicaState;
use nbd_client::engine::{MetadataRequest, SessionEvent};

use super::super::client::{Client, ClientState, Inbound, Pending};
use super::super::history::Rollback;
use super::super::metadata::{self, Ask};
use super::super::schedule::MS;
use super::{ASK_RETRY_NS, Cluster, Timer};

/// Of the commands that are sent while questions get lost, one in so many is also under way for long.
const LATE_ONE_IN: u64 = 3;
/// So long at most. The clients' connections to metadata live no longer if nothing comes through.
const LATE_NS_MAX: u64 = 4_000 * MS;

impl Cluster {
    /// The volume changed: watchers hear of it, and lossy replicas that are not in sync any more do not
    /// count.
    pub(in crate::sim) fn metadata_changed(&mut self) {
        let volume = self.metadata.volume();
        let summary: Vec<Vec<(u8, ReplicaState)>> = volume
            .groups
            .iter()
            .map(|g| g.iter().map(|r| (r.disk.0[15], r.state)).collect())
            .collect();
        let (epoch, holder) = (volume.epoch, volume.holder.as_ref().map(|h| h.client));
        self.tell(|| format!("metadata: epoch {} holder {holder:?} {summary:?}", epoch.0));
        self.forget_excluded(&summary);
        self.look_for_total_loss();
        let clients: Vec<u32> = self
            .clients
            .values()
            .filter(|c| c.lives())
            .map(|c| c.host)
            .collect();
        for client in clients {
            let delay = self.rng.between(MS / 10, 5 * MS);
            self.timer(delay, Timer::Watch { client });
        }
    }

    /// Lossy replicas that are not in sync any more do not count. An exclusion alone never makes a loss
    /// total: R4 flushes a replica that remains first.
    fn forget_excluded(&mut self, summary: &[Vec<(u8, ReplicaState)>]) {
        let lossy_before: Vec<bool> = self
            .in_sync
            .iter()
            .enumerate()
            .map(|(g, nodes)| nodes.iter().all(|n| self.lossy.contains_key(&(g, *n))))
            .collect();
        self.in_sync = summary
            .iter()
            .map(|group| {
                let in_sync = group.iter().filter(|(_, s)| *s == ReplicaState::InSync);
                in_sync.map(|(n, _)| u32::from(*n)).collect()
            })
            .collect();
        for (g, nodes) in self.in_sync.iter().enumerate() {
            let all = nodes.iter().all(|n| self.lossy.contains_key(&(g, *n)));
            let excluded_only = all && lossy_before.get(g) == Some(&false);
            self.lossy
                .retain(|(group, node), _| *group != g || (nodes.contains(node) && !excluded_only));
        }
    }

    /// Whether every in-sync replica of some group has lost power since it was known good.
    pub(in crate::sim) fn look_for_total_loss(&mut self) {
        let volume = self.metadata.volume();
        for (index, group) in volume.groups.iter().enumerate() {
            let in_sync = group.iter().filter(|r| r.state == ReplicaState::InSync);
            let times: Option<Vec<Time>> = in_sync
                .map(|r| self.lossy.get(&(index, metadata::node_of(r.disk))).copied())
                .collect();
            if let Some(first) = times.and_then(|t| t.into_iter().min()) {
                let known = self.total_loss.unwrap_or(first);
                self.total_loss = Some(known.min(first));
            }
        }
    }

    /// A client serves, or a flush failed: what a total loss took is gone from now on.
    pub(super) fn settle_total_loss(&mut self) {
        if let Some(from) = self.total_loss.take() {
            self.lossy.clear();
            if !self.everything_durable {
                self.tell(|| "unflushed writes may be gone".to_owned());
                self.history.rollbacks.push(Rollback {
                    from,
                    until: self.now,
                });
            }
        }
    }

    pub(super) fn ask(&mut self, host: u32, request: MetadataRequest) {
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        let number = client.next_ask;
        client.next_ask += 1;
        if let MetadataRequest::Close { epoch, .. } = request {
            client.closes = epoch;
        }
        let ask = Ask {
            client: client.id,
            number,
            request,
            force: client.force,
            care: client.care.map(metadata::node_id),
            reverts: client.reverts,
            lasting: client.device.grant,
        };
        self.note(|| format!("k{host} asks metadata {:?}", ask.request));
        if let Some(client) = self.clients.get_mut(&host) {
            client.pending.insert(
                number,
                Pending {
                    ask,
                    opened_once: None,
                },
            );
        }
        self.send_ask(host, number);
        self.timer(
            ASK_RETRY_NS,
            Timer::AskAgain {
                client: host,
                number,
            },
        );
    }

    pub(super) fn send_ask(&mut self, client: u32, number: u64) {
        let frozen = !self.clients.get(&client).is_some_and(Client::runs);
        if frozen {
            return;
        }
        self.send_late(client, number);
        if self.metadata_drops(client, 0) {
            return;
        }
        let delay = self.rng.between(MS / 5, 8 * MS);
        self.timer(delay, Timer::AskArrives { client, number });
    }

    /// Perhaps another copy of a question, which takes long.
    fn send_late(&mut self, client: u32, number: u64) {
        if self.metadata_lossy.is_none() || self.cuts.contains_key(&(client, 0)) {
            return;
        }
        let asker = self.clients.get(&client);
        let pending = asker.and_then(|c| c.pending.get(&number));
        if let Some(pending) = pending.filter(|p| p.is_command())
            && self.late.chance(1, LATE_ONE_IN)
        {
            let pending = Box::new(pending.clone());
            let delay = self.late.between(MS, LATE_NS_MAX);
            self.timer(delay, Timer::AskArrivesLate { client, pending });
        }
    }

    fn metadata_drops(&mut self, from: u32, to: u32) -> bool {
        let lossy = self
            .metadata_lossy
            .is_some_and(|one_in| self.rng.chance(1, one_in));
        lossy || self.cuts.contains_key(&(from, to))
    }

    pub(super) fn ask_arrives(&mut self, client: u32, number: u64) {
        let asker = self.clients.get(&client);
        if let Some(pending) = asker.and_then(|c| c.pending.get(&number)).cloned() {
            let again = Timer::AskArrives { client, number };
            self.carry_out(client, pending, again);
        }
    }

    /// Whatever became of who asked, and of the question, in the meantime.
    pub(super) fn ask_arrives_late(&mut self, client: u32, pending: Box<Pending>) {
        self.tell(|| format!("LATE from k{client}: {:?}", pending.ask.request));
        let again = Timer::AskArrivesLate {
            client,
            pending: pending.clone(),
        };
        self.carry_out(client, *pending, again);
    }

    /// `again`: to be looked at a little later, if the volume is not free yet.
    fn carry_out(&mut self, client: u32, mut pending: Pending, again: Timer) {
        if self.metadata_down > 0 {
            return;
        }
        let number = pending.ask.number;
        if let MetadataRequest::ReportHeld { epoch, number } = pending.ask.request {
            self.snapshot_held(pending.ask.client, epoch, number);
            if let Some(client) = self.clients.get_mut(&client) {
                client.pending.remove(&pending.ask.number);
            }
            return;
        }
        if let Some(changed) = self.metadata.scrub_request(&pending.ask) {
            if changed {
                self.metadata_changed();
            }
            if let Some(client) = self.clients.get_mut(&client) {
                client.pending.remove(&pending.ask.number);
            }
            return;
        }
        if let MetadataRequest::Share { take_from, .. } = &mut pending.ask.request
            && take_from.is_some_and(|holder| self.hears_client(holder))
        {
            *take_from = None;
        }
        let opening = pending.ask.request == MetadataRequest::Open;
        let shares = matches!(pending.ask.request, MetadataRequest::Share { .. });
        let wants = opening || shares || pending.ask.request == MetadataRequest::Join;
        if wants && pending.ask.care.is_none() && !self.metadata.vacate(Some(&pending.ask)) {
            // The daemon that cares for it hears of that with its next heartbeat.
            return self.timer(20 * MS, again);
        }
        let delay = self.rng.between(MS / 5, 8 * MS);
        if let (true, None) = (opening, pending.opened_once) {
            let opened_once = self.metadata.volume().opened_once;
            if !self.metadata_drops(0, client) {
                self.timer(
                    delay,
                    Timer::OpenedOnce {
                        client,
                        number,
                        opened_once,
                    },
                );
            }
            return;
        }
        let volume = self.metadata.volume();
        let is_held = volume.holder.is_some() && !volume.is_readable();
        if pending.ask.request == MetadataRequest::Join && is_held {
            // As the real process does: it asks again until nobody holds the volume who may write.
            return;
        }
        let before = self.metadata.volume().revision;
        let opened_once = pending.opened_once.unwrap_or(true);
        let event = self.metadata.answer(&pending.ask, opened_once);
        if self.metadata.volume().revision != before {
            self.metadata_changed();
        }
        if let Some(event) = event
            && !self.metadata_drops(0, client)
        {
            self.timer(
                delay,
                Timer::Answered {
                    client,
                    number,
                    event: Box::new(event),
                },
            );
        }
    }

    /// Another metadata member leads. What was on its way back from the former one may be lost: whoever asked asks again.
    pub(super) fn new_leader(&mut self) {
        self.metadata_down = self.metadata_down.saturating_sub(1);
        if let Err(text) = self.metadata.change_leader() {
            return self.problem(text);
        }
        if self.rng.coin() {
            self.timers
                .retain(|_, timer| !matches!(timer, Timer::Answered { .. }));
        }
        self.tell(|| "another metadata member leads".to_owned());
        self.snapshot_over();
        self.metadata_changed();
    }

    pub(super) fn answered(&mut self, host: u32, number: u64, event: Box<SessionEvent>) {
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        if !client.lives() || client.pending.remove(&number).is_none() {
            return;
        }
        if let SessionEvent::Granted { .. } = *event {
            client.granted = true;
        }
        match client.state {
            ClientState::Frozen => client.inbox.push_back(Inbound::Session(event)),
            _ => self.session(host, *event),
        }
    }

    pub(in crate::sim) fn watch(&mut self, host: u32) {
        let reachable = self.metadata_down == 0 && !self.cuts.contains_key(&(0, host));
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        if !reachable || !client.granted || !client.lives() {
            return;
        }
        let lags = self.metadata_behind > 0;
        let Some(view) = self.metadata.watched(lags, client.revision) else {
            return;
        };
        client.revision = view.revision;
        let event = Box::new(SessionEvent::ConfigChanged(Box::new(view)));
        match client.state {
            ClientState::Frozen => client.inbox.push_back(Inbound::Session(event)),
            _ => self.session(host, *event),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::node::tests::cluster;
    use super::*;

    fn run_until(cluster: &mut Cluster, what: impl Fn(&Cluster) -> bool) {
        let end = cluster.in_ms(60_000);
        while !what(cluster) {
            assert!(cluster.now() < end, "not in time");
            cluster.run_until(cluster.in_ms(100));
            assert_eq!(cluster.problems, Vec::<String>::new());
        }
    }

    #[test]
    fn what_is_lost_each_time_that_it_is_asked_may_arrive_late() {
        let mut cluster = cluster();
        let host = cluster.start_client(false, false);
        run_until(&mut cluster, |c| c.clients[&host].serving);
        cluster.metadata_lossy = Some(1);
        cluster.close(host);
        run_until(&mut cluster, |c| c.metadata.volume().holder.is_none());
    }
}

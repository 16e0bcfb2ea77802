//! The I/O scheduler of one disk (docs/internals/scheduling.md): start-time fair queueing over
//! volumes and background classes, behind limits that follow measured latency.
//!
//! Invariants:
//! - A flow that has the disk to itself is limited only by memory and the WAL quota.
//! - Light work never waits here, but is charged like any other.
//! - Each lane of a flow starts its work in arrival order.
//! - Queued work has a deadline, or waits for work in flight.

mod flow;
mod goal;
mod idling;
mod limit;
mod survey;
#[cfg(test)]
mod tests;
mod unsynced;
mod wal_window;

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::weight::Weight;
use ashlar_proto::wire::Window;
use rustc_hash::FxHashMap;

pub(super) use self::flow::{Class, Demand, Kind, Owner};
use self::flow::{Flow, MEMORY, Queued};
use self::goal::Goal;
use self::idling::{Heavy, Idling};
use self::limit::{Limit, Sample};
use self::survey::{Survey, WEIGHT_SCALE};
use self::unsynced::Unsynced;
use self::wal_window::WalWindow;
use crate::store::Pressure;

/// The lowest limit on the cost in flight: two pages, or four small requests.
const DEPTH_FLOOR: u64 = 128 << 10;
/// A disk that takes longer for a small write gets half that floor beside light reads.
const SEEK_TIME: Duration = Duration::from_millis(5);
/// About what a hard disk transfers in the time of a seek and a flush.
const SEEK_BYTES: u64 = 2 << 20;
/// A volume is shallow up to this cost in flight and unflushed. It is below any window.
const SHALLOW_MAX: u64 = 120 << 10;
/// The unused share that a flow can save up, as a cost at the default weight.
const CREDIT: u64 = 2 << 20;
/// Virtual time per cost at a weight of 1.
const TAG_SCALE: u64 = Weight::DEFAULT.get() as u64 * WEIGHT_SCALE;
/// The most that credits add to the windows of all volumes, so that the queues stay short.
const CREDITED_MAX: u64 = 32 << 20;
/// A volume keeps its tag for this long after it had queued work.
const KEEP: Duration = Duration::from_secs(4);
const SURVEY_INTERVAL: Duration = Duration::from_millis(10);
/// Latencies are compared within size classes, one per power of two from 4 KiB to 1 MiB.
const SIZES: usize = 9;

/// How work was started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Start {
    /// Nobody competes with it.
    Alone,
    Light,
    /// Within the limits.
    Heavy,
}

/// Work in flight. It must be passed to [`Scheduler::finish`].
#[derive(Clone, Copy, Debug)]
#[must_use]
pub(super) struct Permit {
    flow: u32,
    demand: Demand,
    start: Start,
    /// Whether it counts as unsynced.
    is_counted: bool,
    /// The heavy cost that was in flight before it.
    load: u32,
    at: Time,
}

/// See the module. `T` is the work that waits.
pub(super) struct Scheduler<T> {
    /// The classes at their numbers, then volumes.
    flows: Vec<Flow<T>>,
    by_volume: FxHashMap<VolumeId, u32>,
    vacant: Vec<u32>,
    active: Vec<u32>,
    /// The flows with queued work.
    backlog: Vec<u32>,
    weights: BTreeMap<VolumeId, Weight>,
    /// The tag of the latest heavy work.
    virtual_time: u64,
    survey: Survey,
    goal: Goal,
    survey_at: Time,
    pressure: Pressure,
    /// The cost in flight that is not light.
    load: u64,
    depth: Limit,
    unsynced: Unsynced,
    wal_window: WalWindow,
    idling: Idling,
}

impl<T> Scheduler<T> {
    pub fn new() -> Self {
        let classes = Class::ALL.map(|class| Flow::new(Owner::Class(class), 1));
        Self {
            flows: classes.into(),
            by_volume: FxHashMap::default(),
            vacant: Vec::new(),
            active: Vec::new(),
            backlog: Vec::new(),
            weights: BTreeMap::new(),
            virtual_time: CREDIT,
            survey: Survey::default(),
            goal: Goal::Shares,
            survey_at: Time(0),
            pressure: Pressure::default(),
            load: 0,
            depth: Limit::new(DEPTH_FLOOR, Kind::COUNT * SIZES),
            unsynced: Unsynced::new(),
            wal_window: WalWindow::default(),
            idling: Idling::default(),
        }
    }

    /// Replaces the weights. A volume that is not listed has the default.
    pub fn set_weights(&mut self, weights: BTreeMap<VolumeId, Weight>) {
        for (volume, weight) in &weights {
            if self.weights.get(volume) != Some(weight) {
                tracing::info!(%volume, %weight, "the volume has a new weight");
            }
        }
        self.weights = weights;
        for flow in &mut self.flows {
            if let Owner::Volume(volume) = flow.owner {
                flow.weight = weight_of(&self.weights, volume);
            }
        }
    }

    pub fn set_pressure(&mut self, pressure: Pressure) {
        if pressure.is_urgent != self.pressure.is_urgent {
            self.survey_at = Time(0);
        }
        self.pressure = pressure;
    }

    /// Whether any work is limited now, or would be.
    #[inline]
    pub fn is_limiting(&self) -> bool {
        self.survey.rivals > 1 || self.survey.has_light()
    }

    /// Whether heavy work may have to pause for a light flow.
    pub fn protects_light(&self) -> bool {
        self.survey.has_light() && self.survey.has_heavy_rival
    }

    #[inline]
    pub fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// The number of reads that a class has queued.
    pub fn queued_reads(&self, class: Class) -> usize {
        self.flows[class as usize].lanes[0].len()
    }

    /// Starts new work if it may start now. Otherwise the caller must [`Self::enqueue`] it.
    #[inline]
    pub fn try_start(&mut self, now: Time, owner: Owner, demand: Demand) -> Option<Permit> {
        let index = self.index_of(owner);
        let is_light = self.classify(now, index, demand);
        let flow = &self.flows[index as usize];
        let is_new = flow.surveyed.is_none();
        if is_new {
            self.active.push(index);
        }
        if flow.surveyed != Some(flow.is_light(now)) || now >= self.survey_at {
            self.take_survey(now);
        }
        self.advance(now);
        let (flow, lane) = (&self.flows[index as usize], demand.lane());
        let is_next = flow.lanes[lane].is_empty() && flow.has_room(lane);
        let start = if is_light {
            Start::Light
        } else if demand.kind == Kind::Flush
            || (is_next && !self.limits(owner) && !self.lacks_wal(owner, demand))
        {
            Start::Alone
        } else if is_next && self.backlog.is_empty() && self.admits(owner, demand) {
            Start::Heavy
        } else {
            return None;
        };
        Some(self.start(now, index, demand, start))
    }

    /// Queues work for which [`Self::try_start`] has just returned `None`.
    pub fn enqueue(&mut self, now: Time, owner: Owner, demand: Demand, item: T) {
        let index = self.index_of(owner);
        let lacks_wal = self.lacks_wal(owner, demand);
        let flow = &mut self.flows[index as usize];
        if lacks_wal && flow.is_volume() {
            flow.outruns_until = now.after(wal_window::HOLD);
        }
        if !flow.has_queued() {
            self.backlog.push(index);
        }
        flow.lanes[demand.lane()].push_back(Queued {
            since: now,
            demand,
            item,
        });
    }

    /// Starts the next queued work that may start.
    pub fn next(&mut self, now: Time) -> Option<(Permit, T)> {
        if now >= self.survey_at {
            self.take_survey(now);
        }
        self.advance(now);
        if let Some((index, lane)) = self.choose(now) {
            let flow = &self.flows[index as usize];
            if flow.is_volume() && self.lacks_wal(flow.owner, flow.lanes[lane].front()?.demand) {
                self.wal_window.on_overdue(now);
            }
            return self.start_queued(now, index, lane);
        }
        if self.has_backlog() && !self.depth.admits(self.load) {
            self.depth.on_reached();
        }
        if self.awaits_sync() && !self.unsynced.admits(0) {
            self.unsynced.on_reached();
        }
        None
    }

    /// Starts the oldest queued work of an owner, regardless of any limit.
    pub fn expedite(&mut self, now: Time, owner: Owner) -> Option<(Permit, T)> {
        let index = match owner {
            Owner::Volume(volume) => *self.by_volume.get(&volume)?,
            Owner::Class(class) => class as u32,
        };
        let lanes = self.flows[index as usize].lanes.iter().enumerate();
        let heads = lanes.filter_map(|(lane, queue)| Some((queue.front()?.since, lane)));
        let (_, lane) = heads.min()?;
        self.advance(now);
        self.start_queued(now, index, lane)
    }

    /// Like [`Self::expedite`], for any owner.
    pub fn expedite_any(&mut self, now: Time) -> Option<(Permit, T)> {
        let owner = self.flows[*self.backlog.first()? as usize].owner;
        self.expedite(now, owner)
    }

    /// When the oldest queued read of a class arrived.
    pub fn oldest_read(&self, class: Class) -> Option<Time> {
        Some(self.flows[class as usize].lanes[0].front()?.since)
    }

    /// Removes the oldest queued read of a class without starting it.
    pub fn cancel_oldest_read(&mut self, class: Class) -> Option<T> {
        self.dequeue(class as u32, 0).map(|queued| queued.item)
    }

    /// Ends work that was carried out.
    #[inline]
    pub fn finish(&mut self, now: Time, permit: Permit) {
        self.cancel(now, permit);
        let Permit { demand, load, .. } = permit;
        if permit.start == Start::Heavy && self.goal.learns_from(demand.kind) {
            let size = (demand.bytes >> 12).max(1).ilog2() as usize;
            let sample = Sample {
                kind: demand.kind as usize * SIZES + size.min(SIZES - 1),
                load: load.into(),
                concurrency: (u64::from(load) / demand.cost()) as u32,
                latency: now.since(permit.at),
            };
            if self.flows[permit.flow as usize].is_volume() {
                self.idling
                    .on_heavy_ended(now, demand.bytes, sample.latency);
            }
            self.depth.sample(sample, self.goal.depth_tolerance());
        }
    }

    /// Ends work whose latency says nothing about the device.
    #[inline]
    pub fn cancel(&mut self, now: Time, permit: Permit) {
        self.advance(now);
        let demand = permit.demand;
        let flow = &mut self.flows[permit.flow as usize];
        if !invariant!(
            flow.in_flight[demand.lane()] >= demand.cost(),
            "work ends only once"
        ) {
            return;
        }
        flow.in_flight[demand.lane()] -= demand.cost();
        flow.active_until = now.after(MEMORY);
        match permit.start {
            Start::Light => self.idling.on_light_ended(now, self.heavy()),
            _ if demand.kind == Kind::Flush => {}
            Start::Alone | Start::Heavy => self.load -= demand.cost(),
        }
        if permit.is_counted {
            self.unsynced.on_write_ended(demand.unsynced());
        }
    }

    /// The window for the flow of this work.
    #[inline]
    pub fn window(&self, now: Time, permit: &Permit) -> Window {
        let flow = &self.flows[permit.flow as usize];
        let share_of = |total| total * flow.weight / self.survey.heavy_weight.max(flow.weight);
        let for_wal = self
            .wal_window
            .total(now)
            .filter(|_| now < flow.outruns_until)
            .map(share_of);
        if self.survey.rivals < 2 || (permit.start == Start::Light && now >= flow.deep_until) {
            return for_wal.map_or(Window::UNLIMITED, Window::at_most);
        }
        let depth = self.depth.value().max(self.least_limit(permit.demand));
        let share = share_of(self.goal.windows(depth));
        // The credit restores a flow's share where the queue is a link and not this disk.
        let credit = if flow.has_queued() {
            0
        } else {
            self.credit(flow)
        };
        let credited_max = CREDITED_MAX * flow.weight / self.survey.volume_weight.max(flow.weight);
        let credited = (credit * flow.weight / TAG_SCALE).min(credited_max);
        Window::at_most((share.max(DEPTH_FLOOR) + credited).min(for_wal.unwrap_or(u64::MAX)))
    }

    /// Whether the store should start a sync now.
    pub fn take_sync_request(&mut self, now: Time) -> bool {
        let is_due = self.sync_at().is_some_and(|at| at <= now);
        if is_due {
            self.unsynced.on_sync_requested(now);
        }
        is_due
    }

    pub fn on_sync_started(&mut self, now: Time) {
        self.advance(now);
        self.unsynced.on_sync_started(now);
    }

    pub fn on_sync_ended(&mut self, now: Time) {
        self.advance(now);
        self.unsynced.on_sync_ended(now, self.goal);
    }

    /// When [`Self::next`] or [`Self::take_sync_request`] has something that no completion announces.
    pub fn next_deadline(&self) -> Option<Time> {
        if self.backlog.is_empty() {
            return None;
        }
        let starts =
            self.heads().map(
                |(_, flow, _, head)| match self.admits(flow.owner, head.demand) {
                    true => Time(0),
                    false => flow.overdue_at(head),
                },
            );
        let rest = self.idling.deadline(self.heavy());
        starts.chain(rest).chain(self.sync_at()).min()
    }

    #[inline]
    fn index_of(&mut self, owner: Owner) -> u32 {
        match owner {
            Owner::Class(class) => class as u32,
            Owner::Volume(volume) => match self.by_volume.get(&volume) {
                Some(index) => *index,
                None => self.add_volume(volume),
            },
        }
    }

    fn add_volume(&mut self, volume: VolumeId) -> u32 {
        let flow = Flow::new(Owner::Volume(volume), weight_of(&self.weights, volume));
        let index = self.vacant.pop().unwrap_or(self.flows.len() as u32);
        match self.flows.get_mut(index as usize) {
            Some(slot) => *slot = flow,
            None => self.flows.push(flow),
        }
        self.by_volume.insert(volume, index);
        index
    }

    /// Records the arrival of work, and returns whether it is light: its volume is shallow, or uses
    /// clearly less than its share.
    #[inline]
    fn classify(&mut self, now: Time, index: u32, demand: Demand) -> bool {
        let (flow, until) = (&mut self.flows[index as usize], now.after(MEMORY));
        flow.active_until = until;
        if !flow.is_volume() {
            return false;
        }
        if matches!(demand.kind, Kind::Durable | Kind::Flush) {
            if now >= flow.commits_until {
                self.survey_at = Time(0);
            }
            flow.commits_until = until;
        }
        match demand.kind {
            Kind::Flush => {
                flow.unflushed = 0;
                return flow.is_light(now);
            }
            Kind::Logged | Kind::Paged => flow.unflushed += demand.cost(),
            _ => {}
        }
        let in_flight = flow.in_flight[0] + flow.in_flight[1] + demand.cost();
        let is_write = demand.unsynced() > 0;
        if flow.has_queued()
            || in_flight > SHALLOW_MAX
            || (is_write && flow.unflushed > SHALLOW_MAX)
        {
            flow.deep_until = until;
        }
        if now >= flow.deep_until {
            return true;
        }
        let flow = &self.flows[index as usize];
        let is_light = self.survey.rivals > 1
            && !flow.has_queued()
            && self.credit(flow) >= CREDIT / 2 + demand.cost() * TAG_SCALE / flow.weight;
        if !is_light {
            self.flows[index as usize].heavy_until = until;
        }
        is_light
    }

    /// How far a flow is behind, in virtual time.
    #[inline]
    fn credit(&self, flow: &Flow<T>) -> u64 {
        self.virtual_time.saturating_sub(flow.tag).min(CREDIT)
    }

    fn take_survey(&mut self, now: Time) {
        self.advance(now);
        self.active.retain(|&index| {
            let flow = &mut self.flows[index as usize];
            let is_active = flow.is_active(now);
            flow.surveyed = flow.surveyed.filter(|_| is_active);
            is_active
        });
        self.survey = Survey::take(now, &mut self.flows, &self.active, self.pressure.is_urgent);
        self.by_volume.retain(|_, &mut index| {
            // One that only waits for another replica must not return with new credit.
            let flow = &self.flows[index as usize];
            let is_kept = flow.surveyed.is_some() || now < flow.kept_until;
            self.vacant.extend((!is_kept).then_some(index));
            is_kept
        });
        self.survey_at = now.after(SURVEY_INTERVAL);
        self.idling.configure(now, &self.survey);
        self.goal = Goal::of(&self.survey, &self.idling);
    }

    #[inline]
    fn heavy(&self) -> Heavy {
        if self.load > 0 {
            Heavy::InFlight
        } else if self.unsynced.is_pending() {
            Heavy::Unsynced
        } else {
            Heavy::None
        }
    }

    /// Accounts for the time up to now. It precedes every change of what is in flight.
    #[inline]
    fn advance(&mut self, now: Time) {
        self.idling.advance(now, self.heavy());
    }

    /// Whether requests wait in the store for this job. They may be what fills the limits.
    #[inline]
    fn is_awaited(&self, owner: Owner) -> bool {
        let jobs = [Class::WriteBack, Class::Coalesce, Class::Flatten];
        self.pressure.is_blocking && jobs.map(Owner::Class).contains(&owner)
    }

    /// Whether the limits apply to the work of this owner.
    #[inline]
    fn limits(&self, owner: Owner) -> bool {
        match owner {
            _ if self.is_awaited(owner) => false,
            Owner::Class(Class::WriteBack) => self.is_limiting(),
            _ => self.survey.rivals > 1,
        }
    }

    /// Whether heavy work must wait for WAL quota, as it may without any rival.
    #[inline]
    fn lacks_wal(&self, owner: Owner, demand: Demand) -> bool {
        let is_logged = || match demand.kind {
            Kind::Logged | Kind::Copy | Kind::Durable => true,
            Kind::Paged => self.pressure.logs_pages,
            Kind::Read | Kind::Direct | Kind::Flush => false,
        };
        self.pressure.wal_is_scarce && is_logged() && !self.is_awaited(owner)
    }

    fn reads_wait_for_seeks(&self) -> bool {
        matches!(self.goal, Goal::Reads | Goal::SlowReads)
            && self.depth.baseline(Kind::Direct as usize * SIZES) > Some(SEEK_TIME)
    }

    /// The least that the limits allow of such work. Where each commit costs a seek or a slow sync,
    /// smaller sequential batches would hardly shorten it, and would leave their writer no share.
    #[inline]
    fn least_limit(&self, demand: Demand) -> u64 {
        let is_slow = || self.unsynced.baseline() > Some(SEEK_TIME);
        match demand.kind {
            Kind::Paged | Kind::Logged if self.goal.is_commits() && is_slow() => SEEK_BYTES,
            _ => 0,
        }
    }

    fn exceeds_unsynced(&self, demand: Demand) -> bool {
        demand.unsynced() > 0 && !self.unsynced.admits(self.least_limit(demand))
    }

    /// Whether heavy work may start.
    fn admits(&self, owner: Owner, demand: Demand) -> bool {
        let is_within_limits = || {
            (self.depth).admits_at_least(self.load, self.least_limit(demand))
                && (self.load < DEPTH_FLOOR / 2 || !self.reads_wait_for_seeks())
                && !self.idling.is_paused()
                && !(self.survey.has_light() && self.exceeds_unsynced(demand))
        };
        !self.lacks_wal(owner, demand) && (!self.limits(owner) || is_within_limits())
    }

    /// The first work of each lane that has room, with its flow's index and its lane.
    fn heads(&self) -> impl Iterator<Item = (u32, &Flow<T>, usize, &Queued<T>)> {
        self.backlog.iter().flat_map(|&index| {
            let flow = &self.flows[index as usize];
            let lanes = (0..2).filter(|lane| flow.has_room(*lane));
            lanes.filter_map(move |lane| Some((index, flow, lane, flow.lanes[lane].front()?)))
        })
    }

    /// The flow and lane that start next: overdue work, and else the lowest tag.
    fn choose(&self, now: Time) -> Option<(u32, usize)> {
        let ready = self.heads().filter_map(|(index, flow, lane, head)| {
            let is_overdue = flow.overdue_at(head) <= now;
            (is_overdue || self.admits(flow.owner, head.demand)).then_some((
                !is_overdue,
                flow.tag,
                head.since,
                index,
                lane,
            ))
        });
        ready.min().map(|(.., index, lane)| (index, lane))
    }

    /// Whether queued writes, or an idle time, wait for a sync.
    fn awaits_sync(&self) -> bool {
        let holds_writes = || (self.heads()).any(|(.., head)| self.exceeds_unsynced(head.demand));
        self.survey.has_light() && (self.idling.is_paused() || holds_writes())
    }

    fn sync_at(&self) -> Option<Time> {
        self.unsynced.sync_at().filter(|_| self.awaits_sync())
    }

    fn dequeue(&mut self, index: u32, lane: usize) -> Option<Queued<T>> {
        let flow = &mut self.flows[index as usize];
        let queued = flow.lanes[lane].pop_front()?;
        if !flow.has_queued() {
            self.backlog.retain(|other| *other != index);
        }
        Some(queued)
    }

    fn start_queued(&mut self, now: Time, index: u32, lane: usize) -> Option<(Permit, T)> {
        let Queued { demand, item, .. } = self.dequeue(index, lane)?;
        let flow = &mut self.flows[index as usize];
        (flow.heavy_until, flow.deep_until) = (now.after(MEMORY), now.after(MEMORY));
        flow.kept_until = now.after(KEEP);
        let owner = flow.owner;
        let start = match self.limits(owner) {
            true => Start::Heavy,
            false => Start::Alone,
        };
        Some((self.start(now, index, demand, start), item))
    }

    #[inline]
    fn start(&mut self, now: Time, index: u32, demand: Demand, start: Start) -> Permit {
        let is_charged = start != Start::Alone && self.survey.rivals > 1;
        let flow = &mut self.flows[index as usize];
        let (cost, load) = (demand.cost(), self.load);
        flow.in_flight[demand.lane()] += cost;
        flow.last_start = now;
        if now < flow.outruns_until && !self.pressure.wal_is_scarce {
            self.wal_window.on_admitted(now, cost);
        }
        if is_charged {
            let tag = flow.tag.max(self.virtual_time - CREDIT);
            flow.tag = tag + cost * TAG_SCALE / flow.weight;
            // Write-back must not give credit to the flows whose writes it continues.
            if start == Start::Heavy && flow.owner != Owner::Class(Class::WriteBack) {
                // Work that started out of turn must not give credit to flows that wait.
                let waiting = self
                    .backlog
                    .iter()
                    .map(|other| &self.flows[*other as usize]);
                let waiting = waiting
                    .filter(|other| other.is_volume())
                    .map(|other| other.tag);
                self.virtual_time = self.virtual_time.max(waiting.fold(tag, u64::min));
            } else {
                flow.tag = flow.tag.min(self.virtual_time + CREDIT);
            }
        }
        match start {
            Start::Light => self.idling.on_light_started(),
            _ if demand.kind == Kind::Flush => {}
            Start::Alone | Start::Heavy => self.load += cost,
        }
        let is_counted = start == Start::Heavy && self.survey.has_light();
        if is_counted {
            self.unsynced.on_write_started(demand.unsynced());
        }
        Permit {
            flow: index,
            demand,
            start,
            is_counted,
            load: load.min(u32::MAX.into()) as u32,
            at: now,
        }
    }
}

fn weight_of(weights: &BTreeMap<VolumeId, Weight>, volume: VolumeId) -> u64 {
    let weight = weights.get(&volume).copied().unwrap_or(Weight::DEFAULT);
    u64::from(weight.get()) * WEIGHT_SCALE
}

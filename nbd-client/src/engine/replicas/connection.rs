//! The connection to one peer: reconnect backoff, request queue and failure detection.
//!
//! Invariants:
//! - A peer that sends nothing for `answer_timeout` while a request is outstanding is unresponsive.
//!   It is pinged well before that, so one slow request fails it only after [`REQUEST_TIMEOUT`].
//! - Both timeouts restart when a congested connection reports progress, but no request waits
//!   longer than [`CONGESTED_REQUEST_TIMEOUT`].

use std::collections::VecDeque;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::wire::Window;

use super::requests::{Outstanding, RequestTable};
use super::send_window::SendWindow;
use crate::engine::common::Key;
use crate::engine::timeouts::{
    CONGESTED_REQUEST_TIMEOUT, RECONNECT_BACKOFF_MAX, RECONNECT_BACKOFF_MIN, REQUEST_TIMEOUT,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Link {
    Down {
        retry_at: Time,
    },
    Connecting,
    /// Connected, but the probe has not succeeded yet.
    Probing,
    /// Connected, and fenced at an epoch of this session.
    Up,
}

#[derive(Clone, Copy, Debug)]
pub enum Liveness {
    Healthy,
    NeedsPing,
    /// The peer responds, but this request has timed out.
    Overdue(Key),
    Unresponsive,
}

#[derive(Debug)]
pub(super) struct Connection {
    link: Link,
    backoff: Duration,
    window: SendWindow,
    /// Zero if not paused.
    paused_until: Time,
    /// The last response or progress report.
    last_activity: Time,
    last_progress: Time,
    ping_outstanding: bool,
    /// Requests in send order. Completed ones are dropped when they reach the front.
    queue: VecDeque<(Key, Time)>,
}

impl Connection {
    pub fn new(now: Time) -> Self {
        Self {
            link: Link::Down { retry_at: now },
            backoff: RECONNECT_BACKOFF_MIN,
            window: SendWindow::default(),
            paused_until: Time(0),
            last_activity: Time(0),
            last_progress: Time(0),
            ping_outstanding: false,
            queue: VecDeque::new(),
        }
    }

    pub fn link(&self) -> Link {
        self.link
    }

    pub fn is_down(&self) -> bool {
        matches!(self.link, Link::Down { .. })
    }

    pub fn is_ready(&self, now: Time) -> bool {
        self.link == Link::Up && now >= self.paused_until
    }

    pub fn is_congested(&self) -> bool {
        self.window.is_full()
    }

    pub fn advise(&mut self, window: Window) {
        self.window.advise(window);
    }

    pub fn part_bytes(&self) -> Option<u64> {
        self.window.part_bytes()
    }

    /// Starts a connection attempt if one is due, and returns whether it did.
    pub fn try_connect(&mut self, now: Time) -> bool {
        let is_due = matches!(self.link, Link::Down { retry_at } if now >= retry_at);
        if is_due {
            self.link = Link::Connecting;
        }
        is_due
    }

    /// Returns false if no attempt was in progress.
    pub fn on_connected(&mut self, now: Time) -> bool {
        let is_expected = self.link == Link::Connecting;
        if is_expected {
            self.link = Link::Probing;
            self.last_activity = now;
        }
        is_expected
    }

    pub fn on_probed(&mut self) {
        self.link = Link::Up;
        self.backoff = RECONNECT_BACKOFF_MIN;
    }

    pub fn on_progress(&mut self, now: Time) {
        (self.last_activity, self.last_progress) = (now, now);
    }

    /// Schedules the next attempt, and returns the queued requests in send order.
    pub fn on_closed(&mut self, now: Time) -> impl Iterator<Item = Key> + use<> {
        self.link = Link::Down {
            retry_at: now.after(self.backoff),
        };
        self.backoff = (self.backoff * 2).min(RECONNECT_BACKOFF_MAX);
        self.ping_outstanding = false;
        self.window = SendWindow::default();
        std::mem::take(&mut self.queue)
            .into_iter()
            .map(|(key, _)| key)
    }

    pub fn shut_down(&mut self) {
        self.link = Link::Down {
            retry_at: Time(u64::MAX),
        };
    }

    #[inline]
    pub fn on_sent(&mut self, now: Time, key: Key, bytes: u32) {
        self.window.sent(now, bytes);
        self.queue.push_back((key, now));
    }

    #[inline]
    pub fn on_response(&mut self, now: Time, request: &Outstanding, requests: &RequestTable) {
        self.last_activity = now;
        self.window.completed(now, request.bytes, request.sent);
        self.drop_completed(requests);
    }

    /// Brings the oldest outstanding request to the front of the queue.
    pub fn drop_completed(&mut self, requests: &RequestTable) {
        while let Some((front, _)) = self.queue.front()
            && requests.get(*front).is_none()
        {
            self.queue.pop_front();
        }
    }

    /// Returns false if a ping is already outstanding.
    pub fn begin_ping(&mut self) -> bool {
        !std::mem::replace(&mut self.ping_outstanding, true)
    }

    pub fn end_ping(&mut self) {
        self.ping_outstanding = false;
    }

    pub fn pause(&mut self, until: Time) {
        self.paused_until = until;
    }

    /// Returns true once for each pause, when it has expired.
    pub fn end_pause(&mut self, now: Time) -> bool {
        let has_expired = self.paused_until > Time(0) && now >= self.paused_until;
        if has_expired {
            self.paused_until = Time(0);
        }
        has_expired
    }

    pub fn liveness(&self, now: Time, timeout: Duration) -> Liveness {
        let Some(&(key, sent)) = self.queue.front() else {
            return Liveness::Healthy;
        };
        let idle = now.since(self.last_activity.max(sent));
        if idle >= timeout {
            Liveness::Unresponsive
        } else if now >= self.request_deadline(sent) {
            Liveness::Overdue(key)
        } else if idle >= timeout / 3 {
            Liveness::NeedsPing
        } else {
            Liveness::Healthy
        }
    }

    /// The next pause expiry, ping or timeout of a connection that is not down.
    pub fn deadline(&self, timeout: Duration, may_ping: bool) -> Option<Time> {
        let pause = (self.paused_until > Time(0)).then_some(self.paused_until);
        let Some(&(_, sent)) = self.queue.front() else {
            return pause;
        };
        let pings = may_ping && self.link == Link::Up && pause.is_none() && !self.ping_outstanding;
        let idle_max = if pings { timeout / 3 } else { timeout };
        let due = self.last_activity.max(sent).after(idle_max);
        let due = due.min(self.request_deadline(sent));
        Some(pause.map_or(due, |pause| pause.min(due)))
    }

    fn request_deadline(&self, sent: Time) -> Time {
        let deadline = sent.max(self.last_progress).after(REQUEST_TIMEOUT);
        deadline.min(sent.after(CONGESTED_REQUEST_TIMEOUT))
    }
}

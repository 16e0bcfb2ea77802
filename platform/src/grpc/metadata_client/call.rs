//! Retry loop of one call, which executes a [`Schedule`] with real timers.
//!
//! The loop is compiled once. Only [`TypedAttempts`], which boxes the RPC futures, is instantiated
//! per call site. The loop borrows it as a trait object for one poll at a time, so a call is `Send`
//! whenever its closure is. An async loop would need a `Send` bound, which stable Rust cannot state
//! for the future of an async closure.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use tokio::time::{Instant, Sleep, sleep_until};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::schedule::{Schedule, Step};
use super::{CallError, FailoverClient, RetryLimit, RetryPolicy};
use crate::grpc::cluster_id::Responder;

/// Failed rounds after which a call without a limit logs one warning.
const WARN_AFTER_ROUNDS: u32 = 10;

/// The attempts in flight, by member index, with their types erased.
pub(super) trait Attempts {
    fn start(&mut self, member: usize, channel: Channel);
    fn cancel(&mut self, member: usize);
    /// Returns the headers of a response. Pending also if the member has no attempt in flight.
    fn poll(
        &mut self,
        member: usize,
        context: &mut Context<'_>,
    ) -> Poll<Result<MetadataMap, Status>>;
}

pub(super) struct TypedAttempts<S, F, T> {
    send: S,
    in_flight: Vec<Option<Pin<Box<F>>>>,
    response: Option<T>,
}

impl<S, F, T> TypedAttempts<S, F, T> {
    pub fn new(send: S) -> Self {
        Self {
            send,
            in_flight: Vec::new(),
            response: None,
        }
    }

    pub fn into_response(self) -> T {
        self.response.expect("a successful call has a response")
    }
}

impl<S, F, T> Attempts for TypedAttempts<S, F, T>
where
    S: FnMut(Channel) -> F,
    F: Future<Output = Result<Response<T>, Status>>,
{
    fn start(&mut self, member: usize, channel: Channel) {
        while self.in_flight.len() <= member {
            self.in_flight.push(None);
        }
        self.in_flight[member] = Some(Box::pin((self.send)(channel)));
    }

    fn cancel(&mut self, member: usize) {
        self.in_flight[member] = None;
    }

    fn poll(
        &mut self,
        member: usize,
        context: &mut Context<'_>,
    ) -> Poll<Result<MetadataMap, Status>> {
        let Some(Some(attempt)) = self.in_flight.get_mut(member) else {
            return Poll::Pending;
        };
        let result = ready!(attempt.as_mut().poll(context));
        self.cancel(member);
        let (headers, message, _) = result?.into_parts();
        self.response = Some(message);
        Poll::Ready(Ok(headers))
    }
}

pub(super) struct Call<'a> {
    client: &'a FailoverClient,
    policy: &'a RetryPolicy,
    operation: &'a str,
    schedule: Schedule,
    began: Instant,
    timer: Pin<Box<Sleep>>,
    /// Address and status of the latest failed attempt.
    last_failure: Option<(&'a str, Status)>,
    /// The members that have rejected this client's certificate, with their reasons.
    rejections: BTreeMap<usize, Status>,
}

impl<'a> Call<'a> {
    pub fn new(client: &'a FailoverClient, policy: &'a RetryPolicy, operation: &'a str) -> Self {
        let began = Instant::now();
        let mut schedule = Schedule::new(*policy, client.addresses().len());
        schedule.outlasts_pauses = client.0.outlasts_pauses.load(Ordering::Relaxed);
        Self {
            client,
            policy,
            operation,
            schedule,
            began,
            timer: Box::pin(sleep_until(began)),
            last_failure: None,
            rejections: BTreeMap::new(),
        }
    }

    pub fn poll(
        &mut self,
        context: &mut Context<'_>,
        attempts: &mut dyn Attempts,
    ) -> Poll<Result<(), CallError>> {
        let client = self.client;
        loop {
            // Responses come before timeouts: a task that was scheduled late must not discard one.
            for member in 0..client.addresses().len() {
                let checked = attempts.poll(member, context).map(|outcome| {
                    let responder = client.0.binding.check(outcome.as_ref())?;
                    // The own cluster may return at the other addresses (I2).
                    let step = usize::from(responder == Responder::WithoutId);
                    let next = (member + step) % client.addresses().len();
                    if outcome.is_ok() || step > 0 {
                        client.prefer(next);
                    }
                    outcome.map(drop)
                });
                match checked {
                    Poll::Pending => {}
                    Poll::Ready(Ok(())) => return Poll::Ready(Ok(())),
                    Poll::Ready(Err(status)) if (self.policy.is_retryable)(&status) => {
                        self.failed(member, status);
                    }
                    Poll::Ready(Err(status)) if status.code() == Code::Unauthenticated => {
                        self.rejections.insert(member, status.clone());
                        if 2 * self.rejections.len() > client.addresses().len() {
                            return Poll::Ready(Err(CallError::Rejected(status)));
                        }
                        self.failed(member, status);
                    }
                    Poll::Ready(Err(status)) => {
                        return Poll::Ready(Err(CallError::Rejected(status)));
                    }
                }
            }
            let preferred = client.preferred_index();
            match self.schedule.next(self.began.elapsed(), preferred) {
                Step::Start(member) => {
                    // Other calls should not start with the member that this one has passed.
                    if member != preferred {
                        client.prefer(member);
                    }
                    attempts.start(member, client.channel(member));
                }
                Step::TimeOut { member, after } => {
                    attempts.cancel(member);
                    let address = &client.addresses()[member];
                    let message = format!("{address} did not respond within {after:.1?}");
                    self.failed(member, Status::deadline_exceeded(message));
                }
                Step::BackOff { rounds } => self.warn_if_stalled(rounds),
                Step::Wait(until) => {
                    self.timer.as_mut().reset(self.began + until);
                    ready!(self.timer.as_mut().poll(context));
                }
                Step::Stop => return Poll::Ready(Err(self.exhausted())),
            }
        }
    }

    fn failed(&mut self, member: usize, status: Status) {
        let (operation, address) = (self.operation, &self.client.addresses()[member]);
        tracing::debug!(operation, address, %status, "metadata request failed");
        self.schedule.failed(self.began.elapsed(), member);
        self.last_failure = Some((address, status));
        match self.policy.hedge_after {
            None => self.client.fail_over(member),
            // A hedged call moves the preference as it starts attempts. Moving it here as well
            // would wrap around to the member that failed first.
            Some(_) => self.client.drop_unmonitored_connection(member),
        }
    }

    fn warn_if_stalled(&self, rounds: u32) {
        if rounds == WARN_AFTER_ROUNDS
            && self.policy.limit == RetryLimit::Unlimited
            && let Some((_, status)) = &self.last_failure
        {
            tracing::warn!(operation = self.operation, %status,
                "all metadata members are unavailable or reject this client; still retrying");
        }
    }

    fn exhausted(&mut self) -> CallError {
        // A rejection may explain the failure, but another member may still have applied the call.
        if let Some((member, status)) = self.rejections.pop_first() {
            let why = status.message();
            let message = format!("it rejects this client ({why}), and no other member responds");
            return CallError::Exhausted {
                member: self.client.addresses()[member].clone(),
                last: Status::unavailable(message),
            };
        }
        let no_members = || ("", Status::unavailable("no metadata address is configured"));
        let (member, last) = self.last_failure.take().unwrap_or_else(no_members);
        let member = member.to_owned();
        CallError::Exhausted { member, last }
    }
}

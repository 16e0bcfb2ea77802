//! Settings in which the users of the metadata client differ.

use std::time::Duration;

use tonic::{Code, Status};

/// Connection settings, fixed for the lifetime of a client.
#[derive(Clone, Copy, Debug)]
pub struct ConnectOptions {
    /// Time limit for the TCP and TLS handshakes with one member.
    pub connect_timeout: Duration,
    /// Interval and timeout of HTTP/2 pings. Without pings, a dead connection is replaced when the
    /// client fails over from its member.
    pub keepalive: Option<Duration>,
    /// Maximum size of a response message.
    pub response_bytes_max: usize,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_millis(500),
            keepalive: Some(Duration::from_secs(5)),
            response_bytes_max: 64 << 20,
        }
    }
}

/// Retry settings of one call. A *round* is one attempt per member.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// When to stop retrying.
    pub limit: RetryLimit,
    /// Time limit for one attempt, including any connection setup.
    pub attempt_timeout: Duration,
    /// If set, attempts are shortened to fit the deadline, but not below this.
    pub attempt_timeout_min: Option<Duration>,
    /// If set, the next member is tried in parallel after this long without a response.
    pub hedge_after: Option<Duration>,
    /// Pause after the first failed round. It doubles with each further round.
    pub backoff_min: Duration,
    /// Longest pause between rounds.
    pub backoff_max: Duration,
    /// Selects the errors to retry. An attempt that times out is always retried.
    pub is_retryable: fn(&Status) -> bool,
}

impl RetryPolicy {
    /// Tries one member at a time, and retries [transient](is_transient) errors until `deadline`.
    pub const fn with_deadline(deadline: Duration) -> Self {
        Self {
            limit: RetryLimit::Deadline(deadline),
            attempt_timeout: Duration::from_secs(3),
            attempt_timeout_min: None,
            hedge_after: None,
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(1),
            is_retryable: is_transient,
        }
    }
}

/// When a call stops retrying.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RetryLimit {
    /// After one attempt per member.
    OneRound,
    /// At the first failed attempt once this much time has passed.
    Deadline(Duration),
    /// Never. The caller cancels by dropping the future.
    Unlimited,
}

/// Whether a status indicates an unreachable member, a lost response or a missing leader.
pub fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown
    )
}

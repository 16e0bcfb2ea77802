//! Keys that sign tickets for data connections, and whether tickets are needed (docs/internals/security-model.md, T8 and T9).
//!
//! Invariants:
//! - At most one key signs, and at most one waits to be the next. When it takes over, the private half of the former is gone.
//! - A key that may still have valid tickets is never forgotten.
//! - Private keys are in commands, in this state and in its images; they have no text form and no message.

use std::fmt;

use ashlar_proto::ticket::{PublicKey, Signer};

use super::State;
use super::command::{Answer, Response};
use super::refusal::Refusal;
pub use super::stored::tickets::{FormerTicketKey, Seed, TicketKey, TicketPolicy, Tickets};

/// Former keys that are remembered: tickets of theirs are renewed, also when they have expired.
const FORMER_MAX: usize = 8;

/// Commands and states are shown in logs and panics.
impl fmt::Debug for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Seed(..)")
    }
}

impl TicketKey {
    fn new(seed: &Seed, since_unix_ms: u64) -> Self {
        Self {
            seed: seed.clone(),
            public: Signer::from_seed(&seed.0).public(),
            since_unix_ms,
        }
    }
}

impl Tickets {
    /// What signs tickets now; `None`: there are none.
    pub fn signer(&self) -> Option<Signer> {
        let key = self.signing.as_ref();
        let key = key.filter(|_| self.policy != TicketPolicy::Off)?;
        Some(Signer::from_seed(&key.seed.0))
    }

    /// Whether clients are to have tickets.
    pub fn are_issued(&self) -> bool {
        self.policy != TicketPolicy::Off && self.signing.is_some()
    }

    /// Keys that daemons are to accept, newest first.
    pub fn accepted(&self, now_unix_ms: u64) -> impl Iterator<Item = PublicKey> {
        let current = self.next.iter().chain(&self.signing).map(|k| k.public);
        let former = self.former.iter();
        let former = former.filter(move |k| k.accepted_until_unix_ms > now_unix_ms);
        current.chain(former.map(|k| k.public))
    }

    /// Whether a key is or was the cluster's.
    pub fn knows(&self, key: PublicKey) -> bool {
        self.accepted(0).any(|k| k == key)
    }
}

impl State {
    /// Keys and policy.
    pub fn tickets(&self) -> &Tickets {
        &self.tickets
    }

    /// A new cluster requires tickets from its first volume on.
    pub(super) fn initialize_tickets(&mut self, seed: &Seed, now_unix_ms: u64) -> Answer {
        if self.cluster.is_nil() && self.tickets == Tickets::default() {
            self.tickets.signing = Some(TicketKey::new(seed, now_unix_ms));
            self.tickets.policy = TicketPolicy::Require;
        }
        Answer::Done
    }

    /// Begins a rotation, unless one is under way.
    pub(super) fn add_ticket_key(&mut self, seed: &Seed, now_unix_ms: u64) -> Response {
        if self.tickets.next.is_some() {
            return Ok(Answer::Done);
        }
        let oldest = self.tickets.former.get(FORMER_MAX - 1);
        if oldest.is_some_and(|k| k.accepted_until_unix_ms > now_unix_ms) {
            return Err(Refusal::precondition(format!(
                "{FORMER_MAX} former keys still have valid tickets; wait until the oldest key's \
                 tickets expire"
            )));
        }
        self.tickets.next = Some(TicketKey::new(seed, now_unix_ms));
        Ok(Answer::Done)
    }

    /// Every daemon knows the next key: it signs from now on.
    pub(super) fn use_ticket_key(
        &mut self,
        key: PublicKey,
        now_unix_ms: u64,
        accepted_until_unix_ms: u64,
    ) -> Answer {
        let Some(next) = self.tickets.next.take_if(|next| next.public == key) else {
            return Answer::Done;
        };
        let next = TicketKey {
            since_unix_ms: now_unix_ms,
            ..next
        };
        match self.tickets.signing.replace(next) {
            Some(former) => {
                let former = FormerTicketKey {
                    public: former.public,
                    accepted_until_unix_ms,
                };
                self.tickets.former.insert(0, former);
                self.tickets.former.truncate(FORMER_MAX);
            }
            // Clients hear by their watches that there are tickets now.
            None => self.changes_lost = true,
        }
        Answer::Done
    }

    pub(super) fn set_ticket_policy(&mut self, policy: TicketPolicy) -> Response {
        if policy == TicketPolicy::Require && !self.tickets.are_issued() {
            return Err(Refusal::precondition(
                "policy: no client has a ticket yet; set the policy to issue first, and to \
                 require once every client has a ticket",
            ));
        }
        if policy == TicketPolicy::Off && self.tickets.policy == TicketPolicy::Require {
            return Err(Refusal::precondition(
                "policy: tickets are required; set the policy to issue first, and to off once the \
                 storage daemons have received that change",
            ));
        }
        self.tickets.policy = policy;
        self.changes_lost = true;
        Ok(Answer::Done)
    }
}

//! Ticket keys.

use ashlar_proto::ticket::PublicKey;
use serde::{Deserialize, Serialize};

/// 32 random bytes that a private key is made of.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seed(pub [u8; 32]);

/// Whether there are tickets.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum TicketPolicy {
    /// No.
    #[default]
    Off,
    /// Clients get them, daemons do without.
    Issue,
    /// Daemons serve nobody without.
    Require,
}

/// A key with its private half.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TicketKey {
    /// The private half.
    pub seed: Seed,
    /// The public half.
    pub public: PublicKey,
    /// When it was made, or began to sign.
    pub since_unix_ms: u64,
}

/// What is left of a key that signs no more.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FormerTicketKey {
    /// The public half.
    pub public: PublicKey,
    /// When its last ticket has expired.
    pub accepted_until_unix_ms: u64,
}

/// See the module.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Tickets {
    /// Whether there are any.
    pub policy: TicketPolicy,
    /// Is being made known, and signs when every daemon knows it.
    pub next: Option<TicketKey>,
    /// Signs.
    pub signing: Option<TicketKey>,
    /// Newest first.
    pub former: Vec<FormerTicketKey>,
}

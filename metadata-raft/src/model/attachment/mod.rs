//! The attachment state machine (docs/internals/attachments.md, "States").
//!
//! `table` has the states and transitions, and `transition` carries one out. The commands are in
//! `primary`, `readers`, `sharing`, `eviction` and `publications`. `maintenance` says when a storage
//! daemon attaches a volume.
//!
//! Invariant: only this module changes a volume's clients, publications and `clean` flag.

mod clients;
mod eviction;
mod handover;
mod maintenance;
mod primary;
mod publications;
mod readers;
mod sharing;
mod table;
mod transition;

pub(super) use self::clients::Clients;
pub(crate) use self::maintenance::{Job, Obstacle};
pub(super) use self::primary::{Purpose, detach_text, not_current};
pub use self::sharing::{Parting, Sharer, Sharing};
pub(super) use self::transition::Transition;

//! Parsers for what people type and the files they name: one per kind, shared by all programs.
//!
//! Invariant: a form that a release accepted keeps its meaning. Where a form is ambiguous, the
//! program warns instead of choosing another meaning.

pub mod duration;
pub mod file;
pub mod labels;
pub mod network;
pub(crate) mod period;
pub mod share;
pub mod size;
pub mod url;

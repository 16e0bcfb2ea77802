//! Repository format 1, which stores whole segments under their hashes (`docs/internals/backup-format.md`).

pub(crate) mod blocks;
pub(crate) mod gc;
pub(crate) mod restore;
pub(crate) mod verify;
pub(crate) mod writer;

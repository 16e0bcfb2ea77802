//! What releases have fixed: the bytes of commands and records, and the effect of each command.

mod bytes;
mod extensions;
mod histories;
mod rules;

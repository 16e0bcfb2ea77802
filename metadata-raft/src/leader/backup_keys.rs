//! The record of the default keys that backup workers have had (J13). It holds no key material.
//!
//! Invariant: the record only grows, so members can merge theirs in any order.

use std::sync::{Mutex, MutexGuard, PoisonError};

use ashlar_proto::rpc::metadata::DefaultBackupKeys;

#[derive(Default)]
pub(crate) struct BackupKeys(Mutex<Record>);

#[derive(Default)]
struct Record {
    known: DefaultBackupKeys,
    /// A term of this leader, and the record that a majority had stored in it.
    confirmed: Option<(u64, DefaultBackupKeys)>,
}

impl BackupKeys {
    pub fn known(&self) -> DefaultBackupKeys {
        self.lock().known
    }

    pub fn add(&self, keys: DefaultBackupKeys) {
        let known = &mut self.lock().known;
        known.schedules |= keys.schedules;
        known.default_repository |= keys.default_repository;
    }

    pub fn confirm(&self, term: u64, keys: DefaultBackupKeys) {
        self.lock().confirmed = Some((term, keys));
    }

    /// The record, if a majority has stored all of it in `term`.
    pub fn confirmed(&self, term: u64) -> Option<DefaultBackupKeys> {
        let record = self.lock();
        (record.confirmed == Some((term, record.known))).then_some(record.known)
    }

    fn lock(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

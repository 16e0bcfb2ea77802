//! The findings of a verification.

use crate::{BackupError, Result};

/// What is wrong with an object.
#[derive(Debug)]
pub struct Problem {
    /// The object.
    pub object: String,
    /// What is wrong.
    pub error: BackupError,
}

/// What was found.
#[derive(Debug, Default)]
pub struct Report {
    /// Backups that were looked at.
    pub backups: usize,
    /// Objects that they need.
    pub objects: u64,
    /// What is wrong.
    pub problems: Vec<Problem>,
    /// Ids of the backups that cannot be restored, or not rightly.
    pub bad_backups: Vec<String>,
    /// What is lost is to be noted: no note keeps new backups from relying on it.
    pub is_news: bool,
}

impl Report {
    pub(crate) fn note(&mut self, object: String, error: BackupError) -> Result<()> {
        if !error.is_damage() {
            return Err(error);
        }
        self.problems.push(Problem { object, error });
        Ok(())
    }
}

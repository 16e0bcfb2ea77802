//! Mutants of whole processes: injected bugs that the generated test of operations must detect.
//!
//! Invariant: without the feature `planted-bugs`, none is ever active and the hooks compile out.

/// A bug that the variable [`ProcessMutant::VARIABLE`] turns on by its name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProcessMutant {
    /// O1: any client opens and unlocks a locked volume.
    LockIgnoresOwner,
    /// O3: a volume is locked although it was written since its undo snapshot.
    LockIgnoresEpoch,
    /// O5: an abandoned lock is neither reported nor ended.
    AbandonedLocksStay,
    /// I2: a call is not checked against the cluster's id.
    StrangersAnswer,
    /// B11: the latest backup is the one with the highest time.
    LatestByClock,
}

impl ProcessMutant {
    /// The environment variable.
    pub const VARIABLE: &str = "ASHLAR_MUTANT";

    /// Whether this process has the bug.
    pub fn is_active(self) -> bool {
        static ACTIVE: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
        cfg!(feature = "planted-bugs")
            && (ACTIVE
                .get_or_init(|| std::env::var(Self::VARIABLE).ok())
                .as_ref())
            .is_some_and(|name| *name == format!("{self:?}"))
    }
}

//! Schedules of a StorageClass, as volume labels (docs/internals/backup.md, J10).

use std::fmt;

/// First feature level with class schedules.
pub const LEVEL: u32 = 4;
/// Label with a volume's backup schedule.
pub const BACKUP_LABEL: &str = "csi.ashlar.io/backupSchedule";
/// Label with a volume's snapshot schedule.
pub const SNAPSHOT_LABEL: &str = "csi.ashlar.io/snapshotSchedule";
/// Both labels.
pub const LABELS: [&str; 2] = [BACKUP_LABEL, SNAPSHOT_LABEL];

/// The value of such a label. Volumes with the same value share a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClassSchedule<'a> {
    /// A cron expression, not yet validated.
    pub cron: &'a str,
    /// Snapshots or backups to keep per volume.
    pub keep: u32,
    /// The namespace of the claim.
    pub namespace: &'a str,
}

impl<'a> ClassSchedule<'a> {
    /// Parses a label's value.
    pub fn parse(value: &'a str) -> Option<Self> {
        let (rest, namespace) = value.rsplit_once(';')?;
        let (cron, keep) = rest.rsplit_once(';')?;
        Some(Self {
            cron,
            keep: keep.parse().ok()?,
            namespace,
        })
    }
}

impl fmt::Display for ClassSchedule<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{};{};{}", self.cron, self.keep, self.namespace)
    }
}

//! Names that the CSI driver, the metadata cluster and backup workers share for backup requests
//! (docs/internals/backup.md, J9).

/// First feature level with requests.
pub const LEVEL: u32 = 4;

/// Label of a volume that the CSI driver created from a backup. Its value is the requested id.
pub const SOURCE_LABEL: &str = "csi.ashlar.io/backup";

/// Marks the snapshots and backups of requests, in place of a repository id or a schedule name. It is
/// valid as neither.
pub const MARKER: &str = "VolumeSnapshot";

/// Stands for the workers' default repository, in place of a URL.
pub const DEFAULT_REPOSITORY: &str = "default";

/// The most backups that one request for the history may measure.
pub const MEASURED_MAX: usize = 100;

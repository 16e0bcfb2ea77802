//! Feature levels, which gate new behaviour in a mixed-version cluster (docs/install/upgrade.md,
//! "Feature levels").
//!
//! Invariants:
//! - A binary supports every level up to its own. A level's Raft commands, records and formats are
//!   used only after the cluster reaches it, which requires support from every metadata member,
//!   storage daemon and volume client.
//! - The cluster's level never decreases. Members and daemons persist it in their data directories,
//!   and an older binary refuses to start there.
//! - A volume client reports its level when it opens a volume, and is rejected if too old. A client
//!   that was unreachable while the level rose keeps its open volumes: replicas must serve it as
//!   before, whatever a level changes.
//!
//! docs/internals/metadata.md lists what each level adds.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::OnceLock;

/// What this release speaks.
pub const LEVEL: u32 = 10;
/// Of clusters and programs that say none.
pub const FIRST: u32 = 1;
/// This release, for people.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The name of the file.
const FILE: &str = "level";
/// For tests of upgrades: makes a debug build claim a lower level, or the next one without new rules.
const CLAIMED: &str = "ASHLAR_SPEAK_LEVEL";

/// The level that this process speaks.
pub fn spoken() -> u32 {
    static SPOKEN: OnceLock<u32> = OnceLock::new();
    *SPOKEN.get_or_init(|| {
        let claimed = std::env::var(CLAIMED).ok();
        let claimed = claimed.filter(|_| cfg!(debug_assertions));
        let claimed = claimed.and_then(|text| text.parse::<u32>().ok());
        claimed.map_or(LEVEL, |level| level.clamp(FIRST, LEVEL + 1))
    })
}

/// The program is too old for the cluster.
#[derive(Debug, thiserror::Error)]
#[error(
    "this cluster is at feature level {needed} since release {release}; this binary \
     ({RELEASE}) supports level {spoken}: start release {release} or newer"
)]
pub struct TooOld {
    /// Of the cluster.
    pub needed: u32,
    /// That raised it.
    pub release: String,
    /// By this program.
    pub spoken: u32,
}

/// Whether a program that speaks a level may be part of a cluster.
///
/// # Errors
/// It may not.
pub fn check(spoken: u32, needed: u32, release: &str) -> Result<(), TooOld> {
    if spoken >= needed {
        return Ok(());
    }
    Err(TooOld {
        needed,
        release: release.to_owned(),
        spoken,
    })
}

/// Whether this program may work with a data directory; one without the file is of the first level.
///
/// # Errors
/// `InvalidData`: it may not ([`TooOld`]), or the file is damaged. Others: it cannot be read.
pub fn check_directory(directory: &Path) -> io::Result<()> {
    let Some((needed, release)) = read(directory)? else {
        return Ok(());
    };
    check(spoken(), needed, &release).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

fn read(directory: &Path) -> io::Result<Option<(u32, String)>> {
    let path = directory.join(FILE);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let (level, release) = text.trim().split_once(' ').unwrap_or((text.trim(), "?"));
    let level = level.parse().map_err(|_| {
        let message = format!(
            "{} is corrupt: it does not begin with a number",
            path.display()
        );
        io::Error::new(io::ErrorKind::InvalidData, message)
    })?;
    Ok(Some((level, release.to_owned())))
}

/// Keeps the level of the cluster in a data directory, durably; a lower one changes nothing.
///
/// # Errors
/// It cannot be written.
pub fn remember(directory: &Path, level: u32, release: &str) -> io::Result<()> {
    if read(directory)?.map_or(FIRST, |known| known.0) >= level {
        return Ok(());
    }
    let line = format!("{level} {release}\n");
    crate::fs::replace(&directory.join(FILE), line.as_bytes(), 0o666)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn a_directory_of_a_newer_release_is_refused_by_name() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        check_directory(at).unwrap();
        remember(at, LEVEL, "0.1.0").unwrap();
        check_directory(at).unwrap();
        remember(at, LEVEL + 1, "9.8.7").unwrap();
        remember(at, LEVEL, "0.1.0").unwrap();
        let refused = check_directory(at).unwrap_err().to_string();
        assert!(refused.contains("start release 9.8.7"), "{refused}");
        fs::write(at.join(FILE), "what").unwrap();
        assert!(check_directory(at).is_err());
    }
}

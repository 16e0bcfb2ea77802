//! The parts of the CLI that other crates use.

mod error;
pub mod size;
mod time;
#[doc(hidden)]
pub mod unstable;

/// Released paths of the backup library, which is the `ashlar-backup` crate.
#[doc(hidden)]
pub mod backup {
    pub use ashlar_backup::repository::{
        codec, id, key, lock, manifest, reader, segments, storage, writer,
    };
    pub use ashlar_backup::{
        BackupError, Compression, IN_FLIGHT_BYTES_MAX, IN_FLIGHT_MAX, Manifest, Progress,
        Repository, Result, Silent, activity, error, gc, nbd, repository, verify,
    };
}

/// The text with which both binaries announce a dashboard's URLs.
#[doc(hidden)]
pub fn dashboard_invitation(url: &str, actions_url: Option<&str>) -> String {
    match actions_url {
        None => format!("{url}\nOpen this URL in a local browser. Press Ctrl-C to stop."),
        Some(actions_url) => format!(
            "{actions_url}\nOpen this URL in a local browser, and keep it secret: it acts as you. \
             Press Ctrl-C to stop.\nRead-only: {url}"
        ),
    }
}

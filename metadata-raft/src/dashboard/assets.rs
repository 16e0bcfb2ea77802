//! The files of the page, and the runbooks, built into the binary.
//!
//! Invariant: they are public, and contain no cluster data.

use axum::Router;
use axum::routing::get;

use super::content;

/// Pairs of a name and the contents of `DIRECTORY/NAME.EXTENSION`.
macro_rules! files {
    ($directory:literal, $extension:literal, [$($name:literal),* $(,)?]) => {
        &[$(($name, include_str!(concat!($directory, $name, $extension)))),*]
    };
}

pub(super) const PAGE: &str = include_str!("web/page.html");
const STYLE: &str = include_str!("web/style.css");
pub(super) const MODULES: &[(&str, &str)] = files!(
    "web/",
    ".js",
    [
        "actions",
        "api",
        "chart",
        "cluster",
        "dom",
        "events",
        "format",
        "health",
        "overview",
        "points",
        "protection",
        "replicas",
        "runbooks",
        "script",
        "space",
        "tasks",
        "volumes",
        "widgets",
    ]
);
const RUNBOOKS: &[(&str, &str)] = files!(
    "../../../docs/runbooks/",
    ".md",
    [
        "AshlarAttachmentFenced",
        "AshlarBackupCorrupt",
        "AshlarBadBlocks",
        "AshlarCertificateExpired",
        "AshlarCertificateExpires",
        "AshlarClientDown",
        "AshlarClockSkew",
        "AshlarCsiErrors",
        "AshlarDataPathBroken",
        "AshlarDiskDown",
        "AshlarDiskFailed",
        "AshlarDiskFileCopyOnWrite",
        "AshlarDiskFileInMemory",
        "AshlarDiskFileMissing",
        "AshlarDiskNearlyFull",
        "AshlarDiskNotServed",
        "AshlarDiskUnreachable",
        "AshlarHighLatency",
        "AshlarHostFileSystemFull",
        "AshlarMetadataDiskFull",
        "AshlarMetadataDiskSlow",
        "AshlarMetadataDiskStalled",
        "AshlarMetadataMemberDown",
        "AshlarMetadataMemberRecovering",
        "AshlarMetadataPartition",
        "AshlarMirrorLag",
        "AshlarMirrorSplitBrain",
        "AshlarNoMetadataLeader",
        "AshlarNodeSilent",
        "AshlarOperatorControllerFailing",
        "AshlarOperatorDown",
        "AshlarPinnedNodeGone",
        "AshlarPoolFull",
        "AshlarPoolZonesMissing",
        "AshlarPublishRefused",
        "AshlarReplicaDegraded",
        "AshlarReplicaRolledBack",
        "AshlarReplicaUnplaced",
        "AshlarScheduleFailed",
        "AshlarShareUnserved",
        "AshlarStuckAttachment",
        "AshlarUnknownReplicas",
        "AshlarUnmendedBlocks",
        "AshlarVolumeErrors",
        "AshlarVolumeLocked",
        "AshlarVolumeNoReplicaSlots",
        "AshlarVolumeStalled",
        "AshlarVolumeUnavailable",
        "AshlarVolumeWaits",
        "AshlarVolumesColocated",
        "AshlarZonesUnused",
        "README",
    ]
);

/// A route for each file.
pub(super) fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let file = |kind, body: &'static str| get(move || async move { content(kind, body) });
    let mut router = Router::new()
        .route("/", file("text/html; charset=utf-8", PAGE))
        .route("/index.html", file("text/html; charset=utf-8", PAGE))
        .route("/style.css", file("text/css; charset=utf-8", STYLE));
    for (name, body) in MODULES {
        let kind = "text/javascript; charset=utf-8";
        router = router.route(&format!("/{name}.js"), file(kind, body));
    }
    for (name, body) in RUNBOOKS {
        let kind = "text/plain; charset=utf-8";
        router = router.route(&format!("/runbooks/{name}.md"), file(kind, body));
    }
    router
}

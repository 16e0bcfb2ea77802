//! The mode of an attachment: the grant that it requests, and the state that only this mode has.
//!
//! Invariant: the mode is fixed at the open. Read-only access is no mode, because a reader may have
//! to become the primary first (R10).

use std::sync::OnceLock;

use ashlar_proto::ids::{Epoch, SnapshotId};
use ashlar_proto::rpc::metadata as pb;
use tokio::sync::watch;

use crate::client::spec::OpenSpec;

#[derive(Debug)]
pub(in crate::client) enum Mode {
    /// A client that keeps the volume until it closes it or is fenced.
    Plain,
    /// A client that reopens the volume after an eviction (R11).
    Evictable {
        /// The epoch of its existing grant, or 0.
        since: Epoch,
    },
    /// A revert or restore, which excludes all other clients.
    Revert,
    /// An offline rebuild or scrub, which yields to any other client.
    Maintenance,
    MultiAttach(MultiAttach),
    /// A snapshot reader, which needs no grant (S9).
    Snapshot(SnapshotId),
}

/// The state of a multi-attach client.
#[derive(Debug, Default)]
pub(in crate::client) struct MultiAttach {
    /// The address of its listener, once the worker has reported it.
    pub address: OnceLock<String>,
    /// The volume revision whose clients it serves as the primary (W12). Keepalives carry it.
    pub followed: watch::Sender<u64>,
}

impl Mode {
    /// Selects the mode. If a spec sets several options, the first one here applies.
    ///
    /// # Errors
    /// The reason for which the leader would reject the open.
    pub fn of(spec: &OpenSpec) -> Result<Self, &'static str> {
        if let Some(snapshot) = spec.snapshot {
            return Ok(Self::Snapshot(snapshot.id));
        }
        if spec.share.is_some() {
            return Ok(Self::MultiAttach(MultiAttach::default()));
        }
        match (spec.care, spec.revert, spec.lasting) {
            (true, true, _) => Err("mode: a revert requires an exclusive attachment"),
            (true, false, _) => Ok(Self::Maintenance),
            (false, true, _) => Ok(Self::Revert),
            (false, false, Some(since)) => Ok(Self::Evictable { since }),
            (false, false, None) => Ok(Self::Plain),
        }
    }

    /// The fields of an OpenVolume request that depend on the mode.
    pub(super) fn open_request(&self) -> pb::OpenVolumeRequest {
        let request = |mode: pb::AttachMode| pb::OpenVolumeRequest {
            mode: mode as i32,
            ..Default::default()
        };
        match self {
            Self::Plain => request(pb::AttachMode::Exclusive),
            Self::Evictable { since } => pb::OpenVolumeRequest {
                lasting: true,
                since: since.0,
                ..request(pb::AttachMode::Exclusive)
            },
            Self::Revert => pb::OpenVolumeRequest {
                revert: true,
                ..request(pb::AttachMode::Exclusive)
            },
            Self::Maintenance => request(pb::AttachMode::Care),
            Self::MultiAttach(_) => request(pb::AttachMode::Shared),
            Self::Snapshot(_) => request(pb::AttachMode::ReadOnly),
        }
    }

    pub fn multi_attach(&self) -> Option<&MultiAttach> {
        match self {
            Self::MultiAttach(state) => Some(state),
            Self::Plain
            | Self::Evictable { .. }
            | Self::Revert
            | Self::Maintenance
            | Self::Snapshot(_) => None,
        }
    }

    pub fn snapshot(&self) -> Option<SnapshotId> {
        match self {
            Self::Snapshot(snapshot) => Some(*snapshot),
            Self::Plain
            | Self::Evictable { .. }
            | Self::Revert
            | Self::Maintenance
            | Self::MultiAttach(_) => None,
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use ashlar_proto::ids::{SnapshotNumber, VolumeId};

    use super::*;
    use crate::client::messages::Endpoint;
    use crate::client::spec::SnapshotSpec;
    use crate::engine::SnapshotSource;

    const SNAPSHOT: SnapshotSpec = SnapshotSpec {
        id: SnapshotId([2; 16]),
        source: SnapshotSource {
            number: SnapshotNumber(1),
            size_bytes: 4096,
        },
    };

    fn mode_of(options: &[&str]) -> Result<Mode, &'static str> {
        let has = |option| options.contains(&option);
        Mode::of(&OpenSpec {
            lasting: has("lasting").then_some(Epoch(7)),
            revert: has("revert"),
            care: has("care"),
            share: has("share").then(|| ([127, 0, 0, 1], 0).into()),
            snapshot: has("snapshot").then_some(SNAPSHOT),
            ..OpenSpec::new(VolumeId([1; 16]), "v".into(), Endpoint::Given)
        })
    }

    #[test]
    fn the_options_select_the_grant() {
        use pb::AttachMode::{Care, Exclusive, Shared};
        let grant = |options: &[&str]| {
            let request = mode_of(options).unwrap().open_request();
            let since = request.lasting.then_some(request.since);
            (request.mode(), request.revert, since)
        };
        assert_eq!(grant(&[]), (Exclusive, false, None));
        assert_eq!(grant(&["lasting"]), (Exclusive, false, Some(7)));
        assert_eq!(grant(&["revert"]), (Exclusive, true, None));
        assert_eq!(grant(&["care"]), (Care, false, None));
        assert_eq!(grant(&["share"]), (Shared, false, None));
        // The leader ignores the other options in these modes.
        assert_eq!(grant(&["revert", "lasting"]), grant(&["revert"]));
        assert_eq!(grant(&["care", "lasting"]), grant(&["care"]));
        let all = ["share", "care", "revert", "lasting"];
        assert_eq!(grant(&all), grant(&["share"]));
        assert!(mode_of(&["care", "revert"]).is_err());
    }

    /// A secondary would forward the reads to the primary, which serves the live volume.
    #[test]
    fn a_snapshot_reader_never_joins_the_multi_attach_clients() {
        let mode = mode_of(&["snapshot", "share", "care", "revert", "lasting"]).unwrap();
        assert_eq!(mode.snapshot(), Some(SNAPSHOT.id));
        assert!(mode.multi_attach().is_none());
    }
}

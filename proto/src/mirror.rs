//! Views of the mirror messages that the CLI, the dashboard and the workers share.

use crate::rpc::metadata as pb;

impl pb::MirrorRole {
    /// As in JSON and tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::Primary => "primary",
            Self::Demoting => "demoting",
            Self::Standby => "standby",
            Self::Promoting => "promoting",
        }
    }
}

impl pb::MirrorState {
    /// As in JSON and tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::InitialSync => "initial-sync",
            Self::Mirroring => "mirroring",
            Self::HandingOver => "handing-over",
            Self::HandedOver => "handed-over",
            Self::SplitBrain => "split-brain",
            Self::Resyncing => "resyncing",
        }
    }
}

impl pb::Mirror {
    /// What the peer is told.
    pub fn summary(&self) -> pb::MirrorSummary {
        let own = self.points.iter().filter(|point| !point.inherited);
        let points = own.map(|point| pb::MirrorPoint {
            snapshots: Vec::new(),
            ..point.clone()
        });
        pb::MirrorSummary {
            role: self.role,
            settings: self.settings,
            points: points.collect(),
            last_transfer: self
                .last_transfer
                .filter(|_| self.role() == pb::MirrorRole::Standby),
        }
    }

    /// One of its points.
    pub fn point(&self, id: &[u8]) -> Option<&pb::MirrorPoint> {
        self.points.iter().find(|point| point.point_id == id)
    }
}

//! Where the replicas of a volume are to be.
//!
//! Invariant: it is a label of the volume, and nothing else, so that a volume that was made with it and one that got it later are alike.

use serde::{Deserialize, Serialize};

use crate::rpc::metadata as pb;
use crate::unstable::settings::PLACEMENT;

/// See the module.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum Placement {
    /// Wherever the planner likes.
    #[default]
    Spread,
    /// One of each group on the node that uses the volume.
    Local,
}

impl Placement {
    /// The label; a volume without it is spread.
    pub const LABEL: &str = "csi.ashlar.io/placement";
    const ALL: [Self; 2] = [Self::Spread, Self::Local];

    /// As users write it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Spread => "spread",
            Self::Local => "local",
        }
    }

    /// Reads a name.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|p| p.name() == text)
    }

    /// What a volume's [`Self::LABEL`] says.
    pub fn of_label(value: Option<&String>) -> Self {
        PLACEMENT.of_value(value)
    }

    /// The label of a volume, if it is to have one.
    pub fn label(self) -> Option<(String, String)> {
        let label = || (Self::LABEL.to_owned(), self.name().to_owned());
        (self != Self::default()).then(label)
    }
}

impl From<Placement> for pb::Placement {
    fn from(placement: Placement) -> Self {
        match placement {
            Placement::Spread => Self::Spread,
            Placement::Local => Self::Local,
        }
    }
}

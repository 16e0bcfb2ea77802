//! The attachment states, and the transition table.
//!
//! A maintenance attachment is no state: it can accompany any state without a writing primary.

use super::{Clients, detach_text};
use crate::model::{OpenVolume, Refusal, State, Volume};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    Detached,
    /// One client writes.
    Exclusive,
    /// Clients only read (R10).
    ReadOnly,
    /// Multi-attach clients, one of which is the primary.
    Shared,
    /// Multi-attach clients without a primary.
    Vacant,
    /// The client was unreachable, and may reattach (R11).
    Evicted,
    /// The client closed for a restart, and the epoch is unchanged.
    Returning,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Event {
    /// A client opens exclusively.
    Open,
    /// A client opens read-only.
    Join,
    /// A client opens for multi-attach.
    Share,
    /// A storage daemon opens.
    Maintain,
    /// A client or daemon leaves.
    Close,
    Evict,
    /// Clients lose the volume without their consent.
    Revoke,
    /// Any change that adds and removes no client.
    Update,
}

/// The condition of a transition, beyond its command's own checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    Always,
    /// For the volume's only client, or with `force`.
    Takeover,
    Force,
    Never,
}

impl Phase {
    pub fn of(volume: &Volume, clients: &Clients) -> Self {
        match (clients.sharing.is_some(), !volume.is_left_to_care()) {
            (true, true) => Self::Shared,
            (true, false) => Self::Vacant,
            (false, true) => Self::Exclusive,
            _ if !volume.readers.is_empty() => Self::ReadOnly,
            _ if clients.evicted.is_some() => Self::Evicted,
            _ if clients.returning.is_some() => Self::Returning,
            _ => Self::Detached,
        }
    }

    /// The condition of an event, and the other states to which it can lead.
    pub fn on(self, event: Event) -> (Admission, &'static [Self]) {
        use Admission::{Always, Force, Never, Takeover};
        use Event::{Close, Evict, Join, Maintain, Open, Revoke, Share, Update};
        use Phase::{Detached, Evicted, Exclusive, ReadOnly, Returning, Shared, Vacant};
        match (event, self) {
            (Open, Detached | Returning) => (Always, &[Exclusive]),
            (Open, Exclusive | ReadOnly | Evicted) => (Takeover, &[Exclusive]),
            (Open, Shared | Vacant) => (Force, &[Exclusive]),

            (Join, Detached | Returning | ReadOnly) => (Always, &[ReadOnly]),
            (Join, Exclusive | Shared | Vacant | Evicted) => (Never, &[]),

            (Share, Detached | Returning | Shared | Vacant) => (Always, &[Shared]),
            (Share, Exclusive | ReadOnly | Evicted) => (Takeover, &[Shared]),

            (Maintain, Exclusive | Shared) => (Never, &[]),
            (Maintain | Update, Returning) => (Always, &[Evicted]),
            (Maintain | Update, _) | (Close | Revoke, Detached) => (Always, &[]),

            (Close, Exclusive) => (Always, &[Detached, Returning]),
            (Close | Evict, Shared) => (Always, &[Vacant]),
            (Close, ReadOnly | Vacant | Evicted) => (Always, &[Detached]),
            (Close, Returning) => (Never, &[]),

            (Evict, Exclusive) => (Always, &[Evicted, Detached]),
            (Evict, _) => (Never, &[]),

            (Revoke, Shared) => (Always, &[Vacant, Detached]),
            (Revoke, _) => (Always, &[Detached]),
        }
    }
}

impl State {
    pub(super) fn phase(&self, volume: &Volume) -> Phase {
        Phase::of(volume, self.clients(volume.id))
    }

    /// Refuses an open that the volume's state does not admit, and names the client in the way.
    pub(super) fn admit(
        &self,
        volume: &Volume,
        event: Event,
        open: &OpenVolume,
    ) -> Result<(), Refusal> {
        let phase = self.phase(volume);
        let (admission, _) = phase.on(event);
        let other = self.users(volume).find(|user| user.client != open.client);
        let way_out = match admission {
            Admission::Always => return Ok(()),
            Admission::Takeover if other.is_none() => return Ok(()),
            Admission::Takeover | Admission::Force if open.force => return Ok(()),
            Admission::Takeover | Admission::Force => ", or take it over by force",
            Admission::Never => "",
        };
        self.check_not_shared(volume, &format!("open it in another mode{way_out}"))?;
        let (name, id) = other.map_or((&open.client_name, open.client), |a| {
            (&a.client_name, a.client)
        });
        let how = match (event, phase) {
            (Event::Share, _) => format!("by {name} ({id}) without multi-attach"),
            (Event::Join, _) => format!("by {name} ({id}) for writing"),
            (_, Phase::ReadOnly) => format!("read-only by {name} ({id})"),
            _ => format!("by {name} ({id})"),
        };
        Err(Refusal::precondition(format!(
            "volume {} is attached {how}; {}{way_out}",
            volume.name,
            detach_text(volume)
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::Event::*;
    use super::Phase::*;
    use super::*;

    #[test]
    fn the_manual_shows_this_table() {
        let row = |phase: Phase| {
            let cells = [Open, Join, Share, Maintain, Close, Evict, Revoke, Update].map(|event| {
                let (admission, next) = phase.on(event);
                let next = format!("{next:?}").replace(['[', ']'], "");
                match admission {
                    Admission::Never => "no".to_owned(),
                    Admission::Always if next.is_empty() => "stays".to_owned(),
                    Admission::Always => next,
                    Admission::Takeover => format!("{next} (T)"),
                    Admission::Force => format!("{next} (F)"),
                }
            });
            format!("| **{phase:?}** | {} |\n", cells.join(" | "))
        };
        let phases = [
            Detached, Exclusive, ReadOnly, Shared, Vacant, Evicted, Returning,
        ];
        let table = phases.map(row).concat();
        let manual = include_str!("../../../../docs/internals/attachments.md");
        assert!(manual.contains(&table), "the manual lacks:\n{table}");
    }
}

//! The send window that a contended disk advises in its responses (docs/internals/scheduling.md).

use super::codec::{HEADER_LEN, seal_header};
use super::message::{Reply, ReplyBody};

/// Where a response's header has the window.
const WINDOW_AT: usize = 7;
/// Below this size a device is limited by its IOPS rather than by its bandwidth.
const COST_MIN: u32 = 32 << 10;

/// The cost of a request that moves `bytes`. Windows and shares are measured in this unit.
pub const fn cost(bytes: u32) -> u32 {
    if bytes > COST_MIN { bytes } else { COST_MIN }
}

/// A bound on the [`cost`] that one volume queues at one disk. It is a float of one byte.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Window(u8);

impl Window {
    /// The disk sets no bound.
    pub const UNLIMITED: Self = Self(0);

    /// The largest window of at most `cost`, or else the smallest one.
    pub fn at_most(cost: u64) -> Self {
        let cost = cost.clamp(17 << 8, 31 << 23);
        let shift = cost.ilog2() - 4;
        Self(((shift - 8) << 4) as u8 | (cost >> shift) as u8 & 15)
    }

    /// The bound, if there is one.
    pub fn limit(self) -> Option<u64> {
        (self != Self::UNLIMITED).then(|| u64::from(16 | self.0 & 15) << (8 + (self.0 >> 4)))
    }

    /// The window of the response at the front of `input`. It is valid if that response decodes.
    pub fn peek(input: &[u8]) -> Self {
        Self(input.get(WINDOW_AT).copied().unwrap_or(0))
    }

    /// Puts the window into an encoded response, for a peer that supports
    /// [`PROTOCOL_VERSION_WINDOWS`](super::PROTOCOL_VERSION_WINDOWS).
    pub fn stamp(self, head: &mut [u8]) {
        if self != Self::UNLIMITED
            && let Some(header) = head.first_chunk_mut::<HEADER_LEN>()
        {
            header[WINDOW_AT] = self.0;
            seal_header(header);
        }
    }
}

impl Reply {
    /// Whether this kind of response carries a window. Any other leaves the last one in force.
    pub fn has_window(&self) -> bool {
        matches!(self.result, Ok(ReplyBody::Read(_) | ReplyBody::Written(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_rounded_down_by_at_most_a_sixteenth() {
        for cost in (5000..200_000_000).step_by(4099) {
            let limit = Window::at_most(cost).limit().unwrap_or(0);
            assert!(limit <= cost && limit * 17 > cost * 16, "{cost}: {limit}");
        }
        assert_eq!(Window::at_most(0).limit(), Some(4352));
        assert_eq!(Window::at_most(u64::MAX).limit(), Some(248 << 20));
    }
}

//! A volume's weight: its share of a busy disk, relative to the other volumes there.
//!
//! Invariant: the weight is a label of the volume. A missing or malformed label means the default.

use std::fmt;
use std::str::FromStr;

use crate::rpc::metadata::Volume;
use crate::unstable::settings::WEIGHT;

/// A weight from 1 to 1000.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Weight(u16);

/// A value that is no weight.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a weight must be an integer from 1 to {}", Weight::MAX)]
#[non_exhaustive]
pub struct WeightError;

impl Weight {
    /// The label.
    pub const LABEL: &str = "ashlar.io/weight";
    /// The weight of a volume without the label.
    pub const DEFAULT: Self = Self(100);
    /// The highest weight.
    pub const MAX: Self = Self(1000);

    /// The error for a response without the requested weight. An older leader skips that field.
    pub const IGNORED: &str =
        "the metadata leader is too old to set a weight; finish the upgrade, then try again";

    /// The weight, if `value` is in range.
    pub fn new(value: u32) -> Option<Self> {
        let value = u16::try_from(value).ok()?;
        (1..=Self::MAX.0).contains(&value).then_some(Self(value))
    }

    /// The weight as a number.
    pub const fn get(self) -> u32 {
        self.0 as u32
    }

    /// The weight of a volume with this value of [`Self::LABEL`].
    pub fn of_label(value: Option<&String>) -> Self {
        WEIGHT.of_value(value)
    }

    /// Whether a volume has this weight.
    pub fn is_in(self, volume: &Volume) -> bool {
        self == WEIGHT.of(&volume.labels)
    }

    /// The label that gives a volume this weight.
    pub fn label(self) -> (String, String) {
        (Self::LABEL.to_owned(), self.to_string())
    }
}

impl TryFrom<u32> for Weight {
    type Error = WeightError;

    fn try_from(value: u32) -> Result<Self, WeightError> {
        Self::new(value).ok_or(WeightError)
    }
}

impl FromStr for Weight {
    type Err = WeightError;

    fn from_str(text: &str) -> Result<Self, WeightError> {
        let is_plain = text.bytes().all(|b| b.is_ascii_digit());
        let number = text.parse().ok().filter(|_| is_plain);
        number.and_then(Self::new).ok_or(WeightError)
    }
}

impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_integers_in_range_are_weights() {
        assert_eq!("1".parse().map(Weight::get), Ok(1));
        assert_eq!("1000".parse(), Ok(Weight::MAX));
        for text in ["", "0", "1001", "+5", "-5", "1.5", "high", "65636"] {
            assert_eq!(text.parse::<Weight>(), Err(WeightError), "{text}");
            assert_eq!(Weight::of_label(Some(&text.to_owned())), Weight::DEFAULT);
        }
    }
}

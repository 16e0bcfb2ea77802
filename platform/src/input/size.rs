//! Byte sizes and byte rates: `4096`, `10Gi`, `1.5TiB`, `2TB`, `100MiB/s`.
//!
//! `Ki` to `Ei`, with or without `B`, are binary. `KB` to `EB` are decimal. A bare letter depends
//! on the [`Convention`].

use ashlar_proto::unstable::size::Size;

use crate::terminal::warn;

/// A smaller number without a unit was probably meant in MiB or GiB.
const BARE_BYTES_MIN: u64 = 1 << 20;

/// The meaning of a unit that is a single letter, such as `100M`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Convention {
    /// Powers of 1024, as in `dd` and `lvcreate`. Command lines use this.
    Binary,
    /// Powers of 1000, as in Kubernetes quantities. Class parameters use this.
    Kubernetes,
}

/// A parsed size or rate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Parsed {
    /// Bytes, or bytes per second.
    pub bytes: u64,
    /// Explains the chosen meaning, if the text could have been meant otherwise.
    pub warning: Option<String>,
}

impl Convention {
    /// Parses a size.
    ///
    /// # Errors
    /// If the number or unit is invalid, or the size exceeds `u64`.
    pub fn size(self, text: &str) -> Result<Parsed, String> {
        let text = text.trim();
        let size = match self {
            Self::Binary => Size::binary(text),
            Self::Kubernetes => Size::kubernetes(text),
        };
        let Size {
            bytes,
            number,
            unit,
            factor,
        } = size?;
        let warning = match unit {
            _ if bytes == 0 => None,
            "" if bytes < BARE_BYTES_MIN => Some(format!(
                "{text} has no unit, and means {bytes} bytes; write {number}B or {number}MiB"
            )),
            letter if letter.len() == 1 && factor > 1 => {
                let letter = letter.to_ascii_uppercase();
                Some(format!(
                    "{text} means {bytes} bytes here: {letter} is binary on command lines and \
                     decimal in Kubernetes; write {number}{letter}iB or {number}{letter}B"
                ))
            }
            _ => None,
        };
        Ok(Parsed { bytes, warning })
    }

    /// Parses bytes per second: a size, optionally followed by `/s`.
    ///
    /// # Errors
    /// As [`Self::size`], or if the unit denotes bits.
    pub fn rate(self, text: &str) -> Result<Parsed, String> {
        let text = text.trim();
        let size = text.strip_suffix("/s");
        let is_bits = size.is_some_and(|s| s.ends_with('b') && s.contains(char::is_uppercase))
            || text.ends_with("bps")
            || text.contains("bit");
        if is_bits {
            return Err("rates are in bytes, not bits; use a rate such as 100MiB/s".to_owned());
        }
        self.size(size.unwrap_or(text))
    }
}

/// Parses a size in the [`Convention::Binary`], without warnings.
///
/// # Errors
/// As [`Convention::size`].
pub fn parse(text: &str) -> Result<u64, String> {
    Ok(Convention::Binary.size(text)?.bytes)
}

/// Parses a size on a command line, and warns on standard error if it is ambiguous.
///
/// # Errors
/// As [`Convention::size`].
pub fn argument(text: &str) -> Result<u64, String> {
    Convention::Binary.size(text).map(reported)
}

/// Parses a rate on a command line, and warns on standard error if it is ambiguous.
///
/// # Errors
/// As [`Convention::rate`].
pub fn rate_argument(text: &str) -> Result<u64, String> {
    Convention::Binary.rate(text).map(reported)
}

fn reported(parsed: Parsed) -> u64 {
    if let Some(warning) = parsed.warning {
        warn(&warning);
    }
    parsed.bytes
}

/// Formats a size in the largest binary unit, with at most one decimal.
pub fn format(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if (value - value.round()).abs() < 0.05 {
        format!("{} {}", value.round(), UNITS[unit])
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

/// Formats a size as an exact Kubernetes quantity.
pub fn quantity(bytes: u64) -> String {
    let units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")];
    match units
        .iter()
        .find(|(bits, _)| bytes > 0 && bytes.trailing_zeros() >= *bits)
    {
        Some((bits, unit)) => format!("{}{unit}", bytes >> bits),
        None => bytes.to_string(),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::Convention::{Binary, Kubernetes};
    use super::*;

    #[test]
    fn explicit_units_mean_the_same_everywhere() {
        for (text, bytes) in [
            ("0", 0),
            ("4096B", 4096),
            ("1073741824", 1 << 30),
            ("1Gi", 1 << 30),
            (" 10 gib\n", 10 << 30),
            ("1.5MiB", 3 << 19),
            ("2TB", 2_000_000_000_000),
        ] {
            for convention in [Binary, Kubernetes] {
                let warning = None;
                assert_eq!(convention.size(text), Ok(Parsed { bytes, warning }));
            }
        }
        for invalid in ["", "Mi", "-1", "10GX", "1é", "1.2.3G", "99999999999PiB"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn ambiguous_sizes_keep_their_meaning_with_a_warning() {
        for (convention, text, bytes, advice) in [
            (Binary, "100M", 100 << 20, "100MiB or 100MB"),
            (Binary, "10 g", 10 << 30, "10GiB or 10GB"),
            (Kubernetes, "100M", 100_000_000, "100MiB or 100MB"),
            (Binary, "1024", 1024, "1024B or 1024MiB"),
        ] {
            let parsed = convention.size(text).unwrap();
            assert_eq!(parsed.bytes, bytes);
            assert!(parsed.warning.unwrap().ends_with(advice), "{text}");
        }
        assert!(Kubernetes.size("100m").is_err());
    }

    #[test]
    fn rates_are_bytes_per_second() {
        for text in ["100MiB/s", "100 MiB/s", "100mib/s", "100Mi", "100Mib"] {
            assert_eq!(Binary.rate(text).unwrap().bytes, 100 << 20, "{text}");
        }
        for bits in ["100Mb/s", "1Gbps", "1Gbit/s"] {
            assert!(Binary.rate(bits).unwrap_err().contains("not bits"));
        }
        assert!(parse("100MiB/s").is_err());
    }

    #[test]
    fn sizes_are_written_in_the_largest_unit() {
        assert_eq!(format(0), "0 B");
        assert_eq!(format(4096), "4 KiB");
        assert_eq!(format(10 << 30), "10 GiB");
        assert_eq!(format(3 << 19), "1.5 MiB");
        assert_eq!(format((1 << 30) - 1), "1 GiB");
        assert_eq!(parse(&format(7 << 60)), Ok(7 << 60));
    }
}

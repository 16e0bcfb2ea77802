//! The grammar of sizes, for volume settings and for `ashlar_platform::input`.
//!
//! Invariant: a form that a release accepted keeps its meaning.

/// Unit letters, in ascending order.
const PREFIXES: &str = "kmgtpe";
const EXAMPLE: &str = "use a size such as 10GiB or 512MiB";

/// A size such as `10Gi`, with its parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Size<'a> {
    /// The product of the number and the factor.
    pub bytes: u64,
    /// The number as it was written.
    pub number: &'a str,
    /// The unit as it was written. It may be empty.
    pub unit: &'a str,
    /// The bytes of one unit.
    pub factor: u64,
}

impl<'a> Size<'a> {
    /// Parses a size in which a bare letter is a power of 1024.
    ///
    /// # Errors
    /// If the number or unit is invalid, or the size exceeds `u64`.
    pub fn binary(text: &'a str) -> Result<Self, String> {
        Self::parse(text, |unit| factor(unit, 1024))
    }

    /// Parses a size in which a bare letter is a power of 1000.
    ///
    /// # Errors
    /// As [`Self::binary`].
    pub fn kubernetes(text: &'a str) -> Result<Self, String> {
        // In Kubernetes, `m` is a thousandth.
        Self::parse(text, |unit| factor(unit, 1000).filter(|_| unit != "m"))
    }

    fn parse(text: &'a str, factor: fn(&str) -> Option<u64>) -> Result<Self, String> {
        let text = text.trim();
        let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        let (number, unit) = (&text[..text.len() - unit.len()], unit.trim());
        if number.is_empty() {
            return Err(format!("invalid size {text:?}; {EXAMPLE}"));
        }
        let factor = factor(unit).ok_or_else(|| format!("unknown unit {unit:?}; {EXAMPLE}"))?;
        Ok(Self {
            bytes: scale(number, factor)?,
            number,
            unit,
            factor,
        })
    }
}

/// An amount of space: a size such as `50Gi`, or a percentage of another size such as `200%`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Space {
    /// A size.
    Bytes(u64),
    /// A percentage.
    Percent(u32),
}

impl Space {
    /// Parses it. A bare letter is a power of 1000.
    ///
    /// # Errors
    /// If it is neither a size nor a whole percentage.
    pub fn parse(text: &str) -> Result<Self, String> {
        let Some(percent) = text.strip_suffix('%') else {
            return Ok(Self::Bytes(Size::kubernetes(text)?.bytes));
        };
        (percent.trim().parse().map(Self::Percent))
            .map_err(|_| format!("invalid percentage {text:?}; use a whole number such as 200%"))
    }

    /// Its bytes, where 100% is `whole`.
    pub fn bytes_of(self, whole: u64) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Percent(percent) => {
                u64::try_from(u128::from(whole) * u128::from(percent) / 100).unwrap_or(u64::MAX)
            }
        }
    }
}

fn factor(unit: &str, bare_letter_base: u64) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    if unit.is_empty() || unit == "b" {
        return Some(1);
    }
    let (prefix, suffix) = unit.split_at_checked(1)?;
    let base: u64 = match suffix {
        "i" | "ib" => 1024,
        "b" => 1000,
        "" => bare_letter_base,
        _ => return None,
    };
    Some(base.pow(PREFIXES.find(prefix)? as u32 + 1))
}

fn scale(number: &str, factor: u64) -> Result<u64, String> {
    let too_large = || "the size is too large".to_owned();
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(factor).ok_or_else(too_large);
    }
    let fraction: f64 = number
        .parse()
        .map_err(|_| format!("invalid number {number:?}; {EXAMPLE}"))?;
    let bytes = fraction * factor as f64;
    if bytes >= u64::MAX as f64 {
        return Err(too_large());
    }
    Ok(bytes.round() as u64)
}

//! An amount of space: a size such as `50Gi`, or a percentage of another size such as `200%`.

use super::size::Convention;

/// The bytes that `text` means, where 100% is `whole`.
///
/// # Errors
/// If it is neither a size nor a whole percentage.
pub fn bytes_of(text: &str, whole: u64) -> Result<u64, String> {
    let Some(percent) = text.strip_suffix('%') else {
        return Ok(Convention::Kubernetes.size(text)?.bytes);
    };
    let percent: u32 = (percent.trim().parse())
        .map_err(|_| format!("invalid percentage {text:?}; use a whole number such as 200%"))?;
    Ok(u64::try_from(u128::from(whole) * u128::from(percent) / 100).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_percentages_are_read() {
        assert_eq!(bytes_of("250%", 1000), Ok(2500));
        assert_eq!(bytes_of("2Ki", 1000), Ok(2048));
        for wrong in ["%", "-1%", "1.5%", "lots"] {
            assert!(bytes_of(wrong, 1).is_err(), "{wrong}");
        }
    }
}

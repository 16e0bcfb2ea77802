//! An amount of space: a size such as `50Gi`, or a percentage of another size such as `200%`.

use ashlar_proto::unstable::size::Space;

/// The bytes that `text` means, where 100% is `whole`.
///
/// # Errors
/// If it is neither a size nor a whole percentage.
pub fn bytes_of(text: &str, whole: u64) -> Result<u64, String> {
    Ok(Space::parse(text)?.bytes_of(whole))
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

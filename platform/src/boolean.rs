//! The one parser for booleans in flags, environment variables and parameters.

/// A word that is neither true nor false.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected true or false (also 1/0, yes/no, on/off)")]
pub struct NotBoolean;

/// Reads a boolean. Case and surrounding white space are ignored, and the empty string is false,
/// like a variable that is not set.
///
/// # Errors
/// Any other word: guessing could turn off a protection.
pub fn parse(text: &str) -> Result<bool, NotBoolean> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "f" | "no" | "n" | "off" | "0" | "" => Ok(false),
        _ => Err(NotBoolean),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_words_are_booleans() {
        for word in ["true", "TRUE", "1", "yes", " on\n"] {
            assert_eq!(parse(word), Ok(true), "{word:?}");
        }
        for word in ["false", "false ", "false\r", "Off", "0", "no", ""] {
            assert_eq!(parse(word), Ok(false), "{word:?}");
        }
        for word in ["disabled", "flase", "\"false\"", "2", "none"] {
            assert_eq!(parse(word), Err(NotBoolean), "{word:?}");
        }
    }
}

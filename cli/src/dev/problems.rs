//! The log lines that explain why a running process does not serve.

/// The last error of a text or JSON log, or else its last warning.
pub(super) fn last_problem(log: &str) -> Option<&str> {
    ["ERROR", "WARN"].into_iter().find_map(|level| {
        let json = format!(r#""level":"{level}""#);
        let mut lines = log.lines().rev();
        lines.find(|line| line.split_whitespace().nth(1) == Some(level) || line.contains(&json))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_outranks_later_warnings() {
        let (error, warning) = ("T ERROR disk: in use", r#"{"level":"WARN","fields":{}}"#);
        assert_eq!(last_problem(&format!("{error}\n{warning}")), Some(error));
        assert_eq!(last_problem(warning), Some(warning));
        assert_eq!(last_problem("T  INFO no ERROR here"), None);
    }
}

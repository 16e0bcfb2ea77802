//! Output of commands: escaping of untrusted text, and writes that tolerate a closed pipe.

use std::io::{self, ErrorKind, Write as _};

/// Escapes the characters that could control a terminal, forge a line or reorder text, as `\n` or
/// `\u{1b}`.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        // Bidirectional controls, invisible spaces and line separators. Joiners are part of words.
        let is_format = matches!(
            c,
            '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}'
                | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}'
        );
        match c.is_control() || is_format {
            true => escaped.extend(c.escape_default()),
            false => escaped.push(c),
        }
    }
    escaped
}

/// Like [`escape`], but keeps line feeds.
pub fn escape_lines(text: &str) -> String {
    text.split('\n').map(escape).collect::<Vec<_>>().join("\n")
}

/// Writes to standard output. It is no error if the reader has exited, as `head` does.
///
/// # Errors
/// Any other I/O error.
pub fn write(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Writes a line to standard output.
///
/// # Errors
/// As [`write`].
pub fn print(line: &str) -> io::Result<()> {
    write(format!("{line}\n").as_bytes())
}

/// Writes `KIND: TEXT` to standard error, escaped.
pub fn report(kind: &str, text: &str) {
    // There is nowhere to report that standard error is closed.
    let _ = writeln!(io::stderr(), "{kind}: {}", escape_lines(text));
}

/// Writes a warning to standard error.
pub fn warn(text: &str) {
    report("warning", text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dangerous_characters_are_escaped() {
        let text = "a\u{1b}[8m\r\n\u{9b}2J\u{202e}b";
        assert_eq!(escape(text), r"a\u{1b}[8m\r\n\u{9b}2J\u{202e}b");
        assert_eq!(escape_lines("a\t\nb\n"), "a\\t\nb\n");
        let plain = "ü 日本 👩\u{200d}💻 \"c:\\d\"";
        assert_eq!(escape(plain), plain);
    }
}

//! Files that a user names: read up to a limit, and decoded as editors and shells save them.
//!
//! Invariant: memory use is bounded by the limit, also for pipes and devices such as `/dev/zero`.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd as _;
use std::path::Path;

use super::size;

/// Limit for certificates, keys, tokens and other configuration files.
pub const CONFIG_BYTES_MAX: u64 = 4 << 20;

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Opens a file, or standard input for `-`.
///
/// # Errors
/// Any I/O error.
pub fn open_or_stdin(path: &Path) -> io::Result<File> {
    match path == Path::new("-") {
        true => Ok(io::stdin().as_fd().try_clone_to_owned()?.into()),
        false => File::open(path),
    }
}

/// Reads a file of at most `limit` bytes. If it does not start with `magic`, only that many bytes
/// are read and returned, which suffices for the caller's decoder to refuse it.
///
/// # Errors
/// Any I/O error, or [`ErrorKind::FileTooLarge`] with a message that names the limit.
pub fn read_limited(file: File, magic: &[u8], limit: u64) -> io::Result<Vec<u8>> {
    let too_large = || {
        let message = format!("it exceeds the limit of {}", size::format(limit));
        io::Error::new(ErrorKind::FileTooLarge, message)
    };
    if file.metadata()?.len() > limit {
        return Err(too_large());
    }
    let (mut file, mut bytes) = (file.take(limit + 1), Vec::new());
    let mut start = file.by_ref().take(magic.len() as u64);
    start.read_to_end(&mut bytes)?;
    if bytes == magic {
        file.read_to_end(&mut bytes)?;
    }
    match bytes.len() as u64 > limit {
        true => Err(too_large()),
        false => Ok(bytes),
    }
}

/// Reads a file of at most `limit` bytes.
///
/// # Errors
/// As [`read_limited`].
pub fn read(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?, b"", limit)
}

/// Reads a PEM file or another configuration file, and converts it with [`to_utf8`].
///
/// # Errors
/// As [`read_limited`], with the limit [`CONFIG_BYTES_MAX`].
pub fn read_config(path: &Path) -> io::Result<Vec<u8>> {
    Ok(to_utf8(&read(path, CONFIG_BYTES_MAX)?))
}

/// Like [`read_config`], for files that must be valid Unicode.
///
/// # Errors
/// As [`read_config`], or [`ErrorKind::InvalidData`].
pub fn read_config_text(path: &Path) -> io::Result<String> {
    String::from_utf8(read_config(path)?).map_err(|e| io::Error::new(ErrorKind::InvalidData, e))
}

/// Converts UTF-16 to UTF-8, and removes the byte order mark from the start of every line, where
/// concatenating files leaves one. Other bytes are unchanged.
pub fn to_utf8(bytes: &[u8]) -> Vec<u8> {
    let converted = from_utf16(bytes);
    let bytes = converted.as_ref().map_or(bytes, String::as_bytes);
    let mut text = Vec::with_capacity(bytes.len());
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        text.extend_from_slice(line.strip_prefix(UTF8_BOM).unwrap_or(line));
    }
    text
}

/// Recognizes UTF-16 by its byte order mark, or by a first character in ASCII.
fn from_utf16(bytes: &[u8]) -> Option<String> {
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => u16::from_be_bytes,
        _ => return None,
    };
    let (pairs, []) = bytes.as_chunks() else {
        return None;
    };
    let text: Result<_, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    text.ok()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_limit_holds_for_files_and_endless_devices() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4096).unwrap();
        assert_eq!(read(file.path(), 4096).unwrap().len(), 4096);
        file.as_file().set_len(3 << 30).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            let error = read(path, 4096).unwrap_err();
            assert_eq!(error.to_string(), "it exceeds the limit of 4 KiB");
        }
        let zeros = File::open("/dev/zero").unwrap();
        assert_eq!(read_limited(zeros, b"MAGIC", 1 << 40).unwrap(), [0; 5]);
    }

    #[test]
    fn encodings_become_plain_utf8() {
        let text = "a: ü😀\r\nb\n";
        for marked in [text.to_owned(), format!("\u{feff}{text}")] {
            assert_eq!(
                to_utf8(marked.repeat(2).as_bytes()),
                text.repeat(2).as_bytes()
            );
            for unit in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes: Vec<u8> = marked.encode_utf16().flat_map(unit).collect();
                assert_eq!(to_utf8(&bytes), text.as_bytes());
            }
        }
        assert_eq!(to_utf8(b"Latin-1: \xfc"), b"Latin-1: \xfc");
    }
}

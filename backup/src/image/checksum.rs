//! The expected checksum of an import's source.

use std::io::{self, Read};
use std::str::FromStr;

use ring::digest::{Algorithm, Context, SHA256, SHA512};

use super::download;
use crate::failure::{Failure, FailureKind as Kind, Result as Outcome};

const LIST_BYTES_MAX: u64 = 4 << 20;

/// A digest of the source's bytes, before any decompression. It parses from `sha256:HEX`,
/// `sha512:HEX`, or the digits alone.
#[derive(Clone, Debug)]
pub struct Checksum {
    algorithm: &'static Algorithm,
    digest: Vec<u8>,
}

impl FromStr for Checksum {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim().to_ascii_lowercase();
        let (algorithm, digits) = match (text.split_once(':'), text.len()) {
            (Some(("sha256", digits)), _) => (&SHA256, digits),
            (Some(("sha512", digits)), _) => (&SHA512, digits),
            (None, 64) => (&SHA256, &*text),
            (None, 128) => (&SHA512, &*text),
            _ => return Err("expected sha256:HEX or sha512:HEX".into()),
        };
        let length = algorithm.output_len();
        match hex::decode(digits) {
            Ok(digest) if digest.len() == length => Ok(Self { algorithm, digest }),
            _ => Err(format!("expected {} hexadecimal digits", 2 * length)),
        }
    }
}

/// The checksum of `source` that an argument gives: a digest, or the path or URL of a list such as
/// `SHA256SUMS`.
///
/// # Errors
/// If it is neither, or the list does not have exactly one digest for the source's file name.
pub async fn find_checksum(argument: &str, source: &str) -> Outcome<Checksum> {
    let invalid = |why: String| Failure::new(Kind::Usage, format!("invalid --checksum: {why}"));
    let reader: Box<dyn Read + Send> =
        match argument.parse() {
            Ok(checksum) => return Ok(checksum),
            Err(_) if download::is_url(argument) => Box::new(download::start(argument).await?.body),
            Err(why) => Box::new(std::fs::File::open(argument).map_err(|error| {
                invalid(format!("{why}, or a file such as SHA256SUMS ({error})"))
            })?),
        };
    let read = tokio::task::spawn_blocking(move || {
        let mut list = Vec::new();
        reader.take(LIST_BYTES_MAX).read_to_end(&mut list)?;
        io::Result::Ok(ashlar_platform::input::file::to_utf8(&list))
    });
    let list = read.await.map_err(io::Error::from).and_then(|read| read);
    let list = list.map_err(|error| invalid(error.to_string()))?;
    let path = source.split(['?', '#']).next().unwrap_or_default();
    let name = match download::is_url(source) {
        true => percent_encoding::percent_decode_str(file_name(path)).decode_utf8_lossy(),
        false => file_name(source).into(),
    };
    find_in_list(&String::from_utf8_lossy(&list), &name).map_err(invalid)
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Reads the lines `HEX  NAME`, `HEX *NAME`, `SHA256 (NAME) = HEX` and `HEX`, and skips all others.
fn find_in_list(list: &str, name: &str) -> Result<Checksum, String> {
    let entries = list.lines().map(str::trim).filter_map(|line| {
        let tagged = line.split_once('(').and_then(|(algorithm, rest)| {
            let (name, digits) = rest.rsplit_once('=')?;
            let algorithm = algorithm.trim().replace("2-", "");
            let sum = format!("{algorithm}:{}", digits.trim()).parse::<Checksum>();
            Some((name.trim_end().strip_suffix(')')?, sum.ok()?))
        });
        let (digits, listed) = line.split_once([' ', '\t']).unwrap_or((line, ""));
        let plain = || Some((listed.trim_start_matches([' ', '*']), digits.parse().ok()?));
        tagged.or_else(plain)
    });
    let is_wanted = |listed: &str| {
        ["", "-", "stdin"].contains(&listed) || name == "-" || file_name(listed) == name
    };
    let found = entries.filter_map(|(listed, sum)| is_wanted(listed).then_some(sum));
    let mut found = Vec::from_iter(found);
    let first = found.pop();
    let first = first.ok_or_else(|| format!("the list has no digest of {name:?}"))?;
    let differs =
        |other: &Checksum| other.algorithm == first.algorithm && other.digest != first.digest;
    match found.iter().any(differs) {
        true => Err(format!(
            "the list has several digests for {name:?}; pass the right one"
        )),
        false => Ok(first),
    }
}

impl Checksum {
    /// Wraps a reader, which then fails at its end unless its bytes match.
    pub(super) fn guard<R: Read>(self, inner: R) -> Guarded<R> {
        Guarded {
            inner,
            context: Context::new(self.algorithm),
            expected: self.digest,
        }
    }
}

pub(super) struct Guarded<R> {
    inner: R,
    context: Context,
    expected: Vec<u8>,
}

impl<R: Read> Read for Guarded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.context.update(&buffer[..count]);
        if count == 0 && !buffer.is_empty() {
            let found = self.context.clone().finish();
            if found.as_ref() != self.expected {
                return Err(io::Error::other(format!(
                    "checksum mismatch: expected {}, found {}",
                    hex::encode(&self.expected),
                    hex::encode(found)
                )));
            }
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_gives_the_digest_of_the_named_file_or_nothing() {
        let [a, b] = ["aa", "BB"].map(|byte| byte.repeat(32));
        let list = format!("# x\n{a}  one.img\r\n{b} *./two.img\nSHA256 (three (1).img) = {a}\n");
        let find = |list: &str, name| find_in_list(list, name).ok().map(|sum| sum.digest[0]);
        let names = ["one.img", "two.img", "three (1).img", "img", "-"];
        let expected = [Some(0xaa), Some(0xbb), Some(0xaa), None, None];
        assert_eq!(names.map(|name| find(&list, name)), expected);
        for list in [b.clone(), format!("{b}  -"), format!("SHA2-256(any)= {b}")] {
            assert_eq!(find(&list, "any"), Some(0xbb));
        }
    }
}

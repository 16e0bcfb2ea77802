//! Detection of the formats that must not be imported as raw images.

use super::decompress::Decompressor::{self, Gzip, Program, Zstd};
use super::{Image, failure};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::manifest::BLOCK_BYTES;
use crate::repository::writer::Source as _;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Format {
    pub name: &'static str,
    pub handling: Handling,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Handling {
    /// With this driver of QEMU.
    Convert(&'static str),
    Decompress(Decompressor),
    Refuse,
}

const fn disk(name: &'static str, driver: &'static str) -> Format {
    let handling = Handling::Convert(driver);
    Format { name, handling }
}

const fn compressed(name: &'static str, decompressor: Decompressor) -> Format {
    let handling = Handling::Decompress(decompressor);
    Format { name, handling }
}

const fn archive(name: &'static str) -> Format {
    let handling = Handling::Refuse;
    Format { name, handling }
}

/// Offsets and magic numbers. A fixed VHD has none at its start (`vhd`).
const SIGNATURES: &[(usize, &[u8], Format)] = &[
    (0, b"QFI\xfb\0\0\0\x01", disk("qcow", "qcow")),
    (0, b"QFI\xfb", disk("qcow2", "qcow2")),
    (0, b"QED\0", disk("QED", "qed")),
    (0, b"KDMV", disk("VMDK", "vmdk")),
    (0, b"COWD", disk("VMDK", "vmdk")),
    (0, b"# Disk DescriptorFile", disk("VMDK", "vmdk")),
    (0, b"vhdxfile", disk("VHDX", "vhdx")),
    (0, b"conectix", disk("VHD", "vpc")),
    (64, b"\x7f\x10\xda\xbe", disk("VDI", "vdi")),
    (0, b"WithoutFreeSpace", disk("Parallels", "parallels")),
    (0, b"WithouFreSpacExt", disk("Parallels", "parallels")),
    (0, b"\x1f\x8b\x08", compressed("gzip", Gzip)),
    (0, b"\xfd7zXZ\0", compressed("xz", Program("xz"))),
    (0, b"\x28\xb5\x2f\xfd", compressed("zstd", Zstd)),
    (4, b"1AY&SY", compressed("bzip2", Program("bzip2"))),
    (4, b"\x17rE8P\x90", compressed("bzip2", Program("bzip2"))),
    (0, b"\x04\x22\x4d\x18", archive("LZ4")),
    (0, b"\x02\x21\x4c\x18", archive("LZ4")),
    (0, b"LZIP\x01", archive("lzip")),
    (0, b"LRZI\0", archive("lrzip")),
    (0, b"BZ3v1", archive("bzip3")),
    (0, b"\x1f\x9d\x90", archive("compress")),
    (0, b"\xff\x06\0\0sNaPpY", archive("Snappy")),
    (0, b"\xff\x06\0\0S2sTwO", archive("S2")),
    (0, b"Rar!\x1a\x07", archive("RAR")),
    (0, b"MSCF\0\0\0\0", archive("CAB")),
    (0, b"\x3a\xff\x26\xed", archive("Android sparse")),
    (0, b"\x89LZO\0", archive("lzop")),
    (0, b"PK\x03\x04", archive("zip")),
    (0, b"7z\xbc\xaf\x27\x1c", archive("7z")),
    (0, b"VMA\0", archive("VMA")),
    (257, b"ustar", archive("tar or OVA")),
    (0, b"<?xml", archive("XML or OVF")),
    (0, b"<!DOCTYPE ", archive("HTML")),
    (0, b"<!doctype ", archive("HTML")),
    (0, b"<html", archive("HTML")),
];

/// The format of an image that begins with `start`; `None` for a raw one.
pub(super) fn detect(start: &[u8]) -> Option<Format> {
    let start = &start[..start.len().min(BLOCK_BYTES as usize)];
    let found = SIGNATURES.iter().find(|(offset, magic, _)| {
        start
            .get(*offset..)
            .is_some_and(|rest| rest.starts_with(magic))
    });
    let text = String::from_utf8_lossy(start.split(|byte| *byte == 0).next()?);
    let is_descriptor = text
        .lines()
        .any(|line| line.trim_start().starts_with("createType"));
    found
        .map(|(.., format)| *format)
        .or(is_markup(start).then_some(archive("HTML or XML")))
        .or(is_descriptor.then_some(disk("VMDK", "vmdk")))
        .or(is_short_text(start).then_some(archive("text")))
        .or(is_skippable_frame(start).then_some(compressed("zstd", Zstd)))
        .or(is_lzma(start).then_some(compressed("LZMA", Program("xz"))))
        .or(is_zlib(start).then_some(archive("zlib")))
}

/// The start of a text file, without white space and byte order mark. `None` for other data.
pub(super) fn text_of(start: &[u8]) -> Option<Vec<u8>> {
    let text = ashlar_platform::input::file::to_utf8(&start[..start.len().min(512)]);
    let is_text = |byte: &u8| !byte.is_ascii_control() || byte.is_ascii_whitespace();
    (text.iter().all(is_text)).then(|| text.trim_ascii_start().to_vec())
}

/// A web page, such as a sign-in form where an image was expected.
fn is_markup(start: &[u8]) -> bool {
    let starts_tag = |next: u8| next.is_ascii_alphabetic() || b"!?".contains(&next);
    text_of(start).is_some_and(|text| matches!(text[..], [b'<', next, ..] if starts_tag(next)))
}

/// A whole source of text, such as an error message or a Git LFS pointer.
fn is_short_text(start: &[u8]) -> bool {
    start.len() < BLOCK_BYTES as usize && text_of(start).is_some_and(|text| !text.is_empty())
}

/// `pzstd` starts with one (RFC 8878, section 3.1.2).
fn is_skippable_frame(start: &[u8]) -> bool {
    matches!(start, [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..])
}

/// The format has no magic number: only properties, a dictionary size, a length, and a zero.
fn is_lzma(start: &[u8]) -> bool {
    const USUAL_PROPERTIES: u8 = 0x5d;
    let Some(&[properties, d0, d1, d2, d3, ref length @ .., 0]) = start.first_chunk::<14>() else {
        return false;
    };
    let (dictionary, length) = (
        u32::from_le_bytes([d0, d1, d2, d3]),
        u64::from_le_bytes(*length),
    );
    let is_round = dictionary >= 4096 && matches!(dictionary >> dictionary.trailing_zeros(), 1 | 3);
    match length {
        u64::MAX => properties == USUAL_PROPERTIES || (properties < 225 && is_round),
        _ => properties == USUAL_PROPERTIES && is_round && (1..1 << 48).contains(&length),
    }
}

/// Two bytes are too weak a signature, so the start must also decompress.
fn is_zlib(start: &[u8]) -> bool {
    let mut plain = vec![0; 1 << 20];
    matches!(start, [0x78, 0x01 | 0x5e | 0x9c | 0xda, ..])
        && flate2::Decompress::new(true)
            .decompress(start, &mut plain, flate2::FlushDecompress::None)
            .is_ok()
}

impl Format {
    /// QEMU's driver, for a virtual disk.
    pub fn driver(self) -> Option<&'static str> {
        match self.handling {
            Handling::Convert(driver) => Some(driver),
            Handling::Decompress(_) | Handling::Refuse => None,
        }
    }

    pub fn refusal(self) -> Failure {
        let hint = match self.driver() {
            Some(_) => {
                "import the file where qemu-img and qemu-nbd are installed, or add --raw to copy it as it is"
            }
            None if self.name.contains("HTML") || self.name == "text" => {
                "check the URL, which may need a sign-in, or add --raw to copy it as it is"
            }
            None => "unpack it and import the disk image, or add --raw to copy it as it is",
        };
        Failure::new(
            Kind::Usage,
            format!("the image is in {} format, not raw", self.name),
        )
        .hint(hint)
    }
}

impl Image {
    /// `None` for a raw image.
    pub(super) async fn format(&self) -> Result<Option<Format>> {
        if self.size_bytes() == 0 {
            return Ok(None);
        }
        let start = self.read(0, BLOCK_BYTES as u32).await;
        let start = start.map_err(|error| failure("read the image", &error))?;
        Ok(detect(
            &start[..start.len().min(self.size_bytes() as usize)],
        ))
    }

    /// Checks that the image does not start like a known container or archive.
    ///
    /// # Errors
    /// If it does, or is unreadable.
    pub async fn check_raw(&self) -> Result<()> {
        self.format()
            .await?
            .map_or(Ok(()), |format| Err(format.refusal()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_web_page_is_no_raw_image_however_it_starts() {
        let utf16 = "\u{feff}<html>".encode_utf16().flat_map(u16::to_le_bytes);
        let utf16 = Vec::from_iter(utf16);
        let pages = [
            "\n<!DOCTYPE html>",
            "\u{feff}<html>",
            "<!-- x -->",
            "<HTML>",
            "version https://git-lfs.github.com/spec/v1\n",
        ];
        for page in pages.map(str::as_bytes).into_iter().chain([&utf16[..]]) {
            assert_eq!(
                detect(page).map(|format| format.handling),
                Some(Handling::Refuse)
            );
        }
        assert_eq!(detect(b"<a\0\x01\x02"), None);
    }
}

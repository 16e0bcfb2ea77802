//! Detection of the formats that must not be imported as raw images.

use super::{Image, failure};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::manifest::BLOCK_BYTES;
use crate::repository::writer::Source as _;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Format {
    pub name: &'static str,
    /// QEMU's driver, for a virtual disk.
    pub driver: Option<&'static str>,
}

const fn disk(name: &'static str, driver: &'static str) -> Format {
    Format {
        name,
        driver: Some(driver),
    }
}

const fn archive(name: &'static str) -> Format {
    Format { name, driver: None }
}

/// Offsets and magic numbers. A fixed VHD is a raw image with a footer, and is imported as such.
const SIGNATURES: [(usize, &[u8], Format); 21] = [
    (0, b"QFI\xfb\0\0\0\x01", disk("qcow", "qcow")),
    (0, b"QFI\xfb", disk("qcow2", "qcow2")),
    (0, b"QED\0", disk("QED", "qed")),
    (0, b"KDMV", disk("VMDK", "vmdk")),
    (0, b"COWD", disk("VMDK", "vmdk")),
    (0, b"vhdxfile", disk("VHDX", "vhdx")),
    (0, b"conectix", disk("VHD", "vpc")),
    (64, b"\x7f\x10\xda\xbe", disk("VDI", "vdi")),
    (0, b"WithoutFreeSpace", disk("Parallels", "parallels")),
    (0, b"WithouFreSpacExt", disk("Parallels", "parallels")),
    (0, b"\x1f\x8b\x08", archive("gzip")),
    (0, b"\xfd7zXZ\0", archive("xz")),
    (0, b"\x28\xb5\x2f\xfd", archive("zstd")),
    (4, b"1AY&SY", archive("bzip2")),
    (0, b"\x04\x22\x4d\x18", archive("LZ4")),
    (0, b"\x89LZO\0", archive("lzop")),
    (0, b"PK\x03\x04", archive("zip")),
    (0, b"7z\xbc\xaf\x27\x1c", archive("7z")),
    (0, b"VMA\0", archive("VMA")),
    (257, b"ustar", archive("tar or OVA")),
    (0, b"<?xml", archive("XML or OVF")),
];

fn detect(start: &[u8]) -> Option<Format> {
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
        .or(is_descriptor.then_some(disk("VMDK", "vmdk")))
}

impl Format {
    pub fn refusal(self) -> Failure {
        let hint = match self.driver {
            Some(_) => {
                "import the file where qemu-img and qemu-nbd are installed, or add --raw to copy it as it is"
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
        Ok(detect(
            &start.map_err(|error| failure("read the image", &error))?,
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

//! The source of an import: its location, its compression and its checksum.
//!
//! Invariants:
//! - A stream goes directly to the volume only if it is raw and the volume's size is known. Any
//!   other goes to a temporary file first, which has no name and so outlives no crash.
//! - An image in a temporary file cannot refer to other files.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileTypeExt as _;

use super::formats::{Handling, detect, text_of};
use super::stream::Stream;
use super::vhd::{FOOTER_BYTES, WithoutFooter};
use super::{Checksum, Image, VirtualDisk, download, failure};
use crate::Progress;
use crate::failure::{Failure, FailureKind as Kind, Result};

/// What to import, and how to interpret it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ImportSource {
    /// A path, an HTTP, HTTPS or NBD URL, or `-` for standard input.
    pub location: String,
    /// Copy the bytes as they are, whatever they look like.
    pub raw: bool,
    /// Allow backing files, data files and VMDK extents.
    pub follow_references: bool,
    /// Fail unless the bytes at `location` match.
    pub checksum: Option<Checksum>,
}

pub(super) enum Opened {
    Disk(Box<VirtualDisk>),
    /// A raw image, and its length if that is known.
    Stream(Stream, Option<u64>),
}

impl ImportSource {
    /// A source whose format is detected, without references or a checksum.
    pub fn new(location: impl Into<String>) -> Self {
        Self {
            location: location.into(),
            raw: false,
            follow_references: false,
            checksum: None,
        }
    }

    /// `has_size` says whether the caller has a size for the volume.
    pub(super) async fn open(&self, has_size: bool, progress: &dyn Progress) -> Result<Opened> {
        let location = self.location.as_str();
        let (stream, length, is_delimited) = if download::is_url(location) {
            let download = download::start(location).await?;
            let mut stream = self.guarded(download.body);
            if download.is_document && !self.raw && text_of(&stream.peek().await?).is_some() {
                let message = "the server sent an HTML or JSON document, not an image";
                return Err(Failure::new(Kind::Usage, message)
                    .hint("check the URL, which may need a sign-in"));
            }
            (stream, download.length, download.is_delimited)
        } else if location == "-" {
            if io::stdin().is_terminal() {
                return Err(Failure::new(Kind::Usage, "standard input is a terminal")
                    .hint("pipe the image into the command"));
            }
            (self.guarded(io::stdin()), None, true)
        } else if is_pipe(location) || self.is_compressed().await? {
            (self.read_file(), None, true)
        } else {
            return Ok(Opened::Disk(Box::new(self.open_in_place(progress).await?)));
        };
        self.open_stream(stream, length, is_delimited, has_size, progress)
            .await
    }

    fn guarded(&self, reader: impl Read + Send + 'static) -> Stream {
        match self.checksum.clone() {
            Some(checksum) => Stream::of_reader(checksum.guard(reader)),
            None => Stream::of_reader(reader),
        }
    }

    fn read_file(&self) -> Stream {
        self.guarded(LazyFile {
            path: self.location.clone(),
            file: None,
        })
    }

    async fn is_compressed(&self) -> Result<bool> {
        if self.raw || !std::path::Path::new(&self.location).is_file() {
            return Ok(false);
        }
        let format = Image::open(&self.location, false).await?.format().await?;
        Ok(format.is_some_and(|format| matches!(format.handling, Handling::Decompress(_))))
    }

    async fn open_in_place(&self, progress: &dyn Progress) -> Result<VirtualDisk> {
        if self.checksum.is_some() {
            if self.location.contains("://") {
                let message = "a checksum needs a file, a device, a pipe or an HTTP URL";
                return Err(Failure::new(Kind::Usage, message).hint("omit --checksum"));
            }
            progress.begin(Image::open(&self.location, false).await?.size_bytes());
            self.read_file().drain(progress).await?;
        }
        match self.raw {
            true => Ok(VirtualDisk::raw(Image::open(&self.location, false).await?)),
            false => VirtualDisk::open(&self.location, self.follow_references).await,
        }
    }

    async fn open_stream(
        &self,
        mut stream: Stream,
        mut length: Option<u64>,
        mut is_delimited: bool,
        has_size: bool,
        progress: &dyn Progress,
    ) -> Result<Opened> {
        let mut format = detect(&stream.peek().await?).filter(|_| !self.raw);
        if let Some(outer) = format
            && let Handling::Decompress(decompressor) = outer.handling
        {
            stream = decompressor.start(outer.name, stream, self.checksum.is_some())?;
            (format, length, is_delimited) = (detect(&stream.peek().await?), None, true);
        }
        if format.is_none() && !self.raw {
            stream = Stream::of_reader(WithoutFooter::new(stream));
            // Only the end shows whether it is a fixed VHD, whose volume must not be larger.
            length = length.filter(|length| length % (1 << 20) != FOOTER_BYTES as u64);
        }
        match format {
            _ if stream.peek().await?.is_empty() => {
                return Err(Failure::new(Kind::Usage, "the image is empty"));
            }
            Some(format) if format.driver().is_none() => return Err(format.refusal()),
            Some(format) => VirtualDisk::check_programs(format).await?,
            None if !is_delimited && self.checksum.is_none() => {
                let message =
                    "the server sends no length, so a truncated download would go unnoticed";
                return Err(Failure::new(Kind::Usage, message).hint("add --checksum"));
            }
            None if has_size || length.is_some() => return Ok(Opened::Stream(stream, length)),
            None => {}
        }
        progress.begin(length.unwrap_or(0));
        let file = spool(stream, progress).await?;
        // QEMU needs a path. Each reader holds the file open by itself.
        let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        Ok(Opened::Disk(Box::new(match self.raw {
            true => VirtualDisk::raw(Image::open(&path, false).await?),
            false => VirtualDisk::open_copy(&path).await?,
        })))
    }
}

fn is_pipe(path: &str) -> bool {
    std::fs::metadata(path).is_ok_and(|meta| meta.file_type().is_fifo())
}

/// Copies a stream to a sparse temporary file.
async fn spool(stream: Stream, progress: &dyn Progress) -> Result<File> {
    const HINT: &str = "add --size for a raw image, or set TMPDIR to a directory with free space";
    // The kubelet evicts a pod whose /tmp exceeds its limit, which the file system does not show.
    let is_set = |name: &str| std::env::var_os(name).is_some();
    if is_set("KUBERNETES_SERVICE_HOST") && !is_set("TMPDIR") {
        let message = "the image needs a temporary file, which could get this pod evicted";
        return Err(Failure::new(Kind::Usage, message).hint(HINT));
    }
    let directory = std::env::temp_dir();
    let name = format!("a temporary file in {}", directory.display());
    let failed = |error: io::Error| failure(&format!("create {name}"), &error).hint(HINT);
    let file = tempfile::tempfile_in(&directory).map_err(failed)?;
    let target = file.try_clone().and_then(Image::of_file).map_err(failed)?;
    let length = stream.copy(&target, &name, u64::MAX, progress).await;
    let length = length.map_err(|error| match error.message.contains(&name) {
        true => error.hint(HINT),
        false => error,
    })?;
    file.set_len(length).map_err(failed)?;
    Ok(file)
}

/// A file that its first read opens, because opening a named pipe waits for a writer.
struct LazyFile {
    path: String,
    file: Option<File>,
}

impl Read for LazyFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.file {
            Some(file) => file.read(buffer),
            None => self.file.insert(File::open(&self.path)?).read(buffer),
        }
    }
}

//! A raw image outside the cluster.

use std::fs::File;
use std::io::{self, ErrorKind, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rustix::fs::{FallocateFlags, OFlags, fallocate};
use rustix::io::Errno;

use super::{failure, geometry};
use crate::failure::Result;
use crate::nbd::NbdClient;
use crate::repository::reader::Target;
use crate::repository::segments::SegmentSet;
use crate::repository::writer::Source;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// An open file, block device or NBD export.
pub struct Image {
    backend: Backend,
    size_bytes: u64,
}

enum Backend {
    File(Arc<File>),
    Device(Arc<File>),
    Nbd(NbdClient),
}

impl Image {
    /// Opens a path or an NBD URL. A device is opened exclusively, so a mounted one is refused.
    ///
    /// # Errors
    /// If it is missing, busy or of another kind.
    pub async fn open(location: &str, write: bool) -> Result<Self> {
        let image = match location.contains("://") {
            true => Self::connect(location).await,
            false => Self::open_path(location, write),
        };
        image.map_err(|error| failure(&format!("open {location}"), &error))
    }

    async fn connect(url: &str) -> io::Result<Self> {
        Self::of_export(NbdClient::connect_url(url)).await
    }

    pub(super) async fn of_export(
        connect: impl Future<Output = io::Result<NbdClient>>,
    ) -> io::Result<Self> {
        let client = tokio::time::timeout(CONNECT_TIMEOUT, connect).await??;
        Ok(Self {
            size_bytes: client.size_bytes(),
            backend: Backend::Nbd(client),
        })
    }

    fn open_path(path: &str, write: bool) -> io::Result<Self> {
        let kind = std::fs::metadata(path)?.file_type();
        let mut options = File::options();
        options.read(true).write(write);
        if kind.is_file() {
            return Self::of_file(options.open(path)?);
        }
        if !kind.is_block_device() {
            let reason = "it is neither a regular file nor a block device";
            return Err(io::Error::new(ErrorKind::InvalidInput, reason));
        }
        let mut device = options
            .custom_flags(OFlags::EXCL.bits() as i32)
            .open(path)?;
        Ok(Self {
            size_bytes: device.seek(SeekFrom::End(0))?,
            backend: Backend::Device(Arc::new(device)),
        })
    }

    pub(super) fn of_file(file: File) -> io::Result<Self> {
        Ok(Self {
            size_bytes: file.metadata()?.len(),
            backend: Backend::File(Arc::new(file)),
        })
    }

    /// Its size, which need not be a whole number of blocks.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Hides the bytes from `size_bytes` on.
    pub(super) fn shorten(&mut self, size_bytes: u64) {
        self.size_bytes = self.size_bytes.min(size_bytes);
    }

    /// Zeroes the first bytes without writing them. Returns `false` if the image does not support that.
    pub(super) async fn punch_hole(&self, length: u64) -> bool {
        let (Backend::File(file) | Backend::Device(file)) = &self.backend else {
            return false;
        };
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        on_file(file, move |file| Ok(fallocate(file, flags, 0, length)?))
            .await
            .is_ok()
    }

    /// The segments within the first `size_bytes` that may hold data.
    pub(super) async fn data(&self, size_bytes: u64) -> Result<SegmentSet> {
        let mut set = SegmentSet::none(geometry(size_bytes));
        let mut add = |offset: u64, length: u64| {
            if offset < self.size_bytes {
                set.add(offset, length.min(self.size_bytes - offset));
            }
        };
        let listed = match &self.backend {
            Backend::File(file) => data_ranges(file, add),
            Backend::Nbd(client) => client.allocated(add).await,
            Backend::Device(_) => {
                add(0, self.size_bytes);
                Ok(())
            }
        };
        listed.map_err(|error| failure("list the image's allocated ranges", &error))?;
        Ok(set)
    }
}

/// Calls `found` with the offset and length of each range of a file that is no hole.
fn data_ranges(file: &File, mut found: impl FnMut(u64, u64)) -> io::Result<()> {
    use rustix::fs::{SeekFrom, seek};
    let mut end = 0;
    loop {
        let start = match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return Ok(()),
            start => start?,
        };
        end = seek(file, SeekFrom::Hole(start))?;
        found(start, end - start);
    }
}

async fn on_file<T: Send + 'static>(
    file: &Arc<File>,
    operation: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let file = Arc::clone(file);
    tokio::task::spawn_blocking(move || operation(&file)).await?
}

/// Bytes beyond the end read as zeros, which completes the last block.
#[async_trait::async_trait]
impl Source for Image {
    async fn read(&self, offset: u64, length: u32) -> io::Result<Bytes> {
        let present = self.size_bytes.saturating_sub(offset).min(length.into()) as u32;
        let data = match &self.backend {
            Backend::Nbd(client) => client.read(offset, present).await?,
            Backend::File(file) | Backend::Device(file) => {
                let read = move |file: &File| {
                    let mut data = vec![0; present as usize];
                    file.read_exact_at(&mut data, offset).map(|()| data.into())
                };
                on_file(file, read).await?
            }
        };
        let mut data = BytesMut::from(data);
        data.resize(length as usize, 0);
        Ok(data.freeze())
    }
}

#[async_trait::async_trait]
impl Target for Image {
    async fn write(&self, offset: u64, data: Bytes) -> io::Result<()> {
        match &self.backend {
            Backend::Nbd(client) => client.write(offset, data).await,
            Backend::File(file) | Backend::Device(file) => {
                on_file(file, move |file| file.write_all_at(&data, offset)).await
            }
        }
    }

    async fn flush(&self) -> io::Result<()> {
        match &self.backend {
            Backend::Nbd(client) => client.flush().await,
            Backend::File(file) | Backend::Device(file) => on_file(file, File::sync_all).await,
        }
    }
}

//! Detection of truncated images. QEMU reads the missing end of a file as zeros, also if that held
//! tables, and `qemu-img check` covers only some formats and lengths.
//!
//! Invariants:
//! - A file passes only if it contains every table, and all data that those refer to.
//! - The file is untrusted: memory is constant, and the bytes read are bounded by its size.

mod partitions;
mod qcow;
mod single_table;
mod vmdk;

use std::cell::Cell;
use std::fs::File;
use std::io::{self, ErrorKind, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

pub(super) use self::partitions::{START_BYTES, check_raw};

const SECTOR: u64 = 512;
const CHUNK_BYTES: u64 = 1 << 20;

/// Checks a file that QEMU reads with `driver`, and its extents or its `data_file`.
pub(super) fn check(path: &Path, driver: &str, data_file: Option<&Path>) -> io::Result<()> {
    let file = Part::open(path)?;
    match driver {
        "raw" => check_raw(&file.start(START_BYTES)?, file.size),
        "qcow" => qcow::qcow(&file),
        "qcow2" => qcow::qcow2(&file, data_file),
        "qed" => qcow::qed(&file),
        "vmdk" => vmdk::check(&file, path),
        "vdi" => single_table::vdi(&file),
        "vpc" => single_table::vhd(&file),
        "vhdx" => single_table::vhdx(&file),
        "parallels" => single_table::parallels(&file),
        _ => {
            tracing::warn!("cannot check a {driver} file for truncation");
            Ok(())
        }
    }
}

/// Names the file that an error is about.
pub(super) fn in_file(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| invalid(format!("{}: {error}", path.display()))
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, message.into())
}

/// Rejects a header field that is out of range.
fn ensure(is_valid: bool) -> io::Result<()> {
    is_valid
        .then_some(())
        .ok_or_else(|| invalid("its header is corrupt"))
}

fn be(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

fn le(bytes: &[u8]) -> u64 {
    let reversed = bytes.iter().rev();
    reversed.fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

/// The bytes of cluster `index` that lie within a disk.
fn used(index: u64, cluster: u64, disk: u64) -> u64 {
    cluster.min(disk.saturating_sub(index.saturating_mul(cluster)))
}

/// One file of an image.
struct Part {
    file: File,
    size: u64,
    /// Bytes that may still be read. Only tables that overlap exhaust them.
    budget: Cell<u64>,
}

impl Part {
    fn open(path: &Path) -> io::Result<Self> {
        let mut file = File::open(path)?;
        let size = file.seek(SeekFrom::End(0))?;
        let budget = Cell::new(size.saturating_mul(4));
        Ok(Self { file, size, budget })
    }

    /// Fails unless the file contains this range.
    fn need(&self, offset: u64, length: u64) -> io::Result<()> {
        let (size, end) = (self.size, offset.saturating_add(length));
        match length == 0 || end <= size {
            true => Ok(()),
            false => Err(invalid(format!(
                "the file is truncated: it has {size} bytes, but needs at least {end}"
            ))),
        }
    }

    fn read(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        self.need(offset, length)?;
        let left = self.budget.get().checked_sub(length);
        self.budget
            .set(left.ok_or_else(|| invalid("its tables are corrupt"))?);
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    /// At most the first `length` bytes.
    fn start(&self, length: u64) -> io::Result<Vec<u8>> {
        self.read(0, length.min(self.size))
    }

    /// Visits the index and bytes of a table's entries that are not zeros. `width` is a power of 2.
    fn table(
        &self,
        offset: u64,
        count: u64,
        width: u64,
        mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let length = count.saturating_mul(width);
        self.need(offset, length)?;
        for start in (0..length).step_by(CHUNK_BYTES as usize) {
            let chunk = self.read(offset + start, CHUNK_BYTES.min(length - start))?;
            for (index, entry) in (start / width..).zip(chunk.chunks(width as usize)) {
                if *entry != [0; 32][..entry.len()] {
                    visit(index, entry)?;
                }
            }
        }
        Ok(())
    }
}

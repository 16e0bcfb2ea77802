//! Checks of disks: direct I/O, size and contents.

use std::path::{Path, PathBuf};
use std::process::Command;

use ashlar_platform::disk::{DiskFile, OpenOptions};

use super::{Check, Verdict};
use crate::dev::process::sibling;
use crate::size;

/// Checks the selected disks, or else describes all physical ones.
pub(super) fn checks(selected: &[PathBuf]) -> Vec<Check> {
    let (disks, otherwise) = match selected {
        [] => (physical_disks(), Verdict::Warning),
        selected => (selected.to_vec(), Verdict::Failed),
    };
    let check = |path: &PathBuf| {
        Check::new(
            &format!("disk {}", path.display()),
            describe(path),
            otherwise,
        )
    };
    disks.iter().map(check).collect()
}

fn physical_disks() -> Vec<PathBuf> {
    let entries = std::fs::read_dir("/sys/block")
        .into_iter()
        .flatten()
        .flatten();
    let physical = entries.filter(|entry| entry.path().join("device").exists());
    let paths = physical.map(|entry| Path::new("/dev").join(entry.file_name()));
    // The paths of a multipath NVMe disk have no device nodes.
    let mut paths: Vec<_> = paths.filter(|path| path.exists()).collect();
    paths.sort();
    paths
}

fn describe(path: &Path) -> Result<String, String> {
    let options = OpenOptions {
        direct: true,
        ..OpenOptions::inspect()
    };
    let disk = DiskFile::open(path, options).map_err(|error| error.to_string())?;
    let (size, sector) = (size::format(disk.size()), disk.logical_sector());
    let geometry = format!("{size}, {sector}-byte sectors");
    match probe(path)?.trim() {
        "blank" => Ok(format!("{geometry}; blank")),
        other => match other.strip_prefix("ashlar ") {
            Some(id) => Ok(format!("{geometry}; Ashlar disk {id}")),
            None => Err(format!(
                "{geometry}; holds other data, so Ashlar will not format it"
            )),
        },
    }
}

/// Asks the storage daemon, which owns the disk format and decides what is blank.
fn probe(path: &Path) -> Result<String, String> {
    let program = sibling("storage-daemon").map_err(|error| error.message)?;
    let output = Command::new(&program)
        .args(["probe", "--"])
        .arg(path)
        .output();
    let output = output.map_err(|error| format!("cannot run {}: {error}", program.display()))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}

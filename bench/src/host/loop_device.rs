//! Loop devices with direct I/O, which stand in for block devices of either sector size.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// An attached loop device. It is detached when dropped, or when its last user closes it after that.
#[derive(Debug)]
pub struct LoopDevice(PathBuf);

impl LoopDevice {
    /// Attaches a file.
    pub fn attach(file: &Path, sector_bytes: u32) -> Result<Self> {
        let output = Command::new("losetup")
            .args(["--find", "--show", "--direct-io=on"])
            .arg(format!("--sector-size={sector_bytes}"))
            .arg(file)
            .output()
            .context("cannot run losetup")?;
        ensure!(
            output.status.success(),
            "cannot attach {} to a loop device, which needs root: {}",
            file.display(),
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(Self(String::from_utf8(output.stdout)?.trim().into()))
    }

    /// Moves a file behind a loop device, and leaves a link to the device in its place.
    pub fn replace(file: &Path, sector_bytes: u32) -> Result<Self> {
        let backing = file.with_extension("backing.img");
        std::fs::rename(file, &backing)?;
        let device = Self::attach(&backing, sector_bytes)?;
        std::os::unix::fs::symlink(&device.0, file)?;
        Ok(device)
    }

    /// The device node.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let detached = Command::new("losetup")
            .arg("--detach")
            .arg(&self.0)
            .status();
        if !detached.is_ok_and(|status| status.success()) {
            eprintln!("warning: cannot detach {}", self.0.display());
        }
    }
}

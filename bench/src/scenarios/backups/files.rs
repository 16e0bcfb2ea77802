//! What it costs to copy one file out of a backup with `ashlar backup mount`.
//!
//! The volume holds ext4 and is three quarters full. Each incremental backup follows changes to 1%
//! of every file's blocks, so the file's blocks lie in the packs of all backups.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::{BLOCK, Rig, peak_mib, words};
use crate::harness::cluster::Server;
use crate::harness::fio;
use crate::harness::programs::output;

const MIB: u64 = 1 << 20;
/// The smallest volume that has space for the files.
pub(super) const VOLUME_MIB_MIN: u64 = 256;
/// The files to copy, with their sizes in MiB.
const FILES: [(&str, u64); 2] = [("small", 1), ("large", 64)];
const OVERHEAD_MIB_MAX: f64 = 20.0;
const START_MAX: Duration = Duration::from_secs(300);

/// The volume's file system, mounted through nbdfuse.
struct Mounted {
    directory: PathBuf,
    _nbdfuse: Server,
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.directory).status();
    }
}

fn run(line: &str, paths: &[&Path]) -> Result<String> {
    let words = words(line);
    output(Command::new(words[0]).args(&words[1..]).args(paths))
}

impl Rig {
    /// Returns the download for the large file, in MiB.
    pub(super) fn files(&mut self, incrementals: u32) -> Result<f64> {
        let (raw, nbdfuse) = self.nbdfuse(&self.volume.uri(), "volume")?;
        let directory = self.scratch.path().join("live");
        fs::create_dir(&directory)?;
        run("mkfs.ext4 -q -b 4096", &[&raw])?;
        run("mount -o loop,noinit_itable", &[&raw, &directory])?;
        let live = Mounted {
            directory,
            _nbdfuse: nbdfuse,
        };
        let other = self.size_bytes / MIB * 3 / 4 - FILES[0].1 - FILES[1].1;
        let files = [
            ("before", other / 2),
            FILES[0],
            FILES[1],
            ("after", other / 2),
        ];
        let mut ids = Vec::new();
        for round in 0..=incrementals {
            self.write(&live.directory, &files, round == 0)?;
            // The last backup is of a frozen file system. The others need a journal replay.
            if round == incrementals {
                ids.push(self.back_up()?);
                run("fsfreeze --freeze", &[&live.directory])?;
                let id = self.back_up();
                run("fsfreeze --unfreeze", &[&live.directory])?;
                ids.push(id?);
            } else {
                self.back_up()?;
            }
        }
        let mut download = 0.0;
        for (id, state) in ids.iter().zip(["not frozen", "frozen"]) {
            for (name, mib) in FILES {
                download = self.copy(id, &live.directory.join(name), mib, state)?;
            }
        }
        drop(live);
        self.serve(&ids[1])?;
        Ok(download)
    }

    fn nbdfuse(&self, uri: &str, name: &str) -> Result<(PathBuf, Server)> {
        let directory = self.scratch.path().join(name);
        fs::create_dir(&directory)?;
        let (raw, mut command) = (directory.join("raw"), Command::new("nbdfuse"));
        command.arg(&raw).arg(uri);
        let mut server = Server::spawn(command, &directory.with_extension("log"))?;
        server.wait_for(&raw, START_MAX, Path::exists)?;
        Ok((raw, server))
    }

    /// Writes the files, or changes 1% of their blocks.
    fn write(&self, directory: &Path, files: &[(&str, u64)], is_first: bool) -> Result<()> {
        for (name, mib) in files {
            let changed = (mib * MIB / BLOCK).div_ceil(100) * BLOCK;
            let pattern = match is_first {
                true => "--rw=write --bs=1M".to_owned(),
                false => format!("--rw=randwrite --bs=4k --io_size={changed}"),
            };
            let job =
                format!("--name=change {pattern} --size={mib}M --refill_buffers --end_fsync=1");
            let mut options = Vec::from_iter(job.split(' ').map(str::to_owned));
            options.push(format!("--filename={}", directory.join(name).display()));
            fio::run(self.scratch.path(), "change", &options)?;
        }
        Ok(())
    }

    fn back_up(&mut self) -> Result<String> {
        let (backup, _) = self.ashlar("backup create --volume v")?;
        let id = backup["id"].as_str().context("the backup has no id")?;
        Ok(id.to_owned())
    }

    /// Mounts a backup, compares one file with its original, and returns the download in MiB.
    fn copy(&mut self, id: &str, original: &Path, mib: u64, state: &str) -> Result<f64> {
        let directory = self.scratch.path().join("backup");
        let copy = directory.join(original.file_name().context("the file has no name")?);
        fs::create_dir_all(&directory)?;
        let mut command = self.command(&format!("backup mount {id} backup"))?;
        command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        let (began, log) = (Instant::now(), self.scratch.path().join("mount.log"));
        let mut mount = Server::spawn(command, &log)?;
        mount.wait_for(&log, START_MAX, |log| {
            fs::read_to_string(log).is_ok_and(|text| text.contains("\"mounts\""))
        })?;
        ensure!(fs::read(copy)? == fs::read(original)?, "the copy differs");
        let seconds = began.elapsed().as_secs_f64();
        let peak = peak_mib(mount.pid()).context("the mount has exited")?;
        drop(mount);
        let traffic = self.s3.take_traffic();
        let download = traffic.downloaded / MIB as f64;
        let limit = 2.0 * mib as f64 + OVERHEAD_MIB_MAX;
        for (id, what, unit, value, limit) in [
            ("file-bytes", "download", "MiB", download, Some(limit)),
            ("file-requests", "requests", "", traffic.requests, None),
            ("file-time", "time", "s", seconds, None),
            ("file-memory", "peak memory", "MiB", peak, Some(256.0)),
        ] {
            let title = format!("mount and copy of {mib} MiB, {state}, {what}");
            self.record(id, &title, unit, value, limit);
        }
        Ok(download)
    }

    /// Compares the NBD export of a backup with its restore.
    fn serve(&mut self, id: &str) -> Result<()> {
        self.ashlar(&format!("backup restore {id} --file restored.img"))?;
        let restored = self.scratch.path().join("restored.img");
        let socket = self.key.path().with_extension("backup.sock");
        let mut command = self.command(&format!("backup serve {id} --socket"))?;
        command.arg(&socket);
        let mut server = Server::spawn(command, &self.scratch.path().join("serve.log"))?;
        server.wait_nbd(&socket, START_MAX)?;
        let uri = format!("nbd+unix:///?socket={}", socket.display());
        run("qemu-img compare -f raw -F raw", &[&restored, uri.as_ref()])?;
        let traffic = self.s3.take_traffic();
        let (raw, _nbdfuse) = self.nbdfuse(&uri, "served")?;
        let summary = |image: &Path| {
            let report = run("e2fsck -fn", &[image])?;
            anyhow::Ok(report.replace(&*image.to_string_lossy(), ""))
        };
        ensure!(
            summary(&raw)? == summary(&restored)?,
            "e2fsck reports differently on the export and the restore"
        );
        let peak = peak_mib(server.pid()).context("the server has exited")?;
        let per_byte = traffic.downloaded / self.size_bytes as f64;
        let requests = self.per_gib(traffic.requests);
        for (id, what, unit, value, limit) in [
            ("serve-bytes", "download", "per byte", per_byte, None),
            ("serve-requests", "requests", "per GiB", requests, None),
            ("serve-memory", "peak memory", "MiB", peak, Some(256.0)),
        ] {
            let title = format!("qemu-img on the whole export, {what}");
            self.record(id, &title, unit, value, limit);
        }
        Ok(())
    }
}

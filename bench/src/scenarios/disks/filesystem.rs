//! The jobs that need a file system. An NBD export gets one through nbdfuse and a loop device, so
//! the kernel needs no NBD driver.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tempfile::TempDir;

use crate::harness::cluster::Server;
use crate::harness::fio::{self, Target};
use crate::harness::programs::output;
use crate::host::loop_device::LoopDevice;

/// A command that runs when this is dropped.
struct Undo(Command);

impl Drop for Undo {
    fn drop(&mut self) {
        if let Err(error) = output(&mut self.0) {
            eprintln!("warning: {error:#}");
        }
    }
}

fn unmount(path: &Path) -> Undo {
    let mut command = Command::new("umount");
    command.arg("--lazy").arg(path);
    Undo(command)
}

/// A new, mounted file system. Its fields are dropped in order.
pub struct Ext4 {
    _mount: Undo,
    root: TempDir,
    _export: Option<(LoopDevice, Undo, Server, TempDir)>,
    work: PathBuf,
}

impl Ext4 {
    pub fn on(target: &Target, work: &Path) -> Result<Self> {
        let (device, export) = match target {
            Target::File(device) => (device.clone(), None),
            Target::Nbd { .. } => {
                let directory = tempfile::tempdir()?;
                let file = directory.path().join("nbd");
                let arguments = [
                    "--connections=1".into(),
                    file.display().to_string(),
                    target.uri(),
                ];
                let mut server =
                    Server::start(Path::new("nbdfuse"), &arguments, &work.join("nbdfuse.log"))?;
                server.wait_for(&file, Duration::from_secs(20), Path::exists)?;
                let mount = unmount(directory.path());
                let device = LoopDevice::attach(&file, 4096)?;
                (
                    device.path().to_owned(),
                    Some((device, mount, server, directory)),
                )
            }
            Target::Rbd | Target::Thrice => bail!("{target:?} is no block device"),
        };
        let root = tempfile::tempdir()?;
        let options = "nodiscard,lazy_itable_init=1,lazy_journal_init=1";
        output(
            Command::new("mkfs.ext4")
                .args(["-qF", "-E", options])
                .arg(&device),
        )?;
        output(
            Command::new("mount")
                .args(["-o", "noinit_itable"])
                .arg(&device)
                .arg(root.path()),
        )?;
        Ok(Self {
            _mount: unmount(root.path()),
            root,
            _export: export,
            work: work.to_owned(),
        })
    }

    /// The syncs per second in the fio test that etcd recommends. `begin` and `end` enclose it.
    pub fn etcd(&self, seconds: u64, begin: impl Fn(), end: impl Fn()) -> Result<f64> {
        let job = format!(
            "--name=etcd --rw=write --ioengine=sync --fdatasync=1 --size=22m --bs=2300 --runtime={seconds}"
        );
        let mut options: Vec<String> = job.split(' ').map(str::to_owned).collect();
        options.push(format!("--directory={}", self.root.path().display()));
        begin();
        let jobs = fio::run(&self.work, "etcd", &options);
        end();
        Ok(jobs?[0].write.iops)
    }

    /// Likewise, the transactions per second of eight clients at scale 10.
    pub fn pgbench(&self, seconds: u64, begin: impl Fn(), end: impl Fn()) -> Result<f64> {
        let versions = std::fs::read_dir("/usr/lib/postgresql")
            .into_iter()
            .flatten()
            .flatten();
        let programs = versions.map(|version| version.path().join("bin")).max();
        let programs =
            programs.context("PostgreSQL is required (Debian: apt-get install postgresql)")?;
        let root = self.root.path();
        let command = |program: &str, arguments: &[&str]| {
            let mut command = Command::new("/usr/sbin/runuser");
            command
                .args(["-u", "postgres", "--"])
                .arg(programs.join(program))
                .args(arguments);
            command
                .current_dir(root)
                .env_clear()
                .env("PGDATA", root.join("data"))
                .env("PGHOST", root);
            command
        };
        output(Command::new("chown").arg("postgres").arg(root))?;
        output(&mut command("initdb", &["--no-sync", "--auth=peer"]))?;
        let options = format!("-c listen_addresses= -k {}", root.display());
        output(&mut command(
            "pg_ctl",
            &["start", "--log=log", "-o", &options],
        ))?;
        let _server = Undo(command("pg_ctl", &["stop", "--mode=immediate"]));
        output(&mut command(
            "pgbench",
            &["--initialize", "--quiet", "--scale=10"],
        ))?;
        output(Command::new("sync").arg("--file-system").arg(root))?;
        begin();
        let report = output(&mut command(
            "pgbench",
            &["--client=8", "--no-vacuum", &format!("--time={seconds}")],
        ));
        end();
        let rate = report?
            .lines()
            .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
        rate.context("pgbench reported no rate")
    }
}

//! Backups that are opened without a restore. No test here has a cluster.
#![expect(clippy::unwrap_used, reason = "tests")]

mod kernel;
mod reader;
mod serve;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};
use std::time::Duration;

use ashlar_backup::repository::key::Secret;
use ashlar_backup::repository::manifest::Origin;
use ashlar_backup::repository::storage::{Absent, Storage};
use ashlar_backup::repository::writer::{self, Plan, Reading, Source};
use ashlar_backup::{Compression, Manifest, Repository, Silent, gc};
use ashlar_tests::e2e::{Helper, binary, run_ok, wait_until};
use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use uuid::Uuid;

use super::repositories::{files, noise};

const LIMIT: Duration = Duration::from_secs(300);
const KEY: [u8; 32] = [7; 32];

struct Image(File);

#[async_trait::async_trait]
impl Source for Image {
    async fn read(&self, offset: u64, length: u32) -> std::io::Result<Bytes> {
        let mut data = vec![0; length as usize];
        self.0.read_exact_at(&mut data, offset)?;
        Ok(data.into())
    }
}

/// A directory with a repository, its key, and the file `image` as the volume.
struct World {
    repository: Repository,
    runtime: Runtime,
    directory: TempDir,
}

impl World {
    /// An encrypted repository.
    fn new(format: u32, segment_bytes: u32) -> Self {
        let (directory, runtime) = (TempDir::new().unwrap(), Runtime::new().unwrap());
        let url = format!("file://{}/repository", directory.path().display());
        let (storage, secret) = (Storage::open(&url, Absent::Create), Secret::Raw(KEY));
        let created = Repository::create(storage.unwrap(), Some(&secret), segment_bytes);
        let mut repository = runtime.block_on(created).unwrap();
        if format == 2 {
            runtime.block_on(repository.upgrade()).unwrap();
        }
        fs::write(directory.path().join("key"), KEY).unwrap();
        let world = Self {
            repository,
            runtime,
            directory,
        };
        world.sh("chmod 600 key");
        world
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs a script in the directory.
    #[track_caller]
    fn sh(&self, script: &str) -> String {
        let directory = self.directory.path().display();
        let script = format!("PATH=$PATH:/usr/sbin:/sbin; cd {directory}\n{script}");
        run_ok("bash", &["-euxo", "pipefail", "-c", &script])
    }

    /// Backs up the image as the volume `v`. Blocks that the repository has are not stored again.
    fn back_up(&self) -> Manifest {
        let image = Image(File::open(self.path("image")).unwrap());
        let plan = Plan {
            origin: Origin {
                cluster_id: Uuid::from_u128(1),
                volume_id: Uuid::from_u128(2),
                volume_name: "v".into(),
                pool: "default".into(),
                replicas: 1,
                snapshot_id: Uuid::new_v4(),
                snapshot_name: "s".into(),
                snapshot_unix_ms: 1_700_000_000_000,
                labels: Default::default(),
            },
            size_bytes: image.0.metadata().unwrap().len(),
            base: None,
            read: Reading::All,
            schedule: None,
            compression: Compression::Zstd,
        };
        let backup = Box::pin(writer::backup(&self.repository, &image, plan, &Silent));
        self.runtime.block_on(backup).unwrap()
    }

    /// Deletes a backup, and collects garbage.
    async fn delete(&self, backup: &Manifest) -> gc::Collected {
        let name = backup.object_name();
        writer::delete(&self.repository, &name).await.unwrap();
        let options = gc::Options {
            grace: Duration::ZERO,
            dry_run: false,
            break_locks: false,
        };
        let collected = Box::pin(gc::collect(&self.repository, options));
        collected.await.unwrap()
    }

    /// The objects in a folder of the repository, the largest last.
    fn objects(&self, folder: &str) -> Vec<PathBuf> {
        let mut objects = files(&self.path("repository").join(folder));
        objects.sort_by_key(|file| (file.metadata().unwrap().len(), file.clone()));
        objects
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary("ashlar"));
        command
            .args(["-o", "json", "backup"])
            .args(line.split(' '))
            .current_dir(&self.directory)
            .env("TMPDIR", self.directory.path())
            .env("ASHLAR_BACKUP_REPOSITORY", self.repository.url())
            .env("ASHLAR_BACKUP_KEY_FILE", self.path("key"));
        command
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, message: &str) {
        let Output { status, stderr, .. } = self.command(line).output().unwrap();
        let stderr = String::from_utf8_lossy(&stderr);
        assert_eq!(status.code(), Some(code), "{line}: {stderr}");
        assert!(stderr.contains(message), "{line}: {stderr}");
    }

    /// Starts `serve` or `mount`, and waits for its line of output.
    fn start(&self, line: &str) -> Running {
        let name = Uuid::new_v4();
        let [output, log] = ["out", "log"].map(|kind| self.path(&format!("{name}.{kind}")));
        let mut command = self.command(line);
        command.stdout(File::create(&output).unwrap());
        command.stderr(File::create(&log).unwrap());
        let mut process = Helper(command.spawn().unwrap());
        let view = wait_until(line, LIMIT, || {
            let ended = process.0.try_wait().unwrap();
            assert_eq!(ended, None, "{}", fs::read_to_string(&log).unwrap());
            serde_json::from_slice(&fs::read(&output).unwrap()).ok()
        });
        Running { process, view, log }
    }
}

struct Running {
    process: Helper,
    view: Value,
    log: PathBuf,
}

impl Running {
    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn wait(&mut self) -> ExitStatus {
        wait_until("its exit", LIMIT, || self.process.0.try_wait().unwrap())
    }

    fn signal(&mut self, signal: Signal) -> ExitStatus {
        kill_process(Pid::from_child(&self.process.0), signal).unwrap();
        self.wait()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // SIGKILL would leave a failed test's mount behind.
        if let Ok(None) = self.process.0.try_wait() {
            eprintln!("{}", self.log());
            self.signal(Signal::TERM);
        }
    }
}

/// Flips a bit of the last byte of a file.
fn flip(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(path, bytes).unwrap();
}

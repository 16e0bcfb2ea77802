//! `ashlar backup mount`: the files of a backup, read by the kernel.
//!
//! ```text
//! directory - file system - [dm-crypt] - loop device - FUSE image - overlay - backup
//! ```
//!
//! Invariants:
//! - Once a file system is mounted, each layer lives only as long as the one above uses it. So an
//!   unmount releases all of them, also after this process was killed. Until then, a [`watchdog`] does.
//! - Only file systems and LUKS get a device, so the host activates no LVM or RAID of a backup.

mod image;
mod luks;
mod overlay;
mod tools;
mod watchdog;

use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_backup::unstable::BlockReader;
use ashlar_platform::os::io_flusher;
use ashlar_platform::terminal;
use clap::Args;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use self::image::Image;
use self::luks::{Key, LuksArgs};
use self::overlay::Overlay;
use self::tools::{Contents, ReadAhead, Region};
use super::{RepositoryArgs, describe};
use crate::error::{CliError, Context as _, Result};
use crate::output::Output;
use crate::signals::termination;

/// A partition table does not record its sector size, so both are tried.
const SECTOR_BYTES: [u32; 2] = [512, 4096];
/// The wait for open files after the unmount.
const RELEASE_WAIT: Duration = Duration::from_secs(5);
const OTHER_TOOLS: &str = "export it with `ashlar backup serve`, and open that with guestmount";

/// Completes at the first signal.
type Stop = Shared<BoxFuture<'static, ()>>;

/// Arguments of `backup mount`.
#[derive(Args, Debug)]
pub struct MountArgs {
    /// Backup id or id prefix. Omit it with --latest
    backup: Option<String>,
    /// An empty directory. The partitions of a disk appear in it as p1, p2 and so on
    directory: Option<PathBuf>,
    /// Mount the most recent backup of this volume (its name at backup time, or its id)
    #[arg(long, value_name = "VOLUME")]
    latest: Option<String>,
    /// The repository
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Mount only this partition, at the directory itself
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u32>,
    /// The key of an encrypted volume
    #[command(flatten)]
    luks: LuksArgs,
}

#[derive(Serialize)]
struct MountedView {
    backup: String,
    mounts: Vec<MountView>,
}

#[derive(Serialize)]
struct MountView {
    path: String,
    partition: Option<u32>,
    file_system: String,
}

/// The volume, or one of its partitions.
struct Part<'a> {
    partition: Option<u32>,
    region: Region<'a>,
    sector_bytes: u32,
    contents: Contents,
}

/// Mounts a backup until a signal arrives, or the user unmounts it.
pub(super) async fn run(args: &MountArgs, output: Output) -> Result<()> {
    // clap's optional leading argument would forbid options between the two.
    let directory = match (&args.backup, &args.directory, &args.latest) {
        (Some(_), Some(directory), None) => mount_point(directory)?,
        (Some(directory), None, Some(_)) => mount_point(directory.as_ref())?,
        _ => {
            return Err(CliError::usage(
                "expected `BACKUP DIRECTORY` or `--latest VOLUME DIRECTORY`",
            ));
        }
    };
    if !rustix::process::geteuid().is_root() {
        return Err(CliError::error("cannot mount a backup without root")
            .hint(format!("use `sudo -E`, or {OTHER_TOOLS}")));
    }
    let key = Key::read(&args.luks)?;
    let selected = args.repository.select(&args.backup, &args.latest);
    let (repository, manifest) = selected.await?;
    let overlay = Overlay::new(BlockReader::new(&repository, &manifest)?)
        .context(|| "create a scratch file in TMPDIR".to_owned())?;
    let stop = termination()?.boxed().shared();
    // While this process is stopped, every access to the files hangs, so Ctrl-Z does nothing.
    let suspend = SignalKind::from_raw(rustix::process::Signal::TSTP.as_raw());
    let _ignored = signal(suspend).context(|| "listen for signals".to_owned())?;
    io_flusher::write_for_others();
    warn_if_public(&directory);
    let (image, mut released) = Image::mount(overlay, stop.clone())
        .context(|| "mount the image, which needs /dev/fuse and CAP_SYS_ADMIN".to_owned())?;
    let mut mounter = Mounter {
        directory,
        key,
        stop: stop.clone(),
        mounted: None,
        read_aheads: Vec::new(),
    };
    let disk = Region {
        path: image.path(),
        offset: 0,
        length: manifest.size_bytes,
    };
    let mounts = Box::pin(mounter.mount_disk(disk, args.partition)).await;
    let mounts = mounts.map_err(|error| image.first_failure().map_or(error, CliError::error));
    drop(image);
    let outcome = match mounts {
        _ if stop.clone().now_or_never().is_some() => Err(CliError::error("interrupted")),
        Ok(mounts) => {
            let paths = mounts
                .iter()
                .map(|m| format!("{} ({})", m.path, m.file_system));
            let paths = Vec::from_iter(paths).join(", ");
            let text = format!(
                "mounted {} at {paths}; Ctrl-C unmounts",
                describe(&manifest)
            );
            let backup = manifest.backup_id.to_string();
            output.line(&MountedView { backup, mounts }, &text)
        }
        Err(error) => Err(CliError {
            message: format!("cannot mount {}: {error}", describe(&manifest)),
            ..error
        }),
    };
    let is_released = outcome.is_ok()
        && tokio::select! {
            () = stop => false,
            _ = &mut released => true,
        };
    let unmounted = mounter.unmount().await;
    if !is_released && tokio::time::timeout(RELEASE_WAIT, released).await.is_err() {
        terminal::warn("files of the backup are still open; reading them fails from now on");
    }
    outcome.and(unmounted)
}

/// Refuses a directory whose files the mount would hide.
fn mount_point(directory: &Path) -> Result<PathBuf> {
    let refuse = |why: String| {
        CliError::usage(format!("cannot mount at {}: {why}", directory.display()))
            .hint("name an empty directory; after a killed mount, run `umount -R` on it")
    };
    let path = directory.canonicalize();
    let path = path.map_err(|error| refuse(error.to_string()))?;
    match path.read_dir().map(|mut entries| entries.next()) {
        Ok(None) => Ok(path),
        Ok(Some(_)) => Err(refuse("it is not empty".into())),
        Err(error) => Err(refuse(error.to_string())),
    }
}

/// The backup's modes replace those of the directory, so only its parents can keep other users out.
fn warn_if_public(directory: &Path) {
    let is_open = |parent: &Path| {
        parent
            .metadata()
            .is_ok_and(|found| found.mode() & 0o001 != 0)
    };
    if directory.ancestors().skip(1).all(is_open) {
        terminal::warn(
            "other users of this host can read the files that their modes allow; to prevent that, \
             mount below a private directory such as /root",
        );
    }
}

/// The volume if it is recognized, or else its partitions if one of them is.
async fn parts(disk: Region<'_>) -> Result<Vec<Part<'_>>> {
    let is_known = |part: &Part<'_>| !matches!(part.contents, Contents::Unknown);
    let whole = Part {
        partition: None,
        region: disk,
        sector_bytes: SECTOR_BYTES[0],
        contents: tools::probe(disk).await?,
    };
    if is_known(&whole) {
        return Ok(vec![whole]);
    }
    for sector_bytes in SECTOR_BYTES {
        let mut parts = Vec::new();
        for (number, region) in tools::partitions(disk, sector_bytes).await? {
            parts.push(Part {
                partition: Some(number),
                region,
                sector_bytes,
                contents: tools::probe(region).await?,
            });
        }
        if parts.iter().any(is_known) {
            return Ok(parts);
        }
    }
    Ok(vec![whole])
}

fn unsupported(contents: &Contents) -> CliError {
    CliError::error(match contents {
        Contents::Other(kind) => format!("it holds {kind}, which is no file system"),
        _ => "no file system was found".to_owned(),
    })
    .hint(OTHER_TOOLS)
}

struct Mounter {
    directory: PathBuf,
    key: Key,
    stop: Stop,
    /// The ids and the device number of the mount at `directory`.
    mounted: Option<Vec<u8>>,
    read_aheads: Vec<ReadAhead>,
}

impl Mounter {
    async fn mount_disk(&mut self, disk: Region<'_>, only: Option<u32>) -> Result<Vec<MountView>> {
        let parts = parts(disk).await?;
        if let Some(part) = parts.iter().find(|part| part.partition == only) {
            let mount = self.mount_part(part, &self.directory.clone()).await?;
            self.mounted = self.top_mount();
            return Ok(vec![mount]);
        }
        if let Some(number) = only {
            return Err(CliError::not_found(format!("it has no partition {number}"))
                .hint("omit --partition to mount everything"));
        }
        tools::mount_tmpfs(&self.directory).await?;
        self.mounted = self.top_mount();
        let mut mounts = Vec::new();
        for part in &parts {
            let number = part.partition.unwrap_or_default();
            let path = self.directory.join(format!("p{number}"));
            let doing = || format!("create or remove {}", path.display());
            std::fs::create_dir(&path).context(doing)?;
            match self.mount_part(part, &path).await {
                Ok(mount) => mounts.push(mount),
                Err(error) if self.stop.clone().now_or_never().is_some() => return Err(error),
                Err(CliError { message, hint, .. }) => {
                    let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
                    terminal::warn(&format!("skipping partition {number}: {message}{hint}"));
                    std::fs::remove_dir(&path).context(doing)?;
                }
            }
        }
        match mounts.is_empty() {
            true => Err(CliError::error("none of its partitions can be mounted")),
            false => Ok(mounts),
        }
    }

    async fn mount_part(&mut self, part: &Part<'_>, path: &Path) -> Result<MountView> {
        if !matches!(part.contents, Contents::FileSystem(_) | Contents::Luks) {
            return Err(unsupported(&part.contents));
        }
        let device = tools::attach(part.region, part.sector_bytes).await?;
        let file_system = match &part.contents {
            Contents::Luks => self.mount_encrypted(&device, path).await,
            contents => self.mount_device(&device, contents, path).await,
        };
        warn_of(tools::detach_after_use(&device).await);
        Ok(MountView {
            path: path.display().to_string(),
            partition: part.partition,
            file_system: file_system?,
        })
    }

    async fn mount_encrypted(&mut self, encrypted: &Path, path: &Path) -> Result<String> {
        let name = format!("backup-{}", uuid::Uuid::new_v4().simple());
        let device = luks::device(&name);
        let mount = async {
            self.key.open(encrypted, &name, self.stop.clone()).await?;
            let all = Region {
                path: &device,
                offset: 0,
                length: 0,
            };
            self.mount_device(&device, &tools::probe(all).await?, path)
                .await
        };
        let file_system = mount.await;
        warn_of(luks::close_after_use(&name).await);
        file_system
    }

    /// Returns the type of the file system.
    async fn mount_device(
        &mut self,
        device: &Path,
        contents: &Contents,
        path: &Path,
    ) -> Result<String> {
        let Contents::FileSystem(kind) = contents else {
            return Err(unsupported(contents));
        };
        tools::mount(device, kind, path).await?;
        self.read_aheads.extend(ReadAhead::raise(device));
        Ok(kind.clone())
    }

    /// The topmost mount at the directory. `stat` would fail once XFS has shut down.
    fn top_mount(&self) -> Option<Vec<u8>> {
        let mut path = Vec::new();
        for byte in self.directory.as_os_str().as_bytes() {
            match byte {
                b' ' | b'\t' | b'\n' | b'\\' => path.extend(format!("\\{byte:03o}").bytes()),
                _ => path.push(*byte),
            }
        }
        let table = std::fs::read("/proc/self/mountinfo").ok()?;
        table.rsplit(|byte| *byte == b'\n').find_map(|line| {
            let fields: Vec<_> = line.split(|byte| *byte == b' ').collect();
            (*fields.get(4)? == path).then(|| fields[..3].join(&b' '))
        })
    }

    /// Unmounts the directory, unless the user has done so or has mounted something else there.
    async fn unmount(&self) -> Result<()> {
        match self.mounted.is_some() && self.mounted == self.top_mount() {
            true => tools::unmount(&self.directory).await,
            false => Ok(()),
        }
    }
}

/// A layer that stays is no reason to withhold the files.
fn warn_of(released: Result<()>) {
    if let Err(error) = released {
        terminal::warn(&error.message);
    }
}

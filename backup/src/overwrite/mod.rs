//! Replacement of a volume's contents with a backup or a snapshot (docs/internals/snapshots.md, S14).
//!
//! Invariants:
//! - The volume is locked only after the source was read, and the disks were seen to have space.
//! - Only blocks that differ are written.
//! - An undo snapshot keeps the old contents while the volume is locked. Data is written before
//!   zeros, so a rollback after a failed write only overwrites, which needs no space.
//! - Nothing is written unless that snapshot holds every write from before the lock.

pub(crate) mod abandoned;
mod difference;
mod space;
mod undo;

use std::pin::pin;

use ashlar_proto::ids::{ClientId, SnapshotId};
use ashlar_proto::rpc::metadata as pb;
use nbd_client::block_io::BlockIo;
use nbd_client::client::Ended;

use self::difference::Difference;
use crate::cluster::{Cluster, wait_open};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::lock::{Claim, Lock};
use crate::repository::reader::Contents;
use crate::{Progress, create};

const LOCKED: &str =
    "the volume stays locked: repeat the command, or see `ashlar volume explain` for its rollback";
const UNLOCKED: &str =
    "the cluster or another process has unlocked the volume; `ashlar events` says which";
/// Attempts to lock a volume whose epoch a maintenance attachment keeps raising.
const LOCK_ATTEMPTS: u32 = 5;
/// Labels that tell a node how to read a volume.
const FORMAT_LABELS: [&str; 3] = [
    "csi.ashlar.io/encryption",
    "csi.ashlar.io/fsType",
    "csi.ashlar.io/blockSize",
];

#[derive(Clone, Copy)]
enum Source<'a> {
    Backup(&'a Contents<'a>),
    Snapshot(&'a pb::Snapshot),
}

/// A locked volume, and this process's attachment to it.
struct Locked<'a> {
    lock: Lock<'a>,
    target: BlockIo,
}

/// The last step that an overwrite began.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unchanged,
    Data,
    Zeros,
    /// The undo snapshot may be gone.
    Irreversible,
}

/// A request to overwrite a detached volume. Space beyond the source's size becomes zeros.
pub struct Overwrite<'a> {
    cluster: &'a Cluster,
    volume_id: &'a [u8],
    source: Source<'a>,
    progress: &'a dyn Progress,
    keeps_undo: bool,
}

/// A completed overwrite.
#[derive(Debug)]
#[non_exhaustive]
pub struct Overwritten {
    /// The volume, unlocked.
    pub volume: pb::Volume,
    /// The bytes that were written or zeroed.
    pub bytes: u64,
}

impl<'a> Overwrite<'a> {
    /// A restore of a backup into `volume`.
    pub fn restore(
        cluster: &'a Cluster,
        contents: &'a Contents<'a>,
        volume: &'a pb::Volume,
    ) -> Self {
        Self {
            cluster,
            volume_id: &volume.volume_id,
            source: Source::Backup(contents),
            progress: contents.progress,
            keeps_undo: true,
        }
    }

    /// A revert of a snapshot's volume.
    pub fn revert(
        cluster: &'a Cluster,
        snapshot: &'a pb::Snapshot,
        progress: &'a dyn Progress,
    ) -> Self {
        Self {
            cluster,
            volume_id: &snapshot.volume_id,
            source: Source::Snapshot(snapshot),
            progress,
            keeps_undo: true,
        }
    }

    /// With `false`, the old contents are released after the checks, and their space is reused.
    #[must_use]
    pub fn undo(self, keeps_undo: bool) -> Self {
        Self { keeps_undo, ..self }
    }

    /// Checks, locks, writes and unlocks the volume. It takes over from an interrupted attempt.
    ///
    /// # Errors
    /// If a check or the transfer fails, or `cancel` completes. The error says whether the volume
    /// was rolled back or stays locked.
    pub async fn run(&self, cancel: impl Future<Output = ()>) -> Result<Overwritten> {
        let volume = self.cluster.volume(self.volume_id).await?;
        let mut result = Box::pin(self.attempt(&volume, cancel)).await;
        if let Err(error) = &mut result
            && error.hint == Some(LOCKED)
            && (self.cluster.volume(self.volume_id).await).is_ok_and(|v| v.reverting.is_none())
        {
            error.hint = Some(UNLOCKED);
        }
        result.map_err(|error| error.context(&format!("cannot overwrite volume {}", volume.name)))
    }

    async fn attempt(
        &self,
        volume: &pb::Volume,
        cancel: impl Future<Output = ()>,
    ) -> Result<Overwritten> {
        if let Source::Backup(contents) = self.source {
            check_fits(contents, volume)?;
            contents.check().await?;
        }
        let (cluster, mut cancel) = (self.cluster, pin!(cancel));
        if volume.reverting.is_some() {
            return self.resume(volume, &mut 0, cancel).await;
        }
        check_unused(volume)?;
        space::check_online(cluster, volume).await?;
        let undo = undo::take(cluster, volume, &self.lock_id()).await?;
        let result = match or_cancel(Box::pin(self.rehearse(volume, &undo)), &mut cancel).await {
            Ok((planned, seen)) => self.replace(seen, &undo, &planned, cancel).await,
            Err(error) => {
                let error = Box::pin(undo::explain(cluster, &undo, error)).await;
                Err(noting(error, "nothing was changed"))
            }
        };
        undo::release(cluster, Some(&undo)).await;
        result
    }

    /// The id under which Raft locks the volume.
    fn lock_id(&self) -> Vec<u8> {
        match self.source {
            Source::Backup(_) => SnapshotId::NIL.to_vec(),
            Source::Snapshot(snapshot) => snapshot.snapshot_id.clone(),
        }
    }

    /// Compares the source with the undo snapshot, while the volume is still usable. `first` is the
    /// volume before that snapshot. Also returns the volume as it last equaled the snapshot.
    async fn rehearse(
        &self,
        first: &pb::Volume,
        undo: &pb::Snapshot,
    ) -> Result<(Difference, pb::Volume)> {
        let cluster = self.cluster;
        let before = cluster.volume(self.volume_id).await?;
        check_unused(&before)?;
        // First, because a listing waits for the replicas of a new clone.
        let scope = self.scope(&before, Some(undo)).await?;
        let old = match before.opened_once || before.parent.is_some() {
            true => Some(create::open(cluster, undo).await?),
            false => None,
        };
        let found = self.compare(scope, old.as_ref()).await;
        if let Some(old) = old {
            create::close(old, undo).await;
        }
        let found = found?;
        let current = cluster.volume(self.volume_id).await?;
        space::check(cluster, &current, &found, undo, self.keeps_undo).await?;
        Ok((found, self.confirm(first, undo).await?))
    }

    /// Returns the volume, if it is unused and still equals the snapshot as it did in `seen`.
    async fn confirm(&self, seen: &pb::Volume, undo: &pb::Snapshot) -> Result<pb::Volume> {
        let now = self.cluster.volume(self.volume_id).await?;
        if now.reverting.is_some() {
            return Err(Failure::new(
                Kind::Conflict,
                "another process is overwriting it",
            ));
        }
        check_unused(&now)?;
        // Every open takes an epoch.
        if now.epoch != seen.epoch {
            undo::check_current(self.cluster, undo).await?;
        }
        Ok(now)
    }

    /// Locks a volume that equaled the undo snapshot in `seen`, and keeps `seen` up to date (O3).
    async fn begin(&self, seen: &mut pb::Volume, undo: &pb::Snapshot) -> Result<Locked<'a>> {
        let mut attempts = 1;
        loop {
            let error = match self.open(seen, Claim::Begin(undo)).await {
                Err(error) if error.kind == Kind::Conflict && attempts < LOCK_ATTEMPTS => error,
                result => return result,
            };
            let now = self.confirm(seen, undo).await;
            let now = now.map_err(|error| noting(error, "nothing was changed"))?;
            if now.epoch == seen.epoch {
                return Err(error);
            }
            (*seen, attempts) = (now, attempts + 1);
        }
    }

    /// Locks the volume, and starts to open it.
    async fn open(&self, volume: &pb::Volume, claim: Claim<'_>) -> Result<Locked<'a>> {
        let client = ClientId::generate();
        // First, so that a client that cannot start changes nothing.
        let host = self.cluster.block_host(client)?;
        let lock = Lock::acquire(self.cluster, client, volume, &self.lock_id(), claim).await?;
        let target = lock.open(host).await;
        Ok(Locked { lock, target })
    }

    /// Closes the volume, and unlocks it if `written` has succeeded.
    async fn close(&self, locked: Locked<'_>, written: Result<u64>) -> Result<Overwritten> {
        match (locked.target.close().await, written?) {
            (Ended::Closed { epoch }, bytes) => {
                let volume = locked.lock.end(epoch).await?;
                Ok(Overwritten { volume, bytes })
            }
            (ended, _) => Err(Failure::new(
                Kind::Other,
                format!("cannot close it: {ended}"),
            )),
        }
    }

    /// Writes a rehearsed difference. After a failure it unlocks the volume if it can.
    async fn replace(
        &self,
        mut seen: pb::Volume,
        undo: &pb::Snapshot,
        planned: &Difference,
        cancel: impl Future<Output = ()>,
    ) -> Result<Overwritten> {
        let mut locked = match Box::pin(self.begin(&mut seen, undo)).await {
            Err(error) => return Err(Box::pin(undo::explain(self.cluster, undo, error)).await),
            Ok(locked) => locked,
        };
        let mut stage = Stage::Unchanged;
        let opened = wait_open(&locked.target, &seen.name).await;
        let writing = async {
            opened?;
            // Only a lock without an owner is granted at another epoch.
            if locked.lock.volume.epoch != seen.epoch {
                undo::check_current(self.cluster, undo).await?;
            }
            self.write(planned, &mut locked, Some(undo), &mut stage)
                .await
        };
        let result = match or_cancel(Box::pin(writing), cancel).await {
            Err(error) if stage != Stage::Irreversible => {
                return Box::pin(self.recover(locked, undo, planned, stage, error)).await;
            }
            written => self.close(locked, written).await,
        };
        result.map_err(|error| error.hint(LOCKED))
    }

    /// Unlocks the volume after `error`: with its old contents, or else with the new ones.
    async fn recover(
        &self,
        locked: Locked<'_>,
        undo: &pb::Snapshot,
        planned: &Difference,
        stage: Stage,
        error: Failure,
    ) -> Result<Overwritten> {
        let cluster = self.cluster;
        if stage == Stage::Zeros {
            let back = Difference {
                data: planned.zeros.clone(),
                ..Difference::default()
            };
            let volume = &locked.lock.volume;
            if let Err(cause) = space::check(cluster, volume, &back, undo, true).await {
                tracing::warn!("{error}; completing it, because a rollback cannot start: {cause}");
                let zeroed = planned.write_zeros(&locked.target).await;
                let done = self.close(locked, zeroed.map(|()| planned.bytes())).await;
                return done.map_err(|error| error.hint(LOCKED));
            }
        }
        let Locked { mut lock, target } = locked;
        let Ended::Closed { .. } = target.close().await else {
            return Err(error.hint(LOCKED));
        };
        let undone = async {
            let now = cluster.volume(self.volume_id).await?;
            if now.reverting != lock.volume.reverting || check_unused(&now).is_err() {
                return Err(Failure::new(Kind::Conflict, "another process took it over"));
            }
            // The unlock takes the format state from the snapshot that the lock names.
            lock.volume = now;
            lock.redirect(&undo.snapshot_id).await?;
            if stage != Stage::Unchanged {
                undo::roll_back(cluster, &lock, undo).await?;
                return Ok("the volume was rolled back");
            }
            lock.end(lock.volume.epoch).await?;
            Ok("nothing was changed")
        };
        Err(match undone.await {
            Ok(outcome) => noting(error, outcome),
            Err(cause) => noting(error, &format!("cannot roll it back: {cause}")).hint(LOCKED),
        })
    }

    /// Takes over a locked volume, and writes what still differs. `lock_epoch` 0 takes any lock. It
    /// becomes that of the new lock.
    async fn resume(
        &self,
        volume: &pb::Volume,
        lock_epoch: &mut u64,
        cancel: impl Future<Output = ()>,
    ) -> Result<Overwritten> {
        let cluster = self.cluster;
        let mut locked = self.open(volume, Claim::TakeOver(*lock_epoch)).await?;
        *lock_epoch = locked.lock.epoch.unwrap_or(0);
        let opened = wait_open(&locked.target, &volume.name).await;
        let mut undo = None;
        let writing = async {
            opened?;
            let volume = locked.lock.volume.clone();
            undo = undo::list(cluster, &volume).await?.pop();
            let scope = self.scope(&volume, undo.as_ref()).await?;
            let found = self.compare(scope, Some(&locked.target)).await?;
            // Without a way back, a refusal would only keep the volume locked.
            if let Some(undo) = &undo {
                let keeps_undo = self.keeps_undo || undo.snapshot_id == self.lock_id();
                space::check(cluster, &volume, &found, undo, keeps_undo).await?;
            }
            self.write(&found, &mut locked, undo.as_ref(), &mut Stage::Data)
                .await
        };
        let written = or_cancel(Box::pin(writing), cancel).await;
        let done = self.close(locked, written).await;
        let done = done.map_err(|error| error.hint(LOCKED))?;
        undo::release(cluster, undo.as_ref()).await;
        Ok(done)
    }

    /// Writes the difference, and returns its size.
    async fn write(
        &self,
        difference: &Difference,
        Locked { lock, target }: &mut Locked<'_>,
        undo: Option<&pb::Snapshot>,
        stage: &mut Stage,
    ) -> Result<u64> {
        if self.keeps_undo {
            *stage = Stage::Data;
            self.write_data(difference, target).await?;
            *stage = Stage::Zeros;
            difference.write_zeros(target).await?;
        } else {
            *stage = Stage::Irreversible;
            lock.release_undo().await?;
            if let Some(undo) = undo.filter(|undo| undo.snapshot_id != self.lock_id()) {
                create::snapshots::delete(self.cluster, vec![undo.snapshot_id.clone()]).await?;
            }
            difference.write_zeros(target).await?;
            self.write_data(difference, target).await?;
        }
        Ok(difference.bytes())
    }
}

async fn or_cancel<T>(
    work: impl Future<Output = Result<T>>,
    cancel: impl Future<Output = ()>,
) -> Result<T> {
    tokio::select! {
        biased;
        result = work => result,
        () = cancel => Err(Failure::new(Kind::Other, "the transfer was interrupted")),
    }
}

fn noting(error: Failure, outcome: &str) -> Failure {
    let message = format!("{error}; {outcome}");
    Failure { message, ..error }
}

fn check_unused(volume: &pb::Volume) -> Result<()> {
    let mut clients = volume.holder.iter().chain(&volume.readers);
    let client = clients.find(|client| client.mode() != pb::AttachMode::Care);
    let message = match (client, volume.publications.first()) {
        (Some(client), _) => format!("it is attached by {}", client.client_name),
        (None, Some(publication)) => format!("it is published to {}", publication.node_name),
        (None, None) => return Ok(()),
    };
    let hint =
        "stop its users; if they are dead, run `ashlar volume detach` or `ashlar volume unpublish`";
    Err(Failure::new(Kind::Conflict, message).hint(hint))
}

fn check_fits(contents: &Contents<'_>, volume: &pb::Volume) -> Result<()> {
    let (needed, labels) = (
        contents.manifest.size_bytes,
        &contents.manifest.origin.labels,
    );
    let differs = |key: &&str| labels.get(*key) != volume.labels.get(*key);
    let message = match FORMAT_LABELS.into_iter().find(differs) {
        _ if volume.size_bytes < needed => {
            let message = format!("it is smaller than the backup ({needed} bytes)");
            let hint = "expand it, or restore to a new volume with --volume";
            return Err(Failure::new(Kind::Conflict, message).hint(hint));
        }
        Some(key) => format!("its label {key} differs from the backup's"),
        None => return Ok(()),
    };
    Err(Failure::new(Kind::Conflict, message).hint("restore to a new volume with --volume"))
}

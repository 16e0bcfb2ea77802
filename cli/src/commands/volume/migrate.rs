//! `ashlar volume migrate`: online migration to another pool.

use std::time::{Duration, Instant};

use ashlar_platform::input::duration;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::upgrade::FINISH_UPGRADE;
use clap::Args;
use serde::Serialize;

use crate::commands::Context;
use crate::error::{CliError, Result};
use crate::{output, progress};

/// Pause between two looks.
const INTERVAL: Duration = Duration::from_millis(300);

/// Older members would ignore `--family`, and flatten the clones.
const FAMILY_LEVEL: u32 = 7;

/// Arguments of `volume migrate`.
#[derive(Args, Debug)]
pub struct MigrateArgs {
    /// Select the volume by name or ID
    volume: String,
    /// Migrate to this pool. Specify the current pool to reverse a migration in progress
    #[arg(long, value_name = "POOL")]
    to: String,
    /// Also migrate the volume's sources and all their clones, so that they keep sharing blocks
    #[arg(long)]
    family: bool,
    /// Wait for completion. Exit with code 4 if the migration is redirected to another pool
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this long, in seconds or with a unit such as 2h, and exit with code 5.
    /// The operation continues
    #[arg(
        long,
        value_name = "DURATION", value_parser = duration::timeout_seconds,
        default_value_t = 86400,
        requires = "wait"
    )]
    wait_timeout: u64,
}

/// Where a volume goes, and how far it is.
#[derive(Serialize)]
pub struct MigrationView {
    /// The pool; until all has arrived the volume belongs to its former one.
    pool: String,
    begun_unix_ms: u64,
    /// Disks that it has still to leave.
    disks_left: u32,
    /// Why it does not get on.
    waits_for: Option<String>,
}

impl MigrationView {
    /// Of a volume that is on its way.
    pub fn of(volume: &pb::Volume) -> Option<Self> {
        let migration = volume.migration.as_ref()?;
        Some(Self {
            pool: migration.pool.clone(),
            begun_unix_ms: migration.begun_unix_ms,
            disks_left: migration.disks_left,
            waits_for: Some(migration.waits_for.clone()).filter(|w| !w.is_empty()),
        })
    }

    /// Of a volume that was sent to this pool; `None`: it has arrived there.
    fn towards(pool: &str, volume: &pb::Volume) -> Result<Option<Self>> {
        let migration = Self::of(volume);
        let goes_to = migration.as_ref().map_or(&volume.pool, |m| &m.pool);
        if goes_to == pool {
            return Ok(migration);
        }
        Err(CliError::conflict(format!(
            "the migration of volume {} was redirected to pool {goes_to}",
            volume.name
        )))
    }

    /// For people: the pool of a volume, and where it goes.
    pub fn text(pool: &str, migration: Option<&Self>) -> String {
        let Some(to) = migration else {
            return pool.to_owned();
        };
        let mut text = format!(
            "{pool}, migrating to {}: {} disk(s) remaining",
            to.pool, to.disks_left
        );
        if let Some(why) = &to.waits_for {
            text.push_str(&format!("; blocked: {why}"));
        }
        text
    }
}

#[derive(Serialize)]
struct SentView {
    id: String,
    name: String,
    pool: String,
    migration: Option<MigrationView>,
}

/// Runs `volume migrate`.
pub async fn migrate(args: &MigrateArgs, context: &mut Context) -> Result<()> {
    let volume = context.metadata.volume(&args.volume).await?;
    if args.family && context.metadata.cluster().await?.feature_level < FAMILY_LEVEL {
        let message = format!("--family needs feature level {FAMILY_LEVEL}");
        return Err(CliError::conflict(message).hint(FINISH_UPGRADE));
    }
    let request = pb::MigrateVolumeRequest {
        request_id: request_id(),
        volume_id: volume.volume_id,
        pool: args.to.clone(),
        family: args.family,
    };
    let doing = format!("migrate volume {:?} to pool {:?}", volume.name, args.to);
    let mut volume = context
        .metadata
        .call(&doing, request, async |mut c, q| c.migrate_volume(q).await)
        .await?;
    if args.wait {
        volume = wait_arrived(args, &output::id_text(&volume.volume_id), context).await?;
    }
    let view = SentView {
        id: output::id_text(&volume.volume_id),
        name: volume.name.clone(),
        pool: volume.pool.clone(),
        migration: MigrationView::of(&volume),
    };
    let sentence = match &view.migration {
        None => format!("volume {} is in pool {}", view.name, view.pool),
        Some(to) => format!(
            "migrating volume {} to pool {}, {} disk(s) remaining; check progress with `ashlar \
             volume show {}`",
            view.name, to.pool, to.disks_left, view.name
        ),
    };
    context.output.done(&view, &sentence)
}

async fn wait_arrived(args: &MigrateArgs, id: &str, context: &mut Context) -> Result<pb::Volume> {
    let deadline = Instant::now() + Duration::from_secs(args.wait_timeout);
    let bar = progress::bar(&args.volume, progress::STEPS);
    let (mut most, mut told) = (1, false);
    loop {
        let volume = context.metadata.volume(id).await?;
        let Some(migration) = MigrationView::towards(&args.to, &volume)? else {
            bar.finish_and_clear();
            return Ok(volume);
        };
        let left = u64::from(migration.disks_left);
        most = most.max(left);
        bar.set_length(most);
        bar.set_position(most - left);
        bar.set_message(format!("{left} disk(s) remaining"));
        if let Some(why) = migration.waits_for.as_ref().filter(|_| !told) {
            told = true;
            bar.suspend(|| eprintln!("waiting: {why}"));
        }
        if Instant::now() >= deadline {
            bar.abandon();
            let error = CliError::unavailable(format!(
                "timed out migrating volume {} after {} s: {left} disk(s) remaining",
                volume.name, args.wait_timeout
            ));
            let hint =
                "the migration continues; check progress with `ashlar volume show`".to_owned();
            return Err(error.hint(migration.waits_for.unwrap_or(hint)));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_was_sent_back_has_not_arrived() {
        let mut volume = pb::Volume {
            pool: "hdd".into(),
            ..Default::default()
        };
        let left = |v: &pb::Volume| {
            let migration = MigrationView::towards("ssd", v);
            migration.map(|m| m.map(|m| m.disks_left)).ok()
        };
        assert_eq!(left(&volume), None);
        let towards = |pool: &str| pb::VolumeMigration {
            pool: pool.into(),
            disks_left: 2,
            ..Default::default()
        };
        volume.migration = Some(towards("ssd"));
        assert_eq!(left(&volume), Some(Some(2)));
        volume.migration = Some(towards("nvme"));
        assert_eq!(left(&volume), None);
        (volume.pool, volume.migration) = ("ssd".into(), None);
        assert_eq!(left(&volume), Some(None));
    }

    #[test]
    fn what_a_volume_waits_for_is_told() {
        let mut volume = pb::Volume::default();
        let text = |v: &pb::Volume| MigrationView::text("hdd", MigrationView::of(v).as_ref());
        assert_eq!(text(&volume), "hdd");
        volume.migration = Some(pb::VolumeMigration {
            pool: "ssd".into(),
            disks_left: 2,
            waits_for: "no space".into(),
            ..Default::default()
        });
        assert_eq!(
            text(&volume),
            "hdd, migrating to ssd: 2 disk(s) remaining; blocked: no space"
        );
    }
}

//! The point that a VolumeRevert or a VolumeFork names (docs/internals/operator.md, RP4).
//!
//! Invariant: a choice rests on fresh reads of the namespace, the volume and the repository.
//! A RestorePoints object grants nothing.

use std::time::Duration;

use anyhow::{Context as _, bail};
use ashlar_kube::Object;
use ashlar_kube::objects::uid_of;
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use super::fetch::{self, Search};
use super::owner::{INHERIT, Viewer};
use super::point::{Backup, Point, Shape};
use crate::context::Context;
use crate::resources::{PointStatus, PointType, RestorePoints};

/// Other requests wait this long for one whose backup worker is slow.
const PATIENCE: Duration = Duration::from_secs(3);
/// A time may be this much later than its request, because the user's clock may be ahead.
const CLOCK_SKEW_SECONDS: i64 = 60;

/// Why a request can never succeed. Any other error may pass.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Impossible(pub String);

#[derive(Clone, Copy, Debug)]
pub enum Wanted {
    /// One of the claim's points.
    Point(SnapshotId),
    /// Its newest point at or before this second.
    Time(i64),
    /// A backup of any claim of the namespace.
    Backup(SnapshotId),
}

impl Wanted {
    /// Parses the fields `point` and `time` of a request.
    pub fn parse(
        request: &impl Object,
        point: Option<&str>,
        time: Option<&str>,
    ) -> Result<Self, Impossible> {
        let Some(text) = time else {
            return parse_id(point.unwrap_or_default()).map(Self::Point);
        };
        let time = text.parse::<Timestamp>().map_err(|_| {
            Impossible(format!(
                "the time {text} is invalid; write it like 2027-01-31T14:00:00+01:00"
            ))
        })?;
        let created = request.creation_timestamp().map_or(time, |at| at.0);
        if time.as_second() > created.as_second() + CLOCK_SKEW_SECONDS {
            return Err(Impossible(format!(
                "the time {time} is after the request was created, at {created}; check its zone"
            )));
        }
        Ok(Self::Time(time.as_second()))
    }

    fn admits(self, point: &Point) -> bool {
        match self {
            Self::Point(id) | Self::Backup(id) => point.id == id,
            Self::Time(second) => point.second() <= second,
        }
    }
}

pub fn parse_id(text: &str) -> Result<SnapshotId, Impossible> {
    let invalid = |_| Impossible("the source is not a snapshot or backup of Ashlar".into());
    text.parse().map_err(invalid)
}

pub struct Chosen {
    pub status: PointStatus,
    pub size_bytes: u64,
    pub shape: Shape,
}

/// The options of `ashlar backup restore` for the default repository.
pub fn restore_arguments(cx: &Context) -> Result<&[String], Impossible> {
    let options = cx.config.restore_arguments.as_deref();
    options.ok_or_else(|| Impossible("the chart value backups.repository is not set".into()))
}

/// The search of a request. It has no result that is older than the request.
pub fn search<'a>(cx: &'a Context, request: &impl Object) -> anyhow::Result<Search<'a>> {
    restore_arguments(cx)?;
    Ok(Search {
        cx,
        id: uid_of(request).parse().ok().context("it has no uid")?,
        patience: PATIENCE,
    })
}

/// Chooses and holds a point of `claim` in the request's namespace. `volume` is the claim's.
pub async fn choose(
    cx: &Context,
    request: &impl Object,
    claim: &str,
    volume: Option<(&pb::Volume, &PersistentVolume)>,
    wanted: Wanted,
) -> anyhow::Result<Chosen> {
    let chosen = find(cx, request, claim, volume, wanted).await?;
    (cx.metadata.hold_points(vec![chosen.status.id.clone()])).await?;
    Ok(chosen)
}

async fn find(
    cx: &Context,
    request: &impl Object,
    claim: &str,
    volume: Option<(&pb::Volume, &PersistentVolume)>,
    wanted: Wanted,
) -> anyhow::Result<Chosen> {
    let name = request.namespace().unwrap_or_default();
    let namespace = cx.api.all::<Namespace>().get(&name).await?;
    let namespace = &namespace.context("the namespace does not exist")?;
    let viewer = Viewer { namespace, volume };
    if let Wanted::Backup(id) = wanted {
        let backup = any_backup(&search(cx, request)?, &viewer, id).await?;
        return Ok(chosen(&viewer, &backup.point, Some(&backup)));
    }
    let mut snapshots = match volume {
        Some((volume, _)) => fetch::snapshots(cx, &volume.volume_id).await?,
        None => Vec::new(),
    };
    snapshots.retain(|s| viewer.owns_snapshot(s));
    let is_backed_up = snapshots.iter().any(|s| s.is_for_backup);
    let usable = snapshots.iter().filter(|s| !s.is_for_backup);
    let mut points: Vec<_> = usable.map(|s| &s.point).collect();
    // A claim that has only snapshots does not depend on the repository.
    let is_by_time = matches!(wanted, Wanted::Time(_));
    let needs_backups = !points.iter().any(|point| wanted.admits(point))
        || (is_by_time && (is_backed_up || lists_backups(cx, &name, claim).await?));
    let mut backups = Vec::new();
    if needs_backups && cx.config.restore_arguments.is_some() {
        let history = search(cx, request)?
            .history(&format!("{name}/{claim}"))
            .await;
        backups = match history {
            Ok(history) if !(is_by_time && history.is_incomplete) => history.backups,
            Ok(_) => bail!("a corrupt backup may be the closest point; name a point instead"),
            Err(error) => bail!("{error:#}; a snapshot named by its id needs no repository"),
        };
    }
    backups.retain(|b| viewer.owns_backup(b));
    points.extend(backups.iter().map(|b| &b.point));
    let now = request
        .creation_timestamp()
        .map_or(i64::MAX, |at| at.0.as_second());
    let point = select(&points, wanted, now).map_err(|why| {
        let earlier = format!(
            "for those of an earlier namespace, an administrator annotates the Namespace with \
             {INHERIT}=true"
        );
        Impossible(match (points.is_empty(), volume) {
            (true, None) => format!("no claim {claim} is bound, and it has no backups; {earlier}"),
            (true, Some(_)) => format!("{why}, nor any other; {earlier}"),
            (false, _) => format!("{why}; see `kubectl describe restorepoints {claim}`"),
        })
    })?;
    let backup = backups.iter().find(|b| b.point.id == point.id);
    Ok(chosen(&viewer, point, backup))
}

/// Whether a chosen point is still there.
pub async fn exists(
    cx: &Context,
    request: &impl Object,
    point: &PointStatus,
) -> anyhow::Result<bool> {
    let id = parse_id(&point.id)?;
    if point.type_ == PointType::Snapshot {
        return fetch::has_snapshot(cx, id).await;
    }
    let search = search(cx, request)?;
    if search.find(id).await?.is_some() {
        return Ok(true);
    }
    // Unlike that, this fails if the repository is missing.
    search.history("-/-").await.map(|_| false)
}

fn select<'a>(points: &[&'a Point], wanted: Wanted, now: i64) -> Result<&'a Point, &'static str> {
    // Within a second a snapshot wins, since it needs no download.
    let rank = |p: &&Point| (p.second(), p.type_ == PointType::Snapshot, p.time, p.number);
    let best = points
        .iter()
        .copied()
        .filter(|p| wanted.admits(p))
        .max_by_key(rank);
    let Wanted::Time(second) = wanted else {
        return best.ok_or("the claim has no such restore point");
    };
    let best = best.ok_or("the claim has no restore point at or before that time")?;
    // A time in the future shows whose clock was wrong.
    let is_after = |p: &Point| (second + 1..=now + CLOCK_SKEW_SECONDS).contains(&p.second());
    let precedes =
        |p: &Point| p.volume == best.volume && p.number.is_some() && p.number < best.number;
    match points.iter().any(|p| precedes(p) && is_after(p)) {
        true => Err("a clock was wrong around that time, so name a point instead"),
        false => Ok(best),
    }
}

/// A backup outlives its snapshot if someone deletes that.
async fn lists_backups(cx: &Context, namespace: &str, claim: &str) -> anyhow::Result<bool> {
    let list = cx.api.within::<RestorePoints>(namespace).get(claim).await?;
    Ok(list.is_some_and(|list| list.status().backups > 0))
}

async fn any_backup(
    search: &Search<'_>,
    viewer: &Viewer<'_>,
    id: SnapshotId,
) -> anyhow::Result<Backup> {
    let absent = || {
        Impossible(format!(
            "the default repository has no such backup of this namespace; for one of an earlier \
             namespace or cluster, an administrator annotates the Namespace with {INHERIT}=true"
        ))
    };
    let found = search.find(id).await?.ok_or_else(absent)?;
    if viewer.owns_backup(&found) {
        return Ok(found);
    }
    let prefix = format!("{}/", viewer.namespace.name_any());
    anyhow::ensure!(found.claim.starts_with(&prefix), absent());
    let mut all = search.history(&found.claim).await?.backups.into_iter();
    let owned = all.find(|b| b.point.id == found.point.id && viewer.owns_backup(b));
    Ok(owned.ok_or_else(absent)?)
}

fn chosen(viewer: &Viewer<'_>, point: &Point, backup: Option<&Backup>) -> Chosen {
    let is_earlier = backup.is_some_and(|b| !viewer.is_bound_to(b.point.volume));
    // The claim's class may have been replaced since a backup.
    let current = viewer.volume.filter(|_| !is_earlier);
    let shape = match (current, backup) {
        (Some((volume, _)), _) => Shape::new(&volume.labels),
        (None, Some(backup)) => backup.shape.clone(),
        (None, None) => Shape::default(),
    };
    Chosen {
        status: point.status(is_earlier),
        size_bytes: point.size_bytes,
        shape,
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use ashlar_proto::ids::VolumeId;

    use super::*;

    /// The number of the point for a time, among points that have these times in the order taken.
    fn at(second: i64, times: &[i64]) -> Result<u32, &'static str> {
        let point = |(time, number): (&i64, u32)| Point {
            id: SnapshotId::generate(),
            type_: [PointType::Snapshot, PointType::Backup][number as usize % 2],
            volume: VolumeId([1; 16]),
            number: Some(number),
            time: Timestamp::from_millisecond(time * 1000 + 500).unwrap(),
            size_bytes: 0,
            schedule: None,
        };
        let points = Vec::from_iter(times.iter().zip(0..).map(point));
        let chosen = select(&Vec::from_iter(&points), Wanted::Time(second), 100);
        chosen.map(|point| point.number.unwrap())
    }

    #[test]
    fn a_time_never_selects_a_point_that_may_be_later() {
        assert!(at(9, &[10, 20, 30]).unwrap_err().contains("at or before"));
        assert_eq!(at(20, &[10, 20, 30]), Ok(1));
        assert_eq!(at(29, &[10, 20, 30]), Ok(1));
        // The last one was taken after second 20, by a slow clock.
        assert!(at(17, &[10, 20, 15]).unwrap_err().contains("clock"));
        assert_eq!(at(12, &[10, 20, 15]), Ok(0));
        assert_eq!(at(25, &[10, 9999, 20]), Ok(2));
    }
}

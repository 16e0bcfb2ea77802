//! `ashlar volume set` and `label`: online changes to a volume, and the QoS options.

use std::collections::BTreeMap;

use ashlar_platform::input::duration;
use ashlar_platform::input::labels::Changes;
use ashlar_platform::os::random::request_id;
use ashlar_proto::limits::Limits;
use ashlar_proto::placement::Placement;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::settings::{PLACEMENT, WEIGHT};
use ashlar_proto::weight::Weight;
use clap::Args;
use serde::Serialize;

use super::VolumeView;
use crate::commands::{Context, scrub};
use crate::error::{CliError, Kind, Result};
use crate::{output, size};

/// An earlier scrub does not count, and a new leader or a promotion needs another.
const SCRUBS_MAX: u32 = 5;

/// What people write for no limit; 0 is the same.
const NONE: &str = "none";

/// QoS limits. `none` and 0 both mean unlimited.
#[derive(Args, Clone, Copy, Debug)]
pub struct LimitArgs {
    /// Limit read IOPS; `none` or 0 means unlimited
    #[arg(long, value_name = "N", value_parser = iops)]
    read_iops: Option<u64>,
    /// Limit write IOPS; `none` or 0 means unlimited
    #[arg(long, value_name = "N", value_parser = iops)]
    write_iops: Option<u64>,
    /// Limit bytes read per second, such as 100MiB/s; `none` or 0 means unlimited
    #[arg(long, value_name = "SIZE", value_parser = bandwidth)]
    read_bandwidth: Option<u64>,
    /// Limit bytes written per second, such as 100MiB/s; `none` or 0 means unlimited
    #[arg(long, value_name = "SIZE", value_parser = bandwidth)]
    write_bandwidth: Option<u64>,
    /// Accumulate up to this many seconds of unused QoS allowance for bursts [default: 1]
    #[arg(long, value_name = "SECONDS", value_parser = duration::seconds_u32::<0>)]
    burst_seconds: Option<u32>,
}

/// Arguments of `volume set`. Omitted settings are unchanged.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// Select the volume by name or ID
    volume: String,
    #[command(flatten)]
    limits: LimitArgs,
    /// Set the volume's share of a busy disk, from 1 to 1000. A new volume has 100
    #[arg(long, value_name = "N")]
    weight: Option<Weight>,
    /// Set the replica count. New replicas are built in the background. A lower count waits for a
    /// scrub, which repairs the replicas that stay
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Drop replicas at once. Blocks that are intact only on them are lost
    #[arg(long, requires = "replicas")]
    skip_scrub: bool,
    /// Require this many in-sync replicas for writes [default: unchanged, or as for a new volume if
    /// the replica count changes]
    #[arg(long, value_name = "N")]
    min_replicas: Option<u32>,
    /// Set the placement policy. `local` moves one replica to the node that uses the volume
    #[arg(long, value_name = "spread|local", value_parser = placement)]
    placement: Option<Placement>,
}

/// Arguments of `volume label`.
#[derive(Args, Debug)]
pub struct LabelArgs {
    /// Select the volume by name or ID
    volume: String,
    /// Set a label with NAME=VALUE, or remove it with NAME-. Labels that start with `csi.` belong
    /// to the CSI driver and cannot be changed
    #[arg(required = true, value_parser = Changes::parse)]
    labels: Vec<Changes>,
}

fn placement(text: &str) -> std::result::Result<Placement, String> {
    Placement::parse(text).ok_or_else(|| format!("unknown placement {text:?}; use spread or local"))
}

fn iops(text: &str) -> std::result::Result<u64, String> {
    match text {
        NONE => Ok(0),
        number => number
            .parse()
            .map_err(|_| format!("{text:?} is not an integer; use a value such as 1000, or none")),
    }
}

fn bandwidth(text: &str) -> std::result::Result<u64, String> {
    match text {
        NONE => Ok(0),
        text => size::rate_argument(text),
    }
}

impl LimitArgs {
    /// Those of a new volume; `None`: no limits.
    pub fn of_new(&self) -> Option<pb::Limits> {
        let limits = Limits {
            read_iops: self.read_iops.unwrap_or(0),
            write_iops: self.write_iops.unwrap_or(0),
            read_bytes_per_second: self.read_bandwidth.unwrap_or(0),
            write_bytes_per_second: self.write_bandwidth.unwrap_or(0),
            burst_seconds: self.burst_seconds.unwrap_or(0),
        };
        (!limits.is_none()).then(|| limits.normal().into())
    }
}

/// Limits as programs get them; `null` is no limit.
#[derive(Serialize)]
pub struct LimitsView {
    read_iops: Option<u64>,
    write_iops: Option<u64>,
    read_bytes_per_second: Option<u64>,
    write_bytes_per_second: Option<u64>,
    burst_seconds: u32,
}

impl LimitsView {
    /// Those of a volume that has some.
    pub fn of(volume: &pb::Volume) -> Option<Self> {
        let limits = volume.limits.as_ref()?;
        let limit = |value: u64| Some(value).filter(|v| *v > 0);
        Some(Self {
            read_iops: limit(limits.read_iops),
            write_iops: limit(limits.write_iops),
            read_bytes_per_second: limit(limits.read_bytes_per_second),
            write_bytes_per_second: limit(limits.write_bytes_per_second),
            burst_seconds: limits.burst_seconds,
        })
    }

    /// For people.
    pub fn text(limits: Option<&Self>) -> String {
        let Some(limits) = limits else {
            return "none".to_owned();
        };
        let requests = |what, value: Option<u64>| value.map(|v| format!("{v} {what}/s"));
        let bytes =
            |what, value: Option<u64>| value.map(|v| format!("{} {what}/s", size::format(v)));
        let all = [
            requests("reads", limits.read_iops),
            bytes("read", limits.read_bytes_per_second),
            requests("writes", limits.write_iops),
            bytes("written", limits.write_bytes_per_second),
        ];
        let all: Vec<String> = all.into_iter().flatten().collect();
        format!("{}; burst {} s", all.join(", "), limits.burst_seconds)
    }
}

/// Runs `volume set`.
pub async fn set(args: &SetArgs, context: &mut Context) -> Result<()> {
    let limits = &args.limits;
    let placement = args.placement.map(pb::Placement::from).unwrap_or_default();
    let mut request = pb::ModifyVolumeRequest {
        request_id: Vec::new(),
        volume_id: Vec::new(),
        read_iops: limits.read_iops,
        write_iops: limits.write_iops,
        read_bytes_per_second: limits.read_bandwidth,
        write_bytes_per_second: limits.write_bandwidth,
        burst_seconds: limits.burst_seconds,
        replicas: args.replicas,
        min_replicas: args.min_replicas,
        placement: placement.into(),
        weight: args.weight.map(Weight::get),
        skip_scrub: args.skip_scrub,
    };
    if request == pb::ModifyVolumeRequest::default() {
        return Err(CliError::usage("no changes specified")
            .hint("list the settings with `ashlar volume set --help`"));
    }
    let volume = context.metadata.volume(&args.volume).await?;
    request.request_id = request_id();
    request.volume_id.clone_from(&volume.volume_id);
    let doing = format!("update volume {:?}", volume.name);
    let may_scrub = !args.skip_scrub && args.replicas.is_some_and(|count| count < volume.replicas);
    let (mut scrubs, mut follower) = (0, scrub::Follower::new());
    let volume = loop {
        let sent = context
            .metadata
            .call(&doing, request.clone(), async |mut c, q| {
                c.modify_volume(q).await
            })
            .await;
        match sent {
            Err(error) if error.kind == Kind::Unavailable && may_scrub && scrubs < SCRUBS_MAX => {
                scrubs += u32::from(!follower.follow(&volume, context).await?);
            }
            result => break result?,
        }
    };
    if args.weight.is_some_and(|weight| !weight.is_in(&volume)) {
        return Err(CliError::error(format!(
            "cannot {doing}: {}",
            Weight::IGNORED
        )));
    }
    let sentence = format!(
        "updated volume {}: {} replica(s), minimum {} for writes; placement: {}; weight: {}; QoS limits: {}",
        volume.name,
        volume.replicas,
        volume.min_replicas,
        PLACEMENT.of(&volume.labels).name(),
        WEIGHT.of(&volume.labels),
        LimitsView::text(LimitsView::of(&volume).as_ref())
    );
    context.output.done(&VolumeView::new(&volume), &sentence)
}

/// Runs `volume label`.
pub async fn label(args: &LabelArgs, context: &mut Context) -> Result<()> {
    let volume = context.metadata.volume(&args.volume).await?;
    let (set, remove) = Changes::collect(&args.labels);
    let request = pb::SetVolumeLabelsRequest {
        request_id: request_id(),
        volume_id: volume.volume_id,
        set,
        remove,
    };
    let doing = format!("label volume {:?}", volume.name);
    let volume = context
        .metadata
        .call(&doing, request, async |mut c, q| {
            c.set_volume_labels(q).await
        })
        .await?;
    let labels: BTreeMap<String, String> = volume.labels.clone().into_iter().collect();
    let sentence = format!(
        "labels of volume {}: {}",
        volume.name,
        output::labels(&labels)
    );
    context.output.done(&VolumeView::new(&volume), &sentence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_limit_is_written_in_two_ways() {
        assert_eq!((iops("none"), iops("0")), (Ok(0), Ok(0)));
        assert_eq!((iops("250"), bandwidth("none")), (Ok(250), Ok(0)));
        assert_eq!(bandwidth("1.5MiB"), Ok(3 << 19));
        assert!(iops("1k").is_err() && iops("-1").is_err() && bandwidth("fast").is_err());
    }

    #[test]
    fn limits_are_told_in_words() {
        let volume = pb::Volume {
            limits: Some(pb::Limits {
                read_iops: 500,
                write_bytes_per_second: 10 << 20,
                burst_seconds: 2,
                ..Default::default()
            }),
            ..Default::default()
        };
        let text = LimitsView::text(LimitsView::of(&volume).as_ref());
        assert_eq!(text, "500 reads/s, 10 MiB written/s; burst 2 s");
        assert_eq!(LimitsView::text(None), "none");
    }
}

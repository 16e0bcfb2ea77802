//! Mutable volume parameters, set by a VolumeAttributesClass or a StorageClass.
//!
//! Invariants:
//! - An unknown or malformed parameter is rejected before any change. The error names the key and
//!   the accepted values.
//! - An omitted parameter keeps its value.

use std::collections::{BTreeMap, HashMap};

use ashlar_platform::input::size::Convention;
use ashlar_proto::limits::{BURST_SECONDS_MAX, Limits};
use ashlar_proto::placement::Placement;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::settings;
use ashlar_proto::weight::Weight;

use crate::error::{Error, Result};
use crate::params::schedules;

/// The parameters, for messages.
pub const ACCEPTED: &str = "replicas (1 to 5), minReplicas (1 to replicas), placement (spread, local or pinned), readIops \
     and writeIops (requests per second), readBandwidth and writeBandwidth (bytes per second, \
     as in 100Mi), burstSeconds (1 to 3600), weight (1 to 1000); 0 or none removes a QoS limit";

const REPLICAS: &str = "replicas";
const MIN_REPLICAS: &str = "minReplicas";
const PLACEMENT: &str = "placement";
const READ_IOPS: &str = "readIops";
const WRITE_IOPS: &str = "writeIops";
const READ_BANDWIDTH: &str = "readBandwidth";
const WRITE_BANDWIDTH: &str = "writeBandwidth";
const BURST_SECONDS: &str = "burstSeconds";
const WEIGHT: &str = "weight";

/// Most replicas.
const REPLICAS_MAX: u32 = 5;

/// Parsed; `None`: not named. Of limits 0 is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Attributes {
    /// Replicas.
    pub replicas: Option<u32>,
    /// Fewest of them in sync with which writes go on.
    pub min_replicas: Option<u32>,
    /// Where they are to be.
    pub placement: Option<Placement>,
    read_iops: Option<u64>,
    write_iops: Option<u64>,
    read_bandwidth: Option<u64>,
    write_bandwidth: Option<u64>,
    burst_seconds: Option<u32>,
    weight: Option<Weight>,
    /// The placement is `pinned`: local, and with node affinity.
    is_pinned: bool,
}

impl Attributes {
    /// Reads the parameters of a VolumeAttributesClass. Those of schedules are only checked.
    pub fn parse(map: &HashMap<String, String>) -> Result<Self> {
        const FIELD: &str = "mutable_parameters";
        let mut attributes = Self::default();
        // In order, so that the same mistake gives the same message.
        for (key, value) in map.iter().collect::<BTreeMap<_, _>>() {
            if !attributes.set(FIELD, key, value)? && !schedules::is_key(key) {
                let shown: String = key.chars().take(64).collect();
                return Err(Error::invalid(
                    format!("{FIELD}[{shown}]"),
                    format!(
                        "unknown parameter; accepted: {ACCEPTED}, {}",
                        schedules::ACCEPTED
                    ),
                ));
            }
        }
        if attributes.is_pinned {
            return Err(Error::invalid(
                format!("{FIELD}[{PLACEMENT}]"),
                "pinned can be set only in a StorageClass, because the node affinity of a \
                 PersistentVolume is immutable",
            ));
        }
        schedules::overrides(map, "")?;
        attributes.check(FIELD)?;
        Ok(attributes)
    }

    /// Takes a parameter; false if it is none of these. `field` is where it came from.
    pub fn set(&mut self, field: &str, key: &str, value: &str) -> Result<bool> {
        const NUMBER: &str = "a number, none";
        const BYTES: &str = "bytes per second, as in 100Mi, none";
        let bad = |accepted: &str| {
            let shown: String = value.chars().take(64).collect();
            let why = format!("{shown:?} is not valid; accepted: {accepted}");
            Error::invalid(format!("{field}[{key}]"), why)
        };
        let count = |max: u32| {
            let number = digits(value).and_then(|n| u32::try_from(n).ok());
            let number = number.filter(|n| (1..=max).contains(n));
            number.ok_or_else(|| bad(&format!("1 to {max}")))
        };
        let limit = |parse: fn(&str) -> Option<u64>, accepted: &str| match value {
            "none" => Ok(0),
            value => parse(value).ok_or_else(|| bad(accepted)),
        };
        match key {
            REPLICAS => self.replicas = Some(count(REPLICAS_MAX)?),
            MIN_REPLICAS => self.min_replicas = Some(count(REPLICAS_MAX)?),
            PLACEMENT if value == "pinned" => {
                (self.placement, self.is_pinned) = (Some(Placement::Local), true);
            }
            PLACEMENT => {
                let placement = settings::PLACEMENT
                    .parse(value)
                    .map_err(|e| bad(&format!("{}, pinned", e.accepted)))?;
                self.placement = Some(placement);
            }
            READ_IOPS => self.read_iops = Some(limit(digits, NUMBER)?),
            WRITE_IOPS => self.write_iops = Some(limit(digits, NUMBER)?),
            READ_BANDWIDTH => self.read_bandwidth = Some(limit(quantity, BYTES)?),
            WRITE_BANDWIDTH => self.write_bandwidth = Some(limit(quantity, BYTES)?),
            BURST_SECONDS => self.burst_seconds = Some(count(BURST_SECONDS_MAX)?),
            WEIGHT => {
                self.weight = Some(settings::WEIGHT.parse(value).map_err(|e| bad(e.accepted))?)
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Whether they fit each other.
    pub fn check(&self, field: &str) -> Result<()> {
        match (self.min_replicas, self.replicas) {
            (Some(min), Some(replicas)) if min > replicas => Err(Error::invalid(
                format!("{field}[{MIN_REPLICAS}]"),
                format!("\"{min}\" is not valid; accepted: 1 to the value of replicas"),
            )),
            _ => Ok(()),
        }
    }

    /// These, and what they do not name of others. `minReplicas` belongs to the number of replicas that it was named with.
    #[must_use]
    pub fn or(self, others: Self) -> Self {
        let others = others.without(&self);
        Self {
            replicas: self.replicas.or(others.replicas),
            min_replicas: self.min_replicas.or(others.min_replicas),
            placement: self.placement.or(others.placement),
            read_iops: self.read_iops.or(others.read_iops),
            write_iops: self.write_iops.or(others.write_iops),
            read_bandwidth: self.read_bandwidth.or(others.read_bandwidth),
            write_bandwidth: self.write_bandwidth.or(others.write_bandwidth),
            burst_seconds: self.burst_seconds.or(others.burst_seconds),
            weight: self.weight.or(others.weight),
            is_pinned: self.is_pinned || others.is_pinned,
        }
    }

    /// What others do not overrule.
    #[must_use]
    pub fn without(self, others: &Self) -> Self {
        fn left<T>(own: Option<T>, other: Option<T>) -> Option<T> {
            own.filter(|_| other.is_none())
        }
        let overruled = others.min_replicas.or(others.replicas);
        Self {
            replicas: left(self.replicas, others.replicas),
            min_replicas: left(self.min_replicas, overruled),
            placement: left(self.placement, others.placement),
            read_iops: left(self.read_iops, others.read_iops),
            write_iops: left(self.write_iops, others.write_iops),
            read_bandwidth: left(self.read_bandwidth, others.read_bandwidth),
            write_bandwidth: left(self.write_bandwidth, others.write_bandwidth),
            burst_seconds: left(self.burst_seconds, others.burst_seconds),
            weight: left(self.weight, others.weight),
            is_pinned: self.is_pinned && others.placement.is_none(),
        }
    }

    /// The limits of a new volume; `None`: it has none.
    pub fn limits(&self) -> Option<pb::Limits> {
        let limits = Limits {
            read_iops: self.read_iops.unwrap_or(0),
            write_iops: self.write_iops.unwrap_or(0),
            read_bytes_per_second: self.read_bandwidth.unwrap_or(0),
            write_bytes_per_second: self.write_bandwidth.unwrap_or(0),
            burst_seconds: self.burst_seconds.unwrap_or(0),
        };
        (!limits.is_none()).then(|| limits.normal().into())
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.is_pinned
    }

    /// The weight, if they name one.
    pub(crate) fn weight(&self) -> Option<Weight> {
        self.weight
    }

    /// Whether a volume is as they say.
    pub fn fits(&self, volume: &pb::Volume) -> bool {
        fn same<T: PartialEq>(wanted: Option<T>, known: T) -> bool {
            wanted.is_none_or(|w| w == known)
        }
        let known = volume.limits.as_ref().map(Limits::from).unwrap_or_default();
        let placement = settings::PLACEMENT.of(&volume.labels);
        same(self.replicas, volume.replicas)
            && same(self.min_replicas, volume.min_replicas)
            && same(self.placement, placement)
            && self.weight.is_none_or(|weight| weight.is_in(volume))
            && same(self.read_iops, known.read_iops)
            && same(self.write_iops, known.write_iops)
            && same(self.read_bandwidth, known.read_bytes_per_second)
            && same(self.write_bandwidth, known.write_bytes_per_second)
            // Without limits there is no burst.
            && (known.is_none() || same(self.burst_seconds, known.burst_seconds))
    }

    /// The request that makes a volume so.
    pub fn modify(&self, request_id: Vec<u8>, volume: &pb::Volume) -> pb::ModifyVolumeRequest {
        let placement = self.placement.map(pb::Placement::from).unwrap_or_default();
        pb::ModifyVolumeRequest {
            request_id,
            volume_id: volume.volume_id.clone(),
            read_iops: self.read_iops,
            write_iops: self.write_iops,
            read_bytes_per_second: self.read_bandwidth,
            write_bytes_per_second: self.write_bandwidth,
            burst_seconds: self.burst_seconds,
            replicas: self.replicas,
            min_replicas: self.min_replicas,
            placement: placement.into(),
            weight: self.weight.filter(|w| !w.is_in(volume)).map(Weight::get),
            skip_scrub: false,
        }
    }
}

/// Digits only: parse() would take "+3" too.
fn digits(text: &str) -> Option<u64> {
    let only = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    text.parse().ok().filter(|_| only)
}

fn quantity(text: &str) -> Option<u64> {
    let rate = Convention::Kubernetes.rate(text).ok()?;
    if let Some(warning) = rate.warning {
        tracing::warn!("ambiguous bandwidth in a class: {warning}");
    }
    Some(rate.bytes)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use tonic::Code;

    fn parse(pairs: &[(&str, &str)]) -> Result<Attributes> {
        let map = pairs.iter().map(|(k, v)| ((*k).into(), (*v).into()));
        Attributes::parse(&map.collect())
    }

    #[test]
    fn every_attribute_is_read_and_asked_for() {
        let attributes = parse(&[
            ("replicas", "3"),
            ("minReplicas", "2"),
            ("placement", "local"),
            ("readIops", "1000"),
            ("writeIops", "none"),
            ("readBandwidth", "100MiB/s"),
            ("writeBandwidth", "5M"),
            ("burstSeconds", "10"),
        ])
        .unwrap();
        let request = attributes.modify(vec![1], &pb::Volume::default());
        let expected = pb::ModifyVolumeRequest {
            request_id: vec![1],
            volume_id: Vec::new(),
            read_iops: Some(1000),
            write_iops: Some(0),
            read_bytes_per_second: Some(100 << 20),
            write_bytes_per_second: Some(5_000_000),
            burst_seconds: Some(10),
            replicas: Some(3),
            min_replicas: Some(2),
            placement: pb::Placement::Local.into(),
            weight: None,
            skip_scrub: false,
        };
        assert_eq!(request, expected);
        let volume = pb::Volume {
            replicas: 3,
            min_replicas: 2,
            limits: attributes.limits(),
            labels: Placement::Local.label().into_iter().collect(),
            ..Default::default()
        };
        assert!(attributes.fits(&volume));
        assert!(!attributes.fits(&pb::Volume {
            labels: HashMap::new(),
            ..volume.clone()
        }));
        assert!(!attributes.fits(&pb::Volume {
            limits: None,
            ..volume.clone()
        }));
        let none = parse(&[("readIops", "0"), ("burstSeconds", "3")]).unwrap();
        assert!(none.fits(&pb::Volume::default()) && none.limits().is_none());
    }

    #[test]
    fn what_is_wrong_is_named_with_what_is_accepted() {
        for (key, value, accepted) in [
            ("iops", "1", "readIops and writeIops"),
            ("replicas", "6", "1 to 5"),
            ("readIops", "+1", "a number, none"),
            ("readIops", "1k", "a number, none"),
            ("writeBandwidth", "100m", "as in 100Mi"),
            ("writeBandwidth", "Mi", "as in 100Mi"),
            ("writeBandwidth", "99999999999Ti", "as in 100Mi"),
            ("burstSeconds", "0", "1 to 3600"),
            ("weight", "1001", "1 to 1000"),
            ("placement", "near", "spread, local"),
            ("pool", "fast", "replicas (1 to 5)"),
        ] {
            let error = parse(&[(key, value)]).unwrap_err();
            assert_eq!(error.code(), Code::InvalidArgument, "{key}={value}");
            let text = error.to_string();
            assert!(text.contains(key) && text.contains(accepted), "{text}");
        }
        assert!(parse(&[("replicas", "1"), ("minReplicas", "2")]).is_err());
    }

    #[test]
    fn an_attributes_class_overrules_a_storage_class() {
        let class = parse(&[
            ("replicas", "3"),
            ("minReplicas", "2"),
            ("placement", "local"),
            ("readIops", "100"),
            ("writeIops", "100"),
        ])
        .unwrap();
        let changes = parse(&[
            ("replicas", "2"),
            ("placement", "spread"),
            ("readIops", "none"),
        ])
        .unwrap();
        let both = changes.or(class);
        assert_eq!((both.replicas, both.min_replicas), (Some(2), None));
        assert_eq!(both.placement, Some(Placement::Spread));
        assert_eq!((both.read_iops, both.write_iops), (Some(0), Some(100)));
        let left = class.without(&changes);
        assert_eq!(left, parse(&[("writeIops", "100")]).unwrap());
    }
}

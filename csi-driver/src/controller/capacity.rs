//! GetCapacity: how large a volume could still be made.
//!
//! An estimate from what the disks have promised already; placement has the last word. So requests share what metadata said some seconds ago:
//! each minute the provisioner asks for every node and StorageClass, one after the other.
//!
//! The provisioner rewrites one object per node and StorageClass whenever the answer changes. The
//! answer is rounded, so that most new volumes change no object.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ashlar_proto::placement::Placement;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::device;

use super::ControllerService;
use super::create::the_only_pool;
use crate::error::Result;
use crate::params::storage_class::Parameters;
use crate::params::topology::{self, ZONE_KEY};
use crate::params::validate;
use crate::params::validate::{VOLUME_BYTES_MAX, signed};
use crate::rpc;

/// So long an inventory is good for further requests.
const FRESH: Duration = Duration::from_secs(5);

/// Significant bits of a reported capacity. The error is below 1/64.
const SIGNIFICANT_BITS: u32 = 7;

/// What there is room on.
#[derive(Debug, Default)]
struct Inventory {
    pools: Vec<pb::Pool>,
    nodes: Vec<pb::Node>,
    disks: Vec<pb::Disk>,
}

/// The last inventory, and when it was asked for.
#[derive(Clone, Debug, Default)]
pub(super) struct LastInventory(Arc<Mutex<Option<Asked>>>);

type Asked = (Instant, Arc<Inventory>);

impl LastInventory {
    fn fresh(&self, now: Instant) -> Option<Arc<Inventory>> {
        let last = self.lock();
        let (asked, inventory) = last.as_ref()?;
        (now.duration_since(*asked) < FRESH).then(|| Arc::clone(inventory))
    }

    fn keep(&self, asked: Instant, inventory: &Arc<Inventory>) {
        *self.lock() = Some((asked, Arc::clone(inventory)));
    }

    /// The next request asks anew: room was taken, or given back.
    pub(super) fn forget(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> MutexGuard<'_, Option<Asked>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ControllerService {
    async fn inventory(&self) -> Result<Arc<Inventory>> {
        let now = Instant::now();
        if let Some(inventory) = self.last_inventory.fresh(now) {
            return Ok(inventory);
        }
        let inventory = Arc::new(Inventory {
            pools: self.metadata.pools().await?,
            nodes: self.metadata.nodes().await?,
            disks: self.metadata.disks().await?,
        });
        self.last_inventory.keep(now, &inventory);
        Ok(inventory)
    }

    pub(super) async fn capacity(
        &self,
        request: rpc::GetCapacityRequest,
    ) -> Result<rpc::GetCapacityResponse> {
        let capabilities = match request.volume_capabilities.as_slice() {
            [] => Vec::new(),
            all => validate::capabilities("volume_capabilities", all)?,
        };
        validate::map("parameters", &request.parameters)?;
        let parameters = Parameters::parse(&request.parameters)?;
        let mut node = None;
        if let Some(topology) = &request.accessible_topology {
            topology::check("accessible_topology", topology)?;
            let is_local = parameters.attributes.placement == Some(Placement::Local);
            node = topology::node(topology).filter(|_| is_local);
        }
        let inventory = self.inventory().await?;
        let name = match &parameters.pool {
            Some(name) => name.clone(),
            None => the_only_pool(&inventory.pools)?,
        };
        let names = inventory.nodes.iter().map(|n| n.name.as_str());
        let node = node.as_deref().map(|v| topology::node_name(v, names));
        let available = match inventory.pools.iter().find(|p| p.name == name) {
            None => 0,
            Some(pool) => available(
                pool,
                &inventory.nodes,
                &inventory.disks,
                parameters.attributes.replicas,
                parameters.attributes.min_replicas,
                node,
            ),
        };
        let available = round_down(available);
        let least = validate::volume_bytes_min(&capabilities, &parameters);
        Ok(rpc::GetCapacityResponse {
            available_capacity: signed(available),
            maximum_volume_size: Some(signed(available.min(VOLUME_BYTES_MAX))),
            minimum_volume_size: Some(signed(least)),
        })
    }
}

/// Keeps the [`SIGNIFICANT_BITS`] highest bits.
fn round_down(bytes: u64) -> u64 {
    let dropped = (u64::BITS - bytes.leading_zeros()).saturating_sub(SIGNIFICANT_BITS);
    (bytes >> dropped) << dropped
}

/// Bytes for one more volume in the pool; with `near`, one replica of it must go to that node.
fn available(
    pool: &pb::Pool,
    nodes: &[pb::Node],
    disks: &[pb::Disk],
    replicas: Option<u32>,
    min_replicas: Option<u32>,
    near: Option<&str>,
) -> u64 {
    let default = pb::PoolSpec::default();
    let spec = pool.spec.as_ref().unwrap_or(&default);
    let replicas = replicas.unwrap_or(spec.replicas).max(1);
    // Replicas of a group go to different domains, so room counts per domain.
    let mut rooms: BTreeMap<String, u64> = BTreeMap::new();
    let mut online_rooms: BTreeMap<String, u64> = BTreeMap::new();
    let mut near_room = 0_u64;
    let nodes: HashMap<_, _> = nodes.iter().map(|n| (&n.node_id, n)).collect();
    for disk in disks {
        let node = nodes.get(&disk.node_id).copied();
        let is_schedulable = disk.service() == pb::Service::InUse;
        if !(disk.takes_replicas || is_schedulable) || !selected(spec, node, disk) {
            continue;
        }
        let is_online = disk.alive || disk.takes_replicas;
        let is_full = is_online && !disk.takes_replicas;
        let room = if is_full { 0 } else { room(spec, disk) };
        let domain = match spec.failure_domain() {
            pb::FailureDomain::Disk => match disk.labels.get(device::LABEL) {
                Some(name) => format!("{}/{name}", disk.node_name),
                None => format!("{:?}", disk.disk_id),
            },
            pb::FailureDomain::Zone => node
                .and_then(|n| n.labels.get(ZONE_KEY))
                .cloned()
                .unwrap_or_default(),
            pb::FailureDomain::Node | pb::FailureDomain::Unspecified => disk.node_name.clone(),
        };
        let sum = rooms.entry(domain.clone()).or_default();
        *sum = sum.saturating_add(room);
        if !is_online {
            continue;
        }
        let sum = online_rooms.entry(domain).or_default();
        *sum = sum.saturating_add(room);
        if near == Some(disk.node_name.as_str()) {
            near_room = near_room.saturating_add(room);
        }
    }
    let rooms: Vec<u64> = rooms.into_values().collect();
    let online: Vec<u64> = online_rooms.into_values().collect();
    let most = if online.len() >= replicas as usize {
        spread(&online, replicas)
    } else {
        // The leader then places the replicas beyond `min_replicas` on offline disks.
        let min_replicas = min_replicas.unwrap_or(if replicas >= 3 { 2 } else { 1 });
        spread(&rooms, replicas).min(spread(&online, min_replicas))
    };
    match near {
        Some(_) => most.min(near_room),
        None => most,
    }
}

/// Whether a pool takes a disk.
fn selected(spec: &pb::PoolSpec, node: Option<&pb::Node>, disk: &pb::Disk) -> bool {
    spec.selector.iter().all(|(key, value)| {
        let of_node = node.and_then(|n| n.labels.get(key));
        disk.labels.get(key) == Some(value) || of_node == Some(value)
    })
}

/// What a disk may still promise.
fn room(spec: &pb::PoolSpec, disk: &pb::Disk) -> u64 {
    let percent = u128::from(spec.overprovision_percent.max(1));
    let limit = u128::from(disk.capacity_bytes) * percent / 100;
    let room = limit.saturating_sub(u128::from(disk.provisioned_bytes));
    u64::try_from(room).unwrap_or(u64::MAX)
}

/// The largest X such that volumes of together X bytes fit, each byte in `replicas` different domains: no domain
/// can hold more than X, so X is the largest for which the sum of min(room, X) is at least `replicas` times X.
fn spread(rooms: &[u64], replicas: u32) -> u64 {
    let fits = |x: u64| {
        let sum: u128 = rooms.iter().map(|r| u128::from((*r).min(x))).sum();
        sum >= u128::from(replicas) * u128::from(x)
    };
    // What fits shrinks as X grows: bisect.
    let sum = rooms
        .iter()
        .fold(0_u64, |sum, room| sum.saturating_add(*room));
    let (mut good, mut bad) = (0_u64, sum.saturating_add(1));
    while bad - good > 1 {
        let middle = good + (bad - good) / 2;
        match fits(middle) {
            true => good = middle,
            false => bad = middle,
        }
    }
    good
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_share_an_inventory_for_a_while_or_until_room_is_taken() {
        let (last, asked) = (LastInventory::default(), Instant::now());
        last.keep(asked, &Arc::default());
        assert!(last.fresh(asked + FRESH / 2).is_some());
        assert!(last.fresh(asked + FRESH).is_none());
        last.forget();
        assert!(last.fresh(asked).is_none());
    }

    #[test]
    fn a_thousand_new_volumes_change_the_reported_capacity_of_a_large_pool_at_most_once() {
        let (pool, volume) = (3_000_000_000_000_000_u64, 10_u64 << 30);
        let mut reported: Vec<u64> = (0..1000).map(|n| round_down(pool - n * volume)).collect();
        reported.dedup();
        assert!(reported.len() <= 2, "{reported:?}");
        for bytes in [0, 1, 127, 129, 1 << 30, pool, u64::MAX] {
            assert!(bytes - round_down(bytes) <= bytes / 64, "{bytes}");
        }
    }

    #[test]
    fn replicas_need_different_domains() {
        assert_eq!(spread(&[10, 10, 10], 3), 10);
        assert_eq!(spread(&[10, 10, 10], 1), 30);
        assert_eq!(spread(&[10, 10, 10], 2), 15);
        assert_eq!(spread(&[100, 10, 10], 2), 20);
        assert_eq!(spread(&[100, 10], 3), 0);
        assert_eq!(spread(&[], 1), 0);
        assert_eq!(spread(&[0, 5, 5], 3), 0);
    }

    fn disk(node: &str, capacity: u64, provisioned: u64) -> pb::Disk {
        pb::Disk {
            disk_id: node.as_bytes().to_vec(),
            node_id: node.as_bytes().to_vec(),
            node_name: node.into(),
            capacity_bytes: capacity,
            provisioned_bytes: provisioned,
            takes_replicas: true,
            ..Default::default()
        }
    }

    fn pool(replicas: u32, percent: u32) -> pb::Pool {
        pb::Pool {
            spec: Some(pb::PoolSpec {
                replicas,
                overprovision_percent: percent,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn dead_full_and_foreign_disks_do_not_count() {
        let mut disks = [disk("a", 100, 0), disk("b", 100, 0), disk("c", 100, 40)];
        assert_eq!(available(&pool(3, 100), &[], &disks, None, None, None), 60);
        assert_eq!(available(&pool(3, 200), &[], &disks, None, None, None), 160);
        disks[0].takes_replicas = false;
        assert_eq!(available(&pool(3, 100), &[], &disks, None, None, None), 0);
        assert_eq!(
            available(&pool(3, 100), &[], &disks, Some(2), None, None),
            60
        );
        disks[1].takes_replicas = false;
        assert_eq!(available(&pool(1, 100), &[], &disks, None, None, None), 60);
        let mut fast = pool(1, 100);
        if let Some(spec) = &mut fast.spec {
            spec.selector.insert("media".into(), "ssd".into());
        }
        assert_eq!(available(&fast, &[], &disks, None, None, None), 0);
        disks[2].labels.insert("media".into(), "ssd".into());
        assert_eq!(available(&fast, &[], &disks, None, None, None), 60);
    }

    #[test]
    fn a_pool_has_capacity_while_the_replicas_that_writes_need_can_be_placed_online() {
        let offline = |node| pb::Disk {
            takes_replicas: false,
            service: pb::Service::InUse.into(),
            ..disk(node, 100, 30)
        };
        let mut disks = [offline("a"), disk("b", 100, 0), disk("c", 100, 0)];
        let with =
            |disks: &[pb::Disk], min, near| available(&pool(3, 100), &[], disks, None, min, near);
        assert_eq!(with(&disks, None, None), 70);
        assert_eq!(with(&disks, None, Some("b")), 70);
        assert_eq!(with(&disks, None, Some("a")), 0);
        assert_eq!(with(&disks, Some(3), None), 0);
        disks[0].alive = true;
        assert_eq!(with(&disks, None, None), 0, "it is full");
        disks[..2].clone_from_slice(&[offline("a"), offline("b")]);
        assert_eq!(with(&disks, None, None), 0);
    }

    #[test]
    fn the_partitions_of_a_device_are_one_failure_domain() {
        let partition = |id, name: &str| pb::Disk {
            disk_id: vec![id],
            labels: [(device::LABEL.to_owned(), name.to_owned())].into(),
            ..disk("a", 100, 0)
        };
        let mut pool = pool(2, 100);
        (pool.spec.get_or_insert_default()).set_failure_domain(pb::FailureDomain::Disk);
        let with = |disks: &[pb::Disk]| available(&pool, &[], disks, None, None, None);
        assert_eq!(with(&[partition(1, "sda"), partition(2, "sda")]), 0);
        assert_eq!(with(&[partition(1, "sda"), partition(2, "sdb")]), 100);
    }

    #[test]
    fn a_local_volume_is_bounded_by_its_node() {
        let disks = [disk("a", 100, 90), disk("b", 100, 0)];
        assert_eq!(
            available(&pool(1, 100), &[], &disks, None, None, Some("a")),
            10
        );
        assert_eq!(
            available(&pool(1, 100), &[], &disks, None, None, Some("x")),
            0
        );
    }
}

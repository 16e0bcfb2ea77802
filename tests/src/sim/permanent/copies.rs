//! The oracles that read the disks: conservation, and the contents of in-sync replicas.

use ashlar_proto::ids::{BLOCKS_PER_CHUNK, ReplicaState};

use super::objects::Object;
use super::users::PAGE;
use super::world::World;
use crate::sim::metadata::node_of;
use crate::sim::oracle::conservation::Inspector;

/// No action of Ashlar has removed the last intact copy of a flushed block.
pub(super) fn check_conserved(world: &mut World) {
    for (index, blocks) in write_off_blocks(world, |world, host| !world.dead.contains(&host)) {
        let (name, count) = (&world.objects[index].name, blocks.len());
        world.violation(format!(
            "conservation: no disk has an intact copy of {count} flushed blocks of {name}"
        ));
    }
}

/// Stops expecting anything of what a fault has just destroyed or put out of reach.
pub(super) fn write_off(world: &mut World) {
    let destroyed = write_off_blocks(world, World::is_reachable);
    for index in 0..world.objects.len() {
        let replicas = world.redundancy(world.objects[index].volume);
        let object = &mut world.objects[index];
        // Then the replicas that remain are corrupt or outdated.
        let lacks_blocks = destroyed.iter().any(|(hit, _)| *hit == index);
        if lacks_blocks || replicas.is_some_and(|replicas| replicas.usable == 0) {
            (object.is_lost, object.is_in_use) = (true, false);
        }
    }
}

/// Writes off and returns, by object, the flushed blocks that none of these hosts has intact.
fn write_off_blocks(
    world: &mut World,
    counts: impl Fn(&World, u32) -> bool,
) -> Vec<(usize, Vec<u64>)> {
    let flushed = world.objects.iter().map(|object| object.ledger.flushed());
    let mut missing: Vec<_> = flushed.enumerate().collect();
    for (host, node) in &world.cluster.nodes {
        missing.retain(|(_, blocks)| !blocks.is_empty());
        if !missing.is_empty()
            && counts(world, *host)
            && let Some(mut disk) = Inspector::open(node, world.cluster.now())
        {
            for (index, blocks) in &mut missing {
                *blocks = lacking(&mut disk, &world.objects[*index], blocks);
            }
        }
    }
    missing.retain(|(_, blocks)| !blocks.is_empty());
    for (index, blocks) in &missing {
        let ledger = &mut world.objects[*index].ledger;
        blocks.iter().for_each(|block| ledger.write_off(*block));
    }
    missing
}

/// Those of the ascending `blocks` that the disk does not have intact.
fn lacking(disk: &mut Inspector, object: &Object, blocks: &[u64]) -> Vec<u64> {
    let mut lacking = Vec::new();
    for blocks in blocks.chunk_by(|a, b| a / PAGE == b / PAGE) {
        let page = disk.read_page(object.volume, object.layer(), blocks[0]);
        let is_intact = |b: &u64| page.get(b).is_some_and(|v| object.ledger.allows(*b, v));
        lacking.extend(blocks.iter().filter(|block| !is_intact(block)));
    }
    lacking
}

/// Every replica that counts towards the redundancy has all flushed blocks.
pub(super) fn check_replicas(world: &mut World) {
    if !world.corrupt.is_empty() {
        // Only a scrub finds corruption that nobody reads.
        return;
    }
    let mut violations = Vec::new();
    for (host, node) in &world.cluster.nodes {
        let disk = world.is_reachable(*host).then_some(node);
        let Some(mut disk) = disk.and_then(|n| Inspector::open(n, world.cluster.now())) else {
            continue;
        };
        for object in &world.objects {
            let mut blocks = object.ledger.flushed();
            world.with_state(|state| {
                let groups = state.volume(object.volume).map(|v| &v.groups);
                blocks.retain(|block| {
                    let chunk = (block / u64::from(BLOCKS_PER_CHUNK)) as usize;
                    let mut group = groups.into_iter().flat_map(|g| &g[chunk % g.len()]);
                    group.any(|r| node_of(r.disk) == *host && r.state == ReplicaState::InSync)
                });
            });
            let (name, lacking) = (&object.name, lacking(&mut disk, object, &blocks));
            if let Some(block) = lacking.first() {
                violations.push(format!(
                    "data: the in-sync replica of {name} on n{host} lacks flushed block {block}"
                ));
            }
        }
    }
    (violations.into_iter()).for_each(|text| world.violation(text));
}

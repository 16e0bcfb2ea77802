//! What a volume should hold.

use ashlar_platform::sim::Rng;
use ashlar_tests::e2e::{Cluster, Export, NbdClient};

pub const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;

#[derive(Clone)]
pub struct Image(pub Vec<u8>);

pub fn attached(cluster: &Cluster, volume: &str, work: impl FnOnce(&mut NbdClient)) {
    let export = Export::start(cluster, volume);
    work(&mut NbdClient::connect_unix(export.socket(), volume).unwrap());
    assert!(export.stop().success());
}

impl Image {
    pub fn empty(mib: usize) -> Self {
        Self(vec![0; mib * MIB])
    }

    /// Writes incompressible data to all of the volume.
    pub fn fill(&mut self, cluster: &Cluster, volume: &str, seed: u64) {
        Rng::new(seed).fill(&mut self.0);
        attached(cluster, volume, |nbd| {
            for (index, piece) in self.0.chunks(MIB).enumerate() {
                nbd.write((index * MIB) as u64, piece).unwrap();
            }
        });
    }

    /// Writes incompressible data to distinct random blocks, and returns their size.
    pub fn scatter(&mut self, cluster: &Cluster, volume: &str, count: usize, seed: u64) -> u64 {
        let mut rng = Rng::new(seed);
        let mut blocks: Vec<_> = self.0.chunks_mut(BLOCK).enumerate().collect();
        rng.shuffle(&mut blocks);
        attached(cluster, volume, |nbd| {
            for (index, block) in &mut blocks[..count] {
                rng.fill(block);
                nbd.write((*index * BLOCK) as u64, block).unwrap();
            }
        });
        (count * BLOCK) as u64
    }

    pub fn check(&self, cluster: &Cluster, volume: &str) {
        attached(cluster, volume, |nbd| self.compare(nbd, volume));
    }

    pub fn check_snapshot(&self, cluster: &Cluster, snapshot: &str) {
        let export = Export::start_snapshot(cluster, snapshot, "snapshot");
        self.compare(
            &mut NbdClient::connect_unix(export.socket(), snapshot).unwrap(),
            snapshot,
        );
        assert!(export.stop().success());
    }

    fn compare(&self, nbd: &mut NbdClient, name: &str) {
        assert_eq!(nbd.size, self.0.len() as u64, "the size of {name}");
        for (index, piece) in self.0.chunks(MIB).enumerate() {
            let is_equal = nbd.read((index * MIB) as u64, MIB).unwrap() == piece;
            assert!(is_equal, "{name} differs in MiB {index}");
        }
    }
}

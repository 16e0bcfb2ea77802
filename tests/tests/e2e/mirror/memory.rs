//! The workers' peak memory at two volume sizes.

use ashlar_platform::sim::Rng;

use super::image::{MIB, attached};
use super::site::{Site, pair, small};

fn peak_mib(site: &Site) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", site.worker_pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.unwrap()
        .trim_end_matches("kB")
        .trim()
        .parse::<u64>()
        .unwrap()
        >> 10
}

#[test]
fn worker_memory_does_not_grow_with_the_volume() {
    let mut piece = vec![0; MIB];
    Rng::new(1).fill(&mut piece);
    for size_mib in [256, 2560] {
        let [a, b] = pair(&small().with_disks("4GiB"));
        a.ok(&format!("volume create data --size {size_mib}MiB"));
        attached(&a.cluster, "data", |nbd| {
            (0..size_mib).for_each(|mib| nbd.write(mib << 20, &piece).unwrap());
        });
        a.ok("mirror enable data --interval 1h");
        b.wait_state("mirroring");
        let mirror = b.json("mirror status data");
        assert!(mirror["last_transfer_bytes"].as_u64() >= Some(size_mib << 20));
        let peaks = [&a, &b].map(peak_mib);
        println!(
            "{size_mib} MiB in {} ms; sender and receiver peak at {peaks:?} MiB",
            mirror["last_transfer_ms"]
        );
        assert!(peaks.iter().all(|mib| *mib < 256));
    }
}

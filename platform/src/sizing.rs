//! Default thread counts and buffer sizes, from the CPUs and memory that this process may use.

use std::fs;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

static IO_THREADS: AtomicUsize = AtomicUsize::new(0);

/// Sets how many I/O threads each reactor created from now on may start. Without this call, none.
pub fn set_io_threads(threads: usize) {
    IO_THREADS.store(threads, Ordering::Relaxed);
}

pub(crate) fn io_threads() -> usize {
    IO_THREADS.load(Ordering::Relaxed)
}

/// The resources of a machine, or of a container with lower limits.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    cpus: usize,
    memory_bytes: u64,
}

impl Resources {
    /// Those of this process, as of the first call.
    #[must_use]
    pub fn available() -> Self {
        static AVAILABLE: LazyLock<Resources> = LazyLock::new(|| Resources {
            cpus: std::thread::available_parallelism().map_or(1, NonZeroUsize::get),
            memory_bytes: memory_bytes(),
        });
        *AVAILABLE
    }

    /// Client workers: one per four CPUs and 256 MiB, up to 16.
    #[must_use]
    pub fn workers(self) -> usize {
        (self.cpus / 4)
            .min((self.memory_bytes / (256 * MIB)) as usize)
            .clamp(1, 16)
    }

    /// I/O threads per disk or worker: one per four CPUs, up to 4.
    #[must_use]
    pub fn io_threads(self) -> usize {
        (self.cpus / 4).min(4)
    }

    /// The sector cache of each disk: 1/256 of the memory, and 1/32 for all disks together, but from
    /// 128 MiB to 4 GiB.
    #[must_use]
    pub fn sector_cache_bytes(self, disks: usize) -> usize {
        (self.memory_bytes / 32 / disks.max(8) as u64).clamp(128 * MIB, 4 * GIB) as usize
    }

    /// The factor for a client's unflushed writes: one per 32 GiB, from 1 to 4.
    #[must_use]
    pub fn write_buffer_factor(self) -> u64 {
        (self.memory_bytes / (32 * GIB)).clamp(1, 4)
    }
}

fn memory_bytes() -> u64 {
    let system = rustix::system::sysinfo();
    let installed = system.totalram * u64::from(system.mem_unit);
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(Path::new("/sys/fs/cgroup"), &groups)
        .map_or(installed, |limit| limit.min(installed))
}

/// The lowest memory limit of a process's cgroup and its ancestors, in cgroup v1 or v2.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        let (controller, group) = line.split_once(':')?.1.split_once(":/")?;
        let file = match controller {
            "" => "memory.max",
            "memory" => "memory.limit_in_bytes",
            _ => return None,
        };
        let limit_of = |group: &Path| {
            let text = fs::read_to_string(root.join(controller).join(group).join(file)).ok()?;
            text.trim().parse::<u64>().ok()
        };
        Path::new(group).ancestors().filter_map(limit_of).min()
    });
    limits.min()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn defaults_grow_with_the_machine_and_respect_a_memory_limit() {
        let defaults = |cpus, memory_bytes, disks| {
            let has = Resources { cpus, memory_bytes };
            (
                has.workers(),
                has.io_threads(),
                has.sector_cache_bytes(disks) >> 20,
                has.write_buffer_factor(),
            )
        };
        assert_eq!(defaults(2, 24 * GIB, 0), (1, 0, 128, 1));
        assert_eq!(defaults(16, 64 * GIB, 2), (4, 4, 256, 2));
        assert_eq!(defaults(128, 768 * GIB, 24), (16, 4, 1024, 4));
        assert_eq!(defaults(128, 512 * MIB, 1), (2, 4, 128, 1));
        assert!(Resources::available().memory_bytes > 16 * MIB);
    }

    #[test]
    fn the_lowest_limit_among_the_ancestors_applies() {
        let root = tempfile::tempdir().unwrap();
        for (path, limit) in [
            ("pods/memory.max", "900\n"),
            ("pods/a/memory.max", "500\n"),
            ("pods/a/b/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "300\n"),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        }
        assert_eq!(cgroup_limit(root.path(), "0::/pods/a/b\n"), Some(500));
        assert_eq!(cgroup_limit(root.path(), "0::/\n"), None);
        // In a v1 container, the process's own group is mounted as the root.
        assert_eq!(
            cgroup_limit(root.path(), "5:cpu:/x\n4:memory:/docker/x\n"),
            Some(300)
        );
    }
}

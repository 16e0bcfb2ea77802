//! Discovery on files, with a sysfs tree in which a file named `MAJOR:MINOR` is that block device.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, symlink};

use tempfile::TempDir;

use super::*;

const SIZE: u64 = 64 << 20;

struct Machine {
    _directory: TempDir,
    root: PathBuf,
    node: Node,
}

impl Machine {
    fn new() -> Self {
        let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let root = directory.path().canonicalize().unwrap();
        for name in ["dev", "by-id", "sys/dev/block"] {
            fs::create_dir_all(root.join(name)).unwrap();
        }
        let devices = Devices {
            sysfs: root.join("sys"),
            number_of: |path| {
                let name = path.file_name()?.to_str()?;
                name.contains(':').then(|| DeviceNumber(name.to_owned()))
            },
        };
        let node = Node {
            devices,
            served: Vec::new(),
            is_booting: false,
            formats_random: false,
        };
        Self {
            _directory: directory,
            root,
            node,
        }
    }

    /// A blank file in `dev`.
    fn file(&self, name: &str) -> PathBuf {
        let path = self.root.join("dev").join(name);
        File::create(&path).unwrap().set_len(SIZE).unwrap();
        path
    }

    /// A blank device, with its link in `by-id` and its directory in sysfs.
    fn device(&self, number: &str, id: &str, sysfs: &str) -> PathBuf {
        let directory = self.root.join("sys/devices").join(sysfs);
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("dev"), format!("{number}\n")).unwrap();
        if sysfs.contains('/') {
            fs::write(directory.join("partition"), "1\n").unwrap();
        }
        symlink(&directory, self.root.join("sys/dev/block").join(number)).unwrap();
        let path = self.file(number);
        symlink(&path, self.root.join("by-id").join(id)).unwrap();
        path
    }

    /// A system disk and its blank partition.
    fn system_disk(&self) -> (PathBuf, PathBuf) {
        let disk = self.device("259:0", "nvme-system", "nvme0n1");
        mark(&disk, 510);
        let partition = self.device("259:1", "nvme-system-part4", "nvme0n1/nvme0n1p4");
        (disk, partition)
    }

    fn serve(&mut self, path: &Path, disk: DiskId) {
        self.node.served.push(DiskEntry {
            path: path.to_owned(),
            disk,
            port: None,
            added: false,
            labels: BTreeMap::new(),
        });
    }

    fn discover(&self, disks: &[&str], exclude: &[&str]) -> BTreeMap<PathBuf, Outcome> {
        let parse = |texts: &[&str]| -> Vec<Selector> {
            let one = |text: &&str| self.root.join(text).to_str().unwrap().parse().unwrap();
            texts.iter().map(one).collect()
        };
        self.node.discover(&parse(disks), &parse(exclude)).unwrap()
    }
}

fn mark(path: &Path, offset: u64) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(b"xx", offset).unwrap();
}

/// Formatting writes the first superblock into this range.
fn is_blank(path: &Path) -> bool {
    let mut start = vec![0; 1 << 16];
    let file = File::open(path).unwrap();
    file.read_exact_at(&mut start, 0).unwrap();
    start == vec![0; 1 << 16]
}

#[test]
fn a_pattern_takes_whole_disks_and_no_partitions() {
    let machine = Machine::new();
    let (system, partition) = machine.system_disk();
    let data = machine.device("259:2", "nvme-data", "nvme1n1");
    let found = machine.discover(&["by-id/nvme-*"], &[]);
    assert!(matches!(found[&data], Outcome::Formatted(_)), "{found:?}");
    assert!(!is_blank(&data));
    assert!(!found[&system].is_served());
    assert!(found[&partition].to_string().contains("partitions"));
    assert!(!found[&partition].is_served() && is_blank(&partition));
}

#[test]
fn a_literal_path_takes_a_partition_unless_its_disk_is_excluded() {
    let machine = Machine::new();
    let (_, partition) = machine.system_disk();
    let disks = ["by-id/nvme-system-part4", "by-id/nvme-*"];
    for exclude in ["by-id/nvme-system", "dev/259:0", "dev/*:[^1]"] {
        let found = machine.discover(&disks, &[exclude]);
        assert_eq!(found[&partition], Outcome::Excluded, "{exclude}");
        assert!(is_blank(&partition));
    }
    let found = machine.discover(&disks, &[]);
    assert!(matches!(found[&partition], Outcome::Formatted(_)));
}

#[test]
fn a_partition_of_a_multipath_disk_is_a_partition() {
    let machine = Machine::new();
    let disk = machine.device("253:0", "mpatha", "dm-0");
    let partition = machine.device("253:1", "mpatha1", "dm-1");
    let sysfs = machine.root.join("sys/devices");
    for (name, uuid) in [("dm-0", "mpath-36001"), ("dm-1", "part1-mpath-36001")] {
        fs::create_dir(sysfs.join(name).join("dm")).unwrap();
        fs::write(sysfs.join(name).join("dm/uuid"), uuid).unwrap();
    }
    fs::create_dir(sysfs.join("dm-1/slaves")).unwrap();
    symlink(sysfs.join("dm-0"), sysfs.join("dm-1/slaves/dm-0")).unwrap();
    let found = machine.discover(&["by-id/mpatha1"], &["by-id/mpatha"]);
    assert_eq!(found[&partition], Outcome::Excluded);
    let found = machine.discover(&["by-id/mpath*"], &[]);
    assert!(found[&disk].is_served());
    assert!(!found[&partition].is_served() && is_blank(&partition));
}

#[test]
fn a_device_that_sysfs_does_not_describe_is_not_formatted() {
    let machine = Machine::new();
    let device = machine.file("8:1");
    let found = machine.discover(&["dev/8:1"], &[]);
    assert!(found[&device].to_string().contains("sysfs"), "{found:?}");
    assert!(is_blank(&device));
}

#[test]
fn a_partition_that_is_in_service_stays_until_it_is_excluded_itself() {
    let mut machine = Machine::new();
    let (_, partition) = machine.system_disk();
    let superblock = disk_file::format(&partition, &FormatRequest::default()).unwrap();
    // It had another name before the reboot.
    machine.serve(&machine.root.join("dev/259:9"), superblock.disk);
    let found = machine.discover(&["by-id/nvme-*"], &["by-id/nvme-system"]);
    assert_eq!(found[&partition], Outcome::KnownPartition);
    let found = machine.discover(&["by-id/nvme-*"], &["by-id/*-part4"]);
    assert_eq!(found[&partition], Outcome::Excluded);
}

#[test]
fn foreign_and_excluded_disks_are_not_written_to() {
    let machine = Machine::new();
    let [start, end, excluded] = ["start", "end", "excluded"].map(|name| machine.file(name));
    mark(&start, 1 << 19);
    mark(&end, SIZE - 4096);
    let found = machine.discover(&["dev/*", "dev/missing"], &["dev/excluded"]);
    assert_eq!(found.len(), 4);
    assert!(!found.values().any(Outcome::is_served), "{found:?}");
    assert!(found[&end].to_string().contains("foreign data"));
    assert!([start, end, excluded].iter().all(|path| is_blank(path)));
}

#[test]
fn a_disk_is_formatted_once_and_listed_once_even_while_it_is_locked() {
    let machine = Machine::new();
    let path = machine.device("8:0", "ata-one", "sda");
    let first = machine.discover(&["dev/*", "by-id/ata-one"], &[]);
    let disk = disk_file::identity(&path).unwrap().0.disk;
    assert_eq!(first, [(path.clone(), Outcome::Formatted(disk))].into());
    let _daemon = disk_file::open_for_service(&path).unwrap();
    let second = machine.discover(&["dev/*"], &[]);
    assert_eq!(second, [(path, Outcome::Found(disk))].into());
}

#[test]
fn a_served_disk_stays_listed_and_is_not_formatted_again() {
    let mut machine = Machine::new();
    let [wiped, renamed] = ["wiped", "renamed"].map(|name| machine.file(name));
    machine.serve(&wiped, DiskId([1; 16]));
    // Its disk was found under another name, so this is a different device.
    machine.serve(&renamed, DiskId::NIL);
    mark(&renamed, 1080);
    let found = machine.discover(&["dev/*"], &[]);
    assert_eq!(found[&wiped], Outcome::Known);
    assert!(is_blank(&wiped));
    assert!(!found[&renamed].is_served());
}

#[test]
fn a_missing_disk_is_expected_only_shortly_after_boot() {
    let mut machine = Machine::new();
    let late = machine.root.join("dev/late");
    machine.serve(&late, DiskId([1; 16]));
    machine.serve(&machine.root.join("dev/other"), DiskId([2; 16]));
    assert!(machine.discover(&["dev/l*"], &[]).is_empty());
    machine.node.is_booting = true;
    let found = machine.discover(&["dev/l*"], &[]);
    assert_eq!(found, [(late.clone(), Outcome::Known)].into());
    let link: Selector = "/dev/disk/by-id/ashlar-test-*".parse().unwrap();
    assert!(link.may_select(&late));
}

#[test]
fn selectors_that_a_shell_would_read_differently_are_refused() {
    for text in ["sdb", "/dev/sd[b", "/dev/**", "/dev/sd[[:alpha:]]"] {
        assert!(text.parse::<Selector>().is_err(), "{text}");
    }
}

#[test]
fn only_a_partition_names_its_device() {
    let machine = Machine::new();
    let (disk, partition) = machine.system_disk();
    let name = |path: &Path| machine.node.devices.parent_name(path);
    assert_eq!(name(&partition).as_deref(), Some("nvme0n1"));
    assert_eq!((name(&disk), name(&machine.file("image"))), (None, None));
}

//! Tests of the fault model: durable, torn and lost writes.
#![expect(clippy::unwrap_used, reason = "tests")]

use smallvec::smallvec;

use super::*;

fn disk(seed: u64) -> SimDisk {
    SimDisk::new(SimDiskConfig::with_size(1 << 20), Rng::new(seed))
}

fn write(disk: &mut SimDisk, token: u64, offset: u64, byte: u8, length: usize) {
    let data = smallvec![Bytes::from(vec![byte; length])];
    disk.submit(
        Time(0),
        DiskCommand::Write {
            until: Persistence::Device,
            token: IoToken(token),
            offset,
            data,
        },
    );
}

fn finish(disk: &mut SimDisk) -> Vec<DiskCompletion> {
    let mut out = Vec::new();
    disk.poll(Time(u64::MAX), &mut out);
    out
}

fn sync(disk: &mut SimDisk) -> io::Result<Bytes> {
    disk.submit(Time(0), DiskCommand::Sync { token: IoToken(99) });
    finish(disk).pop().unwrap().result
}

#[test]
fn synced_data_survives_a_power_cut_and_later_data_is_torn_at_sectors_at_most() {
    let mut seen = BTreeSet::new();
    for seed in 0..64 {
        let mut disk = disk(seed);
        write(&mut disk, 1, 0, 1, 4096);
        finish(&mut disk);
        sync(&mut disk).unwrap();
        write(&mut disk, 2, 0, 2, 4096);
        finish(&mut disk);
        assert_eq!(disk.peek(0, 4096)[..], [2; 4096], "reads see the cache");
        disk.power_cut(PowerCut::Random);
        let after = disk.peek(0, 4096);
        let sectors: Vec<u8> = after.chunks(512).map(|s| s[0]).collect();
        assert!(
            after
                .chunks(512)
                .all(|s| s.iter().all(|&b| b == s[0] && (b == 1 || b == 2)))
        );
        seen.insert(sectors);
    }
    assert!(seen.len() > 20, "only {} outcomes", seen.len());
}

#[test]
fn a_sync_does_not_cover_writes_that_were_under_way_when_it_was_submitted() {
    let mut disk = disk(1);
    write(&mut disk, 1, 0, 1, 4096);
    disk.submit(Time(0), DiskCommand::Sync { token: IoToken(2) });
    assert_eq!(finish(&mut disk).len(), 2);
    disk.power_cut(PowerCut::LoseAll);
    assert_eq!(disk.peek(0, 4096)[..], [0; 4096]);
}

#[test]
fn a_process_crash_keeps_completed_writes() {
    let mut disk = disk(5);
    write(&mut disk, 1, 4096, 7, 4096);
    finish(&mut disk);
    write(&mut disk, 2, 8192, 8, 4096);
    disk.crash_process();
    assert_eq!(disk.peek(4096, 4096)[..], [7; 4096]);
    assert_eq!(disk.next_completion(), None);
}

#[test]
fn what_a_failed_sync_did_not_write_is_gone_although_the_next_one_succeeds() {
    let mut lost = 0;
    for seed in 0..32 {
        let mut disk = disk(seed);
        write(&mut disk, 1, 0, 3, 512);
        finish(&mut disk);
        disk.set_faults(DiskFaults {
            sync_errors: DiskFaults::ALWAYS,
            ..DiskFaults::NONE
        });
        assert!(sync(&mut disk).is_err());
        disk.set_faults(DiskFaults::NONE);
        let left = disk.peek(0, 512);
        sync(&mut disk).unwrap();
        disk.power_cut(PowerCut::LoseAll);
        assert_eq!(disk.peek(0, 512), left);
        lost += u32::from(left[0] == 0);
    }
    assert!(lost > 5);
}

#[test]
fn faults_fail_operations_with_the_errno_of_the_real_ones() {
    let mut disk = disk(2);
    write(&mut disk, 1, 0, 1, 4096);
    finish(&mut disk);
    disk.set_faults(DiskFaults {
        full: true,
        ..DiskFaults::NONE
    });
    write(&mut disk, 2, 0, 2, 4096);
    assert!(
        finish(&mut disk)[0].result.is_ok(),
        "overwriting needs no room"
    );
    write(&mut disk, 3, 4096, 2, 4096);
    assert_eq!(
        finish(&mut disk)[0]
            .result
            .as_ref()
            .unwrap_err()
            .raw_os_error(),
        Some(ENOSPC)
    );
    disk.set_faults(DiskFaults::NONE);
    disk.make_unreadable(512);
    disk.submit(
        Time(0),
        DiskCommand::Read {
            token: IoToken(4),
            offset: 0,
            length: 4096,
        },
    );
    assert_eq!(
        finish(&mut disk)[0]
            .result
            .as_ref()
            .unwrap_err()
            .raw_os_error(),
        Some(ENODATA)
    );
    write(&mut disk, 5, 0, 9, 4096);
    finish(&mut disk);
    disk.submit(
        Time(0),
        DiskCommand::Read {
            token: IoToken(6),
            offset: 0,
            length: 4096,
        },
    );
    assert_eq!(finish(&mut disk)[0].result.as_ref().unwrap()[..], [9; 4096]);
    disk.submit(
        Time(0),
        DiskCommand::Read {
            token: IoToken(7),
            offset: 1 << 20,
            length: 512,
        },
    );
    assert!(finish(&mut disk)[0].result.is_err(), "beyond the end");
}

#[test]
fn a_lying_disk_acknowledges_data_that_it_does_not_write_or_writes_elsewhere() {
    for (lost_writes, misdirected_writes) in [(DiskFaults::ALWAYS, 0), (0, DiskFaults::ALWAYS)] {
        let mut disk = disk(3);
        disk.lies_from(8192);
        for token in 0..4 {
            write(&mut disk, token, token * 4096, 1, 4096);
        }
        finish(&mut disk);
        disk.set_faults(DiskFaults {
            lost_writes,
            misdirected_writes,
            ..DiskFaults::NONE
        });
        write(&mut disk, 5, 4096, 2, 4096);
        write(&mut disk, 6, 1 << 19, 3, 4096);
        assert!(finish(&mut disk).iter().all(|c| c.result.is_ok()));
        assert_eq!(disk.peek(4096, 4096)[..], [2; 4096], "no lies there");
        assert_eq!(disk.peek(1 << 19, 4096)[..], [0; 4096]);
        let elsewhere = disk.peek(8192, 8192).iter().filter(|b| **b == 3).count();
        assert_eq!(elsewhere, if lost_writes > 0 { 0 } else { 4096 });
    }
}

#[test]
fn the_same_seed_gives_the_same_completions() {
    let run = |seed| {
        let mut disk = disk(seed);
        for token in 0..20 {
            write(&mut disk, token, token * 4096, token as u8, 4096);
        }
        disk.power_cut(PowerCut::Random);
        disk.peek(0, 20 * 4096)
    };
    assert_eq!(run(11), run(11));
    assert_ne!(run(11), run(12));
}

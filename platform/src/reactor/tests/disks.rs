//! Disks of a reactor: alignment, discard, limits.

use super::*;

fn disk(reactor: &mut Reactor, directory: &tempfile::TempDir, size: u64) -> Option<DiskIndex> {
    match DiskFile::create(&directory.path().join("disk"), size, OpenOptions::default()) {
        Err(DiskOpenError::NoDirectIo { path }) => {
            crate::testing::skipped(&format!("no O_DIRECT at {}", path.display()));
            None
        }
        file => Some(reactor.add_disk(file.unwrap())),
    }
}

/// Waits for the completions of `count` commands.
fn completions(reactor: &mut Reactor, count: usize) -> BTreeMap<u64, std::io::Result<Bytes>> {
    let mut done = BTreeMap::new();
    until(reactor, |_, event| {
        if let Event::Disk { completion, .. } = event {
            assert!(done.insert(completion.token.0, completion.result).is_none());
        }
        (done.len() == count).then_some(())
    });
    done
}

#[test]
fn disks_read_what_was_written_whatever_the_alignment() {
    const PIECES: usize = 1500;
    let directory = tempfile::tempdir().unwrap();
    let mut reactor = reactor();
    let Some(disk) = disk(&mut reactor, &directory, 64 << 20) else {
        return;
    };
    let piece = |i: usize| (i as u64 * 40960, 4096 * (1 + i % 10));
    // More commands than the queue holds; by turns aligned, unaligned, and in several buffers.
    for i in 0..PIECES {
        let (offset, length) = piece(i);
        let data = stream(i as u64, length);
        let data = match i % 3 {
            0 => smallvec![reactor.buffers().copy_of(&data).freeze()],
            1 => smallvec![data.slice(..1000), data.slice(1000..)],
            _ => data
                .chunks(4096)
                .map(|c| reactor.buffers().copy_of(c).freeze())
                .collect(),
        };
        reactor.disk(
            disk,
            DiskCommand::Write {
                until: Persistence::Device,
                token: IoToken(i as u64),
                offset,
                data,
            },
        );
    }
    completions(&mut reactor, PIECES)
        .into_values()
        .for_each(|result| drop(result.unwrap()));
    reactor.disk(disk, DiskCommand::Sync { token: IoToken(7) });
    completions(&mut reactor, 1).remove(&7).unwrap().unwrap();
    for i in 0..PIECES {
        let (offset, length) = piece(i);
        reactor.disk(
            disk,
            DiskCommand::Read {
                token: IoToken(i as u64),
                offset,
                length,
            },
        );
    }
    for (i, result) in completions(&mut reactor, PIECES) {
        let data = result.unwrap();
        assert_eq!(data.as_ptr().align_offset(4096), 0);
        assert!(data == stream(i, piece(i as usize).1), "piece {i} differs");
    }
}

#[test]
fn disks_discard_and_refuse_to_read_beyond_their_end() {
    let directory = tempfile::tempdir().unwrap();
    let mut reactor = reactor();
    let Some(disk) = disk(&mut reactor, &directory, 1 << 20) else {
        return;
    };
    let data = smallvec![reactor.buffers().copy_of(&[7; 65536]).freeze()];
    reactor.disk(
        disk,
        DiskCommand::Write {
            until: Persistence::Device,
            token: IoToken(1),
            offset: 0,
            data,
        },
    );
    completions(&mut reactor, 1).remove(&1).unwrap().unwrap();
    reactor.disk(
        disk,
        DiskCommand::Discard {
            token: IoToken(2),
            offset: 4096,
            length: 8192,
        },
    );
    completions(&mut reactor, 1).remove(&2).unwrap().unwrap();
    reactor.disk(
        disk,
        DiskCommand::Read {
            token: IoToken(3),
            offset: 0,
            length: 65536,
        },
    );
    reactor.disk(
        disk,
        DiskCommand::Read {
            token: IoToken(4),
            offset: (1 << 20) - 4096,
            length: 8192,
        },
    );
    let mut done = completions(&mut reactor, 2);
    let data = done.remove(&3).unwrap().unwrap();
    assert!(
        data.iter()
            .enumerate()
            .all(|(i, &b)| b == if (4096..12288).contains(&i) { 0 } else { 7 })
    );
    assert_eq!(
        done.remove(&4).unwrap().unwrap_err().kind(),
        std::io::ErrorKind::UnexpectedEof
    );
}

#[test]
fn empty_disk_commands_succeed_and_misplaced_ones_fail() {
    let directory = tempfile::tempdir().unwrap();
    let mut reactor = reactor();
    let Some(disk) = disk(&mut reactor, &directory, 1 << 20) else {
        return;
    };
    reactor.disk(
        disk,
        DiskCommand::Read {
            token: IoToken(1),
            offset: 0,
            length: 0,
        },
    );
    reactor.disk(
        disk,
        DiskCommand::Write {
            until: Persistence::Device,
            token: IoToken(2),
            offset: 0,
            data: smallvec![],
        },
    );
    reactor.disk(
        disk,
        DiskCommand::Read {
            token: IoToken(3),
            offset: 100,
            length: 4096,
        },
    );
    let odd = smallvec![Bytes::from_static(b"no sector")];
    reactor.disk(
        disk,
        DiskCommand::Write {
            until: Persistence::Device,
            token: IoToken(4),
            offset: 0,
            data: odd,
        },
    );
    let done = completions(&mut reactor, 4);
    assert!(
        done[&1].is_ok() && done[&2].is_ok() && done[&3].is_err() && done[&4].is_err(),
        "{done:?}"
    );
}

/// Writes into the page cache, on this thread or on a kernel worker.
fn write_buffered(reactor: &mut Reactor, disk: DiskIndex, command: DiskCommand) {
    match reactor.disk_cached(disk, command) {
        Ok(done) => {
            assert!(
                !reactor.ring.is_offloading(),
                "a busy reactor wrote by itself"
            );
            done.result.unwrap();
        }
        Err(command) => {
            reactor.disk(disk, command);
            completions(reactor, 1).pop_first().unwrap().1.unwrap();
        }
    }
}

#[test]
fn what_is_written_to_the_page_cache_is_there_for_everybody_at_once() {
    const PIECE: usize = 12288;
    let directory = tempfile::tempdir().unwrap();
    let mut reactor = reactor();
    let Some(disk) = disk(&mut reactor, &directory, 16 << 20) else {
        return;
    };
    let read = |token: u64, offset: u64| DiskCommand::Read {
        token: IoToken(token),
        offset,
        length: PIECE,
    };
    // Nothing was written there: it is for the device.
    assert!(reactor.disk_cached(disk, read(0, 0)).is_err());
    // More than the kernel is left with, in unaligned buffers.
    for i in 0..400_u64 {
        let data = stream(i, PIECE);
        let command = DiskCommand::Write {
            until: Persistence::Process,
            token: IoToken(i),
            offset: i * PIECE as u64,
            data: data.chunks(1000).map(Bytes::copy_from_slice).collect(),
        };
        write_buffered(&mut reactor, disk, command);
    }
    for i in 0..400_u64 {
        let expected = stream(i, PIECE);
        // It may have been dropped; then it is read directly, as all are here once.
        if let Ok(done) = reactor.disk_cached(disk, read(i, i * PIECE as u64)) {
            assert!(done.result.unwrap() == expected, "piece {i} in the cache");
        }
        reactor.disk(disk, read(i, i * PIECE as u64));
        let direct = completions(&mut reactor, 1).remove(&i).unwrap().unwrap();
        assert!(direct == expected, "piece {i} on the device");
    }
    reactor.disk(disk, DiskCommand::Sync { token: IoToken(7) });
    completions(&mut reactor, 1).remove(&7).unwrap().unwrap();
    // What must be on the device is not for the cache.
    let command = DiskCommand::Write {
        until: Persistence::Device,
        token: IoToken(8),
        offset: 0,
        data: smallvec![stream(8, PIECE)],
    };
    assert!(reactor.disk_cached(disk, command).is_err());
}

/// On a block device a direct write leaves in the page cache what somebody else read there while it was under way.
#[test]
fn what_was_written_directly_is_not_read_from_the_page_cache() {
    let directory = tempfile::tempdir().unwrap();
    let mut reactor = reactor();
    let Some(disk) = disk(&mut reactor, &directory, 1 << 20) else {
        return;
    };
    let write = |offset: u64, length: usize, until: Persistence| DiskCommand::Write {
        until,
        token: IoToken(offset),
        offset,
        data: smallvec![stream(offset, length)],
    };
    write_buffered(&mut reactor, disk, write(0, 65536, Persistence::Process));
    reactor.disk(disk, write(4096, 8192, Persistence::Stable));
    let done = completions(&mut reactor, 1).remove(&4096);
    done.unwrap().unwrap();
    // As a tool does that looks at the disk.
    std::fs::read(directory.path().join("disk")).unwrap();
    for offset in [0, 4096, 8192] {
        let read = DiskCommand::Read {
            token: IoToken(1),
            offset,
            length: 8192,
        };
        assert!(reactor.disk_cached(disk, read).is_err(), "at {offset}");
    }
}

#[test]
fn a_deep_queue_completes_and_the_lock_ends_with_the_reactor() {
    const BLOCKS: u64 = 1500;
    let directory = tempfile::tempdir().unwrap();
    let mut reactor = reactor();
    let Some(disk) = disk(&mut reactor, &directory, BLOCKS * 4096) else {
        return;
    };
    let write_all = |reactor: &mut Reactor, seed: u64| {
        for block in 0..BLOCKS {
            let write = DiskCommand::Write {
                until: Persistence::Device,
                token: IoToken(block),
                offset: block * 4096,
                data: smallvec![stream(seed + block, 4096)],
            };
            reactor.disk(disk, write);
        }
    };
    write_all(&mut reactor, 0);
    assert!(
        completions(&mut reactor, BLOCKS as usize)
            .values()
            .all(Result::is_ok)
    );
    for block in 0..BLOCKS {
        let (token, offset, length) = (IoToken(block), block * 4096, 4096);
        reactor.disk(
            disk,
            DiskCommand::Read {
                token,
                offset,
                length,
            },
        );
    }
    for (block, data) in completions(&mut reactor, BLOCKS as usize) {
        assert!(data.unwrap() == stream(block, 4096), "block {block}");
    }
    let open = || DiskFile::open(&directory.path().join("disk"), OpenOptions::default());
    write_all(&mut reactor, 7);
    assert!(matches!(open(), Err(DiskOpenError::InUse { .. })));
    drop(reactor);
    // The kernel may release the last write's file a moment after its completion.
    std::fs::File::open(directory.path().join("disk"))
        .unwrap()
        .lock()
        .unwrap();
    let successor = open().unwrap();
    for block in 0..BLOCKS {
        assert!(successor.read_at(block * 4096, 4096).unwrap() == stream(7 + block, 4096));
    }
}

also_offloaded!(
    a_deep_queue_completes_and_the_lock_ends_with_the_reactor,
    disks_read_what_was_written_whatever_the_alignment,
    disks_discard_and_refuse_to_read_beyond_their_end,
    empty_disk_commands_succeed_and_misplaced_ones_fail,
    what_is_written_to_the_page_cache_is_there_for_everybody_at_once,
    what_was_written_directly_is_not_read_from_the_page_cache,
);

//! Verified I/O on the volume `v`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use ashlar_tests::e2e::{Export, NbdClient, wait_until};

use super::LIMIT;

pub const BLOCKS: u64 = 512;

/// A thread that writes and verifies stamps until it is stopped.
pub struct Writer {
    stop: Arc<AtomicBool>,
    flushes: Arc<AtomicU64>,
    thread: JoinHandle<Vec<u64>>,
}

impl Writer {
    /// `last`: each block's stamp.
    pub fn start(export: &Export, last: Vec<u64>) -> Self {
        let client = NbdClient::connect_unix(export.socket(), "v").unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let flushes = Arc::new(AtomicU64::new(0));
        let (told, counted) = (stop.clone(), flushes.clone());
        let thread = std::thread::spawn(move || write_on(client, last, &told, &counted));
        Self {
            stop,
            flushes,
            thread,
        }
    }

    /// Waits until a flush that was sent from now on is answered: the next one may be under way already.
    pub fn wait_for_flush(&self) {
        let enough = self.flushes.load(Ordering::Relaxed) + 2;
        wait_until("a flush to be answered", LIMIT, || {
            assert!(self.is_running(), "writes go on");
            (self.flushes.load(Ordering::Relaxed) >= enough).then_some(())
        });
    }

    pub fn is_running(&self) -> bool {
        !self.thread.is_finished()
    }

    /// What each block has.
    pub fn stop(self) -> Vec<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Writes ever new stamps until it is told to stop, and checks each block's last one before.
fn write_on(
    mut client: NbdClient,
    mut last: Vec<u64>,
    stop: &AtomicBool,
    flushes: &AtomicU64,
) -> Vec<u64> {
    let mut stamp = last.iter().copied().max().unwrap_or(0);
    while !stop.load(Ordering::Relaxed) {
        // Others need the processor, too.
        std::thread::sleep(Duration::from_millis(1));
        stamp += 1;
        let block = stamp * 37 % BLOCKS;
        assert_eq!(client.read_stamp(block).unwrap(), last[block as usize]);
        client.write_stamp(block, stamp).unwrap();
        last[block as usize] = stamp;
        if stamp % 64 == 0 {
            client.flush().unwrap();
            flushes.fetch_add(1, Ordering::Relaxed);
        }
    }
    client.flush().unwrap();
    last
}

/// Checks that each block of an exported volume has its stamp.
pub fn verify(export: &Export, volume: &str, stamps: &[u64]) {
    let mut client = NbdClient::connect_unix(export.socket(), volume).unwrap();
    for (block, stamp) in (0..).zip(stamps) {
        assert_eq!(
            client.read_stamp(block).unwrap(),
            *stamp,
            "{volume}: block {block}"
        );
    }
}

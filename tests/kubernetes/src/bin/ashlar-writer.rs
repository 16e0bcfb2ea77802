//! The workload of test pods: appends numbered records to a locked file, with an fsync for each.
//!
//! Usage: `ashlar-writer FILE REPORT`. The report outlives the pod's node, and gets these lines:
//! `found N` (intact records at the start), `synced N MILLISECONDS`, and `error MESSAGE`.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

const RECORD_BYTES: usize = 4096;
const PAUSE: Duration = Duration::from_millis(200);

fn record(index: u64) -> Vec<u8> {
    (index + 1).to_le_bytes().repeat(RECORD_BYTES / 8)
}

/// Counts the records before the first one that is missing or wrong.
fn count_intact(mut file: &File) -> io::Result<u64> {
    let mut content = Vec::new();
    file.read_to_end(&mut content)?;
    let records = content.chunks(RECORD_BYTES).zip(0..);
    Ok(records
        .take_while(|(found, index)| *found == record(*index))
        .count() as u64)
}

fn append_forever(path: &str, mut report: &File) -> io::Result<()> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    let file = options.open(path)?;
    file.lock()?;
    let mut count = count_intact(&file)?;
    report.write_all(format!("found {count}\n").as_bytes())?;
    loop {
        let start = Instant::now();
        file.write_all_at(&record(count), count * RECORD_BYTES as u64)?;
        file.sync_all()?;
        count += 1;
        let milliseconds = start.elapsed().as_millis();
        report.write_all(format!("synced {count} {milliseconds}\n").as_bytes())?;
        std::thread::sleep(PAUSE);
    }
}

fn main() -> io::Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, path, report] = arguments.as_slice() else {
        return Err(io::Error::other("usage: ashlar-writer FILE REPORT"));
    };
    let mut report = File::options().append(true).create(true).open(report)?;
    let outcome = append_forever(path, &report);
    if let Err(error) = &outcome {
        report.write_all(format!("error {error}\n").as_bytes())?;
    }
    outcome
}

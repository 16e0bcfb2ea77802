//! Batches from a mirror's peer: as received, and with the right hash for their runs and data.

use ashlar_backup::mirror::batch::{DATA_BYTES_MAX, decode, encode};
use ashlar_proto::rpc::mirror::Batch;
use prost::Message as _;

/// The plain data, if the batch is accepted.
fn check(batch: Batch) -> Option<Vec<u8>> {
    let runs = batch.runs.clone();
    let pieces = decode(batch).ok()?;
    assert!(pieces.iter().map(|(run, _)| run).eq(&runs));
    let (mut plain, mut end) = (Vec::new(), 0);
    for (run, data) in pieces {
        assert!(run.offset >= end);
        end = run.offset.checked_add(run.length).expect("an end");
        assert_eq!(data.len() as u64, if run.zeros { 0 } else { run.length });
        plain.extend_from_slice(&data);
    }
    assert!(plain.len() as u64 <= DATA_BYTES_MAX);
    Some(plain)
}

pub fn fuzz(input: &[u8]) {
    let Ok(batch) = Batch::decode(input) else {
        return;
    };
    check(batch.clone());
    let sealed = encode(batch.runs, &batch.data).expect("a batch");
    if let Some(plain) = check(sealed) {
        assert_eq!(plain, batch.data);
    }
}

//! The bytes of every stored variant, including those of nested enums.
//!
//! A line of `testdata/pinned/` has a value's bytes in hex, then its `Debug` form. Lines are only
//! added. Fields have distinct values, so that swapping two of them shows.

use std::collections::BTreeSet;
use std::fmt::Debug;

use bincode::config::standard;
use bincode::serde::{decode_from_slice, encode_to_vec};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::model::image::Record;
use crate::model::{Answer, Operation};

fn check<T: Serialize + DeserializeOwned + Debug>(samples: &str) {
    let mut variants = BTreeSet::new();
    for line in samples.lines() {
        let (bytes, text) = line.split_once(' ').unwrap();
        let bytes = hex::decode(bytes).unwrap();
        let (value, _): (T, _) = decode_from_slice(&bytes, standard()).expect(text);
        assert_eq!(format!("{value:?}"), text);
        assert_eq!(encode_to_vec(&value, standard()).unwrap(), bytes, "{text}");
        variants.insert(bytes[0]);
    }
    let unpinned = (0..=u8::MAX).find(|n| !variants.contains(n)).unwrap();
    let decoded = decode_from_slice::<T, _>(&[unpinned], standard());
    assert!(
        decoded.is_err_and(|error| error.to_string().contains("expected variant index")),
        "variant {unpinned} needs a sample"
    );
}

#[test]
fn every_operation_keeps_its_bytes() {
    check::<Operation>(include_str!("../../../../testdata/pinned/operations.txt"));
}

#[test]
fn every_answer_keeps_its_bytes() {
    check::<Answer>(include_str!("../../../../testdata/pinned/answers.txt"));
}

#[test]
fn every_record_keeps_its_bytes() {
    check::<Record>(include_str!("../../../../testdata/pinned/records.txt"));
}

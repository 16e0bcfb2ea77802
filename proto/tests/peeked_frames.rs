//! What is seen of reads before they are decoded.

use ashlar_proto::ids::*;
use ashlar_proto::wire::*;
use bytes::BytesMut;

use super::{every_request, join, range, request, seal};

fn frames(bodies: impl IntoIterator<Item = RequestBody>) -> BytesMut {
    let mut parts = Vec::new();
    for body in bodies {
        encode_request(&request(body), &mut parts);
    }
    join(&parts)
}

fn read(chunk: u32) -> RequestBody {
    RequestBody::Read(Read {
        range: range(chunk, 1023, 1),
        snapshot: SnapshotNumber::HEAD,
        exact_layer: false,
    })
}

#[test]
fn reads_are_seen_up_to_the_first_other_request() {
    for other in every_request() {
        let count = match other {
            RequestBody::Read(_) => 4,
            _ => 2,
        };
        let input = frames([read(7), read(8), other, read(9)]);
        let seen: Vec<_> = peek_reads(&input).collect();
        let first = [7, 8].map(|chunk| (VolumeId([0x11; 16]), range(chunk, 1023, 1)));
        assert_eq!(seen[..2], first);
        assert_eq!(seen.len(), count);
    }
}

#[test]
fn a_read_that_is_there_in_part_is_not_seen() {
    let input = frames([read(7), read(8)]);
    for cut in 0..=input.len() {
        assert_eq!(peek_reads(&input[..cut]).count(), cut / (input.len() / 2));
    }
}

#[test]
fn whatever_byte_is_changed_what_is_seen_lies_within_a_chunk() {
    let whole = frames([read(7), read(8)]);
    for at in 0..whole.len() {
        for value in 0..=u8::MAX {
            let mut input = whole.clone();
            input[at] = value;
            seal(&mut input);
            for (_, seen) in peek_reads(&input) {
                assert!(u32::from(seen.first) + u32::from(seen.count) <= BLOCKS_PER_CHUNK);
            }
        }
    }
}

//! What an NBD client says after the handshake: two bytes that choose what was negotiated and the pieces, then requests.
//! With the flag 8 the input is a list of request headers whose magics are made right.

use crate::nbd;
use nbd_client::nbd::{Connection, Negotiated};

/// Kinds, offsets and lengths of one byte each become requests near interesting borders.
fn requests(choices: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for choice in choices.as_chunks::<5>().0 {
        let [kind, flags, cookie, offset, length] = [0, 1, 2, 3, 4].map(|at| choice[at]);
        out.extend_from_slice(&0x2560_9513_u32.to_be_bytes());
        out.extend_from_slice(&u16::from(flags).to_be_bytes());
        out.extend_from_slice(&u16::from(kind % 9).to_be_bytes());
        out.extend_from_slice(&u64::from(cookie).to_be_bytes());
        let offset = u64::from(offset >> 2) * (1 << 20) + u64::from(offset & 3) * 4095;
        out.extend_from_slice(&offset.to_be_bytes());
        let length = match length {
            255 => u32::MAX,
            254 => 33 << 20,
            253 => 3 << 20,
            n => u32::from(n >> 2) * 4096 + u32::from(n & 3),
        };
        out.extend_from_slice(&length.to_be_bytes());
        if kind % 9 == 1 {
            out.resize(out.len() + length.min(4 << 20) as usize, cookie);
        }
    }
    out
}

pub fn fuzz(input: &[u8]) {
    let [flags, seed, bytes @ ..] = input else {
        return;
    };
    let negotiated = Negotiated {
        structured: flags & 2 != 0,
        base_allocation: flags & 4 != 0,
    };
    let made;
    let bytes = if flags & 8 != 0 {
        made = requests(&bytes[..bytes.len().min(80)]);
        &made
    } else {
        bytes
    };
    nbd::check(
        || Connection::transmission(negotiated),
        flags & 1 == 1,
        *seed,
        bytes,
    );
}

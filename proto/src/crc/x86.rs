//! crc32c with the CRC32 instruction of SSE 4.2. `None` means that a library is the better choice.
#![expect(unsafe_code, reason = "calls of functions that need CPU features")]

use std::arch::x86_64::{
    _mm_clmulepi64_si128, _mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64, _mm_cvtsi64_si128,
    _mm_cvtsi128_si64,
};

use crate::ids::BLOCK_SIZE;

/// The longest input of a single stream.
const SHORT_MAX: usize = 1024;
/// The instruction takes three cycles, so a block is summed in three streams of this many words.
const STREAM_WORDS: usize = BLOCK_SIZE / 8 / 3;
/// Words per stream and loop iteration.
const UNROLLED: usize = 17;
/// The bit-reversed Castagnoli polynomial.
const POLYNOMIAL: u32 = 0x82f6_3b78;

#[inline]
pub(super) fn append(sum: u32, data: &[u8]) -> Option<u32> {
    let is_suited = data.len() <= SHORT_MAX && is_x86_feature_detected!("sse4.2");
    // SAFETY: the CPU has SSE 4.2.
    is_suited.then(|| unsafe { one_stream(sum, data) })
}

#[inline]
pub(super) fn of_block(block: &[u8; BLOCK_SIZE]) -> Option<u32> {
    let is_suited = is_x86_feature_detected!("sse4.2")
        && is_x86_feature_detected!("pclmulqdq")
        // With these, `crc-fast` folds 64 bytes per instruction.
        && !(is_x86_feature_detected!("avx512vl") && is_x86_feature_detected!("vpclmulqdq"));
    // SAFETY: the CPU has SSE 4.2 and PCLMULQDQ.
    is_suited.then(|| unsafe { three_streams(block) })
}

#[target_feature(enable = "sse4.2")]
fn one_stream(sum: u32, data: &[u8]) -> u32 {
    let (words, rest) = data.as_chunks::<8>();
    let (halves, bytes) = rest.as_chunks::<4>();
    let mut state = u64::from(!sum);
    for word in words {
        state = _mm_crc32_u64(state, u64::from_le_bytes(*word));
    }
    let mut state = state as u32;
    if let [half] = halves {
        state = _mm_crc32_u32(state, u32::from_le_bytes(*half));
    }
    for byte in bytes {
        state = _mm_crc32_u8(state, *byte);
    }
    !state
}

#[target_feature(enable = "sse4.2,pclmulqdq")]
fn three_streams(block: &[u8; BLOCK_SIZE]) -> u32 {
    const { assert!(STREAM_WORDS.is_multiple_of(UNROLLED)) };
    let (words, _) = block.as_chunks::<8>();
    let step = |state: u64, at: usize| _mm_crc32_u64(state, u64::from_le_bytes(words[at]));
    let (mut first, mut second, mut third) = (u64::from(u32::MAX), 0, 0);
    for round in 0..STREAM_WORDS / UNROLLED {
        for word in 0..UNROLLED {
            let at = round * UNROLLED + word;
            first = step(first, at);
            second = step(second, at + STREAM_WORDS);
            third = step(third, at + 2 * STREAM_WORDS);
        }
    }
    let multiply = |state: u64, factor: u32| {
        let operands = [state as i64, factor.into()].map(|value| _mm_cvtsi64_si128(value));
        _mm_cvtsi128_si64(_mm_clmulepi64_si128(operands[0], operands[1], 0)) as u64
    };
    let shifted = multiply(first, const { shift_factor(2 * STREAM_WORDS) })
        ^ multiply(second, const { shift_factor(STREAM_WORDS) });
    let joined = _mm_crc32_u64(0, shifted) ^ third;
    !((3 * STREAM_WORDS..words.len()).fold(joined, step) as u32)
}

/// The factor that moves a state past `words` words: x^(64 words - 33) modulo the polynomial. The
/// multiplication of reversed operands adds one to the exponent, and its reduction adds 32.
const fn shift_factor(words: usize) -> u32 {
    let (mut power, mut exponent) = (1_u32 << 31, 0);
    while exponent < 64 * words - 33 {
        power = (power >> 1) ^ ((power & 1) * POLYNOMIAL);
        exponent += 1;
    }
    power
}

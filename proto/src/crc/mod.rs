//! crc32c for the two sizes that every request needs: short headers, and blocks of 4 KiB.
//!
//! The general routines of `crc32c` and `crc-fast` spend more on dispatch, alignment and their
//! folding constants than on inputs of these sizes. Other sizes and CPUs use them.

#[cfg(target_arch = "x86_64")]
mod x86;

/// Continues the crc32c `sum` over a header, a record or a sector.
#[inline]
pub fn append(sum: u32, data: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(sum) = x86::append(sum, data) {
        return sum;
    }
    crc32c::crc32c_append(sum, data)
}

/// The crc32c of a header, a record or a sector.
#[inline]
pub fn of_short(data: &[u8]) -> u32 {
    append(0, data)
}

/// The crc32c of a block's data.
#[inline]
pub(crate) fn of_block(data: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(sum) = data.try_into().ok().and_then(x86::of_block) {
        return sum;
    }
    crc_fast::crc32_iscsi(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_and_alignment_agrees_with_the_library() {
        let bytes = (0..4200_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8);
        let bytes: Vec<u8> = bytes.collect();
        for start in 0..64 {
            for length in (0..1100).chain(4095..4098) {
                let data = &bytes[start..start + length];
                assert_eq!(append(7, data), crc32c::crc32c_append(7, data));
                assert_eq!(of_block(data), crc32c::crc32c(data), "{length} at {start}");
            }
        }
    }
}

//! The cause of a bad block, as a read of one layer reports it in place of the checksum
//! (docs/internals/wire-format.md).

use ashlar_proto::ids::Version;

use crate::format::mix;
use crate::store::index::replica::Replica;

/// The checksum field of a stored block that has lost only its metadata. Its place still holds the
/// current data.
pub(crate) const DATA_IN_PLACE: u32 = 1;

/// Whether a tombstone over a block of unknown version makes the data in place useless as proof. A
/// stale replica may have missed the trim, and still have that data. All have seen the older ones.
pub(crate) fn casts_doubt(replica: &Replica, tombstone: Version) -> bool {
    tombstone > replica.forget_below.max(replica.applied_everywhere)
}

/// What a store knows about a bad block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Damage {
    /// The daemon is of a release that reports no cause.
    Unspecified,
    /// The data is gone.
    Corrupt,
    /// The device failed the read without declaring the data lost.
    Unreadable,
    /// The block's metadata is lost. Its place holds data with this hash, which nothing verifies.
    Unverified(u32),
}

impl Damage {
    /// The lowest code that is a hash.
    const HASH_MIN: u32 = 3;

    /// The hash is not crc32c. File systems store a block's own crc32c in it, which gives all
    /// versions of that block the same one.
    pub(crate) fn unverified(data: &[u8]) -> Self {
        let (words, _) = data.as_chunks::<8>();
        let hash = words.iter().fold(0x6173_686c_6172_3032, |hash, word| {
            mix(hash ^ u64::from_le_bytes(*word))
        });
        Self::Unverified((hash as u32).max(Self::HASH_MIN))
    }

    pub(crate) fn encode(self) -> u32 {
        match self {
            Self::Unspecified => 0,
            Self::Corrupt => 1,
            Self::Unreadable => 2,
            Self::Unverified(hash) => hash,
        }
    }

    pub(crate) fn decode(code: u32) -> Self {
        match code {
            0 => Self::Unspecified,
            1 => Self::Corrupt,
            2 => Self::Unreadable,
            hash => Self::Unverified(hash),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_that_end_with_their_own_checksum_have_different_hashes() {
        let block = |byte| {
            let mut data = vec![byte; 4092];
            data.extend(crc32c::crc32c(&data).to_le_bytes());
            data
        };
        assert_eq!(crc32c::crc32c(&block(1)), crc32c::crc32c(&block(2)));
        assert_ne!(Damage::unverified(&block(1)), Damage::unverified(&block(2)));
    }

    #[test]
    fn the_codes_are_fixed() {
        let hashed = Damage::unverified(&[7; 4096]);
        let all = [
            Damage::Unspecified,
            Damage::Corrupt,
            Damage::Unreadable,
            hashed,
        ];
        assert_eq!(all.map(Damage::encode), [0, 1, 2, 0x9585_4089]);
        assert_eq!(all.map(|damage| Damage::decode(damage.encode())), all);
    }
}

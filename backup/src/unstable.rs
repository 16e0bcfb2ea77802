//! Items for the other crates of this workspace. They may change in any release.

pub use crate::block_reader::nbd::NbdExport;
pub use crate::block_reader::{BlockReader, Extent, ReadError};
pub use crate::image::checksum::find_checksum;
pub use crate::overwrite::abandoned::end_abandoned;

//! Released paths of the size parser, which all programs share.

pub use ashlar_platform::input::size::{argument, format, parse, rate_argument};

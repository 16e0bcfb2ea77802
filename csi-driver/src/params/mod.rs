//! Parsing and validation of request fields and class parameters. No module here does I/O.

pub mod attributes_class;
mod labels;
pub mod publish_context;
pub(crate) mod restore;
pub mod schedules;
pub mod storage_class;
pub mod topology;
pub mod validate;
pub mod volume_id;

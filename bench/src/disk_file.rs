//! Synchronous disk I/O, for running a store on a stopped daemon's disk file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use ashlar_platform::disk::{DiskCommand, DiskCompletion};

/// Reads or writes the file. Syncs and discards complete without effect.
pub fn execute(file: &File, command: DiskCommand) -> io::Result<DiskCompletion> {
    let mut bytes = Vec::new();
    let token = match command {
        DiskCommand::Read {
            token,
            offset,
            length,
        } => {
            bytes.resize(length, 0);
            file.read_exact_at(&mut bytes, offset)?;
            token
        }
        DiskCommand::Write {
            token,
            offset,
            data,
            ..
        } => {
            file.write_all_at(&data.concat(), offset)?;
            token
        }
        DiskCommand::Sync { token } | DiskCommand::Discard { token, .. } => token,
    };
    Ok(DiskCompletion {
        token,
        result: Ok(bytes.into()),
    })
}

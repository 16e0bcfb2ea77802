//! Writes and flushes in an exact order, which fio cannot send: its NBD engine has no FUA.

use std::fs::File;
use std::io::{IoSlice, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use rustix::fs::OFlags;
use rustix::io::{ReadWriteFlags, pwritev2};

use crate::harness::fio::Target;

/// The largest write.
const WRITE_BYTES_MAX: usize = 64 << 10;
/// The alignment of buffers for direct I/O.
const ALIGNMENT: usize = 4096;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

// From the NBD specification.
const CLIENT_FIXED_NEWSTYLE_NO_ZEROES: u32 = 3;
const OPT_EXPORT_NAME: u32 = 1;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const CMD_WRITE: u16 = 1;
const CMD_FLUSH: u16 = 3;
const CMD_FLAG_FUA: u16 = 1;

/// A request to a block device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    /// Writes random data. With `fua`, the data is durable on completion.
    Write {
        offset: u64,
        bytes: usize,
        fua: bool,
    },
    /// Makes all completed writes durable.
    Flush,
}

/// An open NBD export or block device.
pub struct Device {
    handle: Handle,
    /// Random bytes, with enough spare ones to align a write.
    data: Vec<u8>,
}

enum Handle {
    Nbd(UnixStream),
    File(File),
}

impl Device {
    /// Opens a target, which must be one file or an NBD export.
    pub fn open(target: &Target) -> Result<Self> {
        let handle = match target {
            Target::Nbd { socket, export } => connect(socket, export).map(Handle::Nbd),
            Target::File(path) => File::options()
                .write(true)
                .custom_flags(OFlags::DIRECT.bits().cast_signed())
                .open(path)
                .map(Handle::File),
            Target::Rbd | Target::Thrice => bail!("cannot open {target:?} as one block device"),
        };
        let handle = handle.with_context(|| format!("cannot open {target:?}"))?;
        let mut data = vec![0; WRITE_BYTES_MAX + ALIGNMENT];
        File::open("/dev/urandom")?.read_exact(&mut data)?;
        Ok(Self { handle, data })
    }

    /// Submits the requests together, and waits for all of them.
    pub fn submit(&mut self, requests: &[Request]) -> Result<()> {
        let data = &self.data[self.data.as_ptr().align_offset(ALIGNMENT)..];
        match &mut self.handle {
            Handle::Nbd(stream) => submit_to_export(stream, requests, data),
            Handle::File(file) => submit_to_file(file, requests, data),
        }
    }
}

fn connect(socket: &Path, export: &str) -> std::io::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
    let (mut greeting, mut size_and_flags) = ([0; 18], [0; 10]);
    stream.read_exact(&mut greeting)?;
    let option = [
        &CLIENT_FIXED_NEWSTYLE_NO_ZEROES.to_be_bytes()[..],
        b"IHAVEOPT",
        &OPT_EXPORT_NAME.to_be_bytes(),
        &(export.len() as u32).to_be_bytes(),
        export.as_bytes(),
    ];
    stream.write_all(&option.concat())?;
    stream.read_exact(&mut size_and_flags)?;
    Ok(stream)
}

fn submit_to_export(stream: &mut UnixStream, requests: &[Request], data: &[u8]) -> Result<()> {
    let mut message = Vec::new();
    for (cookie, request) in (0_u64..).zip(requests) {
        let (command, flags, offset, bytes) = match *request {
            Request::Write { offset, bytes, fua } => {
                (CMD_WRITE, if fua { CMD_FLAG_FUA } else { 0 }, offset, bytes)
            }
            Request::Flush => (CMD_FLUSH, 0, 0, 0),
        };
        message.extend_from_slice(&REQUEST_MAGIC.to_be_bytes());
        message.extend_from_slice(&flags.to_be_bytes());
        message.extend_from_slice(&command.to_be_bytes());
        message.extend_from_slice(&cookie.to_be_bytes());
        message.extend_from_slice(&offset.to_be_bytes());
        message.extend_from_slice(&(bytes as u32).to_be_bytes());
        message.extend_from_slice(&data[..bytes]);
    }
    stream.write_all(&message)?;
    for _ in requests {
        let mut reply = [0; 16];
        stream
            .read_exact(&mut reply)
            .context("cannot read an NBD reply")?;
        let error = u32::from_be_bytes(reply[4..8].try_into()?);
        ensure!(error == 0, "an NBD request failed with error {error}");
    }
    Ok(())
}

/// Each request after the first gets a thread.
fn submit_to_file(file: &File, requests: &[Request], data: &[u8]) -> Result<()> {
    let execute = |request: &Request| {
        let Request::Write { offset, bytes, fua } = *request else {
            return Ok(file.sync_data()?);
        };
        let mut flags = ReadWriteFlags::empty();
        flags.set(ReadWriteFlags::DSYNC, fua);
        let written = pwritev2(file, &[IoSlice::new(&data[..bytes])], offset, flags)?;
        ensure!(written == bytes, "wrote {written} of {bytes} bytes");
        Ok(())
    };
    let Some((first, others)) = requests.split_first() else {
        return Ok(());
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(others.iter().map(|other| scope.spawn(|| execute(other))));
        execute(first)?;
        (threads.into_iter()).try_for_each(|t| t.join().map_err(|_| anyhow!("a write panicked"))?)
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn an_export_gets_fua_and_its_errors_are_returned() {
        let (mut client, mut server) = UnixStream::pair().unwrap();
        let write = Request::Write {
            offset: 512,
            bytes: 2,
            fua: true,
        };
        let mut replies = [0; 32];
        replies[16 + 7] = 5;
        server.write_all(&replies).unwrap();
        let error = submit_to_export(&mut client, &[write, Request::Flush], b"abc").unwrap_err();
        assert_eq!(error.to_string(), "an NBD request failed with error 5");
        let mut sent = [0; 58];
        server.read_exact(&mut sent).unwrap();
        assert_eq!(sent[4..8], [0, 1, 0, 1]);
        assert_eq!(sent[22..30], [2, 0, 0, 0, 0, 2, b'a', b'b']);
        assert_eq!(sent[34..38], [0, 0, 0, 3]);
    }
}

//! Decompression of a stream, in this process or by a program.
//!
//! Invariant: the output ends without an error only if the whole input was read and was valid. So a
//! failed download or a checksum mismatch always reaches the reader.

use std::io::{self, ErrorKind, Read};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::thread::JoinHandle;

use super::failure;
use super::stream::Stream;
use crate::failure::{Failure, FailureKind as Kind, Result};

/// The largest window of `zstd --long`.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;
const MESSAGE_BYTES_MAX: u64 = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Decompressor {
    Gzip,
    Zstd,
    /// A program that takes `-dc`.
    Program(&'static str),
}

impl Decompressor {
    /// `format` names the input in errors. `is_verified`: a checksum covers the input.
    pub fn start(self, format: &'static str, input: Stream, is_verified: bool) -> Result<Stream> {
        let failed = |error: io::Error| failure(&format!("decompress the {format} image"), &error);
        let inner: Box<dyn Read + Send> = match self {
            Self::Gzip => Box::new(super::gzip::Members::new(input, is_verified)),
            Self::Zstd => {
                let mut decoder = zstd::Decoder::new(input).map_err(failed)?;
                decoder
                    .window_log_max(ZSTD_WINDOW_LOG_MAX)
                    .map_err(failed)?;
                Box::new(decoder)
            }
            Self::Program(name) => match Filter::start(name, input) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    let message = format!(
                        "cannot decompress the {format} image: the program `{name}` is not installed"
                    );
                    return Err(Failure::new(Kind::Usage, message)
                        .hint("install it, or decompress the image elsewhere"));
                }
                filter => Box::new(filter.map_err(failed)?),
            },
        };
        Ok(Stream::of_reader(Named { format, inner }))
    }
}

/// Adds the format to errors.
struct Named {
    format: &'static str,
    inner: Box<dyn Read + Send>,
}

impl Read for Named {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read(buffer).map_err(|error| match error.kind() {
            ErrorKind::Interrupted => error,
            ErrorKind::UnexpectedEof => {
                io::Error::other(format!("its {} data is truncated", self.format))
            }
            _ => io::Error::other(format!("{error} (in {} data)", self.format)),
        })
    }
}

/// The output of a running program.
struct Filter {
    name: &'static str,
    child: Child,
    output: ChildStdout,
    /// The thread that writes the program's input, until it is joined.
    feeder: Option<JoinHandle<io::Result<u64>>>,
}

impl Filter {
    fn start(name: &'static str, mut input: Stream) -> io::Result<Self> {
        let mut child = Command::new(name)
            .arg("-dc")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (mut pipe, output) = pipes.ok_or(ErrorKind::BrokenPipe)?;
        Ok(Self {
            name,
            child,
            output,
            feeder: Some(std::thread::spawn(move || io::copy(&mut input, &mut pipe))),
        })
    }

    fn finish(&mut self, feeder: JoinHandle<io::Result<u64>>) -> io::Result<()> {
        let mut message = Vec::new();
        if let Some(errors) = self.child.stderr.take() {
            errors.take(MESSAGE_BYTES_MAX).read_to_end(&mut message)?;
        }
        let status = self.child.wait()?;
        let fed = feeder.join().unwrap_or(Err(ErrorKind::BrokenPipe.into()));
        // bzip2 only warns of data that it ignores.
        match fed {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
            Ok(_) if status.success() && message.is_empty() => Ok(()),
            _ => {
                let message = String::from_utf8_lossy(&message);
                let line = message.trim().lines().next().map(str::to_owned);
                Err(io::Error::other(line.unwrap_or_else(|| {
                    format!("{} ended early, with {status}", self.name)
                })))
            }
        }
    }
}

impl Read for Filter {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.output.read(buffer)?;
        if count == 0
            && !buffer.is_empty()
            && let Some(feeder) = self.feeder.take()
        {
            self.finish(feeder)?;
        }
        Ok(count)
    }
}

impl Drop for Filter {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

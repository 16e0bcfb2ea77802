//! Wire format of the handover. It must stay compatible between releases.
//!
//! A message has two 32-bit little-endian lengths, a JSON header, and a body with the received
//! bytes of requests that have not started. Sockets accompany the lengths (SCM_RIGHTS).

use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;

use bytes::Bytes;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use serde::{Deserialize, Serialize};

use crate::client::PassedSocket;
use crate::nbd::Negotiated;
use crate::node::attachment::record::Record;

/// The protocol version, which the new process sends first.
const HELLO: &[u8; 8] = b"ASHLHO01";

/// Follows [`HELLO`] in the same write if the new process supports ublk. Older releases leave it
/// unread.
const SUPPORTS_UBLK: u8 = b'U';

/// Longest header.
const HEADER_MAX: u32 = 64 * 1024;

/// Longest body: what sixteen connections may have received.
const BODY_MAX: u32 = 256 * 1024 * 1024;

/// Most sockets of a volume.
const SOCKETS_MAX: usize = 64;

#[derive(Serialize, Deserialize, Debug)]
#[serde(tag = "message", rename_all = "kebab-case")]
enum Header {
    /// A volume. Per socket: the length of its received bytes, and whether structured replies and
    /// block status were negotiated. Older versions omit the latter and pass only kernel sockets.
    Volume {
        record: Box<Record>,
        received: Vec<u32>,
        #[serde(default)]
        negotiated: Vec<(bool, bool)>,
    },
    /// Nothing follows.
    End,
}

/// A volume with its connections.
#[derive(Debug)]
pub struct Passed {
    /// Its record.
    pub record: Record,
    /// Its connections.
    pub sockets: Vec<PassedSocket>,
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("handover: {what}"))
}

pub(super) fn send_hello(mut stream: &UnixStream) -> io::Result<()> {
    stream.write_all(&[HELLO.as_slice(), &[SUPPORTS_UBLK]].concat())
}

/// Checks the new process's greeting, and returns whether it supports ublk.
pub(super) fn receive_hello(mut stream: &UnixStream) -> io::Result<bool> {
    let mut hello = [0; HELLO.len()];
    stream.read_exact(&mut hello)?;
    if hello != *HELLO {
        return Err(invalid(
            "the other process uses a different protocol version",
        ));
    }
    let mut next = [0_u8];
    let received = rustix::net::recv(stream, &mut next[..], RecvFlags::DONTWAIT);
    Ok(received.is_ok() && next == [SUPPORTS_UBLK])
}

/// Sends one message; `None` is the end.
pub(super) fn send(mut stream: &UnixStream, passed: Option<&Passed>) -> io::Result<()> {
    let (header, sockets) = match passed {
        None => (Header::End, &[][..]),
        Some(passed) => {
            let lengths = passed.sockets.iter().map(|s| s.received.len() as u32);
            let negotiated = passed.sockets.iter().map(|s| s.negotiated);
            let negotiated = negotiated.map(|n| (n.structured, n.base_allocation));
            let header = Header::Volume {
                record: Box::new(passed.record.clone()),
                received: lengths.collect(),
                negotiated: negotiated.collect(),
            };
            (header, &passed.sockets[..])
        }
    };
    let header = serde_json::to_vec(&header)?;
    let body: usize = sockets.iter().map(|s| s.received.len()).sum();
    let mut lengths = (header.len() as u32).to_le_bytes().to_vec();
    lengths.extend_from_slice(&(body as u32).to_le_bytes());
    let fds: Vec<_> = sockets.iter().map(|s| s.socket.as_fd()).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(&fds)) {
        return Err(invalid("too many sockets"));
    }
    let sent = rustix::net::sendmsg(
        stream,
        &[IoSlice::new(&lengths)],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    stream.write_all(&lengths[sent..])?;
    stream.write_all(&header)?;
    for socket in sockets {
        stream.write_all(&socket.received)?;
    }
    Ok(())
}

/// Receives one message; `None` is the end.
pub(super) fn receive(mut stream: &UnixStream) -> io::Result<Option<Passed>> {
    let mut lengths = [0_u8; 8];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = rustix::net::recvmsg(
        stream,
        &mut [IoSliceMut::new(&mut lengths)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let mut sockets: Vec<OwnedFd> = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(fds) = message {
            sockets.extend(fds);
        }
    }
    if received.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if received.flags.contains(ReturnFlags::CTRUNC) {
        return Err(invalid("sockets were lost"));
    }
    stream.read_exact(&mut lengths[received.bytes..])?;
    let [a, b, c, d, e, f, g, h] = lengths;
    let (header_length, body_length) = (
        u32::from_le_bytes([a, b, c, d]),
        u32::from_le_bytes([e, f, g, h]),
    );
    if header_length > HEADER_MAX || body_length > BODY_MAX {
        return Err(invalid("a message is too long"));
    }
    let mut header = vec![0; header_length as usize];
    stream.read_exact(&mut header)?;
    let mut body = vec![0; body_length as usize];
    stream.read_exact(&mut body)?;
    let mut body = Bytes::from(body);
    match serde_json::from_slice(&header)? {
        Header::End => Ok(None),
        Header::Volume {
            record,
            received,
            negotiated,
        } => {
            let total: u64 = received.iter().map(|n| u64::from(*n)).sum();
            if received.len() != sockets.len() || total != body.len() as u64 {
                return Err(invalid("the header does not match the sockets or the body"));
            }
            let sockets =
                sockets
                    .into_iter()
                    .zip(received)
                    .enumerate()
                    .map(|(at, (socket, length))| {
                        let (structured, base_allocation) =
                            negotiated.get(at).copied().unwrap_or_default();
                        PassedSocket {
                            socket,
                            received: body.split_to(length as usize),
                            negotiated: Negotiated {
                                structured,
                                base_allocation,
                            },
                        }
                    });
            Ok(Some(Passed {
                record: *record,
                sockets: sockets.collect(),
            }))
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
pub(super) mod tests {

    use ashlar_proto::ids::VolumeId;

    use super::*;
    use crate::node::attachment::record::Kind;

    pub fn passed(received: &[&[u8]]) -> (Passed, Vec<UnixStream>) {
        let mut others = Vec::new();
        let sockets = received.iter().map(|bytes| {
            let (a, b) = UnixStream::pair().unwrap();
            others.push(b);
            PassedSocket {
                socket: a.into(),
                received: Bytes::copy_from_slice(bytes),
                negotiated: Negotiated {
                    structured: bytes.is_empty(),
                    base_allocation: false,
                },
            }
        });
        let sockets = sockets.collect();
        let record = Record {
            volume_id: VolumeId::generate(),
            volume: "v".into(),
            kind: Kind::Nbd,
            boot_id: "b".into(),
            index: Some(1),
            read_only: false,
            block_size: 512,
            connections: 2,
            attached_unix_ms: 0,
            fenced: None,
            closed_epoch: Some(9),
            shared: false,
            published: false,
        };
        (Passed { record, sockets }, others)
    }

    #[test]
    fn sockets_and_what_they_received_arrive() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let big = vec![7_u8; 3_000_000];
        let (first, mut first_others) = passed(&[b"", &big]);
        let (second, _second_others) = passed(&[]);
        let records = [first.record.clone(), second.record.clone()];
        let sender = std::thread::spawn(move || {
            send(&ours, Some(&first)).unwrap();
            send(&ours, Some(&second)).unwrap();
            send(&ours, None).unwrap();
        });
        let got = receive(&theirs).unwrap().unwrap();
        assert_eq!(got.record, records[0]);
        assert_eq!(got.sockets.len(), 2);
        assert!(got.sockets[0].received.is_empty() && got.sockets[1].received == big);
        assert!(got.sockets[0].negotiated.structured && !got.sockets[1].negotiated.structured);
        assert_eq!(receive(&theirs).unwrap().unwrap().record, records[1]);
        assert!(receive(&theirs).unwrap().is_none());
        sender.join().unwrap();
        // They are the sockets that they were.
        rustix::io::write(&got.sockets[1].socket, b"hello").unwrap();
        let mut text = [0; 5];
        first_others[1].read_exact(&mut text).unwrap();
        assert_eq!(&text, b"hello");
    }

    #[test]
    fn a_message_that_is_cut_short_passes_nothing() {
        let (whole, mut sink) = UnixStream::pair().unwrap();
        let (volume, _others) = passed(&[b"abc"]);
        send(&whole, Some(&volume)).unwrap();
        drop(whole);
        let mut bytes = Vec::new();
        sink.read_to_end(&mut bytes).unwrap();
        for cut in [0, 4, 8, bytes.len() - 1] {
            let (mut ours, theirs) = UnixStream::pair().unwrap();
            ours.write_all(&bytes[..cut]).unwrap();
            drop(ours);
            assert!(receive(&theirs).is_err(), "{cut}");
        }
        // All of it, but without the sockets.
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        ours.write_all(&bytes).unwrap();
        assert!(receive(&theirs).is_err());
    }

    #[test]
    fn lengths_that_nobody_sends_are_refused_before_memory_is_taken() {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        ours.write_all(&[0xff; 8]).unwrap();
        assert!(
            receive(&theirs)
                .unwrap_err()
                .to_string()
                .contains("too long")
        );
    }
}

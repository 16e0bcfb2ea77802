//! One probe of a disk's data address: connect, TLS, Hello, and an echo of several large packets.
//!
//! Invariants:
//! - A probe names no volume, and ends within [`CONNECT_TIMEOUT`] and [`EXCHANGE_TIMEOUT`].
//! - A daemon of an older release gets only Hello. It would log the echo as a refused request.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::identity::{Identity, Tls};
use ashlar_proto::access::Role;
use ashlar_proto::address::{DATA_PROTOCOL, DataAddress};
use ashlar_proto::ids::{
    BLOCK_SIZE, BlockRange, ChunkIndex, ClientId, ClusterId, DiskId, Epoch, Incarnation, RequestId,
    SnapshotNumber, Version, VolumeId,
};
use ashlar_proto::rpc::metadata::{ProbeFailure, ProbeTarget};
use ashlar_proto::wire::{
    Decoded, Direction, Hello, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN, Payload, ReplyBody,
    Request, RequestBody, Status, Write, block_checksum, decode, encode_request,
};
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::engine::ECHO_BLOCKS;

/// Allows for a lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// For all steps after the connection.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(4);

/// Why a probe failed.
#[derive(Debug)]
pub(super) struct Failed {
    pub step: ProbeFailure,
    pub cause: String,
}

/// Probes a disk once. `tls` has this daemon's certificate.
pub(super) async fn probe(
    cluster: ClusterId,
    disk: DiskId,
    target: &ProbeTarget,
    tls: Option<&Tls>,
) -> Result<(), Failed> {
    let DataAddress { host_port, node } = DataAddress::parse(&target.data_address);
    let connect = async {
        let stream = TcpStream::connect(host_port).await.map_err(text)?;
        stream.set_nodelay(true).map_err(text)?;
        Ok(stream)
    };
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let stream = step(ProbeFailure::Connect, deadline, connect).await?;
    let deadline = Instant::now() + EXCHANGE_TIMEOUT;
    let mut stream: Box<dyn Stream> = match node {
        None => Box::new(stream),
        Some(node) => {
            let handshake = Box::pin(secure(stream, node, tls));
            Box::new(step(ProbeFailure::Tls, deadline, handshake).await?)
        }
    };
    let greeting = greet(&mut *stream, cluster, disk);
    let serves = step(ProbeFailure::Hello, deadline, greeting).await?;
    if serves && target.echoes {
        step(ProbeFailure::Payload, deadline, echo(&mut *stream)).await?;
    }
    // The result is known. This only spares the peer a truncated TLS stream.
    let _ = timeout_at(deadline, stream.shutdown()).await;
    Ok(())
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

fn text(error: impl Display) -> String {
    error.to_string()
}

async fn step<T>(
    step: ProbeFailure,
    deadline: Instant,
    work: impl Future<Output = Result<T, String>>,
) -> Result<T, Failed> {
    let result = timeout_at(deadline, work).await;
    let result = result.unwrap_or_else(|_| Err("timed out".to_owned()));
    result.map_err(|cause| Failed { step, cause })
}

/// Runs the handshake, and checks that the peer is the node that registered the disk.
async fn secure(
    stream: TcpStream,
    node: &str,
    tls: Option<&Tls>,
) -> Result<TlsStream<TcpStream>, String> {
    let tls = tls.ok_or("the disk requires TLS, but this daemon has no --tls-dir")?;
    let config = tls.credentials().client(Role::Node, DATA_PROTOCOL);
    // Certificates name nodes, not hosts. This name is neither sent nor checked.
    let name = ServerName::try_from("ashlar.internal").map_err(text)?;
    let connector = TlsConnector::from(Arc::new(config.map_err(text)?));
    let stream = connector.connect(name, stream).await.map_err(text)?;
    let certificates = stream.get_ref().1.peer_certificates();
    let certificate = certificates.and_then(<[_]>::first);
    let peer = Identity::of(certificate.ok_or("the peer has no certificate")?).map_err(text)?;
    match peer.is(node) {
        true => Ok(stream),
        false => Err(format!("the peer is {peer}, not node {node}")),
    }
}

/// Returns whether the disk accepts requests. If it does not, its heartbeats say why.
async fn greet(stream: &mut dyn Stream, cluster: ClusterId, disk: DiskId) -> Result<bool, String> {
    let hello = RequestBody::Hello(Hello {
        version_min: PROTOCOL_VERSION_MIN,
        version_max: PROTOCOL_VERSION_MAX,
        cluster,
        disk,
        client: ClientId::NIL,
        ticket: Bytes::new(),
    });
    match call(stream, hello).await? {
        Ok(ReplyBody::Hello(_)) => Ok(true),
        Err(Status::Busy | Status::DiskFailed) => Ok(false),
        Ok(_) => Err("the response is no Hello".to_owned()),
        Err(status) => Err(format!("the disk refused Hello: {status:?}")),
    }
}

async fn echo(stream: &mut dyn Stream) -> Result<(), String> {
    // Random data, because a compressing tunnel would shrink a pattern below the MTU.
    let block = ashlar_platform::random::bytes::<BLOCK_SIZE>();
    let data = Bytes::from(block.repeat(ECHO_BLOCKS.into()));
    let write = Write {
        range: BlockRange {
            chunk: ChunkIndex(0),
            first: 0,
            count: ECHO_BLOCKS,
        },
        snapshot: SnapshotNumber(0),
        version: Version::ZERO,
        durable: false,
        checksums: data.chunks(BLOCK_SIZE).map(block_checksum).collect(),
        data: Payload::from_iter([data.clone()]),
    };
    match call(stream, RequestBody::Write(write)).await? {
        Ok(ReplyBody::Read(read)) if read.data.concat() == data => Ok(()),
        Ok(_) => Err("the data came back changed".to_owned()),
        Err(status) => Err(format!("the disk refused the echo: {status:?}")),
    }
}

async fn call(
    stream: &mut dyn Stream,
    body: RequestBody,
) -> Result<Result<ReplyBody, Status>, String> {
    let request = Request {
        id: RequestId(1),
        volume: VolumeId::NIL,
        epoch: Epoch(0),
        incarnation: Incarnation(0),
        body,
    };
    let mut frames = Vec::new();
    encode_request(&request, &mut frames);
    stream.write_all(&frames.concat()).await.map_err(text)?;
    stream.flush().await.map_err(text)?;
    let mut input = BytesMut::with_capacity(BLOCK_SIZE);
    loop {
        if let Some(Decoded::Reply(reply)) = decode(&mut input, Direction::Replies).map_err(text)? {
            return Ok(reply.result);
        }
        if stream.read_buf(&mut input).await.map_err(text)? == 0 {
            return Err("the peer closed the connection".to_owned());
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::SocketAddr;

    use tokio::net::TcpListener;

    use super::*;
    use crate::disk_file::{self, FormatRequest};
    use crate::disk_thread::{DiskHandle, DiskState, DiskThreadConfig};
    use crate::engine::{AdminReply, AdminRequest, TicketPolicy, Trust};

    const CLUSTER: ClusterId = ClusterId([8; 16]);

    /// A disk that requires tickets.
    async fn served() -> (tempfile::TempDir, DiskHandle, DiskId, SocketAddr) {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("disk");
        let request = FormatRequest {
            size_bytes: Some(64 << 20),
            ..FormatRequest::default()
        };
        disk_file::format(&path, &request).unwrap();
        disk_file::join_cluster(&path, CLUSTER).unwrap();
        let trust = Trust {
            policy: TicketPolicy::Required,
            ..Trust::default()
        };
        let config = DiskThreadConfig {
            trust,
            ..DiskThreadConfig::unserved(&path)
        };
        let handle = DiskHandle::start(config).unwrap();
        let mut state = handle.state();
        let opened = state.wait_for(|state| *state != DiskState::Opening).await;
        let DiskState::Serving { identity, address } = opened.unwrap().clone() else {
            panic!("the disk is not served");
        };
        (dir, handle, identity.disk, address)
    }

    async fn failed_step(
        disk: DiskId,
        address: impl Display,
        echoes: bool,
    ) -> Option<ProbeFailure> {
        let target = ProbeTarget {
            disk_id: disk.to_vec(),
            data_address: address.to_string(),
            echoes,
        };
        let failed = probe(CLUSTER, disk, &target, None).await.err();
        failed.map(|failed| failed.step)
    }

    #[tokio::test]
    async fn a_probe_needs_no_ticket_and_leaves_no_trace() {
        let (_dir, handle, disk, address) = served().await;
        assert_eq!(failed_step(disk, address, true).await, None);
        assert_eq!(failed_step(disk, address, false).await, None);
        let Ok(AdminReply::Status(status)) = handle.admin(AdminRequest::Status).await else {
            panic!("no status");
        };
        assert!(status.volumes.is_empty());
        let counters = &status.counters;
        assert_eq!((counters.writes, counters.connections_refused), (0, 0));
        assert_eq!(counters.tickets_refused.iter().sum::<u64>(), 0);
    }

    #[tokio::test]
    async fn a_probe_names_the_step_that_fails() {
        let (_dir, _handle, disk, address) = served().await;
        let other_disk = failed_step(DiskId([1; 16]), address, true).await;
        assert_eq!(other_disk, Some(ProbeFailure::Hello));
        let secured = failed_step(disk, format!("tls://n@{address}"), true).await;
        assert_eq!(secured, Some(ProbeFailure::Tls));

        // A path that carries Hello, but not the large packets after it.
        let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let relayed = relay.local_addr().unwrap();
        let black_hole = async {
            let (mut near, _) = relay.accept().await.unwrap();
            let mut far = TcpStream::connect(address).await.unwrap();
            let ((from_near, mut to_near), (mut from_far, mut to_far)) =
                (near.split(), far.split());
            let mut small = from_near.take(1500);
            let _ = tokio::join!(
                tokio::io::copy(&mut small, &mut to_far),
                tokio::io::copy(&mut from_far, &mut to_near),
            );
            std::future::pending().await
        };
        let step = tokio::select! {
            step = failed_step(disk, relayed, true) => step,
            step = black_hole => step,
        };
        assert_eq!(step, Some(ProbeFailure::Payload));
    }
}

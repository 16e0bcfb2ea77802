//! A gRPC proxy that forwards every call, except where a test injects a fault.
//!
//! It also rejects any mutation that has no request ID.

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::stream::{self, BoxStream, StreamExt as _};
use prost::Message;
use tokio::runtime::Handle;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Result, Status};
use tower::service_fn;

type Messages = BoxStream<'static, Result<Bytes>>;
/// Sends a request to the real member and returns the first message of its response.
type Forward<'a, Q, A> = &'a dyn Fn(Q) -> Result<A>;
type Fault = Arc<dyn Fn(Bytes, Forward<'_, Bytes, Bytes>) -> Result<Messages> + Send + Sync>;

const READ_ONLY_PREFIXES: [&str; 5] = ["Get", "List", "Read", "View", "Watch"];

/// The field that all mutating metadata requests start with.
#[derive(Message)]
struct Mutation {
    #[prost(bytes = "vec", tag = "1")]
    request_id: Vec<u8>,
}

#[derive(Clone)]
pub struct Proxy {
    pub address: SocketAddr,
    upstream: Channel,
    faults: Arc<Mutex<HashMap<&'static str, Fault>>>,
    /// The method of each call, in order of arrival.
    calls: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    /// Starts serving on the current runtime.
    pub fn start(upstream: Channel) -> Self {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into())
            .unwrap()
            .with_nodelay(Some(true));
        let proxy = Self {
            address: incoming.local_addr().unwrap(),
            upstream,
            faults: Arc::default(),
            calls: Arc::default(),
        };
        let shared = proxy.clone();
        let service = service_fn(move |request: http::Request<tonic::body::Body>| {
            let (proxy, path) = (shared.clone(), request.uri().path().to_owned());
            let call = service_fn(move |request: Request<Bytes>| {
                proxy.clone().handle(path.clone(), request.into_inner())
            });
            async move {
                // On the wire, a unary response is a stream of one message.
                let mut server = tonic::server::Grpc::new(Raw);
                Ok::<_, Infallible>(server.server_streaming(call, request).await)
            }
        });
        tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
        proxy
    }

    /// Routes a unary method through `fault`, which may block, and may forward the request.
    pub fn intercept<Q: Message + Default, A: Message + Default>(
        &self,
        method: &'static str,
        fault: impl Fn(Q, Forward<'_, Q, A>) -> Result<A> + Send + Sync + 'static,
    ) {
        let fault: Fault = Arc::new(move |request, forward| {
            let forward = |request: Q| forward(encode(&request)).map(decode);
            let response = fault(decode(request), &forward)?;
            Ok(stream::iter([Ok(encode(&response))]).boxed())
        });
        self.faults.lock().unwrap().insert(method, fault);
    }

    /// Returns a condition: from now on, `first` was called and later `second`. The CLI has then
    /// received the response to `first`, and will not retry it.
    pub fn observe_sequence(&self, first: &str, second: &str) -> impl Fn() -> bool {
        let start = self.calls.lock().unwrap().len();
        move || {
            let calls = self.calls.lock().unwrap();
            let mut later = calls.iter().skip(start);
            later.any(|method| method == first) && later.any(|method| method == second)
        }
    }

    /// Fails every call of a method.
    pub fn fail(&self, method: &'static str, status: Status) {
        self.intercept::<(), ()>(method, move |(), _| Err(status.clone()));
    }

    /// Edits every response of a unary method.
    pub fn edit<A: Message + Default>(
        &self,
        method: &'static str,
        edit: impl Fn(&mut A) + Send + Sync + 'static,
    ) {
        self.trickle(method, Duration::ZERO, move |mut response| {
            edit(&mut response);
            vec![response]
        });
    }

    /// Splits a one-message response into parts, and delays each part by `pause`.
    pub fn trickle<A: Message + Default>(
        &self,
        method: &'static str,
        pause: Duration,
        split: impl Fn(A) -> Vec<A> + Send + Sync + 'static,
    ) {
        let fault: Fault = Arc::new(move |request, forward| {
            let parts: Vec<_> = split(decode(forward(request)?))
                .iter()
                .map(encode)
                .collect();
            let delayed = stream::iter(parts).then(move |part| async move {
                tokio::time::sleep(pause).await;
                Ok(part)
            });
            Ok(delayed.boxed())
        });
        self.faults.lock().unwrap().insert(method, fault);
    }

    async fn handle(self, path: String, request: Bytes) -> Result<Response<Messages>> {
        let (service, method) = path.rsplit_once('/').unwrap();
        if service.ends_with(".Metadata")
            && !READ_ONLY_PREFIXES.iter().any(|p| method.starts_with(p))
            && decode::<Mutation>(request.clone()).request_id.len() != 16
        {
            return Err(Status::internal("mutation without a request ID"));
        }
        self.calls.lock().unwrap().push(method.to_owned());
        let fault = self.faults.lock().unwrap().get(method).cloned();
        let Some(fault) = fault else {
            return self.forward(&path, request).await.map(Response::new);
        };
        let forward = move |request| {
            let response = async { self.forward(&path, request).await?.next().await.unwrap() };
            Handle::current().block_on(response)
        };
        let response = tokio::task::spawn_blocking(move || fault(request, &forward));
        response.await.unwrap().map(Response::new)
    }

    async fn forward(&self, path: &str, request: Bytes) -> Result<Messages> {
        let mut client = tonic::client::Grpc::new(self.upstream.clone());
        client.ready().await.unwrap();
        let response = client.server_streaming(Request::new(request), path.parse().unwrap(), Raw);
        Ok(response.await?.into_inner().boxed())
    }
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn decode<M: Message + Default>(bytes: Bytes) -> M {
    M::decode(bytes).unwrap()
}

/// A codec that leaves messages encoded.
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<()> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

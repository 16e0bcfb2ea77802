//! The link's server, which answers the peer's worker.

use std::collections::HashMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_platform::grpc::{GuardLayer, Incoming};
use ashlar_platform::identity::Tls;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::mirror::mirror_link_server::{MirrorLink, MirrorLinkServer};
use ashlar_proto::rpc::mirror::{
    Batch, DescribeRequest, DescribeResponse, Entry, ListRequest, ListResponse, ReadRequest,
};
use ashlar_proto::unstable::claims::OWNER_LABEL;
use futures::Stream;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::context::Context;
use super::{link, send};
use crate::Cluster;
use crate::failure::{Failure, FailureKind as Kind, Result};

/// A batch, or the end of a stream that is complete.
pub(super) type Item = Result<Option<Batch>>;
type Reply<T> = std::result::Result<Response<T>, Status>;

/// Serves the link. Must run on a `LocalSet`, where the transfers are spawned.
pub(super) async fn serve(
    context: Rc<Context>,
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    problems: watch::Receiver<HashMap<String, String>>,
    concurrency: usize,
) -> Result<()> {
    let (reads, mut requested) = mpsc::channel(concurrency);
    let service = Service {
        cluster: context.cluster.clone(),
        problems,
        reads,
    };
    let server = Server::builder()
        .http2_keepalive_interval(Some(link::TIMEOUT))
        .http2_keepalive_timeout(Some(4 * link::TIMEOUT))
        .layer(GuardLayer)
        .add_service(MirrorLinkServer::new(service))
        .serve_with_incoming(Incoming::new(listener, tls));
    let transfers = async {
        while let Some((request, sink)) = requested.recv().await {
            spawn_local(transfer(context.clone(), request, sink));
        }
    };
    tokio::select! {
        served = server => served.map_err(|e| Failure::new(Kind::Other, format!("cannot serve the link: {e}"))),
        () = transfers => Ok(()),
    }
}

async fn transfer(context: Rc<Context>, request: ReadRequest, sink: mpsc::Sender<Item>) {
    let sent = Box::pin(send::send(&*context, request, &sink));
    tokio::select! {
        result = sent => drop(sink.send(result.map(|()| None)).await),
        () = sink.closed() => {}
    }
}

struct Service {
    cluster: Cluster,
    problems: watch::Receiver<HashMap<String, String>>,
    reads: mpsc::Sender<(ReadRequest, mpsc::Sender<Item>)>,
}

fn status(failure: Failure) -> Status {
    match failure.kind {
        Kind::Usage => Status::invalid_argument(failure.message),
        Kind::NotFound => Status::not_found(failure.message),
        Kind::Conflict | Kind::Unavailable | Kind::Other => Status::unavailable(failure.message),
    }
}

#[tonic::async_trait]
impl MirrorLink for Service {
    type ReadStream = Pin<Box<dyn Stream<Item = std::result::Result<Batch, Status>> + Send>>;

    async fn list(&self, _: Request<ListRequest>) -> Reply<ListResponse> {
        let mirrors = self.cluster.mirrors("").await.map_err(status)?;
        let cluster_id = self.cluster.id().await.map_err(status)?;
        let entries = mirrors.into_iter().map(|mirror| Entry {
            summary: Some(mirror.summary()),
            mirror_id: mirror.mirror_id,
            name: mirror.name,
        });
        Ok(Response::new(ListResponse {
            cluster_id,
            mirrors: entries.collect(),
            problems: self.problems.borrow().clone(),
        }))
    }

    async fn describe(&self, request: Request<DescribeRequest>) -> Reply<DescribeResponse> {
        let request = request.into_inner();
        let mirror = self.cluster.mirror(&request.name).await.map_err(status)?;
        if mirror.mirror_id != request.mirror_id {
            return Err(Status::not_found(format!(
                "mirror {} was replaced",
                mirror.name
            )));
        }
        let mut volumes = Vec::new();
        if request.volumes {
            for member in &mirror.volumes {
                let mut volume = self
                    .cluster
                    .volume(&member.volume_id)
                    .await
                    .map_err(status)?;
                volume.labels.remove(OWNER_LABEL);
                volumes.push(pb::StandbyVolume {
                    volume_id: volume.volume_id,
                    name: volume.name,
                    size_bytes: volume.size_bytes,
                    pool: volume.pool,
                    labels: volume.labels,
                    limits: volume.limits,
                });
            }
        }
        Ok(Response::new(DescribeResponse {
            points: mirror.points,
            volumes,
        }))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Reply<Self::ReadStream> {
        let stopped = || Status::unavailable("the transfer was aborted");
        let (sink, items) = mpsc::channel(1);
        self.reads
            .send((request.into_inner(), sink))
            .await
            .map_err(|_| stopped())?;
        // A transfer that vanishes must not look complete.
        let batches = futures::stream::try_unfold(items, move |mut items| async move {
            let batch = items.recv().await.ok_or_else(stopped)?.map_err(status)?;
            Ok(batch.map(|batch| (batch, items)))
        });
        Ok(Response::new(Box::pin(batches)))
    }
}

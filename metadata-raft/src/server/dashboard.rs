//! A member's dashboard endpoint. Its requests are routed to the leader like any RPC.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use ashlar_platform::grpc::Caller;
use ashlar_platform::web::Served;
use ashlar_proto::rpc::metadata as pb;
use tonic::{Request, Status};

use crate::context::Context;
use crate::dashboard::{Answering, Dashboard, Token};
use crate::rpc::views;

/// See [`super::Member::serve_dashboard`].
pub async fn serve_dashboard(
    cx: &Arc<Context>,
    listen: SocketAddr,
    token: Option<PathBuf>,
) -> io::Result<Served> {
    let token = token.map(Token::File);
    if let Some(token) = &token {
        token.read()?;
    }
    let context = cx.clone();
    let source = move |caller: Caller, question: pb::GetViewRequest| -> Answering {
        let context = context.clone();
        Box::pin(async move { view_for(&context, caller, question).await })
    };
    let dashboard = Dashboard::new(token, Arc::new(source));
    let served = dashboard.serve(listen, cx.peers.tls().cloned()).await?;
    tracing::info!(address = %served.address(), tls = cx.peers.tls().is_some(), "serving the dashboard");
    Ok(served)
}

async fn view_for(
    cx: &Context,
    caller: Caller,
    question: pb::GetViewRequest,
) -> Result<pb::View, Status> {
    let mut request = Request::new(question);
    request.extensions_mut().insert(caller);
    views::serve(cx, request).await
}

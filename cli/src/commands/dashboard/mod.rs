//! `ashlar dashboard`: the cluster's web page on this machine, for the user of the command.
//!
//! Invariants: it listens on loopback only, and tells nothing without the token that was drawn at the start; the cluster is asked
//! as every other command asks it.

mod actions;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::rpc::metadata as pb;
use futures::StreamExt as _;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use metadata_raft::dashboard::{Actions, Answering, Dashboard, Source, Token};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::Context;
use super::volume::space;
use crate::client::{Metadata, view_request};
use crate::error::{CliError, Context as _, Kind, Result};
use crate::signals::{end_of_input, termination};

/// Questions of the page that may wait.
const QUESTIONS_MAX: usize = 64;
/// Requests to the cluster that are in flight at once.
const IN_FLIGHT_MAX: usize = 16;

/// Of `dashboard`.
#[derive(clap::Args, Debug)]
pub struct DashboardArgs {
    /// Listen on this loopback address
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Print one JSON API response, such as `volumes?state=degraded`, and exit
    #[arg(long, value_name = "PATH", conflicts_with = "listen")]
    print: Option<String>,
    /// Also print a URL from which the page runs commands, with your certificate
    #[arg(long, conflicts_with = "print")]
    allow_actions: bool,
    /// Stop at the end of standard input, because `kubectl exec` forwards no signals
    #[arg(long, hide = true)]
    until_eof: bool,
    #[arg(from_global)]
    dir: PathBuf,
}

#[derive(Serialize)]
struct ServedView {
    /// Read-only.
    url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    actions_url: Option<String>,
}

type Serving = LocalBoxFuture<'static, io::Result<()>>;
type Question = (
    pb::GetViewRequest,
    oneshot::Sender<std::result::Result<pb::View, Status>>,
);

/// Serves it until it is interrupted.
pub async fn run(args: &DashboardArgs, mut context: Context) -> Result<()> {
    if let Some(path) = &args.print {
        return print(path, &mut context).await;
    }
    if !args.listen.ip().is_loopback() {
        return Err(CliError::usage(format!(
            "--listen {}: must be a loopback address, because traffic is not encrypted",
            args.listen
        ))
        .hint(
            "for remote access, serve the dashboard over TLS from a metadata member: \
             metadata-raft --dashboard",
        ));
    }
    let (token, actions_token) = (draw_token(), draw_token());
    let runner = args
        .allow_actions
        .then(|| actions::Runner::new(&actions_token, &context.metadata, &args.dir));
    let runner = runner.transpose()?;
    // So that a cluster that does not answer is told here, and not in the browser.
    context.metadata.cluster().await?;
    let (asks, questions) = mpsc::channel::<Question>(QUESTIONS_MAX);
    let dashboard = Dashboard::new(Some(Token::Known(token.as_str().into())), source(asks));
    let actions = runner.as_ref().map(|runner| runner.actions.clone());
    let listening = || format!("listen on {}", args.listen);
    let (address, serving) = listen(dashboard, args.listen, actions)
        .await
        .context(listening)?;
    // What follows # is not sent by browsers, and so in no log.
    let url = |token: &str| format!("http://{address}/#token={token}");
    let view = ServedView {
        url: url(&token),
        actions_url: runner.as_ref().map(|_| url(&actions_token)),
    };
    let sentence = ashlar_cli::dashboard_invitation(&view.url, view.actions_url.as_deref());
    let terminated = termination()?;
    context.output.done(&view, &sentence)?;
    let timeout = context.metadata.timeout();
    tokio::select! {
        () = terminated => {}
        () = end_of_input(), if args.until_eof => {}
        ended = serving => ended.context(listening)?,
        ended = Box::pin(answer(questions, &context.metadata, timeout)) => ended?,
    }
    if let Some(runner) = runner {
        runner.finish().await;
    }
    Ok(())
}

/// The bound address, and a future that serves it until it is dropped.
async fn listen(
    dashboard: Dashboard,
    address: SocketAddr,
    actions: Option<Actions>,
) -> io::Result<(SocketAddr, Serving)> {
    if let Some(actions) = actions {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        return Ok((
            address,
            Box::pin(dashboard.serve_with_actions(listener, actions)),
        ));
    }
    let served = dashboard.serve(address, None).await?;
    let address = served.address();
    let serving = async move {
        let _served = served;
        std::future::pending().await
    };
    Ok((address, Box::pin(serving)))
}

fn draw_token() -> String {
    hex::encode(ashlar_platform::os::random::bytes::<16>())
}

/// Answers requests concurrently, so that one that waits for a leader delays no other.
async fn answer(
    mut questions: mpsc::Receiver<Question>,
    like: &Metadata,
    timeout: Duration,
) -> Result<()> {
    let (mut idle, mut in_flight) = (Vec::new(), FuturesUnordered::new());
    loop {
        tokio::select! {
            Some(client) = in_flight.next() => idle.push(client),
            question = questions.recv(), if in_flight.len() < IN_FLIGHT_MAX => {
                let Some(question) = question else { return Ok(()) };
                let client = match idle.pop() {
                    Some(client) => client,
                    None => Metadata::new(like.addresses(), timeout, like.tls().cloned())?,
                };
                in_flight.push(answer_one(client, question));
            }
        }
    }
}

async fn answer_one(mut client: Metadata, (question, mut reply): Question) -> Metadata {
    let call = Box::pin(view(&mut client, question));
    tokio::select! {
        // The browser may have left meanwhile.
        view = call => drop(reply.send(view.map_err(|error| status(&error)))),
        () = reply.closed() => {}
    }
    client
}

/// The leader's view, or the one that needs the storage daemons.
async fn view(client: &mut Metadata, request: pb::GetViewRequest) -> Result<pb::View> {
    if request.path != "v1/volume-space" {
        let doing = "query the cluster";
        return client
            .call(doing, request, async |mut c, q| c.get_view(q).await)
            .await;
    }
    let mut query = url::form_urlencoded::parse(request.query.as_bytes());
    let volume = query.find(|(key, _)| key == "volume");
    let (_, volume) = volume.ok_or_else(|| CliError::usage("volume: a name or id is required"))?;
    let json = serde_json::to_vec(&space::measure(&volume, client).await?);
    let json = json.context(|| "encode the volume's space".to_owned())?;
    Ok(pb::View { json })
}

/// What the page is told for a path, without the page.
async fn print(path: &str, context: &mut Context) -> Result<()> {
    let (name, query) = path.split_once('?').unwrap_or((path, ""));
    let query: Vec<_> = url::form_urlencoded::parse(query.as_bytes()).collect();
    let query: Vec<_> = query
        .iter()
        .map(|(key, value)| (&**key, &**value))
        .collect();
    let request = view_request(name, &query);
    let json = Box::pin(view(&mut context.metadata, request)).await?.json;
    let view: serde_json::Value = serde_json::from_slice(&json)
        .context(|| format!("decode the leader's response for {name}"))?;
    context.output.done(&view, &format!("{view:#}"))
}

/// Passes the requests to [`answer`], because the client is not `Send`.
fn source(asks: mpsc::Sender<Question>) -> Source {
    Arc::new(move |_, question| -> Answering {
        let asks = asks.clone();
        Box::pin(async move {
            let ending = || Status::unavailable("`ashlar dashboard` has exited: restart it");
            let (reply, answer) = oneshot::channel();
            asks.send((question, reply)).await.map_err(|_| ending())?;
            answer.await.map_err(|_| ending())?
        })
    })
}

fn status(error: &CliError) -> Status {
    let text = error.message.clone();
    match error.kind {
        Kind::Unavailable => Status::unavailable(text),
        Kind::Usage => Status::invalid_argument(text),
        Kind::NotFound => Status::not_found(text),
        Kind::Conflict => Status::failed_precondition(text),
        Kind::Error => Status::internal(text),
    }
}

//! The dashboard's actions: `ashlar` commands that the page plans, shows and runs
//! (docs/internals/security-model.md). These routes serve only the page, and are no stable API.
//!
//! Invariants:
//! - Every viewer may plan. Only the token of [`Actions`] runs a command or reads a task, so a
//!   dashboard without one, such as a member's, changes nothing.
//! - A command runs only if it is the one that the page showed, Kubernetes does not own the
//!   setting, and the request names what it destroys.
//! - A form is refused if a setting that it saw has changed since.
//! - Requests from other origins are refused.

mod forms;
mod kubectl;
mod plan;
mod subjects;
mod tasks;

use std::path::PathBuf;
use std::sync::Arc;

use ashlar_platform::grpc::Caller;
use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::Response;
use axum::routing::{get, post};
use serde::Deserialize;
use serde_json::{Value, json};
use subtle::ConstantTimeEq as _;
use tokio::process::Command;
use tonic::Status;

use self::forms::{FORMS, Form, Values};
use self::plan::Plan;
use self::subjects::{Subjects, Views};
use self::tasks::Tasks;
use super::{ApiError, Dashboard, bearer_token, content, is_by_address};

const BODY_BYTES_MAX: usize = 32 << 10;

/// The means to run actions, for [`Dashboard::serve_with_actions`].
#[derive(Clone)]
pub struct Actions {
    token: Arc<str>,
    user: Option<Arc<str>>,
    tasks: Arc<Tasks>,
}

/// A filled form.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Order {
    action: String,
    values: Values,
    /// The command that the page showed.
    command: String,
    /// The name that the user typed.
    #[serde(default)]
    confirm: String,
    /// The state of its objects when the form was opened.
    #[serde(default)]
    seen: Values,
}

impl Actions {
    /// Lets the bearer of `token` run `program`: the `ashlar` command without arguments, set up to
    /// connect as `user` (`None` without TLS). Files for download go below `directory`.
    pub fn new(
        token: &str,
        user: Option<&str>,
        directory: PathBuf,
        program: impl Fn() -> Command + Send + Sync + 'static,
    ) -> Self {
        Self {
            token: token.into(),
            user: user.map(Arc::from),
            tasks: Arc::new(Tasks::new(Box::new(program), directory)),
        }
    }

    /// The number of commands that have not ended.
    pub fn running(&self) -> usize {
        self.tasks.running()
    }

    pub(super) fn accepts(&self, request: &Parts) -> bool {
        bearer_token(&request.headers)
            .is_some_and(|token| self.token.as_bytes().ct_eq(token.as_bytes()).into())
    }
}

pub(super) fn router() -> Router<Dashboard> {
    Router::new()
        .route("/actions", get(catalog))
        .route("/actions/state/{action}", get(show_state))
        .route("/actions/plan/{action}", get(show_plan))
        .route("/actions/tasks", get(list).post(run))
        .route("/actions/tasks/{id}/cancel", post(cancel))
        .route("/actions/tasks/{id}/file", get(download))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

async fn catalog(State(this): State<Dashboard>, request: Parts) -> Result<Response, ApiError> {
    viewer(&this, &request)?;
    let actions = actor(&this, &request);
    let user = actions
        .as_ref()
        .ok()
        .and_then(|actions| actions.user.as_deref());
    let read_only = actions.as_ref().err().map(|error| &error.1);
    Ok(reply(
        &json!({ "forms": FORMS, "user": user, "read_only": read_only }),
    ))
}

async fn show_state(
    State(this): State<Dashboard>,
    Path(action): Path<String>,
    Query(values): Query<Values>,
    request: Parts,
) -> Result<Response, ApiError> {
    let views = Views(&this.source, viewer(&this, &request)?);
    let form = Form::named(&action)?;
    let subjects = Subjects::bind(&views, form.action, &mut form.check(&values)?).await?;
    Ok(reply(&json!(subjects.state(form.action))))
}

async fn show_plan(
    State(this): State<Dashboard>,
    Path(action): Path<String>,
    Query(values): Query<Values>,
    request: Parts,
) -> Result<Response, ApiError> {
    let views = Views(&this.source, viewer(&this, &request)?);
    Ok(reply(&json!(Plan::make(&views, &action, &values).await?)))
}

async fn run(
    State(this): State<Dashboard>,
    request: Parts,
    body: Bytes,
) -> Result<Response, ApiError> {
    let views = Views(&this.source, viewer(&this, &request)?);
    let actions = actor(&this, &request)?;
    let order = parse(&request, &body)?;
    let plan = Plan::make(&views, &order.action, &order.values).await?;
    let refuse = |why: String| Err(ApiError(StatusCode::CONFLICT, why));
    if let Some(kubectl) = &plan.kubectl {
        return refuse(format!("Kubernetes owns this setting; run: {kubectl}"));
    }
    if let Some(change) = plan.change_since(&order.seen) {
        return refuse(format!(
            "{change} while this form was open, so it did not run; open it again"
        ));
    }
    if plan.command != order.command {
        return refuse(format!(
            "the command is now `{}`; review it again",
            plan.command
        ));
    }
    if let Some(loss) = plan
        .destroys
        .as_ref()
        .filter(|loss| loss.name != order.confirm)
    {
        return refuse(format!(
            "not confirmed: type {}; nothing was changed",
            loss.name
        ));
    }
    Ok(reply(&json!(actions.tasks.start(plan)?)))
}

async fn list(State(this): State<Dashboard>, request: Parts) -> Result<Response, ApiError> {
    viewer(&this, &request)?;
    let tasks = actor(&this, &request)?.tasks.list();
    Ok(reply(&json!({ "tasks": tasks })))
}

async fn cancel(
    State(this): State<Dashboard>,
    Path(id): Path<u64>,
    request: Parts,
) -> Result<Response, ApiError> {
    viewer(&this, &request)?;
    Ok(reply(&json!(actor(&this, &request)?.tasks.cancel(id)?)))
}

async fn download(
    State(this): State<Dashboard>,
    Path(id): Path<u64>,
    request: Parts,
) -> Result<Response, ApiError> {
    viewer(&this, &request)?;
    let path = actor(&this, &request)?.tasks.file(id);
    let path = path.ok_or_else(|| Status::not_found(format!("task {id} has no file")))?;
    let bytes = tokio::fs::read(path).await;
    let bytes =
        bytes.map_err(|error| Status::internal(format!("cannot read the file: {error}")))?;
    Ok(content("application/octet-stream", bytes))
}

fn viewer(dashboard: &Dashboard, request: &Parts) -> Result<Caller, ApiError> {
    if !is_same_origin(request) {
        let why = "requests from other sites are refused".to_owned();
        return Err(ApiError(StatusCode::FORBIDDEN, why));
    }
    dashboard.authorize(request)
}

fn actor<'a>(dashboard: &'a Dashboard, request: &Parts) -> Result<&'a Actions, ApiError> {
    let why = match &dashboard.actions {
        None => {
            "this dashboard is read-only; run the command yourself, or start `ashlar dashboard --allow-actions`"
        }
        Some(actions) if !actions.accepts(request) => {
            "this token is read-only; run the command yourself, or open the URL for actions"
        }
        Some(_) if !is_by_address(request) => {
            "actions need the dashboard's IP address or localhost in the URL"
        }
        Some(actions) => return Ok(actions),
    };
    Err(ApiError(StatusCode::FORBIDDEN, why.to_owned()))
}

/// Browsers set these headers, and pages cannot. `Sec-Fetch-Site` comes first, because a proxy may
/// rewrite `Host`.
fn is_same_origin(request: &Parts) -> bool {
    let text = |name| {
        request
            .headers
            .get(name)
            .map(|value| value.to_str().unwrap_or_default())
    };
    match (text("sec-fetch-site"), text("origin")) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin
            .split_once("://")
            .is_some_and(|(_, host)| Some(host) == text("host")),
        (None, None) => true,
    }
}

fn parse(request: &Parts, body: &[u8]) -> Result<Order, ApiError> {
    // An HTML form cannot send this type.
    let kind = request.headers.get(header::CONTENT_TYPE);
    if !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/json")) {
        let why = "the content type must be application/json".to_owned();
        return Err(ApiError(StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
    }
    serde_json::from_slice(body)
        .map_err(|error| ApiError(StatusCode::BAD_REQUEST, format!("invalid request: {error}")))
}

fn reply(value: &Value) -> Response {
    content("application/json", value.to_string())
}

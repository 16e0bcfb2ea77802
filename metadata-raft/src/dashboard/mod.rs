//! Web dashboard: static assets, a read-only JSON API and actions (docs/operations/dashboard.md).
//! Any member serves it with data from the leader. `ashlar dashboard` serves it locally, and only
//! it runs actions.
//!
//! Invariants:
//! - The assets are public and contain no cluster data. The API requires a certificate that may
//!   call `GetView`, or the token, which stands for a read-only administrator.
//! - The page loads nothing from other origins, runs only its own script, and never renders
//!   user-supplied strings as markup.
//! - Without TLS or a token, the `Host` header must be an IP address or `localhost`. This prevents
//!   DNS rebinding.

mod actions;
mod assets;
pub mod explain;
pub mod view;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use ashlar_platform::grpc::{Caller, Standing};
use ashlar_platform::http::{Served, browser};
use ashlar_platform::identity::{Identity, Tls};
use ashlar_proto::access::{self, Role};
use ashlar_proto::rpc::metadata as pb;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::header::{self, HeaderValue};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use subtle::ConstantTimeEq as _;
use tokio::net::TcpListener;
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Code, Status};

pub use self::actions::Actions;

/// The RPC whose roles may use the API.
const PROCEDURE: &str = "ashlar.metadata.v1.Metadata/GetView";
/// Shortest token.
pub const TOKEN_BYTES_MIN: usize = 16;
/// Added to every response.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
    ("x-frame-options", "DENY"),
];

/// A pending view.
pub type Answering = Pin<Box<dyn Future<Output = Result<pb::View, Status>> + Send>>;
/// Fetches a view on behalf of a caller.
pub type Source = Arc<dyn Fn(Caller, pb::GetViewRequest) -> Answering + Send + Sync>;

/// The bearer token for users without a client certificate.
#[derive(Clone)]
pub enum Token {
    /// A file, read on every request.
    File(PathBuf),
    /// A fixed value.
    Known(Arc<str>),
}

/// The dashboard's HTTP server.
#[derive(Clone)]
pub struct Dashboard {
    token: Option<Token>,
    source: Source,
    actions: Option<Actions>,
}

/// An error response with a JSON body.
#[derive(Clone)]
struct ApiError(StatusCode, String);

impl Token {
    /// The token's text.
    ///
    /// # Errors
    /// If the file is unreadable or world-readable, or the token is too short.
    pub fn read(&self) -> io::Result<Arc<str>> {
        let path = match self {
            Self::Known(token) => return Ok(token.clone()),
            Self::File(path) => path,
        };
        if std::fs::metadata(path)?.permissions().mode() & 0o004 != 0 {
            return Err(io::Error::other("the file is world-readable: chmod o-r"));
        }
        let text = ashlar_platform::input::file::read_config_text(path)?;
        match text.trim() {
            short if short.len() < TOKEN_BYTES_MIN => Err(io::Error::other(format!(
                "the token is shorter than {TOKEN_BYTES_MIN} characters"
            ))),
            token => Ok(token.into()),
        }
    }
}

impl Dashboard {
    /// Creates a dashboard backed by `source`.
    pub fn new(token: Option<Token>, source: Source) -> Self {
        Self {
            token,
            source,
            actions: None,
        }
    }

    /// Serves the dashboard until the result is dropped.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn serve(self, listen: SocketAddr, tls: Option<Arc<Tls>>) -> io::Result<Served> {
        browser::serve(listen, tls, self.router()).await
    }

    /// Serves the dashboard without TLS, until the future is dropped. The token of `actions` may
    /// view the cluster and run actions. The other token stays read-only.
    ///
    /// # Errors
    /// If the listener is not on a loopback address, or fails.
    pub async fn serve_with_actions(
        mut self,
        listener: TcpListener,
        actions: Actions,
    ) -> io::Result<()> {
        if !listener.local_addr()?.ip().is_loopback() {
            return Err(io::Error::other("actions need a loopback address"));
        }
        self.actions = Some(actions);
        let router = self.router().layer(Extension(Caller {
            address: None,
            standing: Standing::Unchecked,
        }));
        // The server of `serve` accepts no POST request, which keeps members read-only.
        let server = Server::builder()
            .accept_http1(true)
            .add_routes(router.into());
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let serving = Box::pin(server.serve_with_incoming(incoming));
        serving.await.map_err(io::Error::other)
    }

    fn router(self) -> Router {
        let not_found = "not found; use / or /api/".to_owned();
        assets::router()
            .merge(actions::router())
            .route("/api/", get(Self::api))
            .route("/api/{*view}", get(Self::api))
            .fallback(ApiError(StatusCode::NOT_FOUND, not_found))
            .layer(map_response(async |response: Response| {
                (SECURITY_HEADERS, response)
            }))
            .with_state(self)
    }

    async fn api(State(this): State<Self>, request: Parts) -> Result<Response, ApiError> {
        let caller = this.authorize(&request)?;
        // The leader parses the path and the query, so both are forwarded undecoded.
        let path = request.uri.path().strip_prefix("/api/");
        let request = pb::GetViewRequest {
            path: path.unwrap_or_default().to_owned(),
            query: request.uri.query().unwrap_or_default().to_owned(),
        };
        let view = (this.source)(caller, request).await?;
        Ok(content("application/json", view.json))
    }

    /// Returns the identity on whose behalf the view is requested.
    fn authorize(&self, request: &Parts) -> Result<Caller, ApiError> {
        let caller = request.extensions.get::<Caller>().cloned();
        let caller = caller.unwrap_or(Caller {
            address: None,
            standing: Standing::Refused("unknown caller".into()),
        });
        if self.actions.as_ref().is_some_and(|a| a.accepts(request)) {
            return Ok(token_identity(caller));
        }
        let presented = bearer_token(&request.headers);
        if let (Some(token), Some(presented)) = (&self.token, presented) {
            let expected = token.read().map_err(|error| {
                tracing::error!(%error, "cannot read the dashboard token: fix the token file");
                let why = "cannot verify the token: see this member's log";
                ApiError(StatusCode::SERVICE_UNAVAILABLE, why.to_owned())
            })?;
            if !bool::from(expected.as_bytes().ct_eq(presented.as_bytes())) {
                let why = "invalid token".to_owned();
                return Err(ApiError(StatusCode::UNAUTHORIZED, why));
            }
            return Ok(token_identity(caller));
        }
        match &caller.standing {
            Standing::Known(identity) => {
                let roles = access::procedure(PROCEDURE).map_or(&[][..], |p| p.roles);
                match roles.contains(&identity.role) {
                    true => Ok(caller),
                    false => Err(ApiError(
                        StatusCode::FORBIDDEN,
                        format!(
                            "{identity} may not view the dashboard; the admin role is required"
                        ),
                    )),
                }
            }
            Standing::Unchecked if self.token.is_none() => match is_by_address(request) {
                true => Ok(caller),
                false => Err(ApiError(
                    StatusCode::FORBIDDEN,
                    "without TLS or a token, open the dashboard by IP address: \
                     http://127.0.0.1:PORT"
                        .to_owned(),
                )),
            },
            Standing::Unchecked => Err(ApiError(
                StatusCode::UNAUTHORIZED,
                "a token is required (--dashboard-token-file)".to_owned(),
            )),
            Standing::Refused(why) => Err(ApiError(
                StatusCode::UNAUTHORIZED,
                format!("an admin client certificate or a token is required: {why}"),
            )),
        }
    }
}

/// The identity of a caller with a valid token.
fn token_identity(caller: Caller) -> Caller {
    let standing = match caller.standing {
        Standing::Unchecked => Standing::Unchecked,
        _ => Standing::Known(Arc::new(Identity::new(Role::Admin, "dashboard"))),
    };
    Caller { standing, ..caller }
}

/// RFC 6750, 2.1.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Whether `Host` is absent, an IP address or `localhost`, none of which DNS can rebind.
fn is_by_address(request: &Parts) -> bool {
    let host = request.headers.get(header::HOST);
    let Some(host) = host.and_then(|h| h.to_str().ok()) else {
        return true;
    };
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    host.parse::<SocketAddr>().is_ok()
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || name == "localhost"
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::FailedPrecondition => StatusCode::CONFLICT,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unavailable | Code::DeadlineExceeded => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self(code, status.message().to_owned())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let Self(status, message) = self;
        let body = serde_json::json!({ "error": message }).to_string();
        let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
        let challenge = (status == StatusCode::UNAUTHORIZED).then_some(challenge);
        (status, challenge, content("application/json", body)).into_response()
    }
}

fn content(kind: &'static str, body: impl Into<Bytes>) -> Response {
    let kind = [(header::CONTENT_TYPE, HeaderValue::from_static(kind))];
    (kind, body.into()).into_response()
}

#[cfg(test)]
mod tests;

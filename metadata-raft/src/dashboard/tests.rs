//! Tests of routing, authorization and security headers.

use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Mutex;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use tower::ServiceExt as _;

use super::assets::{MODULES, PAGE};
use super::*;

const TOKEN: &str = "0123456789abcdef";

fn known(role: Role) -> Standing {
    Standing::Known(Arc::new(Identity::new(role, "ann")))
}

fn stranger() -> Standing {
    Standing::Refused("no certificate".into())
}

fn api_request(standing: Standing, headers: &[(&str, &str)]) -> Request {
    let mut request = Request::builder().uri("/api/v1/overview?a=b");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut request = request.body(Body::empty()).unwrap();
    request.extensions_mut().insert(Caller {
        address: None,
        standing,
    });
    request
}

/// A dashboard, and who asked for what through it.
fn dashboard(token: Option<Token>) -> (Dashboard, Arc<Mutex<Vec<String>>>) {
    let asked = Arc::new(Mutex::new(Vec::new()));
    let seen = asked.clone();
    let source: Source = Arc::new(move |caller, question| {
        let text = format!("{caller} {} {}", question.path, question.query);
        seen.lock().unwrap().push(text);
        let json = b"{}".to_vec();
        Box::pin(async move { Ok(pb::View { json }) })
    });
    (Dashboard::new(token, source), asked)
}

async fn send(dashboard: &Dashboard, request: Request) -> Response<Bytes> {
    let response = dashboard.clone().router().oneshot(request).await.unwrap();
    let (head, body) = response.into_parts();
    for (name, value) in SECURITY_HEADERS {
        assert_eq!(head.headers[name], value);
    }
    Response::from_parts(head, to_bytes(body, usize::MAX).await.unwrap())
}

async fn status(dashboard: &Dashboard, request: Request) -> u16 {
    send(dashboard, request).await.status().as_u16()
}

#[tokio::test]
async fn certificates_of_administrators_are_let_in_and_others_told_why() {
    let (dashboard, asked) = dashboard(None);
    assert_eq!(
        status(&dashboard, api_request(known(Role::Admin), &[])).await,
        200
    );
    assert_eq!(*asked.lock().unwrap(), ["admin/ann - v1/overview a=b"]);
    for role in [Role::Node, Role::Client, Role::Controller] {
        assert_eq!(status(&dashboard, api_request(known(role), &[])).await, 403);
    }
    let answer = send(&dashboard, api_request(stranger(), &[])).await;
    assert_eq!(answer.status().as_u16(), 401);
    assert!(answer.headers().contains_key("www-authenticate"));
    assert!(String::from_utf8_lossy(answer.body()).contains("no certificate"));
    // A token where there is none to compare with proves nothing.
    let any = api_request(stranger(), &[("authorization", "Bearer x")]);
    assert_eq!(status(&dashboard, any).await, 401);
    assert_eq!(asked.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn a_token_lets_in_who_has_it() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("token");
    let write = |mode: u32, text: &str| {
        let _ = std::fs::remove_file(&path);
        let mut options = std::fs::OpenOptions::new();
        let file = options.create(true).write(true).mode(mode).open(&path);
        io::Write::write_all(&mut file.unwrap(), text.as_bytes()).unwrap();
    };
    write(0o600, &format!("{TOKEN}\n"));
    let (dashboard, asked) = dashboard(Some(Token::File(path.clone())));
    let bearer = format!("Bearer {TOKEN}");
    let right = || api_request(stranger(), &[("authorization", &bearer)]);
    assert_eq!(status(&dashboard, right()).await, 200);
    assert!(asked.lock().unwrap()[0].starts_with("admin/dashboard "));
    for wrong in [
        "Bearer 0123456789abcdeX",
        "Bearer 0123",
        "Bearer ",
        "Basic eDp5",
    ] {
        let wrong = api_request(stranger(), &[("authorization", wrong)]);
        assert_eq!(status(&dashboard, wrong).await, 401);
    }
    // Also without TLS.
    assert_eq!(
        status(&dashboard, api_request(Standing::Unchecked, &[])).await,
        401
    );
    // Another one is taken up at once; a bad one lets nobody in.
    write(0o600, "fedcba9876543210");
    assert_eq!(status(&dashboard, right()).await, 401);
    write(0o600, "short");
    let short = api_request(stranger(), &[("authorization", "Bearer short")]);
    assert_eq!(status(&dashboard, short).await, 503);
    write(0o604, TOKEN);
    assert_eq!(status(&dashboard, right()).await, 503);
}

#[tokio::test]
async fn without_tls_and_token_only_addresses_are_served() {
    let (dashboard, _) = dashboard(None);
    for host in [
        "127.0.0.1:7180",
        "127.0.0.1",
        "[::1]:7180",
        "[::1]",
        "localhost",
        "localhost:7180",
    ] {
        let request = api_request(Standing::Unchecked, &[("host", host)]);
        assert_eq!(status(&dashboard, request).await, 200, "{host}");
    }
    for host in [
        "evil.example:7180",
        "evil.example",
        "127.0.0.1.evil.example:80",
        "localhost.evil.example",
    ] {
        let request = api_request(Standing::Unchecked, &[("host", host)]);
        assert_eq!(status(&dashboard, request).await, 403, "{host}");
    }
}

#[tokio::test]
async fn the_page_is_for_everybody_and_loads_nothing_from_elsewhere() {
    let (dashboard, asked) = dashboard(None);
    for path in ["/", "/style.css", "/script.js", "/runbooks/README.md"] {
        let mut request = api_request(stranger(), &[]);
        *request.uri_mut() = path.parse().unwrap();
        let answer = send(&dashboard, request).await;
        assert_eq!(answer.status().as_u16(), 200);
        let policy = answer.headers()["content-security-policy"]
            .to_str()
            .unwrap();
        assert!(policy.starts_with("default-src 'none';") && !policy.contains("unsafe"));
        assert!(answer.headers().contains_key("x-content-type-options"));
    }
    assert!(asked.lock().unwrap().is_empty());
    let mut request = api_request(known(Role::Admin), &[]);
    *request.uri_mut() = "/../secret".parse().unwrap();
    assert_eq!(status(&dashboard, request).await, 404);
    // What the policy would refuse, and what would make markup of users' texts.
    for forbidden in [
        "<style",
        " style=",
        " onclick",
        " onload",
        "javascript:",
        "://",
    ] {
        assert!(!PAGE.contains(forbidden), "the page has {forbidden}");
    }
    for forbidden in [
        "innerHTML",
        "outerHTML",
        "insertAdjacentHTML",
        "document.write",
        "eval(",
    ] {
        for (name, script) in MODULES {
            assert!(!script.contains(forbidden), "{name}.js has {forbidden}");
        }
    }
}

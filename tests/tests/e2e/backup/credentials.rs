//! AWS credentials and proxies, with a real S3 server behind mocks on loopback.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use ashlar_tests::e2e::{Cluster, ClusterSpec, S3Server, StsMock, binary, faulty_s3};

type Environment = Vec<(String, String)>;

fn with(base: &Environment, more: &[(&str, &str)]) -> Environment {
    let more = more
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()));
    base.iter().cloned().chain(more).collect()
}

/// Runs `ashlar backup ...` with only these variables, and returns its standard error.
#[track_caller]
fn exits(cluster: &Cluster, environment: &Environment, code: i32, line: &str) -> String {
    let mut command = cluster.command(&binary("ashlar"));
    command
        .env_clear()
        .env("ASHLAR_BACKUP_REPOSITORY", "s3://bucket/ashlar");
    command.envs(environment.iter().cloned());
    command.arg("--dir").arg(cluster.dir()).arg("backup");
    let output = command.args(line.split(' ')).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{line}: {stderr}");
    stderr
}

#[test]
fn backups_work_with_a_session_token_a_web_identity_and_proxies() {
    let c = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    });
    let Some(server) = S3Server::start(&c, "bucket") else {
        return;
    };
    server.allow_anonymous("bucket");
    c.ok(&["pool", "create", "main", "--replicas", "1"]);
    c.volume("v", "4MiB", 1);
    let sts = StsMock::start();
    // It admits only the access key with the session token, and serves as an endpoint or as a proxy.
    let requests = Arc::new(AtomicU32::new(0));
    let gate = faulty_s3(&server, {
        let requests = requests.clone();
        let header = format!("x-amz-security-token: {}", StsMock::SESSION_TOKEN);
        move |head| {
            requests.fetch_add(1, Ordering::Relaxed);
            (!head.contains(&header) || !head.contains("credential=ashlar/")).then_some(403)
        }
    });
    let local = [
        ("AWS_ENDPOINT_URL", gate.as_str()),
        // A fallback to an instance role must stay on loopback.
        ("AWS_METADATA_ENDPOINT", gate.as_str()),
        ("AWS_DISABLE_BULK_DELETE", "true"),
    ];

    let keys = with(&server.environment(), &local);
    exits(&c, &keys, 5, "create --volume v");
    let session = with(&keys, &[("AWS_SESSION_TOKEN", StsMock::SESSION_TOKEN)]);
    exits(&c, &session, 0, "create --volume v");

    let file = |name: &str, text: &str| {
        fs::write(c.scratch(name), text).unwrap();
        c.scratch(name).to_str().unwrap().to_owned()
    };
    let identity = with(
        &with(&Vec::new(), &local),
        &[
            ("AWS_ROLE_ARN", StsMock::ROLE),
            (
                "AWS_WEB_IDENTITY_TOKEN_FILE",
                &file("token", StsMock::IDENTITY_TOKEN),
            ),
            ("AWS_ENDPOINT_URL_STS", &sts.endpoint),
            ("AWS_CA_BUNDLE", &file("ca.crt", &sts.certificate)),
        ],
    );
    exits(&c, &identity, 0, "restore --latest v --volume restored");
    let expired = with(
        &identity,
        &[("AWS_WEB_IDENTITY_TOKEN_FILE", &file("old", "expired-token"))],
    );
    let error = exits(&c, &expired, 5, "list");
    assert!(
        error.contains("InvalidIdentityToken") && !error.contains("expired-token"),
        "{error}"
    );
    let bad_bundle = with(
        &session,
        &[("AWS_CA_BUNDLE", &file("junk", "no certificate"))],
    );
    assert!(exits(&c, &bad_bundle, 0, "list").contains("ignoring AWS_CA_BUNDLE"));

    let proxied = with(
        &identity,
        &[
            ("AWS_ENDPOINT_URL", &server.endpoint()),
            ("HTTP_PROXY", &gate),
            ("HTTPS_PROXY", &sts.proxy),
        ],
    );
    let seen = || (requests.load(Ordering::Relaxed), sts.tunnels());
    let before = seen();
    exits(&c, &proxied, 0, "create --volume restored");
    let after = seen();
    assert!(
        after.0 > before.0 && after.1 > before.1,
        "{before:?} {after:?}"
    );
    let bypassed = [
        ("HTTP_PROXY", sts.proxy.as_str()),
        ("HTTPS_PROXY", sts.proxy.as_str()),
        ("NO_PROXY", "127.0.0.1"),
    ];
    exits(&c, &with(&identity, &bypassed), 0, "verify");
    assert_eq!(sts.tunnels(), after.1);
}

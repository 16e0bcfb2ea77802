//! A mock of AWS STS over TLS, and a CONNECT proxy that leads only to it. Both listen on loopback.

use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::s3::{ACCESS_KEY, SECRET_KEY};

/// Exchanges [`StsMock::IDENTITY_TOKEN`] for the keys of [`super::S3Server`], until the test ends.
pub struct StsMock {
    /// For `AWS_ENDPOINT_URL_STS`.
    pub endpoint: String,
    /// For `HTTPS_PROXY`.
    pub proxy: String,
    /// Its self-signed certificate, as PEM.
    pub certificate: String,
    tunnels: Arc<AtomicU32>,
}

impl StsMock {
    /// The only web identity token that it accepts.
    pub const IDENTITY_TOKEN: &str = "header.service-account.signature";
    /// The only role that it accepts.
    pub const ROLE: &str = "arn:aws:iam::123456789012:role/backup";
    /// The session token that it issues.
    pub const SESSION_TOKEN: &str = "issued-session-token";

    /// Starts both servers.
    ///
    /// # Panics
    /// If they cannot listen.
    pub fn start() -> Self {
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]);
        let identity = identity.expect("a certificate");
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let provider = Arc::new(ashlar_platform::unstable::crypto_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("TLS versions")
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key);
        let config = Arc::new(config.expect("a TLS configuration"));
        let sts = listen(move |client| assume_role(client, config.clone()));
        let tunnels = Arc::new(AtomicU32::new(0));
        let count = tunnels.clone();
        let proxy = listen(move |client| {
            count.fetch_add(1, Ordering::Relaxed);
            tunnel(client, sts)
        });
        Self {
            endpoint: format!("https://{sts}"),
            proxy: format!("http://{proxy}"),
            certificate: identity.cert.pem(),
            tunnels,
        }
    }

    /// Connections that the proxy has accepted.
    pub fn tunnels(&self) -> u32 {
        self.tunnels.load(Ordering::Relaxed)
    }
}

fn listen(serve: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("its address");
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(client));
        }
    });
    address
}

/// Reads a request without a body, and returns its target.
fn read_target(client: impl Read) -> io::Result<String> {
    let (mut reader, mut head) = (BufReader::new(client), String::new());
    while reader.read_line(&mut head)? > "\r\n".len() {}
    Ok(head.split(' ').nth(1).unwrap_or_default().to_owned())
}

fn assume_role(client: TcpStream, config: Arc<ServerConfig>) -> io::Result<()> {
    let connection = ServerConnection::new(config).map_err(io::Error::other)?;
    let mut client = StreamOwned::new(connection, client);
    let url = format!("https://sts{}", read_target(&mut client)?);
    let url = reqwest::Url::parse(&url).map_err(io::Error::other)?;
    let expected = [
        ("Action", "AssumeRoleWithWebIdentity"),
        ("RoleArn", StsMock::ROLE),
        ("WebIdentityToken", StsMock::IDENTITY_TOKEN),
    ];
    let has =
        |(name, value): &(&str, &str)| url.query_pairs().any(|(n, v)| n == *name && v == *value);
    let (status, body) = match expected.iter().all(has) {
        true => (200, credentials()),
        false => (
            400,
            "<ErrorResponse><Error><Code>InvalidIdentityToken</Code></Error></ErrorResponse>"
                .to_owned(),
        ),
    };
    let length = body.len();
    write!(
        client,
        "HTTP/1.1 {status} \r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )?;
    client.conn.send_close_notify();
    client.flush()
}

fn credentials() -> String {
    format!(
        "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
         <AccessKeyId>{ACCESS_KEY}</AccessKeyId><SecretAccessKey>{SECRET_KEY}</SecretAccessKey>\
         <SessionToken>{}</SessionToken><Expiration>2200-01-01T00:00:00Z</Expiration>\
         </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>",
        StsMock::SESSION_TOKEN
    )
}

fn tunnel(mut client: TcpStream, sts: SocketAddr) -> io::Result<()> {
    if read_target(&client)? != sts.to_string() {
        return client.write_all(b"HTTP/1.1 403 \r\n\r\n");
    }
    let server = TcpStream::connect(sts)?;
    client.write_all(b"HTTP/1.1 200 \r\n\r\n")?;
    let relay = |mut from: &TcpStream, mut to: &TcpStream| {
        let copied = io::copy(&mut from, &mut to);
        to.shutdown(Shutdown::Write).and(copied).map(drop)
    };
    std::thread::scope(|scope| {
        scope.spawn(|| relay(&client, &server));
        relay(&server, &client)
    })
}

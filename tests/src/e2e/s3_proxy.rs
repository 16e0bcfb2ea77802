//! A proxy in front of an S3 server that answers some requests with an error, as other stores do.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use super::S3Server;

const CREDENTIALS: [&str; 2] = ["x-amz-security-token:", "authorization:"];
/// In place of a status: the response for an object in an archive storage class.
pub const S3_ARCHIVED: u16 = 0;

/// Serves on loopback until the test process ends, and returns its endpoint. `status_for` gets the
/// head of each request in lower case; a request for which it returns a status is not forwarded.
/// The server rejects session tokens, so a request with one is forwarded unsigned
/// ([`S3Server::allow_anonymous`]).
///
/// # Panics
/// If it cannot listen.
pub fn faulty_s3(
    server: &S3Server,
    status_for: impl Fn(&str) -> Option<u16> + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = format!("http://{}", listener.local_addr().expect("its address"));
    let upstream = server.endpoint().replace("http://", "");
    let status_for = Arc::new(status_for);
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (upstream, status_for) = (upstream.clone(), status_for.clone());
            std::thread::spawn(move || serve(&client, &upstream, &*status_for));
        }
    });
    endpoint
}

/// One request for each connection.
fn serve(
    mut client: &TcpStream,
    upstream: &str,
    status_for: &dyn Fn(&str) -> Option<u16>,
) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let lower = head.to_lowercase();
    let length = lower
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.and_then(|n| n.parse().ok()).unwrap_or(0)];
    reader.read_exact(&mut body)?;
    if let Some(status) = status_for(&lower) {
        let (status, body) = match status {
            S3_ARCHIVED => (403, "<Error><Code>InvalidObjectState</Code></Error>"),
            _ => (status, ""),
        };
        let length = body.len();
        return write!(
            client,
            "HTTP/1.1 {status} \r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
        );
    }
    let mut server = TcpStream::connect(upstream)?;
    // A client that uses this as its HTTP proxy sends the whole URL.
    let mut head = head.replacen(&format!(" http://{upstream}/"), " /", 1);
    if head.contains(CREDENTIALS[0]) {
        let is_kept = |line: &&str| !CREDENTIALS.iter().any(|name| line.starts_with(name));
        head = head.split_inclusive('\n').filter(is_kept).collect();
    }
    let head = format!("{}\r\nConnection: close\r\n\r\n", head.trim_end());
    server.write_all(&[head.as_bytes(), &body].concat())?;
    io::copy(&mut server, &mut client).map(drop)
}

//! SeaweedFS's S3 server on loopback, behind a proxy that counts requests and bytes.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::Server;

const HOST: &str = "127.0.0.1";
const KEYS: [(&str, &str); 2] = [
    ("AWS_ACCESS_KEY_ID", "bench"),
    ("AWS_SECRET_ACCESS_KEY", "bench"),
];
const START_MAX: Duration = Duration::from_secs(120);

/// Bytes include the HTTP headers.
#[derive(Default)]
pub struct Traffic<T> {
    pub requests: T,
    pub lists: T,
    pub uploaded: T,
    pub downloaded: T,
}

pub struct S3 {
    _server: Server,
    endpoint: String,
    traffic: Arc<Traffic<AtomicU64>>,
}

impl S3 {
    /// Starts the server, with the bucket `bench`.
    pub fn start(weed: &Path, directory: &Path) -> Result<Self> {
        let mut command = Command::new(weed);
        command.args([
            "-logtostderr",
            "server",
            "-s3",
            "-s3.port.iceberg=0",
            "-master.telemetry=false",
        ]);
        command.args([
            "-volume.max=100",
            "-volume.preStopSeconds=0",
            "-dir=.",
            "-ip",
            HOST,
        ]);
        command.current_dir(directory).envs(KEYS);
        let (mut reserved, mut ports) = (Vec::new(), BTreeMap::new());
        for service in ["master", "volume", "filer", "s3"] {
            for flag in ["port.grpc", "port"] {
                let listener = TcpListener::bind((HOST, 0))?;
                let port = listener.local_addr()?.port();
                ports.insert(service, port);
                command.arg(format!("-{service}.{flag}={port}"));
                reserved.push(listener);
            }
        }
        let proxy = TcpListener::bind((HOST, 0))?;
        drop(reserved);
        let port = ports["s3"];
        let (server, began) = (
            Server::spawn(command, &directory.with_file_name("weed.log"))?,
            Instant::now(),
        );
        while TcpStream::connect((HOST, port)).is_err() {
            ensure!(
                began.elapsed() < START_MAX,
                "SeaweedFS did not start; see weed.log"
            );
            std::thread::sleep(Duration::from_millis(200));
        }
        // A bucket is a directory of the filer, whose API needs no signature.
        let mut filer = TcpStream::connect((HOST, ports["filer"]))?;
        filer.write_all(b"POST /buckets/bench/ HTTP/1.0\r\nContent-Length: 0\r\n\r\n")?;
        let response = io::read_to_string(filer)?;
        ensure!(
            response.contains(" 201 "),
            "cannot create a bucket: {response}"
        );
        let s3 = Self {
            _server: server,
            endpoint: format!("http://{}", proxy.local_addr()?),
            traffic: Arc::default(),
        };
        let traffic = s3.traffic.clone();
        std::thread::spawn(move || {
            for client in proxy.incoming().flatten() {
                let traffic = traffic.clone();
                std::thread::spawn(move || {
                    relay(&client, &TcpStream::connect((HOST, port))?, &traffic)
                });
            }
        });
        Ok(s3)
    }

    /// Points a command at the server, whatever the caller's environment says.
    pub fn configure(&self, command: &mut Command) {
        command
            .env_clear()
            .envs(KEYS)
            .env("AWS_ENDPOINT_URL", &self.endpoint);
    }

    /// The traffic since the last call.
    pub fn take_traffic(&self) -> Traffic<f64> {
        let take = |counter: &AtomicU64| counter.swap(0, Relaxed) as f64;
        let Traffic {
            requests,
            lists,
            uploaded,
            downloaded,
        } = &*self.traffic;
        Traffic {
            requests: take(requests),
            lists: take(lists),
            uploaded: take(uploaded),
            downloaded: take(downloaded),
        }
    }
}

fn relay(client: &TcpStream, server: &TcpStream, traffic: &Traffic<AtomicU64>) -> io::Result<()> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            forward_requests(client, server, traffic).and(server.shutdown(Shutdown::Both))
        });
        let (mut buffer, mut from, mut to) = (vec![0; 1 << 18], server, client);
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            traffic.downloaded.fetch_add(length as u64, Relaxed);
            to.write_all(&buffer[..length])?;
        }
        client.shutdown(Shutdown::Both)
    })
}

fn forward_requests(
    client: &TcpStream,
    mut server: &TcpStream,
    traffic: &Traffic<AtomicU64>,
) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(1 << 18, client);
    while !reader.fill_buf()?.is_empty() {
        let mut head = String::new();
        while reader.read_line(&mut head)? > "\r\n".len() {}
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let length: u64 = length.unwrap_or(0);
        traffic.requests.fetch_add(1, Relaxed);
        traffic
            .lists
            .fetch_add(head.contains("list-type=").into(), Relaxed);
        traffic
            .uploaded
            .fetch_add(head.len() as u64 + length, Relaxed);
        server.write_all(head.as_bytes())?;
        io::copy(&mut (&mut reader).take(length), &mut server)?;
    }
    Ok(())
}

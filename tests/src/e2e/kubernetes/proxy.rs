//! A TCP proxy in front of the API server that injects outages and latency.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

/// The first byte of a TLS record with application data. Handshakes are not delayed.
const TLS_APPLICATION_DATA: u8 = 0x17;

#[derive(Clone, Copy, Default)]
struct Faults {
    away: bool,
    delay: Duration,
}

/// A proxy on loopback. It ends with its runtime.
pub(super) struct Proxy {
    address: SocketAddr,
    faults: watch::Sender<Faults>,
}

impl Proxy {
    pub(super) fn start(runtime: &Runtime, server: SocketAddr) -> Self {
        let listener = runtime
            .block_on(TcpListener::bind("127.0.0.1:0"))
            .expect("a port");
        let address = listener.local_addr().expect("its address");
        let (faults, current) = watch::channel(Faults::default());
        runtime.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, server, current.clone()));
            }
        });
        Self { address, faults }
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) fn set_away(&self, away: bool) {
        self.faults.send_modify(|faults| faults.away = away);
    }

    pub(super) fn set_delay(&self, delay: Duration) {
        self.faults.send_modify(|faults| faults.delay = delay);
    }
}

async fn forward(
    mut client: TcpStream,
    server: SocketAddr,
    faults: watch::Receiver<Faults>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let requests = async {
        let mut buffer = vec![0; 64 << 10];
        while from_client.peek(&mut buffer[..1]).await? > 0 {
            // Before the read, so that a request in several writes is delayed only once.
            let delay = faults.borrow().delay;
            if buffer[0] == TLS_APPLICATION_DATA {
                tokio::time::sleep(delay).await;
            }
            let length = from_client.read(&mut buffer).await?;
            to_server.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    let mut outage = faults.clone();
    tokio::select! {
        biased;
        _ = outage.wait_for(|faults| faults.away) => Ok(()),
        ended = requests => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
    }
}

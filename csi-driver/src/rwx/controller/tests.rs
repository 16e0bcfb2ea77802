//! Requests of the RWX controller to a mock API server.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

/// An API server that takes a while for each request, and records the most that overlapped.
async fn serve_slowly(listener: TcpListener, peak: Arc<AtomicUsize>) {
    let running = Arc::new(AtomicUsize::new(0));
    while let Ok((mut socket, _)) = listener.accept().await {
        let (running, peak) = (running.clone(), peak.clone());
        tokio::spawn(async move {
            socket.read_u8().await.unwrap();
            peak.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_millis(100)).await;
            running.fetch_sub(1, Ordering::SeqCst);
            let response = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{}";
            socket.write_all(response).await.unwrap();
            // Closing with unread input would reset the connection.
            let _ = socket.read_to_end(&mut Vec::new()).await;
        });
    }
}

#[tokio::test]
async fn a_burst_of_new_shares_creates_few_services_at_once() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let peak = Arc::new(AtomicUsize::new(0));
    tokio::spawn(serve_slowly(listener, peak.clone()));
    let directory = tempfile::tempdir().unwrap();
    for file in ["token", "namespace"] {
        std::fs::write(directory.path().join(file), "x").unwrap();
    }
    let options = ShareOptions {
        account: Account {
            url: format!("http://{address}"),
            directory: directory.path().to_owned(),
        },
        pod: PathBuf::new(),
        client_pods: String::new(),
    };
    let metadata = Metadata::new(&[address], None).unwrap();
    let shares = Shares::open(options, metadata, None, "driver".to_owned());
    let shares = shares.await.unwrap();

    let record = Record::new(FsType::default(), ShareServer::default(), None);
    let burst = (0..32).map(|number| shares.make_service(VolumeId([number; 16]), &record, None));
    futures::future::try_join_all(burst).await.unwrap();
    let peak = peak.load(Ordering::SeqCst);
    assert!(peak <= CREATIONS_MAX, "{peak} at once");
}

//! Delays: a FIFO delay line, and a relay that puts one in front of a unix socket.

use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

/// Starts a thread that delivers items in order, none before its time. It ends with the sender.
pub fn line<T: Send + 'static>(
    mut deliver: impl FnMut(T) + Send + 'static,
) -> Sender<(Instant, T)> {
    let (sender, receiver) = channel::<(Instant, T)>();
    thread::spawn(move || {
        for (due, item) in receiver {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            deliver(item);
        }
    });
    sender
}

/// Forwards connections from `front` to `back` until the process ends. Responses bear the whole delay.
pub fn relay(front: &Path, back: PathBuf, round_trip: Duration) -> io::Result<()> {
    let listener = UnixListener::bind(front)?;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            if let Err(error) = connect(client, &back, round_trip) {
                eprintln!("warning: cannot relay to {}: {error}", back.display());
            }
        }
    });
    Ok(())
}

fn connect(mut client: UnixStream, back: &Path, round_trip: Duration) -> io::Result<()> {
    let mut server = UnixStream::connect(back)?;
    let (mut requests, mut to_server) = (client.try_clone()?, server.try_clone()?);
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 18];
        while let Ok(length @ 1..) = requests.read(&mut buffer)
            && to_server.write_all(&buffer[..length]).is_ok()
        {}
        to_server.shutdown(Shutdown::Both)
    });
    // A client that has gone ends the other thread.
    let responses = line(move |bytes: Vec<u8>| drop(client.write_all(&bytes)));
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 18];
        while let Ok(length @ 1..) = server.read(&mut buffer)
            && responses
                .send((Instant::now() + round_trip, buffer[..length].to_vec()))
                .is_ok()
        {}
    });
    Ok(())
}

//! A [`FakeDisk`] behind a TCP listener, for tests of the client's threads and connections.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use ashlar_proto::ids::{BLOCK_SIZE, CHUNK_SIZE, ClusterId, DiskId};
use ashlar_proto::wire::{
    Decoded, Direction, HelloReply, Reply, ReplyBody, Request, RequestBody, Status, decode,
    encode_reply,
};
use bytes::BytesMut;

use super::disk::FakeDisk;

struct State {
    disk: FakeDisk,
    connections: Vec<TcpStream>,
}

/// The disk.
pub struct DiskServer {
    pub id: DiskId,
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl DiskServer {
    pub fn start(cluster: ClusterId) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (id, disk, connections) = (DiskId::generate(), FakeDisk::new(0), Vec::new());
        let state = Arc::new(Mutex::new(State { disk, connections }));
        let shared = state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let stream = stream.unwrap();
                let mut state = shared.lock().unwrap();
                if !state.disk.alive {
                    return;
                }
                state.connections.push(stream.try_clone().unwrap());
                drop(state);
                let shared = shared.clone();
                std::thread::spawn(move || serve(stream, cluster, id, &shared));
            }
        });
        Self { id, address, state }
    }

    /// Ends all connections, and takes no new one.
    pub fn kill(&self) {
        let mut state = self.state.lock().unwrap();
        state.disk.crash();
        for connection in state.connections.drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
        drop(state);
        // The listener notices, and closes.
        let _ = TcpStream::connect(self.address);
    }

    /// As openers see it: it may lack what was not flushed before.
    pub fn lose_power(&self) {
        self.state.lock().unwrap().disk.suspect = true;
    }

    /// One byte of the only volume.
    pub fn byte(&self, offset: u64) -> u8 {
        let state = self.state.lock().unwrap();
        let chunk = (offset / CHUNK_SIZE) as u32;
        let block = (offset % CHUNK_SIZE / BLOCK_SIZE as u64) as u16;
        let found = state.disk.live.get(&(chunk, block));
        let found = found.and_then(|block| block.data.as_ref());
        found.map_or(0, |data| data[(offset % BLOCK_SIZE as u64) as usize])
    }
}

fn serve(mut stream: TcpStream, cluster: ClusterId, id: DiskId, state: &Mutex<State>) {
    stream.set_nodelay(true).unwrap();
    let mut input = BytesMut::new();
    let mut buffer = vec![0; 256 * 1024];
    loop {
        let Ok(count @ 1..) = stream.read(&mut buffer) else {
            return;
        };
        input.extend_from_slice(&buffer[..count]);
        let mut out = Vec::new();
        while let Some(Decoded::Request(request)) = decode(&mut input, Direction::Requests).unwrap()
        {
            encode_reply(
                &answer(cluster, id, &mut state.lock().unwrap().disk, &request),
                &mut out,
            );
        }
        for bytes in out {
            if stream.write_all(&bytes).is_err() {
                return;
            }
        }
    }
}

fn answer(cluster: ClusterId, id: DiskId, disk: &mut FakeDisk, request: &Request) -> Reply {
    let result = match &request.body {
        RequestBody::Hello(hello) if hello.cluster != cluster || hello.disk != id => {
            Err(Status::WrongTarget)
        }
        RequestBody::Hello(_) => Ok(ReplyBody::Hello(HelloReply {
            version: 1,
            disk: id,
            challenge: None,
        })),
        _ => disk.apply(request),
    };
    assert_ne!(result, Err(Status::Checksum));
    Reply {
        id: request.id,
        volume: request.volume,
        fence: disk.fence,
        incarnation: disk.incarnation,
        result,
    }
}

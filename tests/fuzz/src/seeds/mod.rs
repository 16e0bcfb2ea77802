//! First inputs for every target: what the real encoders write, so that the fuzzer begins behind the checksums and magics.
//! `seeds` (a fuzz target that fuzzes nothing) writes them; the kept corpora hold what was found from there on.

mod csi;
mod format;
mod grpc;
pub mod raft;

use crate::join;
use crate::seeds::format::{data_frame, descriptors, log_record, page_metadata, superblock};
use crate::seeds::raft::{metadata_snapshot, raft_log, recovery};

/// Seeds by target.
pub fn all() -> Vec<(&'static str, Vec<Vec<u8>>)> {
    vec![
        ("nbd_handshake", nbd_handshake()),
        ("nbd_transmission", nbd_transmission()),
        ("data_frame", data_frame()),
        ("descriptor", descriptors()),
        ("log_record", log_record()),
        ("page_metadata", page_metadata()),
        ("superblock", superblock()),
        ("store_recovery", crate::store::seeds()),
        ("metadata_snapshot", metadata_snapshot()),
        ("raft_log", raft_log()),
        ("recovery", recovery()),
        ("metadata_request", crate::seeds::grpc::metadata()),
        ("daemon_request", crate::seeds::grpc::daemon()),
        ("csi_request", crate::seeds::csi::all()),
        ("csi_http2", csi_http2()),
        ("backup_repository", backup_repository()),
        ("backup_pack", backup_pack()),
        ("mirror_batch", mirror_batch()),
        ("texts", texts()),
    ]
}

fn option(kind: u32, data: &[u8]) -> Vec<u8> {
    let head = [
        b"IHAVEOPT",
        &kind.to_be_bytes()[..],
        &(data.len() as u32).to_be_bytes(),
    ];
    [&head.concat(), data].concat()
}

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()
}

fn request(flags: u16, kind: u16, cookie: u64, offset: u64, length: u32) -> Vec<u8> {
    let mut bytes = 0x2560_9513_u32.to_be_bytes().to_vec();
    bytes.extend_from_slice(&flags.to_be_bytes());
    bytes.extend_from_slice(&kind.to_be_bytes());
    bytes.extend_from_slice(&cookie.to_be_bytes());
    bytes.extend_from_slice(&offset.to_be_bytes());
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes
}

fn requests() -> Vec<u8> {
    [
        request(0, 0, 1, 0, 4096),
        request(1, 1, 2, 4096, 70),
        vec![7; 70],
        request(8, 7, 3, 0, 1 << 20),
        request(0, 1, 4, crate::nbd::SIZE, 30),
        vec![8; 30],
        request(2, 6, 5, 1, 9999),
        request(16, 6, 5, 4096, 8192),
        request(4, 0, 6, 1000, 100_000),
        request(0, 4, 7, 0, 4096),
        request(0, 5, 8, 0, 4096),
        request(0, 3, 9, 0, 0),
        request(0, 2, 10, 0, 0),
    ]
    .concat()
}

fn nbd_handshake() -> Vec<Vec<u8>> {
    let go = [string("vol"), vec![0, 2, 0, 1, 0, 3]].concat();
    let contexts = [
        string("vol"),
        vec![0, 0, 0, 2],
        string("base:allocation"),
        string("x"),
    ]
    .concat();
    let all_contexts = [string(""), vec![0, 0, 0, 0]].concat();
    let structured = option(8, &[]);
    let begin = [0, 0, 0, 3];
    let mut seeds = vec![
        [&begin[..], &option(1, b"vol"), &requests()].concat(),
        [&[0, 0, 0, 1][..], &option(1, b"")].concat(),
        [
            &begin[..],
            &option(3, &[]),
            &option(6, &go),
            &option(2, &[]),
        ]
        .concat(),
        [
            &begin[..],
            &option(5, &[]),
            &option(99, b"?"),
            &option(7, &[string("no"), vec![0, 0]].concat()),
        ]
        .concat(),
        [
            &begin[..],
            &option(10, &contexts),
            &structured,
            &option(9, &contexts),
            &option(9, &all_contexts),
        ]
        .concat(),
    ];
    seeds.push(
        [
            &begin[..],
            &structured,
            &option(10, &contexts),
            &option(7, &go),
            &requests(),
        ]
        .concat(),
    );
    let mut all: Vec<_> = seeds
        .into_iter()
        .map(|s| [&[0, 5][..], &s].concat())
        .collect();
    // TLS allowed, required and in use; one client says more before it starts.
    let starttls = [&begin[..], &structured, &option(5, &[])].concat();
    for flags in [2, 4, 6] {
        all.push([&[flags, 5][..], &starttls].concat());
        all.push([&[flags, 5][..], &starttls, &option(7, &go)].concat());
    }
    all
}

fn nbd_transmission() -> Vec<Vec<u8>> {
    let mut seeds: Vec<_> = [0, 1, 2, 6, 7]
        .map(|f| [&[f, 9][..], &requests()].concat())
        .into();
    for kind in 0..9 {
        seeds.push(vec![
            14, 3, kind, 0, 1, 4, 9, 3, 0, 2, 0, 0, 1, 1, 3, 253, 253,
        ]);
    }
    seeds
}

fn csi_http2() -> Vec<Vec<u8>> {
    let authority = [&[0x41, 13][..], b"/csi/csi.sock"].concat();
    let huffman = [
        0x01, 0x8c, 0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff,
    ];
    let block = [
        &[0x82, 0x86, 0x84][..],
        &authority,
        &[0x20, 0x3f, 0xe1, 0x1f],
        &huffman,
        &[0xc1],
    ]
    .concat();
    let framed = |frames: &[(u8, u8, &[u8])]| {
        let all = frames
            .iter()
            .map(|(kind, flags, payload)| [&[*kind, *flags][..], payload].concat());
        [&[1][..], &join(all)].concat()
    };
    let padded = [&[2][..], &authority, &[0, 0]].concat();
    let priority = [&[0, 0, 0, 0, 16][..], &block].concat();
    let mut raw = [
        &[2][..],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        &[0, 0, 15, 1, 4, 0, 0, 0, 1],
    ]
    .concat();
    raw.extend_from_slice(&authority);
    vec![
        framed(&[(4, 0, &[]), (1, 4, &block), (0, 1, b"data")]),
        framed(&[
            (1, 0, &block[..7]),
            (9, 0, &block[7..20]),
            (9, 4, &block[20..]),
        ]),
        framed(&[
            (1, 0x0c, &padded),
            (1, 0x24, &priority),
            (8, 0, &[0, 0, 0, 1]),
        ]),
        raw,
        b"\x02GET / HTTP/1.1\r\n\r\n".to_vec(),
    ]
}

fn backup_repository() -> Vec<Vec<u8>> {
    use ashlar_cli::backup::codec::{Codec, Compression, Kind};
    let codec = Codec::new(None);
    let data = vec![7_u8; 8192];
    let page = [&codec.id(Kind::Segment, &data).bytes()[..], &[0; 32]].concat();
    let page_id = codec.id(Kind::Page, &page);
    let uuid = |n: u8| format!("{n:02x}000000-0000-4000-8000-000000000000");
    let manifest = format!(
        r#"{{"format":1,"backup_id":"{}","origin":{{"cluster_id":"{}","volume_id":"{}","volume_name":"v","pool":"p","replicas":3,"snapshot_id":"{}","snapshot_name":"s","snapshot_unix_ms":1,"labels":{{"a":"b"}}}},"size_bytes":16384,"segment_bytes":8192,"base":null,"began_unix_ms":1,"finished_unix_ms":2,"compression":"zstd","read_bytes":3,"sent_bytes":4,"sent_objects":5,"pages":["{page_id}"]}}"#,
        uuid(1),
        uuid(2),
        uuid(3),
        uuid(4),
    );
    let description = format!(
        r#"{{"format":1,"repository_id":"{}","created_unix_ms":1,"segment_bytes":8192,"key":null}}"#,
        uuid(5)
    );
    let lock = br#"{"purpose":"backup","host":"h","pid":1,"what":"a backup"}"#;
    let of = |kind: u8, content: &[u8]| [&[kind][..], content].concat();
    let all = [
        of(0, description.as_bytes()),
        of(6, &data),
        of(12, &page),
        of(3, manifest.as_bytes()),
    ];
    let mut seeds = vec![
        of(1, manifest.as_bytes()),
        of(2, &join(&all)),
        of(2, &join([&all[..], &[of(4, lock)]].concat())),
        of(2, &join(&all[..1])),
        of(2, &join([&all[0], &all[3]])),
    ];
    for (n, kind) in [
        Kind::Repository,
        Kind::Segment,
        Kind::Page,
        Kind::Manifest,
        Kind::Lock,
    ]
    .into_iter()
    .enumerate()
    {
        for compression in [Compression::None, Compression::Zstd, Compression::Lz4] {
            let object = codec
                .encode(kind, "data/ab/name", &data[..600], compression)
                .expect("an object");
            seeds.push(of(4 * n as u8, &object));
        }
    }
    seeds
}

/// A pack of four blocks, of which the map needs the first or all.
fn backup_pack() -> Vec<Vec<u8>> {
    use ashlar_cli::backup::codec::{Codec, Compression, HEADER_BYTES, Kind};
    let (codec, mut seeds) = (Codec::new(None), Vec::new());
    for last in [Compression::None, Compression::Zstd] {
        let (mut table, mut body) = (Vec::new(), Vec::<u8>::new());
        for (number, compression) in
            (0_u32..).zip([Compression::Zstd, Compression::Lz4, last, last])
        {
            let plain = [number as u8 + 1; 4096];
            let object = codec
                .encode(Kind::Segment, "", &plain, compression)
                .expect("an object");
            table.extend(number.to_le_bytes());
            // The payload's length and compression.
            table.extend([object[12], object[13], object[6]]);
            table.extend(&codec.id(Kind::Segment, &plain).bytes()[..16]);
            body.extend(&object[HEADER_BYTES..]);
        }
        let patch = format!(
            "{:032}.4.{}.patch",
            1,
            HEADER_BYTES + table.len() + body.len()
        );
        for (needed, stray) in [(1, ""), (4, "suspect"), (5, &patch)] {
            let map = [&[0x0a, 16][..], &[0; 16], &[0x12, 1, needed, 0x1a, 1, 1]].concat();
            seeds.push(join([&map, &table, &body, stray.as_bytes()]));
        }
    }
    seeds
}

fn mirror_batch() -> Vec<Vec<u8>> {
    use ashlar_proto::rpc::mirror::{Batch, Run};
    use prost::Message as _;
    let runs = [(0, 40, false), (4096, 1 << 30, true), (2 << 30, 24, false)];
    let runs = runs.map(|(offset, length, zeros)| Run {
        offset,
        length,
        zeros,
    });
    let plain = vec![7; 64];
    let sealed = ashlar_backup::mirror::batch::encode(runs.into(), &plain).expect("a batch");
    let unsealed = Batch {
        data: plain,
        ..sealed.clone()
    };
    vec![sealed.encode_to_vec(), unsealed.encode_to_vec()]
}

fn texts() -> Vec<Vec<u8>> {
    let record = r#"{"version":1,"record":{"volume_id":"07070707-0707-0707-0707-070707070707","volume":"v","kind":"nbd","boot_id":"b","index":3,"read_only":false,"block_size":512,"connections":2,"attached_unix_ms":1,"fenced":null,"closed_epoch":4}}"#;
    let mounts = "36 35 98:0 /mnt1 /mnt\\0402 rw,noatime master:1 - ext3 /dev/root rw,errors=continue\n22 1 0:5 / / ro - xfs none ro\n";
    let class = "pool=fast\nreplicas=3\nminReplicas=2\ncsi.storage.k8s.io/fstype=xfs\nmkfsOptions=-m reflink=0\nblockSize=512\nplacement=spread";
    let luks = r#"{"keyslots":{"0":{"type":"luks2","area":{"encryption":"aes-xts-plain64"},"kdf":{"type":"argon2id","memory":65536}}},"tokens":{"0":{"type":"ashlar","keyslots":[],"slot":"0","lock":{"source":"vault","mount":"transit","key":"k","wrapped":"vault:v1:x"}}},"segments":{"0":{"type":"crypt","encryption":"aes-xts-plain64"}}}"#;
    let all: [(u8, &[&str]); 7] = [
        (
            0,
            &[
                "0 3 * * *",
                "*/5 0-6 1,15 * MON-FRI",
                "30 12 29 2 *",
                "@daily",
                "0 0 L * 5#3",
                "15 10 15W 1-12/2 ?",
            ],
        ),
        (
            1,
            &[
                "10GiB",
                "1.5 TB",
                "4096",
                "18446744073709551615",
                "0.3p",
                "16383.99PiB",
            ],
        ),
        (2, &[record]),
        (3, &[mounts]),
        (
            4,
            &[
                "noatime,nodiratime",
                "ro,discard,errors=remount-ro",
                "rw,bind",
                "logbufs=8,_netdev",
            ],
        ),
        (
            5,
            &[
                "07070707-0707-0707-0707-070707070707",
                "pvc-1",
                "PVC A",
                "h-00",
            ],
        ),
        (6, &[class, luks]),
    ];
    all.into_iter()
        .flat_map(|(form, texts)| {
            texts
                .iter()
                .map(move |t| [&[form][..], t.as_bytes()].concat())
        })
        .collect()
}

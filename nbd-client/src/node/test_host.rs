//! For tests: what has volumes, with metadata that nobody reaches, or with a cluster of stand-ins, and attachments.

use std::path::Path;
use std::time::Duration;

use ashlar_proto::ids::{ClientId, ClusterId, VolumeId};

use super::attachment::record::{Kind, Record, Records};
use super::attachment::table::{Attachment, Attachments, State};
use crate::client::{Ended, Endpoint, Host, HostConfig, HostThreads, OpenSpec, Phase};
use crate::fakes::disk_server::DiskServer;
use crate::fakes::metadata::FakeMetadata;

/// Where nobody listens.
const NOBODY: &str = "127.0.0.1:9";

/// It opens no volume. The threads are to be kept.
pub(super) fn host(client: ClientId) -> (Host, HostThreads) {
    host_of(client, NOBODY.into())
}

fn host_of(client: ClientId, metadata: String) -> (Host, HostThreads) {
    let config = HostConfig {
        metadata: vec![metadata],
        tls: None,
        client,
        threads: 1,
        local_sockets: None,
        close_timeout: Duration::from_secs(1),
    };
    Host::start(config).unwrap()
}

/// A volume that is attached as a device that the kernel does not have.
pub(super) fn attached(state_dir: &Path) -> (Attachments, Record, HostThreads) {
    attached_by(state_dir, NOBODY.into())
}

fn attached_by(state_dir: &Path, metadata: String) -> (Attachments, Record, HostThreads) {
    let client = ClientId::generate();
    let (host, threads) = host_of(client, metadata);
    let records = Records::open(state_dir).unwrap();
    let (boot, node) = ("b".to_owned(), "n".to_owned());
    let dir = state_dir.to_owned();
    let attachments = Attachments::new(host, client, records, boot, dir, node, None);
    let record = Record {
        volume_id: VolumeId([7; 16]),
        volume: "v".into(),
        kind: Kind::Nbd,
        boot_id: "b".into(),
        index: Some(u32::MAX),
        read_only: false,
        block_size: 512,
        connections: 2,
        attached_unix_ms: 0,
        fenced: None,
        closed_epoch: None,
        shared: false,
        published: false,
    };
    let claim = attachments.claim(record.volume_id).unwrap();
    claim.set(Attachment {
        record: record.clone(),
        state: State::Attached,
        detail: String::new(),
        hosted: None,
        supervisor: None,
    });
    drop(claim);
    (attachments, record, threads)
}

/// A volume that is served, on disks of its own.
pub(super) struct Served {
    pub attachments: Attachments,
    pub attachment: Attachment,
    pub metadata: FakeMetadata,
    _disks: Vec<DiskServer>,
    _threads: HostThreads,
}

impl Served {
    /// Metadata set the client aside: the volume is served no more, and its attachment is left.
    pub async fn set_aside(&self) -> VolumeId {
        let volume = self.metadata.volume();
        let claim = self.attachments.claim(volume).unwrap();
        claim.set(Attachment {
            record: Record {
                volume_id: volume,
                ..self.attachment.record.clone()
            },
            ..self.attachment.clone()
        });
        self.metadata.set_aside();
        let hosted = self.attachment.hosted.as_ref().unwrap();
        assert_eq!(hosted.ended().await, Ended::SetAside);
        volume
    }
}

/// As [`attached`], and the volume is open.
pub(super) async fn served(state_dir: &Path) -> Served {
    let cluster = ClusterId::generate();
    let disks: Vec<DiskServer> = (0..3).map(|_| DiskServer::start(cluster)).collect();
    let reached = disks.iter().map(|d| (d.id, d.address.to_string()));
    let reached: Vec<_> = reached.collect();
    let metadata = FakeMetadata::start(cluster, "v", 2 << 20, &reached).await;
    let (attachments, _, threads) = attached_by(state_dir, metadata.address.to_string());
    let spec = OpenSpec {
        first_open: true,
        ..OpenSpec::new(metadata.volume(), "v".into(), Endpoint::Given)
    };
    let hosted = attachments.shared.host.open(spec).await;
    let status = hosted.wait(|s| s.phase == Phase::Serving).await;
    assert_eq!(status.phase, Phase::Serving);
    let attachment = Attachment {
        hosted: Some(hosted),
        ..attachments.list(None).remove(0)
    };
    Served {
        attachments,
        attachment,
        metadata,
        _disks: disks,
        _threads: threads,
    }
}

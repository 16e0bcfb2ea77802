//! Publication checks, and restart rules for multi-attach devices
//! (docs/internals/attachments.md, "Publications" and W8).
//!
//! Invariants:
//! - The kernel resends unacknowledged requests. After a clean shutdown, none of them had started.
//!   After a crash, one may be a write that other nodes have overwritten, so the device is
//!   recovered only if this client is the volume's only one (W14).
//! - A clean shutdown does not need the metadata cluster.

use std::io;

use ashlar_proto::ids::{ClientId, Epoch, VolumeId};
use ashlar_proto::rpc::metadata as pb;

use super::record::{Record, Records};
use super::reopen_check::Verdict;
use super::table::{Attachment, Attachments};
use crate::client::HostedVolume;
use crate::engine::ClientOp;
use crate::node::blocking::blocking;
use crate::node::device;
use crate::node::error::NodeError;

impl Attachments {
    /// Every request is answered, and this process begins none any more: the next one may come back as a sharer, also if metadata do not hear that
    /// this one leaves.
    pub(super) fn note_answered(&self, record: &Record, epoch: Epoch) {
        let record = Record {
            closed_epoch: Some(epoch.0),
            ..record.clone()
        };
        if let Err(error) = self.shared.records.save(&record) {
            tracing::error!(volume = record.volume, %error, "cannot record the clean shutdown of a multi-attach volume");
        }
    }

    /// As [`Self::note_answered`]; then what was acknowledged is made durable, and this client is a sharer no more.
    pub(in crate::node) async fn leave_sharers(&self, hosted: &HostedVolume, record: &Record) {
        self.note_answered(record, hosted.status().epoch);
        let _ = hosted.ask(ClientOp::Persist).await;
        hosted.close().await;
        hosted.ended().await;
    }

    /// Ends a replay once the kernel has completed every request from before (W14).
    pub(super) fn await_replay(&self, present: &Attachment, hosted: &HostedVolume) {
        let (replay, this) = (hosted.replay.clone(), self.clone());
        let Some(device) = present.device().filter(|_| replay.is_running()) else {
            return;
        };
        let (id, volume) = (present.record.volume_id, present.record.volume.clone());
        tokio::spawn(async move {
            match blocking(move || device::await_requests(&device)).await {
                Ok(()) => {
                    replay.end();
                    tracing::info!(volume, "the requests from before the crash have completed");
                }
                Err(error) => {
                    let detail =
                        format!("other clients are refused until it is reattached: {error}");
                    tracing::error!(
                        volume,
                        detail,
                        "cannot end the replay of a multi-attach device"
                    );
                    this.shared.change(id, |a| a.detail = detail);
                }
            }
        });
    }

    /// The device of a shared volume is about to be served again: from now on only another orderly end allows to take it back once more.
    pub(super) fn serves_again(&self, record: &Record) -> Result<(), NodeError> {
        let record = Record {
            closed_epoch: None,
            ..record.clone()
        };
        let records = &self.shared.records;
        let saved = records.save(&record);
        saved
            .and_then(|()| records.note_listings(record.volume_id, None))
            .map_err(NodeError::Record)?;
        self.shared.change(record.volume_id, |a| a.record = record);
        Ok(())
    }
}

/// Whether the only client of `found` has been listed since its crash. If so, notes that listing, and
/// the one that its open gets if nothing else happens first (W14).
pub(super) fn note_listings(
    records: &Records,
    id: VolumeId,
    found: &pb::Volume,
) -> io::Result<bool> {
    let mut sharers = found.sharing.iter().flat_map(|sharing| &sharing.sharers);
    let since = sharers.next().map_or(0, |only| only.since);
    if (records.noted_listings(id)?).is_some_and(|noted| !noted.contains(&since)) {
        return Ok(false);
    }
    records.note_listings(id, Some(&[since, found.revision + 1]))?;
    Ok(true)
}

/// Whether a volume is published to the node of this name.
pub(super) fn is_published(volume: &pb::Volume, node: &str) -> bool {
    let mut nodes = volume.publications.iter().map(|p| &p.node_name);
    nodes.any(|name| name == node)
}

/// Whether a volume that is published to this node alone is held by another client. That was this node's, too, before it was installed anew
/// and forgot its identity: nobody would close the volume.
pub(super) fn is_left_behind(volume: &pb::Volume, node: &str, client: ClientId) -> bool {
    let holder = volume.holder.as_ref();
    let foreign = holder.is_some_and(|h| h.client_id != client.to_vec());
    let mut rights = volume.publications.iter();
    let alone = |p: &pb::Publication| p.node_name == node && p.mode() == pb::AttachMode::Exclusive;
    foreign && volume.publications.len() == 1 && rights.any(alone)
}

/// Whether the device of a shared volume may be taken back on the node of this name.
pub(super) fn shared_verdict(
    record: &Record,
    volume: &pb::Volume,
    node: &str,
    client: ClientId,
) -> Verdict {
    if record.published && !is_published(volume, node) {
        // Nobody would open it for the device, whose users would wait for ever.
        return Verdict::Lost("it is no longer published to this node".into());
    }
    let listed = volume
        .sharing
        .as_ref()
        .map(|sharing| sharing.sharers.as_slice());
    let is_alone = matches!(listed, Some([only]) if only.client_id == client.to_vec());
    match record.closed_epoch {
        // Who opens it first is told by metadata when it joins.
        Some(_) => Verdict::Open { first_open: false },
        None if is_alone => Verdict::Open { first_open: false },
        None => Verdict::Lost(
            "nbd-client exited without draining its requests, and other clients may have written \
             to this volume"
                .into(),
        ),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::{Endpoint, OpenSpec};
    use crate::node::test_host;

    /// Of a volume that is published to nobody.
    fn verdict(record: &Record) -> Verdict {
        shared_verdict(record, &pb::Volume::default(), "n", OWN)
    }

    const OWN: ClientId = ClientId([1; 16]);

    #[test]
    fn another_attempt_distrusts_a_listing_that_may_follow_an_expulsion() {
        let dir = tempfile::tempdir().unwrap();
        let (records, id) = (Records::open(dir.path()).unwrap(), VolumeId([1; 16]));
        let may_replay = |since, revision| {
            let sharers = vec![pb::Sharer {
                since,
                ..Default::default()
            }];
            let sharing = Some(pb::Sharing {
                sharers,
                ..Default::default()
            });
            let found = pb::Volume {
                revision,
                sharing,
                ..Default::default()
            };
            note_listings(&records, id, &found).unwrap()
        };
        assert!(may_replay(3, 7));
        assert!(may_replay(3, 8), "its request did not arrive");
        assert!(may_replay(9, 12), "its request came next");
        assert!(!may_replay(15, 15), "others came first");
        records.remove(id).unwrap();
        assert!(may_replay(15, 15), "a new device");
    }

    #[tokio::test]
    async fn after_a_crash_only_the_sole_client_keeps_its_device() {
        let dir = tempfile::tempdir().unwrap();
        let (_, record, _threads) = test_host::attached(dir.path());
        let is_kept = |clients: &[u8]| {
            let sharer = |n: &u8| pb::Sharer {
                client_id: vec![*n; 16],
                ..Default::default()
            };
            let sharing = pb::Sharing {
                sharers: clients.iter().map(sharer).collect(),
                ..Default::default()
            };
            let volume = pb::Volume {
                sharing: Some(sharing),
                ..Default::default()
            };
            matches!(
                shared_verdict(&record, &volume, "n", OWN),
                Verdict::Open { .. }
            )
        };
        assert!(is_kept(&[1]));
        assert!(!is_kept(&[1, 2]) && !is_kept(&[2]) && !is_kept(&[]));
    }

    #[test]
    fn a_node_takes_what_it_held_before_it_was_installed_anew() {
        let held = |by: u8, mode: pb::AttachMode, nodes: &[&str]| pb::Volume {
            holder: Some(pb::Attachment {
                client_id: vec![by; 16],
                ..Default::default()
            }),
            publications: nodes
                .iter()
                .map(|node| pb::Publication {
                    node_name: (*node).to_owned(),
                    mode: mode.into(),
                })
                .collect(),
            ..Default::default()
        };
        let takes = |volume: &pb::Volume| is_left_behind(volume, "n", ClientId([1; 16]));
        let (exclusive, shared) = (pb::AttachMode::Exclusive, pb::AttachMode::Shared);
        assert!(takes(&held(2, exclusive, &["n"])));
        assert!(!takes(&held(1, exclusive, &["n"])), "its own");
        assert!(!takes(&held(2, exclusive, &["m"])));
        assert!(!takes(&held(2, exclusive, &[])), "anybody may have it");
        assert!(!takes(&held(2, shared, &["n"])), "it joins");
        assert!(!takes(&pb::Volume::default()));
    }

    #[tokio::test]
    async fn a_device_does_not_wait_for_a_volume_that_went_to_other_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let (_, attached, _threads) = test_host::attached(dir.path());
        let record = Record {
            closed_epoch: Some(3),
            published: true,
            ..attached
        };
        let to = |node: &str| pb::Volume {
            publications: vec![pb::Publication {
                node_name: node.to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let open = Verdict::Open { first_open: false };
        assert_eq!(shared_verdict(&record, &to("n"), "n", OWN), open);
        assert!(matches!(
            shared_verdict(&record, &to("m"), "n", OWN),
            Verdict::Lost(_)
        ));
        assert!(matches!(verdict(&record), Verdict::Lost(_)));
    }

    #[tokio::test]
    async fn a_shared_volume_is_left_in_good_order_also_without_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, attached, _threads) = test_host::attached(dir.path());
        let spec = OpenSpec::new(attached.volume_id, attached.volume.clone(), Endpoint::Given);
        let hosted = attachments.shared.host.open(spec).await;
        let leaving = attachments.leave_sharers(&hosted, &attached);
        let left = tokio::time::timeout(Duration::from_millis(20), leaving).await;
        assert!(left.is_err(), "metadata answer nobody here");
        let kept = attachments.shared.records.load().unwrap();
        assert_eq!(verdict(&kept[0]), Verdict::Open { first_open: false });
    }

    #[tokio::test]
    async fn a_shared_volume_s_device_may_be_taken_back_until_it_is_served() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, attached, _threads) = test_host::attached(dir.path());
        let left = Record {
            closed_epoch: Some(3),
            ..attached
        };
        let open = Verdict::Open { first_open: false };
        // An attempt that fails changes nothing.
        for _ in 0..2 {
            assert_eq!(verdict(&left), open);
        }
        attachments.serves_again(&left).unwrap();
        let kept = attachments.shared.records.load().unwrap();
        let known = attachments.list(None).remove(0).record;
        assert_eq!(kept, std::slice::from_ref(&known));
        assert!(matches!(verdict(&known), Verdict::Lost(_)));
    }
}

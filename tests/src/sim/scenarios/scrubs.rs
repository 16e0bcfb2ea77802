//! Scrubs (R8), at random times and once on the idle cluster at the end.
//!
//! The last scrub must repair every flipped bit and find no version mismatch. No store loses a
//! write here, so a mismatch is a bug in replication or in the comparison.

use ashlar_proto::ids::{ClientId, Epoch};
use metadata_raft::model::{EndScrub, Operation, SaveScrub, ScrubCounts};
use nbd_client::engine::{MetadataRequest, ScrubReport};

use crate::sim::cluster::Cluster;
use crate::sim::metadata::{Ask, Metadata};
use crate::sim::oracle::convergence::audit;
use crate::sim::run::healthy;

/// A scrub of a volume at rest must be over within this time.
const SCRUB_MS: u64 = 60_000;

impl Metadata {
    pub(in crate::sim) fn begin_scrub(&mut self) {
        let volumes = vec![self.volume().id];
        self.must(Operation::BeginScrubs {
            volumes,
            now_unix_ms: 1,
        });
    }

    /// Handles a report or checkpoint. Returns whether the volume changed; `None` for other requests.
    pub(in crate::sim) fn scrub_request(&mut self, ask: &Ask) -> Option<bool> {
        match ask.request {
            MetadataRequest::ReportScrub { epoch, report } => {
                Some(self.scrub_report(ask.client, epoch, report))
            }
            MetadataRequest::SaveScrub {
                epoch,
                number,
                ref checkpoint,
            } => Some(self.save_scrub(SaveScrub {
                volume: self.volume,
                client: ask.client,
                epoch,
                number,
                checkpoint: **checkpoint,
            })),
            _ => None,
        }
    }

    /// Under any fault and across primaries, a checkpoint keeps the position and findings.
    fn save_scrub(&mut self, save: SaveScrub) -> bool {
        let marks = |metadata: &Self| {
            let saved = metadata
                .state()
                .scrub_checkpoint(metadata.volume)
                .unwrap_or_default();
            let counts = saved.totals.saturating_add(saved.pending);
            [
                u64::from(saved.next_chunk.0),
                counts.bad_blocks,
                counts.differing_blocks,
            ]
        };
        let before = marks(self);
        let applied = self.apply(Operation::SaveScrub(save)).is_ok();
        let after = marks(self);
        assert!(
            before.iter().zip(&after).all(|(old, new)| old <= new),
            "a scrub checkpoint went back from {before:?} to {after:?}"
        );
        applied
    }

    /// A holder tells how far it is; whether that was the end.
    fn scrub_report(&mut self, client: ClientId, epoch: Epoch, report: ScrubReport) -> bool {
        if !report.done {
            return false;
        }
        let end = EndScrub {
            volume: self.volume().id,
            client,
            epoch,
            number: report.number,
            now_unix_ms: 1,
            counts: ScrubCounts::default(),
        };
        let under_way = self.running_scrub() == report.number;
        if self.apply(Operation::EndScrub(end)).is_err() || !under_way {
            return false;
        }
        self.scrubs.push(report);
        true
    }
}

/// The scrub in the end.
pub(in crate::sim) fn check(cluster: &mut Cluster) -> Result<(), String> {
    let before = cluster.metadata.scrubs.len();
    cluster.metadata.begin_scrub();
    cluster.metadata_changed();
    let end = cluster.in_ms(SCRUB_MS);
    while cluster.metadata.scrubs.len() == before {
        if cluster.now() > end {
            return Err(format!(
                "a scrub of the volume at rest is not over after {SCRUB_MS} ms"
            ));
        }
        cluster.run_until(cluster.in_ms(20));
        healthy(cluster)?;
    }
    let Some(report) = cluster.metadata.scrubs.last().copied() else {
        return Err("no scrub".into());
    };
    if report.differing_blocks > 0 || report.skipped_chunks > 0 {
        return Err(format!(
            "the replicas differ, says the scrub in the end: {report:?}"
        ));
    }
    if report.bad_blocks > 0 && !cluster.errors_allowed {
        return Err(format!(
            "the scrub in the end finds bad blocks that nobody damaged: {report:?}"
        ));
    }
    if report.unmended_blocks == 0 {
        cluster.mended = true;
        cluster.bad_blocks.clear();
        audit(cluster)?;
    }
    Ok(())
}

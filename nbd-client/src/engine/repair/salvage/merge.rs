//! The merge of one group: each step takes the responses of a round, and returns the next requests.
//!
//! ```text
//! Reports -> Layers -> Digests -> Listings -> Reads -> Restores
//! ```
//!
//! Invariants:
//! - A member's digests are compared only as far as those of all members are known.
//! - Memory is bounded by the listings of one chunk and [`COPIES_MAX`] blocks.

use std::collections::BTreeMap;

use ashlar_proto::ids::{ChunkIndex, GroupIndex};
use ashlar_proto::volume::VolumeView;
use ashlar_proto::wire::{
    BlockState, ChunkDigests, Cursor, Digest, Entry, Loss, Read, ReplyBody, RequestBody, Restore,
};

use super::plan::{Gap, Reports};
use super::round::{Requests, Responses};
use crate::engine::common::blocks::{block_at, single_block, verified};
use crate::engine::common::{PeerId, PeerSet};

/// The blocks that one round copies.
const COPIES_MAX: usize = 64;

/// The requests that are outstanding.
#[derive(Debug)]
enum Step {
    Reports,
    Layers,
    Digests,
    Listings(ChunkIndex, BTreeMap<Cursor, Vec<(PeerId, Entry)>>),
    Reads(Vec<Gap>),
    Restores,
}

#[derive(Debug)]
pub(super) struct Merge {
    group: usize,
    step: Step,
    reports: Reports,
    /// The first chunk whose digests are not compared yet.
    next: Option<ChunkIndex>,
    differing: Vec<ChunkIndex>,
    gaps: Vec<Gap>,
    /// Members that still lack a block.
    incomplete: PeerSet,
    copied: u64,
}

impl Merge {
    pub fn start(group: usize, peers: PeerSet) -> (Self, Requests) {
        let merge = Self {
            group,
            step: Step::Reports,
            reports: Reports::default(),
            next: Some(ChunkIndex(0)),
            differing: Vec::new(),
            gaps: Vec::new(),
            incomplete: PeerSet::EMPTY,
            copied: 0,
        };
        (
            merge,
            to_each(peers, &listing(Loss::CHUNK, Cursor::default())),
        )
    }

    pub fn group(&self) -> usize {
        self.group
    }

    pub fn copied(&self) -> u64 {
        self.copied
    }

    /// After the last step, the members that are proved to be complete.
    pub fn complete_members(&self, needs_tombstones: bool) -> PeerSet {
        let members = self.reports.members();
        let has_tombstones = !needs_tombstones || self.reports.any_kept_tombstones();
        match has_tombstones && self.reports.cover_all(members) {
            true => members.without(self.incomplete),
            false => PeerSet::EMPTY,
        }
    }

    /// Returns no request at the end, and `None` if the members could not be compared.
    pub fn advance(&mut self, view: &VolumeView, responses: Responses) -> Option<Requests> {
        let requests = match std::mem::replace(&mut self.step, Step::Restores) {
            Step::Reports => return Some(self.on_reports(view, responses)),
            Step::Layers => {
                let expected = Some(ReplyBody::Layers(view.layers.clone()));
                responses
                    .iter()
                    .all(|(_, r)| *r == expected)
                    .then(Vec::new)?
            }
            Step::Digests => self.on_digests(responses).map(|()| Vec::new())?,
            Step::Listings(chunk, blocks) => self.on_listings(chunk, blocks, responses)?,
            Step::Reads(gaps) => self.on_reads(gaps, responses),
            Step::Restores => {
                for (peer, response) in responses {
                    match response {
                        Some(ReplyBody::Written(_)) => self.copied += 1,
                        _ => self.incomplete.insert(peer),
                    }
                }
                Vec::new()
            }
        };
        Some(match requests.is_empty() {
            true => self.next_work(view),
            false => requests,
        })
    }

    fn next_work(&mut self, view: &VolumeView) -> Requests {
        let members = self.reports.members();
        if !self.gaps.is_empty() {
            let from = self.gaps.len().saturating_sub(COPIES_MAX);
            let is_data = |gap: &Gap| gap.entry.state == BlockState::Data;
            let (gaps, trims): (Vec<_>, Vec<_>) = self.gaps.drain(from..).partition(is_data);
            if !trims.is_empty() {
                self.gaps.extend(gaps);
                self.step = Step::Restores;
                return trims.iter().flat_map(tombstones_of).collect();
            }
            let reads = gaps.iter().filter_map(read_of).collect();
            self.step = Step::Reads(gaps);
            reads
        } else if let Some(chunk) = self.differing.pop() {
            self.step = Step::Listings(chunk, BTreeMap::new());
            to_each(members, &listing(chunk, Cursor::default()))
        } else if let Some(from) = self.next {
            self.step = Step::Digests;
            let digests = ChunkDigests {
                group: GroupIndex(self.group as u32),
                group_count: view.groups.len() as u32,
                from,
            };
            to_each(members, &RequestBody::ChunkDigests(digests))
        } else {
            Vec::new()
        }
    }

    fn on_reports(&mut self, view: &VolumeView, responses: Responses) -> Requests {
        let reports = responses
            .into_iter()
            .filter_map(|(peer, response)| match response {
                Some(ReplyBody::Entries(listing)) => Some((peer, Loss::from_listing(&listing)?)),
                _ => None,
            });
        let is_flat = view.snapshot.max(view.layers.settled).0 == 0 && view.parent.is_none();
        self.reports = Reports::new(reports.collect(), is_flat);
        self.step = Step::Layers;
        to_each(
            self.reports.members(),
            &RequestBody::Layers(view.layers.clone()),
        )
    }

    fn on_digests(&mut self, responses: Responses) -> Option<()> {
        let members = responses.len();
        let mut chunks: BTreeMap<ChunkIndex, Vec<u64>> = BTreeMap::new();
        self.next = None;
        for (_, response) in responses {
            let ReplyBody::ChunkDigests(list) = response? else {
                return None;
            };
            self.next = self.next.into_iter().chain(list.next).min();
            for listed in list.chunks {
                chunks.entry(listed.chunk).or_default().push(listed.digest);
            }
        }
        chunks.retain(|chunk, digests| {
            let differs = digests.len() < members || digests.iter().any(|d| *d != digests[0]);
            differs && self.next.is_none_or(|next| *chunk < next)
        });
        self.differing = chunks.into_keys().collect();
        Some(())
    }

    fn on_listings(
        &mut self,
        chunk: ChunkIndex,
        mut blocks: BTreeMap<Cursor, Vec<(PeerId, Entry)>>,
        responses: Responses,
    ) -> Option<Requests> {
        let mut rest = Vec::new();
        for (peer, response) in responses {
            let ReplyBody::Entries(page) = response? else {
                return None;
            };
            rest.extend(page.next.map(|from| (peer, listing(chunk, from))));
            for entry in page.entries {
                blocks.entry(entry.at).or_default().push((peer, entry));
            }
        }
        if rest.is_empty() {
            let mut shows_data: BTreeMap<u16, bool> = BTreeMap::new();
            for (at, entries) in &blocks {
                let shows_data = shows_data.entry(at.block).or_default();
                let (gap, doubted) = self.reports.compare(entries, shows_data);
                self.gaps.extend(gap);
                self.incomplete = self.incomplete.union(doubted);
            }
        } else {
            self.step = Step::Listings(chunk, blocks);
        }
        Some(rest)
    }

    fn on_reads(&mut self, gaps: Vec<Gap>, responses: Responses) -> Requests {
        let mut restores = Vec::new();
        for (mut gap, (source, response)) in gaps.into_iter().zip(responses) {
            gap.sources.remove(source);
            match restore_of(gap.entry, response) {
                Some(restore) => restores.extend(to_each(gap.missing, &restore)),
                None if gap.sources.is_empty() => {
                    self.incomplete = self.incomplete.union(gap.missing)
                }
                None => self.gaps.push(gap),
            }
        }
        restores
    }
}

fn to_each(peers: PeerSet, request: &RequestBody) -> Requests {
    peers.iter().map(|peer| (peer, request.clone())).collect()
}

fn listing(chunk: ChunkIndex, from: Cursor) -> RequestBody {
    let from = Cursor { chunk, ..from };
    RequestBody::Digest(Digest { chunk, from })
}

fn read_of(gap: &Gap) -> Option<(PeerId, RequestBody)> {
    let read = Read {
        range: block_at(gap.entry.at),
        snapshot: gap.entry.at.snapshot,
        exact_layer: true,
    };
    Some((gap.sources.first()?, RequestBody::Read(read)))
}

fn tombstones_of(gap: &Gap) -> Requests {
    let (Entry { at, version, .. }, data) = (gap.entry, None);
    to_each(
        gap.missing,
        &RequestBody::Restore(Restore { at, version, data }),
    )
}

/// The Restore of a listed block, if a read has returned it intact.
fn restore_of(Entry { at, version, .. }: Entry, read: Option<ReplyBody>) -> Option<RequestBody> {
    let ReplyBody::Read(reply) = read? else {
        return None;
    };
    let (info, data) = single_block(at, &reply)?;
    let is_intact =
        info.state == BlockState::Data && info.version == version && verified(&info, &data);
    let data = Some((info.checksum, data));
    is_intact.then_some(RequestBody::Restore(Restore { at, version, data }))
}

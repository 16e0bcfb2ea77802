//! The state as bytes, for snapshots: a stream of bounded records.
//!
//! Form: a version (u32), then records, each a u32 length and that many bytes of bincode (little-endian,
//! varint) of one [`Record`]; the last is `End` with the number of records before it. The file around it
//! (`raft::snapshot_file`) has its own checksum.
//!
//! Invariants: a record is at most [`RECORD_BYTES_MAX`] long, trailing bytes and an unknown version are
//! refused; derived indexes are rebuilt, and every volume is checked.

use std::io::{self, Read, Write};
use std::sync::Arc;

use ashlar_proto::ids::{Epoch, VolumeId};

use super::invariants::check_volume;
pub(super) use super::stored::record::Record;
use super::tickets::Tickets;
use super::{Feature, State, VolumeRecord, check_state};

/// Version of the form. Every release has written this one.
pub const IMAGE_VERSION: u32 = 3;
/// Longest record. The largest things that requests can make have to fit (a volume with as many readers as it may have, whose names are as
/// long as they may be, takes 1.3 MiB): a state that cannot be written, or read again, stops every member.
const RECORD_BYTES_MAX: usize = 2 * 1024 * 1024;

/// An image cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// Reading or writing failed.
    #[error("snapshot image: {0}")]
    Io(#[from] io::Error),
    /// A record does not decode.
    #[error("snapshot image: {0}")]
    Decode(#[from] bincode::error::DecodeError),
    /// A record does not encode.
    #[error("snapshot image: {0}")]
    Encode(#[from] bincode::error::EncodeError),
    /// Made by a newer version of the program.
    #[error(
        "snapshot image has version {0}, but this binary supports {IMAGE_VERSION}; use a newer \
         release"
    )]
    Version(u32),
    /// The content contradicts itself.
    #[error("snapshot image is not consistent: {0}")]
    Inconsistent(String),
}

fn config() -> bincode::config::Configuration<
    bincode::config::LittleEndian,
    bincode::config::Varint,
    bincode::config::Limit<RECORD_BYTES_MAX>,
> {
    bincode::config::standard().with_limit::<RECORD_BYTES_MAX>()
}

/// A record of a known version as this program has it, and the bytes that it took.
pub(super) fn decode(version: u32, bytes: &[u8]) -> Result<(Record, usize), ImageError> {
    if version != IMAGE_VERSION {
        return Err(ImageError::Version(version));
    }
    Ok(bincode::serde::decode_from_slice(bytes, config())?)
}

impl Record {
    pub(super) fn whole(volume: VolumeId, record: &VolumeRecord) -> Result<Self, ImageError> {
        let json = serde_json::to_string(record).map_err(io::Error::from)?;
        Ok(Self::Whole(volume, json))
    }
}

pub(super) fn decode_whole(json: &str) -> Result<VolumeRecord, ImageError> {
    Ok(serde_json::from_str(json).map_err(io::Error::from)?)
}

impl State {
    /// What a snapshot needs of the state: the volume indexes are left out, volumes are shared.
    pub fn for_image(&self) -> Self {
        Self {
            cluster: self.cluster,
            topology: self.topology.clone(),
            volumes: self.volumes.clone(),
            snapshots: self.snapshots.clone(),
            garbage: self.garbage.clone(),
            answers: self.answers.clone(),
            schedules: self.schedules.clone(),
            keep_for: self.keep_for.clone(),
            verifications: self.verifications.clone(),
            tickets: self.tickets.clone(),
            level: self.level.clone(),
            departures: self.departures.clone(),
            floors: self.floors.clone(),
            records: self.records.clone(),
            trash_retentions: self.trash_retentions.clone(),
            pool_settings: self.pool_settings.clone(),
            mirrors: self.mirrors.clone(),
            events: self.events.clone(),
            ..Self::default()
        }
    }

    /// Writes the image of the state.
    pub fn write_image(&self, out: &mut impl Write) -> Result<(), ImageError> {
        out.write_all(&IMAGE_VERSION.to_le_bytes())?;
        let mut count = 0_u64;
        let mut put = |record: Record| -> Result<(), ImageError> {
            let bytes = bincode::serde::encode_to_vec(&record, config())?;
            let length = u32::try_from(bytes.len())
                .ok()
                .filter(|l| *l as usize <= RECORD_BYTES_MAX)
                .ok_or_else(|| ImageError::Inconsistent("a record is too long".to_owned()))?;
            out.write_all(&length.to_le_bytes())?;
            out.write_all(&bytes)?;
            count += 1;
            Ok(())
        };
        put(Record::Cluster(self.cluster))?;
        self.topology
            .nodes()
            .values()
            .try_for_each(|n| put(Record::Node(n.clone())))?;
        self.topology
            .disks()
            .values()
            .try_for_each(|d| put(Record::Disk(d.clone())))?;
        self.topology
            .pools()
            .values()
            .try_for_each(|p| put(Record::Pool(p.clone())))?;
        self.volumes
            .values()
            .try_for_each(|v| put(Record::Volume(v.clone())))?;
        self.garbage
            .iter()
            .try_for_each(|((d, v), e)| put(Record::Garbage(*d, *v, *e)))?;
        self.answers
            .iter()
            .try_for_each(|a| put(Record::Answer(a.clone())))?;
        self.topology
            .attacher_labels()
            .iter()
            .try_for_each(|(n, l)| put(Record::AttacherLabels(n.clone(), l.clone())))?;
        self.snapshots
            .iter()
            .try_for_each(|s| put(Record::Snapshot(s.clone())))?;
        self.topology
            .flatten_policies()
            .iter()
            .try_for_each(|(p, f)| put(Record::FlattenPolicy(*p, *f)))?;
        self.schedules
            .iter()
            .try_for_each(|s| put(Record::Schedule(s.clone())))?;
        self.topology
            .services()
            .iter()
            .try_for_each(|(p, s)| put(Record::Service(*p, *s)))?;
        for (volume, record) in self.records.iter() {
            for promotion in &record.promotions {
                put(Record::Promotion(volume, promotion.clone()))?;
            }
        }
        self.put_each(&mut put, |v, r| Some(Record::Scrub(v, r.scrub?)))?;
        self.put_each(&mut put, |v, r| {
            Some(Record::ScrubCheckpoint(v, **r.scrub_checkpoint.as_ref()?))
        })?;
        // A cluster that never had any has images that older programs read.
        if self.tickets != Tickets::default() {
            put(Record::Tickets(self.tickets.clone()))?;
        }
        // None on the first level: members of before there were levels read the image.
        self.level
            .iter()
            .try_for_each(|(l, release)| put(Record::Level(*l, release.clone())))?;
        self.put_each(&mut put, |v, r| {
            (!r.settings.limits.is_none()).then_some(Record::Limits(v, r.settings.limits))
        })?;
        self.put_each(&mut put, |v, r| Some(Record::Migration(v, r.migration?)))?;
        self.put_each(&mut put, |v, r| Some(Record::Idle(v, r.idle_since?)))?;
        self.put_each(&mut put, |v, _| {
            Some(Record::Sharing(v, self.sharing(v)?.clone()))
        })?;
        self.put_each(&mut put, |v, _| {
            Some(Record::Absent(v, self.absent(v)?.clone()))
        })?;
        self.topology
            .generations()
            .iter()
            .try_for_each(|(d, g)| put(Record::Generation(*d, *g)))?;
        self.floors.records().try_for_each(&mut put)?;
        self.put_each(&mut put, |v, r| {
            (!r.rebuilt.is_empty()).then(|| Record::Rebuilt(v, r.rebuilt.clone()))
        })?;
        self.put_each(&mut put, |v, r| Some(Record::Split(v, r.first_split?)))?;
        for (pool, seconds) in &self.trash_retentions {
            put(Record::TrashRetention(*pool, *seconds))?;
        }
        self.put_each(&mut put, |v, r| Some(Record::Trashed(v, r.trash?)))?;
        for mirror in self.mirrors.iter() {
            put(Record::Mirror(mirror.clone()))?;
        }
        if self.mirrors.retired > Epoch(0) {
            put(Record::RetiredEpoch(self.mirrors.retired))?;
        }
        self.put_each(&mut put, |v, r| {
            Some(Record::Returning(v, r.clients.returning()?.clone()))
        })?;
        self.departures.records().try_for_each(&mut put)?;
        for (volume, attributes) in &self.mirrors.followed {
            put(Record::Followed(*volume, attributes.clone()))?;
        }
        for (schedule, found) in &self.verifications {
            put(Record::Verification(*schedule, found.clone()))?;
        }
        for (volume, record) in self.records.iter() {
            if record.level() >= Feature::Extensions.level() {
                put(Record::whole(volume, record)?)?;
            }
        }
        for (pool, settings) in &self.pool_settings {
            let json = serde_json::to_string(settings).map_err(io::Error::from)?;
            put(Record::PoolSettings(*pool, json))?;
        }
        for (schedule, keep_for) in &self.keep_for {
            put(Record::KeepFor(*schedule, *keep_for))?;
        }
        for event in self.events.iter() {
            let json = serde_json::to_string(event).map_err(io::Error::from)?;
            put(Record::Event(json))?;
        }
        let bytes = bincode::serde::encode_to_vec(Record::End(count), config())?;
        out.write_all(&(bytes.len() as u32).to_le_bytes())?;
        out.write_all(&bytes)?;
        Ok(())
    }

    /// Writes one part of every volume's record.
    fn put_each(
        &self,
        put: impl FnMut(Record) -> Result<(), ImageError>,
        part: impl Fn(VolumeId, &VolumeRecord) -> Option<Record>,
    ) -> Result<(), ImageError> {
        let mut parts = self.records.iter().filter_map(|(id, r)| part(id, r));
        parts.try_for_each(put)
    }

    /// Reads an image up to its end record, and checks it.
    pub fn read_image(input: &mut impl Read) -> Result<Self, ImageError> {
        let mut word = [0_u8; 4];
        input.read_exact(&mut word)?;
        let version = u32::from_le_bytes(word);
        if version != IMAGE_VERSION {
            return Err(ImageError::Version(version));
        }
        let inconsistent = |what: &str| ImageError::Inconsistent(what.to_owned());
        let mut state = Self::default();
        let mut buffer = Vec::new();
        for count in 0_u64.. {
            input.read_exact(&mut word)?;
            let length = u32::from_le_bytes(word) as usize;
            if length > RECORD_BYTES_MAX {
                return Err(inconsistent("a record is too long"));
            }
            buffer.resize(length, 0);
            input.read_exact(&mut buffer)?;
            let (record, used) = decode(version, &buffer)?;
            if used != length {
                return Err(inconsistent("a record has trailing bytes"));
            }
            match record {
                Record::End(expected) if expected == count => break,
                Record::End(_) => return Err(inconsistent("records are missing")),
                record => state.restore(record)?,
            }
        }
        check_state(&state).map_err(ImageError::Inconsistent)?;
        Ok(state)
    }

    pub(super) fn restore(&mut self, record: Record) -> Result<(), ImageError> {
        match record {
            Record::Cluster(id) => self.cluster = id,
            Record::Node(node) => self.topology.insert_node(node),
            Record::Disk(disk) => self.topology.insert_disk(disk),
            Record::Pool(pool) => self.topology.insert_pool(pool),
            Record::Volume(volume) => {
                // Before the indexes count with its numbers.
                check_volume(&volume).map_err(ImageError::Inconsistent)?;
                if let Some(twice) = self.volumes.insert(volume.id, volume.clone()) {
                    self.indexes.update(&twice, false);
                }
                self.indexes.update(&volume, true);
            }
            Record::Garbage(disk, volume, epoch) => {
                self.garbage.insert((disk, volume), epoch);
            }
            Record::Answer(answer) => self.answers.insert(answer),
            Record::AttacherLabels(node, labels) => {
                self.topology.set_attacher_labels(node, labels);
            }
            Record::Snapshot(snapshot) => self.snapshots.insert(Arc::unwrap_or_clone(snapshot)),
            Record::FlattenPolicy(pool, policy) => {
                self.topology.set_flatten_policy(pool, policy);
            }
            Record::Schedule(schedule) => self.schedules.insert(schedule),
            Record::Service(part, service) => {
                self.topology.set_service(part, service);
            }
            Record::Promotion(volume, promotion) => {
                self.records
                    .update(volume, |r| r.promotions.push(promotion));
            }
            Record::Scrub(volume, scrub) => self.records.update(volume, |r| r.scrub = Some(scrub)),
            Record::ScrubCheckpoint(volume, checkpoint) => {
                self.records
                    .update(volume, |r| r.scrub_checkpoint = Some(checkpoint.into()));
            }
            Record::Tickets(tickets) => self.tickets = tickets,
            Record::Level(level, release) => self.level = Some((level, release)),
            Record::Limits(volume, limits) => self.put_limits(volume, limits),
            Record::Migration(volume, migration) => {
                self.records
                    .update(volume, |r| r.migration = Some(migration));
            }
            Record::Idle(volume, since) => {
                self.records.update(volume, |r| r.idle_since = Some(since));
            }
            Record::Sharing(volume, _)
            | Record::Absent(volume, _)
            | Record::Returning(volume, _) => {
                self.restore_clients(volume, record);
            }
            Record::Generation(disk, generation) => {
                self.topology.raise_generation(disk, generation);
            }
            Record::Floor(volume, floor) => self.floors.restore(volume, floor),
            Record::LinkFloor(clone, floor) => self.floors.restore_link(clone, floor),
            Record::Rebuilt(volume, disks) => self.records.update(volume, |r| r.rebuilt = disks),
            Record::Split(volume, first) => {
                self.records.update(volume, |r| r.first_split = Some(first))
            }
            Record::TrashRetention(pool, seconds) => {
                self.trash_retentions.insert(pool, seconds);
            }
            Record::Trashed(volume, entry) => {
                self.records.update(volume, |r| r.trash = Some(entry));
            }
            Record::Mirror(mirror) => self.mirrors.insert(Arc::unwrap_or_clone(mirror)),
            Record::RetiredEpoch(epoch) => self.mirrors.retired = epoch,
            Record::Departure(node, departure) => {
                self.departures.nodes.insert(node, departure);
            }
            Record::Followed(volume, peer) => drop(self.mirrors.followed.insert(volume, peer)),
            Record::Verification(id, found) => drop(self.verifications.insert(id, found)),
            Record::KeepFor(id, keep_for) => self.set_keep_for(id, keep_for),
            Record::Orphaned(disk) => drop(self.departures.orphaned.insert(disk)),
            Record::Whole(volume, json) => self.put_record(volume, decode_whole(&json)?),
            Record::PoolSettings(pool, json) => {
                let settings = serde_json::from_str(&json).map_err(io::Error::from)?;
                self.pool_settings.insert(pool, settings);
            }
            Record::Event(json) => {
                let event = serde_json::from_str(&json).map_err(io::Error::from)?;
                self.events.insert(event);
            }
            Record::End(_) => {}
        }
        Ok(())
    }
}

//! Attachment records: one file per volume in the state directory, from which the next process
//! recovers the devices.
//!
//! Invariants:
//! - A record is checksummed and replaced atomically. A corrupt record is renamed and ignored.
//! - The record is written before the device is created. It and the data-loss marker are deleted
//!   after the device is removed.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use ashlar_proto::ids::{ClientId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::client::DataLossMarker;
use crate::node::device::owner::Owner;

const VERSION: u32 = 1;
/// Before the umask. The state directory restricts access.
const FILE_MODE: u32 = 0o666;
const SUFFIX: &str = "json";
const LOST_SUFFIX: &str = "lost";
const LISTINGS_SUFFIX: &str = "listings";

/// How a volume became a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Kernel NBD.
    Nbd,
    /// nbdfuse and a loop device.
    Loop,
    /// ublk.
    Ublk,
}

/// An attachment. Fields are only added.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    /// The volume.
    #[serde(with = "text")]
    pub volume_id: VolumeId,
    /// Its name.
    pub volume: String,
    /// The kind of device.
    pub kind: Kind,
    /// Run of the kernel that has the device.
    pub boot_id: String,
    /// X of /dev/nbdX, /dev/ublkbX or /dev/loopX; absent until the kernel has told it.
    pub index: Option<u32>,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Logical block size.
    pub block_size: u32,
    /// NBD connections, or 1 for the queue of a ublk device.
    pub connections: u32,
    /// When it was attached.
    pub attached_unix_ms: u64,
    /// Another client took the volume over: it is not to be opened again for this device.
    pub fenced: Option<String>,
    /// The epoch in which the last process closed the volume to hand it over, or was about to. Worth something only while metadata names no
    /// later one, and no holder. Of a shared volume: the one in which it had answered everything, closed or not.
    #[serde(default)]
    pub closed_epoch: Option<u64>,
    /// Other clients write to the volume, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// It was published to this node when it was attached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub published: bool,
}

impl Record {
    /// What the kernel is told, and asked for, as the device's backend.
    pub fn backend(&self) -> String {
        Owner::current().device_id(self.volume_id).to_string()
    }

    /// Whether the device waits where its volume is not served for a while, with all that is asked of it and had no answer, and nobody but its users
    /// writes meanwhile.
    pub fn lasts(&self) -> bool {
        self.kind != Kind::Loop && !self.read_only && !self.shared
    }
}

#[derive(Serialize, Deserialize)]
struct File {
    version: u32,
    record: Record,
}

mod text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub fn serialize<T: Display, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<T, D::Error> {
        let text = String::deserialize(from)?;
        text.parse().map_err(D::Error::custom)
    }
}

/// The records of a state directory.
#[derive(Clone, Debug)]
pub struct Records {
    dir: PathBuf,
}

impl Records {
    /// Opens (and makes) the directory.
    ///
    /// # Errors
    /// If it cannot be made.
    pub fn open(state_dir: &Path) -> io::Result<Self> {
        let dir = state_dir.join("attachments");
        fs::create_dir_all(&dir)?;
        Ok(Self { dir })
    }

    fn path(&self, volume: VolumeId) -> PathBuf {
        self.dir.join(format!("{volume}.{SUFFIX}"))
    }

    /// Beside a volume's record: whether its users are to be told of a loss.
    pub fn loss_note(&self, volume: VolumeId) -> DataLossMarker {
        DataLossMarker::new(self.path(volume).with_extension(LOST_SUFFIX))
    }

    /// The only listings under which a replay may begin, if an earlier attempt has noted some (W14).
    /// Like the device, the note does not need to outlive the kernel.
    pub(super) fn noted_listings(&self, volume: VolumeId) -> io::Result<Option<Vec<u64>>> {
        match fs::read(self.path(volume).with_extension(LISTINGS_SUFFIX)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes).unwrap_or_default())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces that note, or removes it.
    pub(super) fn note_listings(&self, volume: VolumeId, all: Option<&[u64]>) -> io::Result<()> {
        let path = self.path(volume).with_extension(LISTINGS_SUFFIX);
        match all {
            Some(all) => ashlar_platform::fs::replace(&path, &serde_json::to_vec(all)?, FILE_MODE),
            None => match fs::remove_file(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                result => result,
            },
        }
    }

    /// Makes a record durable, in place of the volume's former one.
    ///
    /// # Errors
    /// If the file system refuses.
    pub fn save(&self, record: &Record) -> io::Result<()> {
        let path = self.path(record.volume_id);
        ashlar_platform::fs::replace(&path, &encode(record)?, FILE_MODE)
    }

    /// Removes a volume's record, if there is one.
    ///
    /// # Errors
    /// If the file system refuses.
    pub fn remove(&self, volume: VolumeId) -> io::Result<()> {
        // First: it would be about the users of the next device.
        self.loss_note(volume).remove()?;
        match fs::remove_file(self.path(volume)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => {
                self.note_listings(volume, None)?;
                fs::File::open(&self.dir)?.sync_all()
            }
        }
    }

    /// All records that can be believed. Others are set aside, under a name that is not looked at again.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn load(&self) -> io::Result<Vec<Record>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path.extension().is_none_or(|e| e != SUFFIX) {
                continue;
            }
            match decode(&fs::read(&path)?) {
                Ok(record) if path == self.path(record.volume_id) => records.push(record),
                outcome => {
                    let why = outcome
                        .err()
                        .unwrap_or_else(|| "the file name does not match the volume id".into());
                    let aside = path.with_extension("unreadable");
                    tracing::error!(
                        path = %path.display(), why,
                        "renamed a corrupt attachment record to *.unreadable; if its device \
                         still exists, disconnect it manually (nbd-client -d)"
                    );
                    fs::rename(&path, aside)?;
                }
            }
        }
        records.sort_by(|a, b| a.volume.cmp(&b.volume));
        Ok(records)
    }
}

/// The bytes of a record's file: one line of JSON, and a line with its CRC-32C.
///
/// # Errors
/// It cannot be written as JSON.
pub fn encode(record: &Record) -> io::Result<Vec<u8>> {
    let mut bytes = serde_json::to_vec(&File {
        version: VERSION,
        record: record.clone(),
    })?;
    let sum = crc32c::crc32c(&bytes);
    writeln!(bytes, "\n{sum:08x}")?;
    Ok(bytes)
}

/// A record from the bytes of its file.
///
/// # Errors
/// Why they cannot be believed.
pub fn decode(bytes: &[u8]) -> Result<Record, String> {
    let text = std::str::from_utf8(bytes).map_err(|e| e.to_string())?;
    let (body, sum) = text
        .strip_suffix('\n')
        .and_then(|t| t.rsplit_once('\n'))
        .ok_or("truncated record")?;
    let sum = u32::from_str_radix(sum, 16).map_err(|e| e.to_string())?;
    if crc32c::crc32c(body.as_bytes()) != sum {
        return Err("checksum mismatch".into());
    }
    let file: File = serde_json::from_str(body).map_err(|e| e.to_string())?;
    if file.version != VERSION {
        return Err(format!("unknown record version {}", file.version));
    }
    Ok(file.record)
}

/// The client id of a state directory, made at the first call. Metadata lets the same client open again
/// what it holds.
///
/// # Errors
/// If it cannot be read or made.
pub fn client_id(state_dir: &Path) -> io::Result<ClientId> {
    let path = state_dir.join("client-id");
    match fs::read_to_string(&path) {
        Ok(text) => text.trim().parse().map_err(|e| {
            let text = format!("{}: {e}", path.display());
            io::Error::new(io::ErrorKind::InvalidData, text)
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let id = ClientId::generate();
            ashlar_platform::fs::replace(&path, format!("{id}\n").as_bytes(), FILE_MODE)?;
            Ok(id)
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn record(name: &str) -> Record {
        Record {
            volume_id: VolumeId::generate(),
            volume: name.to_owned(),
            kind: Kind::Nbd,
            boot_id: "b".into(),
            index: Some(3),
            read_only: false,
            block_size: 512,
            connections: 2,
            attached_unix_ms: 1,
            fenced: None,
            closed_epoch: None,
            shared: false,
            published: false,
        }
    }

    #[test]
    fn the_bytes_of_a_record() {
        let mut r = record("data");
        r.volume_id = "0197f4a0-0000-7000-8000-000000000001".parse().unwrap();
        let expected = concat!(
            r#"{"version":1,"record":{"volume_id":"0197f4a0-0000-7000-8000-000000000001","volume":"data","kind":"nbd","#,
            r#""boot_id":"b","index":3,"read_only":false,"block_size":512,"connections":2,"attached_unix_ms":1,"fenced":null,"closed_epoch":null}}"#,
        );
        let bytes = String::from_utf8(encode(&r).unwrap()).unwrap();
        let sum = crc32c::crc32c(expected.as_bytes());
        assert_eq!(bytes, format!("{expected}\n{sum:08x}\n"));
        assert_eq!(decode(bytes.as_bytes()).unwrap(), r);
    }

    #[test]
    fn records_are_found_again_and_replaced_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::open(dir.path()).unwrap();
        let (mut a, b) = (record("a"), record("b"));
        records.save(&b).unwrap();
        records.save(&a).unwrap();
        a.index = Some(9);
        records.save(&a).unwrap();
        assert_eq!(records.load().unwrap(), [a.clone(), b.clone()]);
        let note = records.loss_note(a.volume_id);
        note.make().unwrap();
        assert_eq!(records.load().unwrap(), [a.clone(), b.clone()]);
        records.remove(a.volume_id).unwrap();
        records.remove(a.volume_id).unwrap();
        assert!(!note.is_there());
        assert_eq!(Records::open(dir.path()).unwrap().load().unwrap(), [b]);
    }

    #[test]
    fn a_damaged_record_is_set_aside_and_the_others_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::open(dir.path()).unwrap();
        let (good, bad) = (record("good"), record("bad"));
        records.save(&good).unwrap();
        let path = records.path(bad.volume_id);
        let whole = encode(&bad).unwrap();
        for at in [0, 20, whole.len() / 2, whole.len() - 3] {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            fs::write(&path, &damaged).unwrap();
            assert_eq!(
                records.load().unwrap(),
                std::slice::from_ref(&good),
                "byte {at}"
            );
            assert!(!path.exists());
        }
        for cut in [0, 1, whole.len() / 2, whole.len() - 1] {
            fs::write(&path, &whole[..cut]).unwrap();
            assert_eq!(
                records.load().unwrap(),
                std::slice::from_ref(&good),
                "cut at {cut}"
            );
        }
        // A whole record under another volume's name is not believed either.
        fs::write(records.path(VolumeId::generate()), &whole).unwrap();
        assert_eq!(records.load().unwrap(), [good]);
    }

    #[test]
    fn the_client_id_stays() {
        let dir = tempfile::tempdir().unwrap();
        let id = client_id(dir.path()).unwrap();
        assert_eq!(client_id(dir.path()).unwrap(), id);
        fs::write(dir.path().join("client-id"), "nonsense").unwrap();
        assert!(client_id(dir.path()).is_err());
    }
}

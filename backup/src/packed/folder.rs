//! The names of the objects of one page of a volume, and what a listing says about its packs.

use std::collections::BTreeMap;
use std::fmt;

use futures::TryStreamExt as _;
use object_store::ObjectMeta;
use uuid::Uuid;

use super::pack;
use crate::repository::id::ContentId;
use crate::{Repository, Result};

/// The prefix of all folders.
pub(crate) const ROOT: &str = "packs";

/// The prefix `packs/VOLUME/PAGE`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Folder {
    pub volume: Uuid,
    pub page: u64,
}

/// A UUID of version 7, which sorts by time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct PackId(pub Uuid);

/// An object with blocks of a pack. Its name holds all of these fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PackObject {
    pub folder: Folder,
    pub pack: PackId,
    /// Random. It is part of every nonce in the object.
    pub version: Uuid,
    pub blocks: usize,
    pub bytes: usize,
    /// It has only blocks that a later backup uploaded again.
    pub is_patch: bool,
}

/// The listed objects of a pack. A lost pack has none.
#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) struct Listed {
    pub objects: Vec<PackObject>,
    /// Those objects, and the marker if there is one.
    pub files: Vec<ObjectMeta>,
}

/// The objects of a folder.
#[derive(Default, Debug)]
pub(crate) struct Listing {
    pub packs: BTreeMap<PackId, Listed>,
    pub maps: Vec<(ContentId, ObjectMeta)>,
}

impl fmt::Display for Folder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ROOT}/{}/{}", self.volume, self.page)
    }
}

impl Folder {
    /// The folder of a name, and the rest of it.
    pub fn split(name: &str) -> Option<(Self, &str)> {
        let (prefix, file) = name.rsplit_once('/')?;
        let mut parts = prefix.split('/').skip(1);
        let folder = Self {
            volume: parts.next()?.parse().ok()?,
            page: parts.next()?.parse().ok()?,
        };
        (folder.to_string() == prefix).then_some((folder, file))
    }

    pub fn map_name(self, id: ContentId) -> String {
        format!("{self}/{id}.map")
    }

    /// The common prefix of a pack's objects.
    pub fn pack_name(self, pack: PackId) -> String {
        format!("{self}/{}", pack.0.simple())
    }

    fn marker_name(self, pack: PackId) -> String {
        format!("{}.suspect", self.pack_name(pack))
    }

    /// Makes the next backup read a pack, and repair it (B8).
    pub async fn mark_suspect(self, repository: &Repository, pack: PackId) -> Result<()> {
        repository
            .storage
            .put(&self.marker_name(pack), b"suspect\n".to_vec())
            .await
    }

    pub async fn list(self, repository: &Repository) -> Result<Listing> {
        let (mut found, mut listing) = (
            repository.storage.list(&self.to_string()),
            Listing::default(),
        );
        while let Some(file) = found.try_next().await? {
            listing.add(file);
        }
        Ok(listing)
    }
}

impl PackId {
    /// The pack that a name, or the prefix of one, belongs to.
    pub fn of(name: &str) -> Option<(Folder, Self)> {
        let (folder, file) = Folder::split(name)?;
        Some((folder, Self(file.split('.').next()?.parse().ok()?)))
    }

    /// The id in the marker of a corrupt map, which breaks its folder's seal (B10). No pack has it.
    pub fn of_map(name: &str) -> Option<(Folder, Self)> {
        let (folder, file) = Folder::split(name)?;
        let id = ContentId::parse(file.strip_suffix(".map")?)?;
        Some((folder, Self(Uuid::from_bytes(*id.bytes().first_chunk()?))))
    }
}

impl PackObject {
    pub fn name(&self) -> String {
        let suffix = if self.is_patch { "patch" } else { "pack" };
        let (pack, version) = (self.folder.pack_name(self.pack), self.version.simple());
        format!("{pack}.{version}.{}.{}.{suffix}", self.blocks, self.bytes)
    }

    pub fn parse(name: &str) -> Option<Self> {
        let (folder, pack) = PackId::of(name)?;
        let mut parts = name.split('.').skip(1);
        let object = Self {
            folder,
            pack,
            version: parts.next()?.parse().ok()?,
            blocks: parts.next()?.parse().ok()?,
            bytes: parts.next()?.parse().ok()?,
            is_patch: parts.next()? == "patch",
        };
        let is_bounded = (1..=pack::BLOCKS_MAX).contains(&object.blocks)
            && object.bytes <= pack::bytes_max(object.blocks);
        (is_bounded && object.name() == name).then_some(object)
    }
}

impl Listed {
    /// The pack's only object, unless the pack is suspect or lost.
    pub fn regular(&self) -> Option<&PackObject> {
        match (&self.objects[..], &self.files[..]) {
            ([object], [file]) if !object.is_patch && file.size == object.bytes as u64 => {
                Some(object)
            }
            _ => None,
        }
    }

    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }
}

impl Listing {
    /// Ignores names that Ashlar does not write.
    pub fn add(&mut self, file: ObjectMeta) {
        let name = file.location.as_ref();
        let map =
            Folder::split(name).and_then(|(_, rest)| ContentId::parse(rest.strip_suffix(".map")?));
        if let Some(id) = map {
            self.maps.push((id, file));
        } else if let Some((folder, pack)) = PackId::of(name) {
            let object = PackObject::parse(name);
            if object.is_some() || name == folder.marker_name(pack) {
                let listed = self.packs.entry(pack).or_default();
                listed.objects.extend(object);
                listed.files.push(file);
            }
        }
    }

    pub fn pack(&self, pack: PackId) -> &Listed {
        static LOST: Listed = Listed {
            objects: Vec::new(),
            files: Vec::new(),
        };
        self.packs.get(&pack).unwrap_or(&LOST)
    }
}

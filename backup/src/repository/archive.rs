//! A cheap test of whether a lifecycle rule has archived some of many objects (B12).

use std::collections::BTreeMap;

use object_store::ObjectMeta;

use crate::{Repository, Result};

/// By default, S3 leaves smaller objects in their class.
const ARCHIVED_BYTES_MIN: u64 = 128 << 10;

/// Rules act by age, above some size. So these are the oldest objects of each power of 2 in size.
#[derive(Default)]
pub(crate) struct Probes(BTreeMap<u32, ObjectMeta>);

impl Probes {
    pub fn offer(&mut self, file: &ObjectMeta) {
        let class = file.size.max(ARCHIVED_BYTES_MIN / 2).ilog2();
        let oldest = self.0.entry(class).or_insert_with(|| file.clone());
        if (file.last_modified, oldest.size) < (oldest.last_modified, file.size) {
            oldest.clone_from(file);
        }
    }

    pub async fn find_archived(&self, repository: &Repository) -> Result<bool> {
        for file in self
            .0
            .values()
            .filter(|_| !repository.storage.is_directory())
        {
            if is_archived(repository, file.location.as_ref(), file.size as usize).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

pub(crate) async fn is_archived(repository: &Repository, name: &str, bytes: usize) -> Result<bool> {
    match repository.storage.get_range(name, 0..1, bytes).await {
        // Other damage is found where the backup needs the object.
        Err(error) if error.is_damage() => Ok(error.is_archived()),
        read => read.map(|_| false),
    }
}

//! The collection of pages and segments.
//!
//! Memory: at most 21 bytes per referenced segment, and half as much again while the table grows.

use std::collections::HashSet;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use crate::job::sweep::{Sweep, unknown};
use crate::repository::codec::Kind;
use crate::repository::id::ContentId;
use crate::repository::manifest::{Page, content_name, parse_content_name};
use crate::{Repository, Result};

/// Folders that are listed, and requests to delete, at the same time.
const FOLDERS_IN_FLIGHT: usize = 8;

/// With fewer segments, a listing per folder would return mostly empty pages.
const MANY_SEGMENTS: usize = 256 * 1000;

/// The pages and segments that backups need, by the first 8 bytes of their names only: there are millions. Where garbage has a name that begins
/// as one of theirs it stays; nothing else can come of that.
#[derive(Default)]
pub(crate) struct Needed(HashSet<u64>);

impl Needed {
    /// Does not say whether it was there: that may have been another one.
    fn add(&mut self, id: &ContentId) {
        self.0.insert(id.prefix());
    }

    fn may_have(&self, id: &ContentId) -> bool {
        self.0.contains(&id.prefix())
    }
}

/// These pages and their segments.
pub(crate) async fn needed(repository: &Repository, pages: Vec<Page>) -> Result<Needed> {
    let mut needed = Needed::default();
    let mut reading = repository.read_pages(pages);
    while let Some((page, ids)) = reading.next().await {
        needed.add(&page.id);
        let ids = ids.map_err(|e| unknown(&content_name(Kind::Page, page.id), e))?;
        ids.iter().for_each(|id| needed.add(id));
    }
    Ok(needed)
}

pub(crate) async fn sweep(sweep: &Sweep<'_>, needed: &Needed) -> Result<()> {
    let mut swept = stream::iter(folders(needed))
        .map(|folder| sweep_folder(sweep, folder, needed))
        .buffer_unordered(FOLDERS_IN_FLIGHT);
    let mut outcome = Ok(());
    while let Some(folder) = swept.next().await {
        outcome = outcome.and(folder.inspect_err(|_| sweep.stop()));
    }
    outcome
}

/// The folders of pages and segments, each time from another one on.
fn folders(needed: &Needed) -> Vec<String> {
    if needed.0.len() < MANY_SEGMENTS {
        return vec!["pages".to_owned(), "data".to_owned()];
    }
    let first = Uuid::new_v4().as_bytes()[0];
    let all = (0..=u8::MAX).map(|n| first.wrapping_add(n));
    all.flat_map(|n| [format!("pages/{n:02x}"), format!("data/{n:02x}")])
        .collect()
}

async fn sweep_folder(sweep: &Sweep<'_>, folder: String, needed: &Needed) -> Result<()> {
    let mut listing = sweep.repository.storage.list(&folder);
    while sweep.has_time()
        && let Some(file) = listing.try_next().await?
    {
        if let Some((_, id)) = parse_content_name(file.location.as_ref()) {
            sweep.judge(&file, needed.may_have(&id)).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64, rest: u8) -> ContentId {
        let mut bytes = [rest; ContentId::BYTES];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        ContentId::new(bytes)
    }

    fn entry_bytes<T>(_: &HashSet<T>) -> usize {
        size_of::<T>()
    }

    #[test]
    fn what_backups_need_takes_little_memory() {
        // One more, and there are twice as many slots: the worst that there is.
        let count = (1 << 17) / 8 * 7 + 1;
        let mut needed = Needed::default();
        (0..count).for_each(|n| needed.add(&id(n, 0)));
        // Seven of eight slots may be in use; each has a byte beside it.
        let slots = needed.0.capacity() / 7 * 8;
        assert!(slots * (entry_bytes(&needed.0) + 1) <= 21 * count as usize);
    }

    #[test]
    fn a_name_that_begins_as_a_needed_one_is_kept_and_no_needed_one_is_lost() {
        let mut needed = Needed::default();
        needed.add(&id(1, 1));
        needed.add(&id(1, 2));
        needed.add(&id(2, 1));
        for kept in [id(1, 1), id(1, 2), id(2, 1), id(1, 3)] {
            assert!(needed.may_have(&kept));
        }
        assert!(!needed.may_have(&id(3, 1)));
    }
}

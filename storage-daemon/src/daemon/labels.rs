//! Labels of disks: what operators say of them, and what they are made of.
//!
//! Invariant: what an operator says wins over what was found out, and only that is written down.

use std::collections::BTreeMap;
use std::path::Path;

use ashlar_platform::disk::Media;
use ashlar_proto::ids::DiskId;
use ashlar_proto::unstable::device;

use super::{Daemon, DiskReport};
use crate::discover::devices::partitioned_device;
use crate::error::IdentityError;

/// Says what a disk is made of: `nvme`, `ssd` or `hdd`, or what an operator calls it.
const MEDIA_LABEL: &str = "media";

/// Most labels of a disk that an operator gives, and the longest key or value: what the metadata cluster takes, and one less.
const LABELS_MAX: usize = 63;
const LABEL_BYTES_MAX: usize = 320;

/// A change of a disk's labels.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LabelChange {
    /// Given, or given another value.
    pub set: BTreeMap<String, String>,
    /// Taken away.
    pub remove: Vec<String>,
}

impl LabelChange {
    /// Why the metadata cluster would not take labels changed so, if it would not.
    ///
    /// # Errors
    /// The reason.
    pub fn check(&self, labels: &BTreeMap<String, String>) -> Result<(), String> {
        let mut changed = labels.clone();
        self.apply(&mut changed);
        let fits = |(key, value): (&String, &String)| {
            (1..=LABEL_BYTES_MAX).contains(&key.len()) && value.len() <= LABEL_BYTES_MAX
        };
        if !changed.iter().all(fits) {
            return Err(format!(
                "keys must have 1 to {LABEL_BYTES_MAX} bytes, values at most {LABEL_BYTES_MAX}"
            ));
        }
        // One of them may be told by the daemon itself.
        if changed.len() > LABELS_MAX + 1 {
            return Err(format!("a disk has at most {LABELS_MAX} labels"));
        }
        Ok(())
    }

    /// The same for the labels of a new disk.
    ///
    /// # Errors
    /// The reason.
    pub fn check_new(labels: &BTreeMap<String, String>) -> Result<(), String> {
        let mut all = labels.clone();
        all.entry(MEDIA_LABEL.to_owned()).or_default();
        Self::default().check(&all)
    }

    /// Carries it out.
    pub fn apply(&self, labels: &mut BTreeMap<String, String>) {
        labels.retain(|key, _| !self.remove.contains(key));
        labels.extend(self.set.clone());
    }
}

impl Daemon {
    /// Changes what an operator says of a disk, now and after every restart; `None`: there is no such disk.
    pub async fn label_disk(
        &self,
        disk: DiskId,
        change: LabelChange,
    ) -> Result<Option<DiskReport>, IdentityError> {
        let path = {
            let disks = self.disks.lock().await;
            let mut slots = disks.iter();
            let found = slots.find(|(_, slot)| slot.disk == disk && !disk.is_nil());
            found.map(|(path, _)| path.clone())
        };
        let Some(path) = path else {
            return Ok(None);
        };
        let told = self.file.lock().await.label(disk, |l| change.apply(l))?;
        let labels = with_detected(&path, told);
        self.update_slot(&path, |slot| slot.labels = labels).await;
        self.changed.notify_one();
        let mut reports = self.reports().await.into_iter();
        Ok(reports.find(|r| r.disk == disk))
    }
}

/// Adds a disk's media and a partition's device, unless an operator has set them.
pub(super) fn with_detected(
    path: &Path,
    mut labels: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    if let Some(media) = Media::of(path).filter(|_| !labels.contains_key(MEDIA_LABEL)) {
        labels.insert(MEDIA_LABEL.to_owned(), media.to_string());
    }
    if let Some(name) = partitioned_device(path).filter(|_| labels.len() <= LABELS_MAX) {
        labels.entry(device::LABEL.to_owned()).or_insert(name);
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_change_one_by_one_and_stay_few() {
        let labels = |n: usize| (0..n).map(|i| (i.to_string(), "x".to_owned())).collect();
        let change = LabelChange {
            set: [("1".to_owned(), "y".to_owned())].into(),
            remove: vec!["0".to_owned(), "z".to_owned()],
        };
        let mut changed: BTreeMap<String, String> = labels(3);
        change.apply(&mut changed);
        let expected = [("1", "y"), ("2", "x")];
        let expected = expected.map(|(k, v)| (k.to_owned(), v.to_owned()));
        assert_eq!(changed, BTreeMap::from(expected));
        assert!(change.check(&labels(LABELS_MAX + 2)).is_ok());
        assert!(change.check(&labels(LABELS_MAX + 3)).is_err());
        let long = LabelChange {
            set: [("k".to_owned(), "v".repeat(LABEL_BYTES_MAX + 1))].into(),
            remove: Vec::new(),
        };
        assert!(long.check(&BTreeMap::new()).is_err());
        assert!(LabelChange::check_new(&labels(LABELS_MAX)).is_ok());
        assert!(LabelChange::check_new(&labels(LABELS_MAX + 1)).is_err());
    }

    #[test]
    fn what_an_operator_calls_a_disk_stays() {
        let named: BTreeMap<String, String> = [(MEDIA_LABEL.to_owned(), "tape".to_owned())].into();
        assert_eq!(with_detected(Path::new("/"), named.clone()), named);
        assert!(with_detected(Path::new("/not/there"), BTreeMap::new()).is_empty());
    }
}

//! The schedule parameters of a StorageClass, which become volume labels
//! (docs/internals/backup.md, J10). The metadata cluster validates the cron expression.

use std::collections::HashMap;

use ashlar_proto::class_schedule::{BACKUP_LABEL, ClassSchedule, SNAPSHOT_LABEL};

use crate::error::{Error, Result};

/// The parameters with the times and the number to keep, and their label.
const KINDS: [(&str, &str, &str); 2] = [
    ("backupSchedule", "backupKeep", BACKUP_LABEL),
    ("snapshotSchedule", "snapshotKeep", SNAPSHOT_LABEL),
];
const DEFAULT_KEEP: u32 = 7;

/// For messages.
pub const ACCEPTED: &str =
    "backupSchedule and snapshotSchedule (cron), backupKeep and snapshotKeep (a number)";

/// Whether a parameter is one of these.
pub fn is_key(key: &str) -> bool {
    KINDS
        .iter()
        .any(|(times, keep, _)| key == *times || key == *keep)
}

/// The labels for these parameters.
pub fn labels(parameters: &HashMap<String, String>) -> Result<Vec<(String, String)>> {
    let namespace = parameters
        .get("csi.storage.k8s.io/pvc/namespace")
        .map_or("", String::as_str);
    let mut labels = Vec::new();
    for (times, keep, label) in KINDS {
        let invalid = |why: String| Error::invalid(format!("parameters[{keep}]"), why);
        let number = parameters.get(keep).map(|text| text.trim().parse());
        let number = number
            .transpose()
            .map_err(|_| invalid("must be a whole number".to_owned()))?;
        match parameters.get(times) {
            Some(cron) => {
                let schedule = ClassSchedule {
                    cron: cron.trim(),
                    keep: number.unwrap_or(DEFAULT_KEEP),
                    namespace,
                };
                labels.push((label.to_owned(), schedule.to_string()));
            }
            None if number.is_some() => return Err(invalid(format!("needs {times}"))),
            None => {}
        }
    }
    Ok(labels)
}

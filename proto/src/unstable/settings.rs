//! The volume settings that are stored as labels (docs/reference/volume-settings.md).
//!
//! Invariants:
//! - A missing or invalid label means the default, because earlier releases stored any value.
//! - A value that a release gave a meaning keeps it.
//! - The state machine never calls [`check`]: older members apply the same log.

use std::collections::{BTreeMap, HashMap};

use super::size::Space;
use crate::labels;
use crate::placement::Placement;
use crate::weight::Weight;

/// A volume's share of a busy disk.
pub const WEIGHT: Setting<Weight> = Setting {
    label: Weight::LABEL,
    accepted: "1 to 1000",
    default: Weight::DEFAULT,
    parser: |text| text.parse().ok(),
};

/// Whether a replica follows the volume's client.
pub const PLACEMENT: Setting<Placement> = Setting {
    label: Placement::LABEL,
    accepted: "spread, local",
    default: Placement::Spread,
    parser: Placement::parse,
};

/// The most space per replica that a volume's snapshots may retain (S13).
pub const SNAPSHOT_SPACE_LIMIT: Setting<Option<Space>> = Setting {
    label: labels::SNAPSHOT_SPACE_LIMIT,
    accepted: "a size such as 50Gi, or a percentage such as 200%",
    default: None,
    parser: |text| Space::parse(text).ok().map(Some),
};

/// Whether reads may spill over to replicas in other zones (Q8).
pub const CROSS_ZONE_READS: Setting<bool> = Setting::flag(labels::CROSS_ZONE_READS, false);

/// Whether a snapshot freezes the mounted file system (S12). A requested snapshot may have it too.
pub const FREEZE: Setting<bool> = Setting::flag(labels::FREEZE, true);

const ALL: [&dyn Row; 5] = [
    &WEIGHT,
    &PLACEMENT,
    &SNAPSHOT_SPACE_LIMIT,
    &CROSS_ZONE_READS,
    &FREEZE,
];

/// Label of a volume that got its other labels from a backup. Its value is the backup id.
pub const RESTORED_FROM: &str = "ashlar.io/restored-from";

/// A name of at least this length is still recognized with two typos, a shorter one with one.
const LONG_NAME_BYTES: usize = 9;

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Setting<T> {
    /// The label that stores it.
    pub label: &'static str,
    /// The valid values, for messages.
    pub accepted: &'static str,
    default: T,
    parser: fn(&str) -> Option<T>,
}

impl Setting<bool> {
    const fn flag(label: &'static str, default: bool) -> Self {
        Self {
            label,
            accepted: "true, false",
            default,
            parser: |text| text.parse().ok(),
        }
    }
}

impl<T: Copy + PartialEq> Setting<T> {
    /// The setting of a volume with these labels.
    pub fn of(&self, labels: &impl Labels) -> T {
        self.of_value(labels.value(self.label))
    }

    pub(crate) fn of_value(&self, value: Option<&String>) -> T {
        let parsed = value.and_then(|text| (self.parser)(text));
        parsed.unwrap_or(self.default)
    }

    /// Parses a value that a user gave.
    ///
    /// # Errors
    /// If it is invalid.
    pub fn parse(&self, text: &str) -> Result<T, SettingError> {
        (self.parser)(text).ok_or_else(|| self.error(self.label, text))
    }

    /// The label that stores a value that a user gave. The default needs none.
    ///
    /// # Errors
    /// If it is invalid.
    pub fn label_for(&self, text: &str) -> Result<Option<(String, String)>, SettingError> {
        let is_needed = self.parse(text)? != self.default;
        Ok(is_needed.then(|| (self.label.to_owned(), text.to_owned())))
    }

    fn error(&self, label: &str, value: &str) -> SettingError {
        SettingError {
            label: label.to_owned(),
            value: value.to_owned(),
            setting: self.label,
            accepted: self.accepted,
        }
    }
}

/// The labels of a volume, in a message or in the metadata.
pub trait Labels {
    /// The value of one label.
    fn value(&self, label: &str) -> Option<&String>;
}

impl Labels for HashMap<String, String> {
    fn value(&self, label: &str) -> Option<&String> {
        self.get(label)
    }
}

impl Labels for BTreeMap<String, String> {
    fn value(&self, label: &str) -> Option<&String> {
        self.get(label)
    }
}

/// A label that is meant as a setting, but has no effect.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SettingError {
    /// The label's name. It differs from `setting` if it is mistyped.
    pub label: String,
    /// The label's value.
    pub value: String,
    /// The label of the setting that is meant.
    pub setting: &'static str,
    /// The valid values of that setting.
    pub accepted: &'static str,
}

impl std::fmt::Display for SettingError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            label,
            value,
            setting,
            accepted,
        } = self;
        match label == setting {
            true => write!(f, "label {label}: invalid value {value:?}"),
            false => write!(
                f,
                "label {label:?} with the value {value:?} is no setting; use {setting}"
            ),
        }?;
        write!(f, "; accepted: {accepted}")
    }
}

impl std::error::Error for SettingError {}

/// The labels with an invalid value or a mistyped name of a setting, in the order of their names.
/// Any other name is valid: it may be a setting of a later release.
pub fn errors<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> Vec<SettingError> {
    let errors = labels
        .into_iter()
        .filter_map(|(label, value)| ALL.iter().find_map(|row| row.judge(label, value)));
    let mut errors: Vec<_> = errors.collect();
    errors.sort();
    errors
}

/// Checks the labels that a user sets on a volume.
///
/// # Errors
/// The first of [`errors`].
pub fn check<'a>(
    labels: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Result<(), SettingError> {
    errors(labels).into_iter().next().map_or(Ok(()), Err)
}

/// A setting, whatever its type.
trait Row {
    /// The error of a label that is meant as this setting.
    fn judge(&self, label: &str, value: &str) -> Option<SettingError>;
}

impl<T: Copy + PartialEq> Row for Setting<T> {
    fn judge(&self, label: &str, value: &str) -> Option<SettingError> {
        if label == self.label {
            return self.parse(value).err();
        }
        let (name, meant) = (bare_name(label)?, bare_name(self.label)?);
        let typos = if meant.len() < LONG_NAME_BYTES { 1 } else { 2 };
        let is_close = name.len().abs_diff(meant.len()) <= typos
            && strsim::osa_distance(&name, &meant) <= typos;
        is_close.then(|| self.error(label, value))
    }
}

/// The name of one of Ashlar's labels, without its prefix, case and separators.
fn bare_name(label: &str) -> Option<String> {
    let label = label.to_ascii_lowercase();
    let name = label.strip_prefix("csi.").unwrap_or(&label);
    Some(
        name.strip_prefix("ashlar.io/")?
            .replace(['-', '_', '.'], ""),
    )
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn one(label: &str, value: &str) -> BTreeMap<String, String> {
        [(label.to_owned(), value.to_owned())].into()
    }

    #[test]
    fn values_that_had_an_effect_keep_it() {
        for (text, bytes) in [
            ("150%", 1500),
            ("+5 %", 50),
            ("0", 0),
            (" 10 gib\n", 10 << 30),
            ("1.5M", 1_500_000),
        ] {
            let labels = one(SNAPSHOT_SPACE_LIMIT.label, text);
            assert_eq!(check(&labels), Ok(()));
            let limit = SNAPSHOT_SPACE_LIMIT.of(&labels).unwrap();
            assert_eq!(limit.bytes_of(1000), bytes, "{text}");
        }
        assert_eq!(WEIGHT.of(&one("ashlar.io/weight", "007")).get(), 7);
        let local = one("csi.ashlar.io/placement", "local");
        assert_eq!(PLACEMENT.of(&local), Placement::Local);
        assert!(CROSS_ZONE_READS.of(&one("ashlar.io/cross-zone-reads", "true")));
        assert!(!FREEZE.of(&one("ashlar.io/freeze", "false")));
    }

    #[test]
    fn an_invalid_value_is_an_error_and_reads_as_the_default() {
        fn invalid<T: Copy + PartialEq + std::fmt::Debug>(row: Setting<T>, text: &str, default: T) {
            let labels = one(row.label, text);
            assert_eq!(row.of(&labels), default);
            let error = check(&labels).unwrap_err().to_string();
            let parts = [row.label, text, row.accepted];
            assert!(parts.iter().all(|part| error.contains(part)), "{error}");
        }
        invalid(WEIGHT, "1001", Weight::DEFAULT);
        invalid(PLACEMENT, "near", Placement::default());
        invalid(SNAPSHOT_SPACE_LIMIT, "10GiBB", None);
        invalid(CROSS_ZONE_READS, "yes", false);
        invalid(FREEZE, "False", true);
    }

    #[test]
    fn a_mistyped_name_is_an_error_that_names_the_setting() {
        for (label, setting) in [
            ("ashlar.io/wieght", WEIGHT.label),
            ("csi.ashlar.io/weight", WEIGHT.label),
            ("ashlar.io/placement", PLACEMENT.label),
            ("ashlar.io/snapshotSpaceLimit", SNAPSHOT_SPACE_LIMIT.label),
            (
                "ashlar.io/snapshots-space-limits",
                SNAPSHOT_SPACE_LIMIT.label,
            ),
            ("Ashlar.io/cross_zone_read", CROSS_ZONE_READS.label),
        ] {
            let error = check(&one(label, "1")).unwrap_err().to_string();
            assert!(error.contains(&format!("use {setting};")), "{error}");
        }
    }

    #[test]
    fn other_labels_are_free() {
        for label in [
            "weight",
            "example.com/weight",
            "ashlar.io/later-setting",
            "csi.ashlar.io/frontend",
            crate::class_schedule::SNAPSHOT_LABEL,
            labels::FROZEN,
            RESTORED_FROM,
        ] {
            assert_eq!(check(&one(label, "any")), Ok(()));
        }
    }
}

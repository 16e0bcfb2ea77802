//! The catalog of actions. Each is a form whose fields are the arguments of one `ashlar` command.
//!
//! Invariant: a field's value becomes one argument, and is never parsed as an option.

use std::collections::BTreeMap;

use serde::Serialize;
use tonic::Status;

/// The longest value of a field.
const VALUE_BYTES_MAX: usize = 1024;
/// The archive that the action `support-bundle` writes.
pub(super) const BUNDLE: &str = "ashlar-support.tar.zst";

/// The values of a form, by field name. Empty fields are absent.
pub(super) type Values = BTreeMap<String, String>;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Action {
    VolumeCreate,
    VolumeDelete,
    Snapshot,
    SnapshotDelete,
    Backup,
    BackupDelete,
    BackupGc,
    Restore,
    RestoreInto,
    Revert,
    Clone,
    CloneSnapshot,
    Expand,
    Replicas,
    Limits,
    TrashRestore,
    TrashPurge,
    TrashEmpty,
    ScheduleCreate,
    ScheduleUpdate,
    SchedulePause,
    ScheduleResume,
    ScheduleDelete,
    NodeDrain,
    NodeUncordon,
    DiskAdd,
    DiskEvacuate,
    DiskUncordon,
    Scrub,
    SupportBundle,
}

#[derive(Serialize)]
pub(super) struct Form {
    pub action: Action,
    pub title: &'static str,
    /// The subcommand and its fixed options.
    #[serde(skip)]
    words: &'static str,
    fields: &'static [Field],
}

#[derive(Clone, Copy, Serialize)]
struct Field {
    name: &'static str,
    label: &'static str,
    hint: &'static str,
    required: bool,
    /// A checkbox, whose option has no value.
    switch: bool,
    /// `None` for a positional argument.
    #[serde(skip)]
    option: Option<&'static str>,
}

const fn option(name: &'static str, label: &'static str, hint: &'static str) -> Field {
    Field {
        name,
        label,
        hint,
        required: false,
        switch: false,
        option: Some(name),
    }
}

const fn positional(name: &'static str, label: &'static str, hint: &'static str) -> Field {
    Field {
        option: None,
        ..option(name, label, hint).required()
    }
}

impl Field {
    const fn required(mut self) -> Self {
        self.required = true;
        self
    }

    const fn switch(mut self) -> Self {
        self.switch = true;
        self
    }

    /// A required field whose option has another name.
    const fn passed_as(mut self, option: &'static str) -> Self {
        self.option = Some(option);
        self.required()
    }
}

const VOLUME: Field = positional("volume", "Volume", "");
const NEW_VOLUME: Field = positional("name", "Name of the new volume", "");
const SNAPSHOT: Field = positional("snapshot", "Snapshot", "");
const BACKUP: Field = positional("backup", "Backup", "Its id, or the start of it");
const SCHEDULE: Field = positional("schedule", "Schedule", "");
const TRASHED: Field = positional("id", "Volume", "");
const NODE: Field = positional("node", "Node", "");
const DISK: Field = positional("disk", "Disk", "");
const REPOSITORY: Field = option(
    "repository",
    "Repository",
    "s3://BUCKET/PREFIX or file:///DIRECTORY. Default: ASHLAR_BACKUP_REPOSITORY",
);
const KEY_FILE: Field = option(
    "key-file",
    "Key file",
    "A path where the command runs. Default: ASHLAR_BACKUP_KEY_FILE",
);
const CRON: Field = option("cron", "Cron expression", "0 3 * * * is daily at 03:00 UTC");
const KEEP: Field = option("keep", "Keep", "Snapshots or backups per volume");
const KEEP_FOR: Field = option(
    "keep-for",
    "Keep by age",
    "Such as hourly=2d,daily=30d, or none",
);
const SELECTED: Field = option("volume", "Volume", "Give a volume or labels");
const LABELS: Field = option("labels", "Labels", "Such as team=web");
const RATE: &str = "Such as 100MiB/s, or none";

const fn form(
    action: Action,
    title: &'static str,
    words: &'static str,
    fields: &'static [Field],
) -> Form {
    Form {
        action,
        title,
        words,
        fields,
    }
}

pub(super) static FORMS: &[Form] = &[
    form(
        Action::VolumeCreate,
        "Create a volume",
        "volume create",
        &[
            positional("name", "Name", "On Kubernetes, create a claim instead"),
            option("size", "Size", "Such as 10GiB").required(),
            option("pool", "Pool", "Default: the only pool"),
            option("replicas", "Replicas", "1 to 5. Default: the pool's"),
        ],
    ),
    form(
        Action::VolumeDelete,
        "Delete a volume",
        "volume delete --yes",
        &[VOLUME],
    ),
    form(
        Action::Snapshot,
        "Take a snapshot",
        "snapshot create",
        &[VOLUME, option("name", "Name", "").required()],
    ),
    form(
        Action::SnapshotDelete,
        "Delete a snapshot",
        "snapshot delete --yes",
        &[SNAPSHOT],
    ),
    form(
        Action::Backup,
        "Back up",
        "backup create",
        &[VOLUME.passed_as("volume"), REPOSITORY, KEY_FILE],
    ),
    form(
        Action::BackupDelete,
        "Delete a backup",
        "backup delete --yes",
        &[BACKUP, REPOSITORY, KEY_FILE],
    ),
    form(
        Action::BackupGc,
        "Free the space of deleted backups",
        "backup gc",
        &[REPOSITORY, KEY_FILE],
    ),
    form(
        Action::Restore,
        "Restore to a new volume",
        "backup restore",
        &[BACKUP, NEW_VOLUME.passed_as("volume"), REPOSITORY, KEY_FILE],
    ),
    form(
        Action::RestoreInto,
        "Restore over a volume",
        "backup restore --yes",
        &[VOLUME.passed_as("into"), BACKUP, REPOSITORY, KEY_FILE],
    ),
    form(
        Action::Revert,
        "Revert to a snapshot",
        "snapshot revert --yes",
        &[VOLUME, SNAPSHOT],
    ),
    form(
        Action::Clone,
        "Clone a volume",
        "volume create",
        &[VOLUME.passed_as("from-volume"), NEW_VOLUME],
    ),
    form(
        Action::CloneSnapshot,
        "Clone a snapshot",
        "volume create",
        &[SNAPSHOT.passed_as("from-snapshot"), NEW_VOLUME],
    ),
    form(
        Action::Expand,
        "Expand",
        "volume resize",
        &[VOLUME, positional("size", "New size", "Such as 20GiB")],
    ),
    form(
        Action::Replicas,
        "Change the replicas",
        "volume set",
        &[
            VOLUME,
            option("replicas", "Replicas", "1 to 5").required(),
            option(
                "min-replicas",
                "Minimum for writes",
                "Default: 2 from 3 replicas up, else 1",
            ),
        ],
    ),
    form(
        Action::Limits,
        "Change the limits",
        "volume set",
        &[
            VOLUME,
            option("read-iops", "Read IOPS", "A number, or none"),
            option("write-iops", "Write IOPS", "A number, or none"),
            option("read-bandwidth", "Read bandwidth", RATE),
            option("write-bandwidth", "Write bandwidth", RATE),
            option(
                "weight",
                "Weight",
                "The share of a busy disk, from 1 to 1000",
            ),
        ],
    ),
    form(
        Action::TrashRestore,
        "Restore from the trash",
        "trash restore",
        &[TRASHED, option("name", "Name", "Default: its former name")],
    ),
    form(
        Action::TrashPurge,
        "Purge from the trash",
        "trash purge --yes",
        &[TRASHED],
    ),
    // The plan adds the volumes.
    form(
        Action::TrashEmpty,
        "Empty the trash",
        "trash purge --yes",
        &[],
    ),
    form(
        Action::ScheduleCreate,
        "Create a schedule",
        "schedule create",
        &[
            positional("name", "Name", ""),
            CRON.required(),
            KEEP.required(),
            KEEP_FOR,
            SELECTED,
            LABELS,
            option(
                "backup-to",
                "Repository",
                "Empty for a schedule of snapshots",
            ),
            option("key-file", "Key file", "A path on the backup workers"),
        ],
    ),
    form(
        Action::ScheduleUpdate,
        "Edit a schedule",
        "schedule update",
        &[SCHEDULE, CRON, KEEP, KEEP_FOR, SELECTED, LABELS],
    ),
    form(
        Action::SchedulePause,
        "Pause a schedule",
        "schedule pause",
        &[SCHEDULE],
    ),
    form(
        Action::ScheduleResume,
        "Resume a schedule",
        "schedule resume",
        &[SCHEDULE],
    ),
    form(
        Action::ScheduleDelete,
        "Delete a schedule",
        "schedule delete --yes",
        &[SCHEDULE],
    ),
    form(
        Action::NodeDrain,
        "Drain a node",
        "node drain --wait",
        &[NODE],
    ),
    form(
        Action::NodeUncordon,
        "Uncordon a node",
        "node uncordon",
        &[NODE],
    ),
    form(
        Action::DiskAdd,
        "Add a disk",
        "disk add",
        &[
            NODE.passed_as("node"),
            positional("path", "Path", "A device or file on the node"),
            option("format", "Format it", "A blank disk needs this").switch(),
            option(
                "size",
                "Size",
                "Creates a file of this size, such as 100GiB",
            ),
            option("label", "Labels", "For pool selectors, such as tier=fast"),
        ],
    ),
    form(
        Action::DiskEvacuate,
        "Evacuate a disk",
        "disk evacuate --wait",
        &[DISK],
    ),
    form(
        Action::DiskUncordon,
        "Uncordon a disk",
        "disk uncordon",
        &[DISK],
    ),
    form(Action::Scrub, "Scrub", "scrub start --wait", &[VOLUME]),
    form(
        Action::SupportBundle,
        "Collect a support bundle",
        "support-bundle --to=ashlar-support.tar.zst",
        &[option(
            "kubernetes",
            "Kubernetes namespace",
            "Adds its pods, events and logs; needs kubectl",
        )],
    ),
];

impl Form {
    pub fn named(name: &str) -> Result<&'static Self, Status> {
        let is_named = |form: &&Self| serde_json::json!(form.action) == name;
        let unknown = || Status::not_found(format!("no action is named {name:?}"));
        FORMS.iter().find(is_named).ok_or_else(unknown)
    }

    /// The trimmed values. The command itself judges their meaning.
    pub fn check(&self, given: &Values) -> Result<Values, Status> {
        let mut values = Values::new();
        for (name, value) in given {
            let Some(field) = self.fields.iter().find(|field| field.name == name) else {
                return Err(Status::invalid_argument(format!(
                    "the action has no field {name:?}"
                )));
            };
            let value = value.trim();
            let problem = if value.len() > VALUE_BYTES_MAX {
                format!("is longer than {VALUE_BYTES_MAX} bytes")
            } else if ashlar_platform::terminal::escape(value) != value {
                "contains a control character".to_owned()
            } else if field.switch && !matches!(value, "" | "true") {
                "must be true or empty".to_owned()
            } else {
                values.extend((!value.is_empty()).then(|| (name.clone(), value.to_owned())));
                continue;
            };
            return Err(Status::invalid_argument(format!(
                "{} {problem}",
                field.label
            )));
        }
        Ok(values)
    }

    /// Refuses values that lack a required field.
    pub fn require(&self, values: &Values) -> Result<(), Status> {
        let mut required = self.fields.iter().filter(|field| field.required);
        match required.find(|field| !values.contains_key(field.name)) {
            Some(field) => Err(Status::invalid_argument(format!(
                "{} is required",
                field.label
            ))),
            None => Ok(()),
        }
    }

    /// The arguments of `ashlar`.
    pub fn arguments(&self, values: &Values) -> Vec<String> {
        let words = self.words.split(' ').map(str::to_owned);
        let (mut options, mut arguments): (Vec<_>, Vec<_>) =
            words.partition(|word| word.starts_with('-'));
        let mut positionals = Vec::new();
        for field in self.fields {
            match (values.get(field.name), field.option) {
                (None, _) => {}
                (Some(value), None) => positionals.push(value.clone()),
                (Some(_), Some(option)) if field.switch => options.push(format!("--{option}")),
                (Some(value), Some(option)) => options.push(format!("--{option}={value}")),
            }
        }
        if positionals.iter().any(|value| value.starts_with('-')) {
            arguments.append(&mut options);
            arguments.push("--".to_owned());
        }
        [arguments, positionals, options].concat()
    }
}

/// A command line that a POSIX shell splits into exactly these arguments.
pub(super) fn command_line(program: &str, arguments: &[impl AsRef<str>]) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@+".contains(c);
    let words = arguments.iter().map(|word| match word.as_ref() {
        word if !word.is_empty() && word.chars().all(is_plain) => format!(" {word}"),
        word => format!(" '{}'", word.replace('\'', r"'\''")),
    });
    words.fold(program.to_owned(), |line, word| line + &word)
}

//! Errors of whole operations, which span the repository, the metadata cluster and volume I/O.

use self::FailureKind as Kind;
use crate::BackupError;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// The class of a failure, which determines exit codes and retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureKind {
    /// An argument or key is invalid.
    Usage,
    /// A repository, backup, volume or snapshot does not exist.
    NotFound,
    /// The current state forbids the operation.
    Conflict,
    /// A service did not respond. A retry may succeed.
    Unavailable,
    /// Any other failure.
    Other,
}

const FULL_HINT: &str = "the repository is full: enlarge it, or run `ashlar backup delete` and then \
                         `ashlar backup gc --grace-hours 0`";

/// A failed operation, described for an operator.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The class.
    pub kind: FailureKind,
    /// The operation and the cause.
    pub message: String,
    /// The next step.
    pub hint: Option<&'static str>,
}

impl Failure {
    pub(crate) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            hint: None,
        }
    }

    pub(crate) fn hint(self, hint: &'static str) -> Self {
        Self {
            hint: Some(hint),
            ..self
        }
    }

    pub(crate) fn is_full_repository(&self) -> bool {
        self.hint == Some(FULL_HINT)
    }

    /// Prefixes the message.
    pub(crate) fn context(self, context: &str) -> Self {
        Self {
            message: format!("{context}: {}", self.message),
            ..self
        }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        use BackupError as E;
        let kind = match &error {
            E::NoRepository(_) | E::NoBackup(_) => Kind::NotFound,
            E::Url { .. }
            | E::Variable { .. }
            | E::KeyFile { .. }
            | E::KeyMissing
            | E::KeyUnused
            | E::KeyWrong { .. } => Kind::Usage,
            E::Ambiguous(_) => Kind::Usage,
            E::Locked { .. } | E::LockLost | E::GarbageUnknown { .. } | E::Mismatch(_) => {
                Kind::Conflict
            }
            E::Storage { .. } => Kind::Unavailable,
            _ => Kind::Other,
        };
        let hint = match &error {
            E::NoRepository(_) => Some(
                "`ashlar backup create` creates one; if it existed, check that its file system is mounted",
            ),
            E::NoBackup(_) | E::Ambiguous(_) => {
                Some("run `ashlar backup list` to see the existing backups")
            }
            E::Damaged { .. } | E::Missing(_) => Some(
                "`ashlar backup verify` shows which backups are intact, and `ashlar backup restore --salvage` restores what is left of one",
            ),
            E::GarbageUnknown { .. } => Some(
                "find the unreadable backup with `ashlar backup verify --quick`, delete it, and retry",
            ),
            E::Locked { .. } => Some(
                "wait for that operation; the lock of a dead process expires after 15 minutes, or run \
             `ashlar backup gc --break-locks`",
            ),
            _ if error.is_full() => Some(FULL_HINT),
            E::Storage { .. } => Some(
                "check the store, and for S3 AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and \
             AWS_SECRET_ACCESS_KEY; a repeated backup resumes where it stopped",
            ),
            _ => None,
        };
        let mut message = brief(&error.to_string());
        // The root cause of an object store error is in its source chain.
        let mut source = std::error::Error::source(&error).and_then(std::error::Error::source);
        while let Some(cause) = source {
            let text = brief(&cause.to_string());
            if !message.contains(&text) {
                message = format!("{message}: {text}");
            }
            source = cause.source();
        }
        Self {
            kind,
            message,
            hint,
        }
    }
}

/// Reduces an S3 error document, which repeats the whole request, to its code.
fn brief(text: &str) -> String {
    let Some((before, document)) = text.split_once("<?xml") else {
        return text.to_owned();
    };
    let between = |open: &str, close: &str| {
        let rest = document.split_once(open)?.1;
        Some(rest.split_once(close)?.0)
    };
    match between("<Code>", "</Code>") {
        Some(code) => format!("{before}{code}"),
        None => before.trim_end_matches([':', ' ']).to_owned(),
    }
}

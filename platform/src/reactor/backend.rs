//! The process's choice between the io_uring and epoll back ends.
//!
//! Invariants:
//! - A probe decides, never the kernel's version.
//! - A forced back end is used, or no reactor starts.

use std::io;
use std::str::FromStr;
use std::sync::OnceLock;

use super::uring;

/// The environment variable that holds a [`Preference`].
pub const VARIABLE: &str = "ASHLAR_IO_BACKEND";

static INITIAL: OnceLock<Selection> = OnceLock::new();
/// Replaces [`INITIAL`] if the kernel starts to refuse io_uring while the process runs.
static FALLBACK: OnceLock<Selection> = OnceLock::new();

/// The kernel interface below a reactor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Backend {
    /// io_uring for everything.
    IoUring,
    /// epoll for sockets; Linux AIO and a thread pool for disks.
    Epoll,
}

impl Backend {
    /// `io_uring` or `epoll`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::IoUring => "io_uring",
            Self::Epoll => "epoll",
        }
    }
}

/// The value of `--io-backend`: `auto`, `io-uring` or `epoll`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Preference(Option<Backend>);

impl FromStr for Preference {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "" | "auto" => Ok(Self(None)),
            "io-uring" | "io_uring" => Ok(Self(Some(Backend::IoUring))),
            "epoll" => Ok(Self(Some(Backend::Epoll))),
            _ => Err(format!(
                "{text:?} is not an I/O back end; use auto, io-uring or epoll"
            )),
        }
    }
}

/// The back end of this process, and why it was chosen.
#[derive(Debug)]
pub struct Selection {
    backend: Backend,
    cause: &'static str,
    reason: String,
    is_usable: bool,
}

const FORCED: &str = "forced";

impl Selection {
    fn new(preference: Preference) -> Self {
        let forced = format!("forced by --io-backend or {VARIABLE}");
        if preference.0 == Some(Backend::Epoll) {
            return Self::of(Backend::Epoll, FORCED, forced);
        }
        match (preference.0, uring::probe()) {
            (None, Ok(())) => Self::of(Backend::IoUring, "default", "available".to_owned()),
            (None, Err(error)) => Self::after_refusal(&error),
            (Some(backend), Ok(())) => Self::of(backend, FORCED, forced),
            (Some(_), Err(error)) => Self::unusable(format!(
                "io_uring is {forced}, but {}; allow it, or choose auto",
                Self::after_refusal(&error).reason
            )),
        }
    }

    fn of(backend: Backend, cause: &'static str, reason: String) -> Self {
        Self {
            backend,
            cause,
            reason,
            is_usable: true,
        }
    }

    fn unusable(reason: String) -> Self {
        Self {
            is_usable: false,
            ..Self::of(Backend::IoUring, FORCED, reason)
        }
    }

    fn after_refusal(error: &io::Error) -> Self {
        let sysctl = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled");
        let (cause, reason) = match (error.raw_os_error(), sysctl.unwrap_or_default().trim()) {
            (Some(libc::EPERM), "1") => (
                "sysctl",
                "the sysctl kernel.io_uring_disabled is 1, which limits io_uring to processes with \
                 CAP_SYS_ADMIN or in the group kernel.io_uring_group",
            ),
            (Some(libc::EPERM), "2") => ("sysctl", "the sysctl kernel.io_uring_disabled is 2"),
            (Some(libc::EPERM | libc::EACCES), _) => (
                "denied",
                "a seccomp profile or a security module denies io_uring",
            ),
            (Some(libc::ENOSYS), _) => (
                "missing",
                "the kernel lacks io_uring, or a seccomp profile hides it",
            ),
            _ => {
                let reason = format!("io_uring cannot be set up: {error}");
                return Self::of(Backend::Epoll, "failed", reason);
            }
        };
        Self::of(Backend::Epoll, cause, reason.to_owned())
    }

    /// The back end of new reactors.
    #[must_use]
    pub fn backend(&self) -> Backend {
        self.backend
    }

    /// The reason as a label: `default`, `forced`, `sysctl`, `denied`, `missing` or `failed`.
    #[must_use]
    pub fn cause(&self) -> &'static str {
        self.cause
    }

    /// The reason as text.
    #[must_use]
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// Whether a flag or the environment made the choice.
    #[must_use]
    pub fn is_forced(&self) -> bool {
        self.cause == FORCED
    }

    pub(super) fn usable(&self) -> io::Result<Backend> {
        if !self.is_usable {
            return Err(io::Error::other(self.reason.clone()));
        }
        Ok(self.backend)
    }
}

/// Chooses and logs the back end. Call it before the first reactor starts.
///
/// # Errors
/// If io_uring is forced and unavailable.
pub fn select(preference: Preference) -> io::Result<()> {
    let selection = INITIAL.get_or_init(|| Selection::new(preference));
    let backend = selection.usable()?.name();
    tracing::info!(backend, reason = selection.reason, "I/O back end selected");
    Ok(())
}

/// The current choice. Without an earlier [`select`], it follows [`VARIABLE`].
#[must_use]
pub fn selected() -> &'static Selection {
    let from_environment = || {
        let text = std::env::var_os(VARIABLE).unwrap_or_default();
        match text.to_string_lossy().parse() {
            Ok(preference) => Selection::new(preference),
            Err(error) => Selection::unusable(format!("{VARIABLE}: {error}")),
        }
    };
    FALLBACK
        .get()
        .unwrap_or_else(|| INITIAL.get_or_init(from_environment))
}

/// The current choice, if this process has needed one.
#[cfg(feature = "observe")]
pub(crate) fn in_use() -> Option<&'static Selection> {
    FALLBACK
        .get()
        .or(INITIAL.get())
        .filter(|selection| selection.is_usable)
}

/// Switches new rings to epoll after `error` from io_uring, or returns it if that is no remedy.
pub(super) fn fall_back(error: io::Error) -> io::Result<()> {
    let lacks_descriptors = matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE));
    if lacks_descriptors || selected().is_forced() {
        return Err(error);
    }
    let selection = FALLBACK.get_or_init(|| Selection::after_refusal(&error));
    tracing::warn!(
        reason = selection.reason,
        "new threads use the epoll back end"
    );
    Ok(())
}

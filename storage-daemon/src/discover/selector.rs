//! Disk selectors: a literal path, or a shell pattern.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use glob::{MatchOptions, Pattern};

/// As in a shell: wildcards match neither `/` nor a leading dot.
const SHELL: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: true,
};

/// One `--disk` or `--exclude` of `storage-daemon discover`.
#[derive(Clone, Debug)]
pub enum Selector {
    /// Names one file or device.
    Path(PathBuf),
    /// Contains `*`, `?` or `[...]`.
    Pattern(Pattern),
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if !text.starts_with('/') {
            return Err("the path must be absolute".to_owned());
        }
        if !text.contains(['*', '?', '[']) {
            return Ok(Self::Path(text.into()));
        }
        // `glob` would read these differently from a shell, and an exclusion would silently miss.
        if text.contains("[:") || text.contains("**") {
            return Err("`**` and classes such as [[:digit:]] are not supported; \
                        use `*` and ranges such as [0-9]"
                .to_owned());
        }
        let pattern = Pattern::new(&text.replace("[^", "[!"));
        pattern.map(Self::Pattern).map_err(|e| e.to_string())
    }
}

impl Selector {
    /// The selected paths, with symbolic links resolved. A literal path is returned even if it
    /// does not exist.
    pub(super) fn expand(&self) -> Result<Vec<PathBuf>, glob::GlobError> {
        match self {
            Self::Path(path) => Ok(vec![path.canonicalize().unwrap_or_else(|_| path.clone())]),
            Self::Pattern(pattern) => {
                // The pattern was validated when it was parsed.
                let matches = glob::glob_with(pattern.as_str(), SHELL).into_iter();
                let paths: Vec<_> = matches.flatten().collect::<Result<_, _>>()?;
                Ok(paths.iter().filter_map(|p| p.canonicalize().ok()).collect())
            }
        }
    }

    /// Whether this selector may select `device` once that appears. The target of a link below
    /// `/dev` (`/dev/disk/by-id/...`, `/dev/mapper/...`) is unknown until the link exists.
    pub(super) fn may_select(&self, device: &Path) -> bool {
        let is_link = |path: &Path| path.starts_with("/dev") && path.components().count() > 3;
        match self {
            Self::Path(path) => !path.exists() && (path == device || is_link(path)),
            Self::Pattern(pattern) => {
                pattern.matches_path_with(device, SHELL) || is_link(Path::new(pattern.as_str()))
            }
        }
    }
}

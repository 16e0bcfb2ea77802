//! The binaries of one Ashlar build.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Runs a tool to its end, and returns what it printed.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        error.trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A directory of binaries.
#[derive(Clone, Debug)]
pub struct Programs(PathBuf);

impl Programs {
    /// The build that this binary belongs to.
    pub fn own() -> Result<Self> {
        Ok(Self(std::env::current_exe()?.with_file_name("")))
    }

    /// Another build. Fails unless it can run a cluster and a client.
    pub fn at(directory: &str) -> Result<Self> {
        let programs = Self(std::path::absolute(directory)?);
        for name in ["ashlar", "metadata-raft", "nbd-client", "storage-daemon"] {
            programs.path(name)?;
        }
        Ok(programs)
    }

    /// The path of a binary, which must exist.
    pub fn path(&self, name: &str) -> Result<PathBuf> {
        let path = self.0.join(name);
        ensure!(
            path.is_file(),
            "{} is missing; `make bench-setup` builds all binaries",
            path.display()
        );
        Ok(path)
    }

    /// Fills the empty `directory` with the same build, whose daemons and clients serve under a
    /// `launcher`, a shell command that must keep their pid.
    pub fn with_launcher(&self, launcher: &str, directory: &Path) -> Result<Self> {
        let serve =
            |name| format!(r#"[ "$1" != serve ] || exec {launcher} "${{0%/*}}/real/{name}" "$@""#);
        let wrappers = ["storage-daemon", "nbd-client"].map(|name| (name, serve(name)));
        self.wrapped(&wrappers, directory)
    }

    /// Fills the empty `directory` with the same build, whose daemons get `--cache-mib`.
    ///
    /// `ashlar dev` of release 0.1.0 cannot pass that flag. It starts the `storage-daemon` beside
    /// its own resolved path, so it is copied next to a wrapper.
    pub fn with_cache(&self, mib: u64, directory: &Path) -> Result<Self> {
        let prelude = format!(r#"[ "$1" != serve ] || set -- "$@" --cache-mib={mib}"#);
        self.wrapped(&[("storage-daemon", prelude)], directory)
    }

    /// The same build, in which each named binary is a script that begins with a line of shell.
    fn wrapped(&self, preludes: &[(&str, String)], directory: &Path) -> Result<Self> {
        fs::copy(self.path("ashlar")?, directory.join("ashlar"))
            .with_context(|| format!("cannot copy ashlar to {}", directory.display()))?;
        symlink(&self.0, directory.join("real"))?;
        for name in ["metadata-raft", "nbd-client", "storage-daemon"] {
            let path = directory.join(name);
            let Some((_, prelude)) = preludes.iter().find(|(wrapped, _)| *wrapped == name) else {
                symlink(self.path(name)?, path)?;
                continue;
            };
            let script = format!("#!/bin/sh\n{prelude}\nexec \"${{0%/*}}/real/{name}\" \"$@\"\n");
            fs::write(&path, script)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        }
        Ok(Self(directory.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn only_a_serving_daemon_gets_the_cache_size() {
        let [real, wrapped] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let open = || Programs::at(real.path().to_str().unwrap());
        for name in ["ashlar", "metadata-raft", "nbd-client", "storage-daemon"] {
            let error = open().unwrap_err().to_string();
            assert!(error.contains(&format!("{name} is missing")), "{error}");
            symlink("/bin/echo", real.path().join(name)).unwrap();
        }
        let programs = open().unwrap().with_cache(4, wrapped.path()).unwrap();
        let run = |command| {
            let mut shell = Command::new("sh");
            shell.arg(programs.path("storage-daemon").unwrap());
            shell.arg(command).output().unwrap().stdout
        };
        assert_eq!(run("serve"), b"serve --cache-mib=4\n");
        assert_eq!(run("format"), b"format\n");
    }
}

//! Checks of the kernel: its version, io_uring, modules and huge pages.

use std::fs;
use std::path::Path;

use ashlar_platform::reactor::backend::{self, Backend};
use ashlar_platform::reactor::{Reactor, ReactorConfig};
use procfs::KernelVersion;

use super::{Check, Verdict};

/// Each module with the feature that needs it. A node that only stores data needs none.
const MODULES: [(&str, &str); 6] = [
    ("nbd", "attaching volumes"),
    ("loop", "read-only claims"),
    ("dm_snapshot", "read-only claims"),
    ("dm_crypt", "encrypted volumes"),
    ("nfsd", "the kernel NFS server for RWX"),
    ("ublk_drv", "the ublk front end"),
];

pub(super) fn checks() -> Vec<Check> {
    let uname = rustix::system::uname();
    let release = uname.release().to_string_lossy();
    let mut checks = vec![
        Check::new("kernel", version(&release), Verdict::Warning),
        io_backend(),
        Check::new("huge pages", huge_pages(), Verdict::Warning),
    ];
    for (name, feature) in MODULES {
        let state = module(Path::new("/"), &release, name).map(str::to_owned);
        let state = state.ok_or_else(|| format!("not found; needed for {feature}"));
        checks.push(Check::new(
            &format!("module {name}"),
            state,
            Verdict::Warning,
        ));
    }
    checks
}

fn io_backend() -> Check {
    if let Err(error) = Reactor::new(ReactorConfig::default()) {
        return Check::new("io_uring", Err(error.to_string()), Verdict::Failed);
    }
    let selection = backend::selected();
    let detail = format!(
        "using {}: {}",
        selection.backend().name(),
        selection.reason()
    );
    let state = if selection.backend() == Backend::IoUring || selection.is_forced() {
        Ok(detail)
    } else {
        Err(detail)
    };
    Check::new("io_uring", state, Verdict::Warning)
}

fn version(release: &str) -> Result<String, String> {
    match release.parse::<KernelVersion>() {
        Ok(version) if version >= KernelVersion::new(6, 1, 0) => Ok(release.to_owned()),
        Ok(version) if version < KernelVersion::new(5, 14, 0) => Err(format!(
            "{release}; attaching volumes needs Linux 5.14, and kernels before 6.1 are not tested"
        )),
        _ => Err(format!("{release}; kernels before 6.1 are not tested")),
    }
}

fn huge_pages() -> Result<String, String> {
    let modes = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled");
    let modes = modes.unwrap_or_default();
    match modes.split(['[', ']']).nth(1) {
        Some(mode) if mode != "never" => Ok(mode.to_owned()),
        _ => Err("off; large requests can be slow, so set them to madvise".to_owned()),
    }
}

/// How a module is available, if it is.
fn module(root: &Path, release: &str, name: &str) -> Option<&'static str> {
    let is_listed = |index: &str| {
        let index = root.join("lib/modules").join(release).join(index);
        let text = fs::read_to_string(index).unwrap_or_default();
        let files = text.lines().filter_map(|line| line.split(':').next());
        let mut stems = files.filter_map(|file| file.rsplit('/').next()?.split('.').next());
        stems.any(|stem| stem.replace('-', "_") == name)
    };
    if root.join("sys/module").join(name).exists() {
        Some("loaded")
    } else if is_listed("modules.builtin") {
        Some("built in")
    } else {
        is_listed("modules.dep").then_some("installed, not loaded")
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn old_kernels_get_a_warning() {
        for release in ["6.1.0-37-amd64", "6.12.9+deb12-amd64", "7.0.0"] {
            version(release).unwrap();
        }
        for release in ["5.15.0-91-generic", "6.0.19", ""] {
            version(release).unwrap_err();
        }
    }

    #[test]
    fn modules_are_found_loaded_built_in_or_installed() {
        let root = tempfile::tempdir().unwrap();
        let modules = root.path().join("lib/modules/6.1.0");
        fs::create_dir_all(&modules).unwrap();
        fs::create_dir_all(root.path().join("sys/module/nbd")).unwrap();
        fs::write(modules.join("modules.builtin"), "kernel/block/loop.ko\n").unwrap();
        let dependencies = "kernel/md/dm-crypt.ko.xz: kernel/md/dm-mod.ko.xz\n";
        fs::write(modules.join("modules.dep"), dependencies).unwrap();
        let found = ["nbd", "loop", "dm_crypt", "nfsd"].map(|m| module(root.path(), "6.1.0", m));
        let expected = ["loaded", "built in", "installed, not loaded"].map(Some);
        assert_eq!((&found[..3], found[3]), (&expected[..], None));
    }
}

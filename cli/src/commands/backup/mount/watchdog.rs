//! A shell that removes the image and its devices if this process dies before it has mounted them.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Its input ends without a line only if this process has died. A program that was running then gets
/// a second to end. The kernel defers the removal of devices that are mounted.
const SCRIPT: &str = r#"
read -r _ && exit
sleep 1
for device in $(losetup --noheadings --output NAME --associated "$1"); do
    for name in $(cat /sys/block/"${device##*/}"/holders/*/dm/name); do
        DM_DISABLE_UDEV=1 cryptsetup close --deferred "$name"
    done
    losetup --detach "$device"
done
umount --lazy --no-canonicalize "$1"
rm "$1" && rmdir "${1%/*}"
"#;

/// Dropping it ends the shell without an effect.
pub(super) struct Watchdog(Child);

impl Watchdog {
    /// `image` is the canonical path of the only file in its directory.
    pub fn start(image: &Path) -> io::Result<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT, "sh"]).arg(image).process_group(0);
        shell.stdout(Stdio::null()).stderr(Stdio::null());
        shell.stdin(Stdio::piped()).spawn().map(Self)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if let Some(input) = &mut self.0.stdin {
            let _ = input.write_all(b"\n");
        }
        let _ = self.0.wait();
    }
}

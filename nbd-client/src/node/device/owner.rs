//! Ownership of devices in a kernel that several nodes share (docs/internals/attachments.md).
//!
//! Invariants:
//! - Whatever identifies a volume's device in the kernel derives from [`Owner::device_id`].
//! - A node's owner never changes while it has attachments.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::{fs, io};

use ashlar_proto::ids::{ClientId, VolumeId};

use super::static_dev;

/// The name of the file in the state directory, and the extension of its copy beside the socket.
const FILE: &str = "device-owner";
const FILE_MODE: u32 = 0o644;
/// The kernel's `PROC_PID_INIT_INO`.
const INITIAL_PID_NAMESPACE: u64 = 0xEFFF_FFFC;

/// One process serves one node.
static CURRENT: OnceLock<Owner> = OnceLock::new();

/// A node, as the owner of kernel devices. The default is a node with a kernel of its own.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Owner(Option<ClientId>);

impl Owner {
    /// The owner of the devices of the node service on `socket`.
    ///
    /// # Errors
    /// If the file beside the socket is unreadable.
    pub fn of_service(socket: &Path) -> io::Result<Self> {
        Self::read(&socket.with_extension(FILE))
    }

    /// The id of this node's device of a volume. Its first half is that of the volume's id.
    pub fn device_id(self, volume: VolumeId) -> VolumeId {
        // The second half of a client id is random.
        let mask = self
            .0
            .map_or(0, |client| u128::from_be_bytes(client.0) as u64);
        VolumeId((u128::from_be_bytes(volume.0) ^ u128::from(mask)).to_be_bytes())
    }

    pub(in crate::node) fn current() -> Self {
        CURRENT.get().copied().unwrap_or_default()
    }

    pub(in crate::node) fn shares_kernel(self) -> bool {
        self.0.is_some()
    }

    /// Sets this process's owner, and publishes it beside `socket`. `is_idle`: the process has
    /// locked the state directory, which records no attachment.
    pub(in crate::node) fn establish(
        state_dir: &Path,
        socket: &Path,
        client: ClientId,
        is_idle: bool,
    ) -> io::Result<()> {
        let stored = state_dir.join(FILE);
        if is_idle {
            Self(is_container().then_some(client)).write(&stored)?;
        }
        let owner = Self::read(&stored)?;
        CURRENT
            .get_or_init(|| owner)
            .write(&socket.with_extension(FILE))
    }

    fn read(path: &Path) -> io::Result<Self> {
        match fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self(None)),
            text => Ok(Self(Some(text?.trim().parse().map_err(io::Error::other)?))),
        }
    }

    fn write(self, path: &Path) -> io::Result<()> {
        let Some(client) = self.0 else {
            return if path.exists() {
                fs::remove_file(path)
            } else {
                Ok(())
            };
        };
        let path = std::path::absolute(path)?;
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        ashlar_platform::fs::replace(&path, format!("{client}\n").as_bytes(), FILE_MODE)
    }
}

/// The chart's pod has the `/dev` and the PID namespace of its node.
fn is_container() -> bool {
    let namespace = fs::metadata("/proc/self/ns/pid");
    static_dev::is_static() || namespace.is_ok_and(|n| n.ino() != INITIAL_PID_NAMESPACE)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Releases must agree on them, or a handover would lose its devices.
    #[test]
    fn device_ids_are_stable() {
        let volume = VolumeId([0x11; 16]);
        assert_eq!(Owner::default().device_id(volume), volume);
        let id = Owner(Some(ClientId([0x22; 16]))).device_id(volume);
        assert_eq!(id.to_string(), "11111111-1111-1111-3333-333333333333");
    }
}

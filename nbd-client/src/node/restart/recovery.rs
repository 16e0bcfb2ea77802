//! Startup recovery of the attachments that the previous process recorded.
//!
//! Invariant: if a device is gone, after a reboot or an interrupted detach, its volume is released
//! without being opened (`attachment::cleanup`).

use ashlar_proto::ids::ClientId;

use crate::node::attachment::record::{Kind, Record};
use crate::node::attachment::table::Attachments;
use crate::node::blocking::blocking;
use crate::node::device;
use crate::node::error::NodeError;

impl Attachments {
    /// Starts recovering the recorded devices. Their I/O waits meanwhile.
    pub(in crate::node) async fn recover(&self, client: ClientId) -> Result<(), NodeError> {
        device::guest::install_udev_rules();
        for record in self.shared.records.load().map_err(NodeError::Record)? {
            // Some may have been handed over.
            if self.shared.get(record.volume_id).is_some() {
                continue;
            }
            let record = self.leftover(record)?;
            match (record.kind, record.index) {
                (Kind::Nbd, Some(_)) => self.recover_device(record, client, None)?,
                (Kind::Ublk, Some(index)) if !device::ublk::is_gone(index, record.volume_id) => {
                    self.recover_device(record, client, None)?;
                }
                // Its connections ended with the last process, or there is no device.
                (Kind::Loop | Kind::Ublk, _) | (Kind::Nbd, None) => self.adopt_broken(record)?,
            }
        }
        match blocking(device::connected).await {
            Ok(connected) => {
                for (index, backend) in self.others(&connected) {
                    let device = device::path(index);
                    tracing::info!(device = %device.display(), backend, "found an NBD device that this service does not manage");
                }
            }
            Err(error) => tracing::debug!(%error, "cannot list the kernel's NBD devices"),
        }
        Ok(())
    }

    /// The connected devices that are not attachments, with their backends. Another program created
    /// them, or their records are lost.
    pub(in crate::node) fn others(&self, connected: &[u32]) -> Vec<(u32, String)> {
        let all = self.shared.all();
        let ours = |index: u32| {
            all.iter()
                .any(|a| a.record.kind == Kind::Nbd && a.record.index == Some(index))
        };
        let others = connected.iter().filter(|index| !ours(**index));
        others
            .map(|index| (*index, device::backend(*index).unwrap_or_default()))
            .collect()
    }

    /// The record with its device, if that is still there.
    fn leftover(&self, mut record: Record) -> Result<Record, NodeError> {
        let backend = record.backend();
        record.index = match (record.kind, record.index) {
            // Device numbers are meaningless after a reboot.
            _ if record.boot_id != self.shared.boot_id => None,
            (Kind::Loop, _) => self.loop_paths(record.volume_id).find(),
            (Kind::Nbd, Some(index)) => Some(index).filter(|i| !device::is_gone(*i, &backend)),
            // The previous process exited before it recorded the device number.
            (Kind::Nbd, None) => device::find(&backend)?,
            (Kind::Ublk, None) => device::ublk::find(record.volume_id)?,
            // A stopped device must still be deleted.
            (Kind::Ublk, index) => index,
        };
        Ok(record)
    }
}

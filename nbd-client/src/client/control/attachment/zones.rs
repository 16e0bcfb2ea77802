//! The zones that read selection sees (docs/internals/congestion.md, Q8).

use std::collections::HashMap;

use ashlar_proto::unstable::settings::CROSS_ZONE_READS;
use ashlar_proto::volume::VolumeView;

/// The view of a client in `zone`. Reads never spill over into a known other zone, so a volume that
/// allows this hides those zones. Replicas in the client's own zone stay nearer.
pub(super) fn seen_from(
    zone: &str,
    mut view: VolumeView,
    labels: &HashMap<String, String>,
) -> VolumeView {
    zone.clone_into(&mut view.zone);
    if CROSS_ZONE_READS.of(labels) {
        let others = view.disks.values_mut().filter(|disk| disk.zone != zone);
        others.for_each(|disk| disk.zone.clear());
    }
    view
}

#[cfg(test)]
mod tests {
    use ashlar_proto::rpc::metadata as pb;

    use super::*;

    #[expect(clippy::unwrap_used, reason = "tests")]
    fn zones_seen_with(label: &str) -> Vec<String> {
        let volume = pb::Volume {
            volume_id: vec![1; 16],
            groups: vec![Default::default()],
            labels: [(CROSS_ZONE_READS.label.to_owned(), label.to_owned())].into(),
            ..Default::default()
        };
        let disks = [(1, "a"), (2, "b")].map(|(id, zone)| pb::DiskEndpoint {
            disk_id: vec![id; 16],
            zone: zone.into(),
            ..Default::default()
        });
        let view = VolumeView::from_messages(&volume, &disks).unwrap();
        let view = seen_from("a", view, &volume.labels);
        assert_eq!(view.zone, "a");
        view.disks.into_values().map(|disk| disk.zone).collect()
    }

    #[test]
    fn only_the_label_hides_other_zones() {
        assert_eq!(zones_seen_with("true"), ["a", ""]);
        assert_eq!(zones_seen_with("false"), ["a", "b"]);
    }
}

//! Code generated from `csi-driver/proto/addons/`: the parts of csi-addons that the driver serves.
#![expect(
    clippy::all,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    missing_docs,
    reason = "generated code; the csi-addons specification is the documentation"
)]

pub mod identity {
    tonic::include_proto!("identity");
}

pub mod reclaimspace {
    tonic::include_proto!("reclaimspace");
}

pub mod replication {
    tonic::include_proto!("replication");
}

//! The fuzz targets, one module each, with a test per target that replays its corpus.

/// Checks one input, and panics on a finding.
pub type Target = fn(&[u8]);

mod backup_pack;
mod backup_repository;
mod csi_http2;
mod csi_request;
mod daemon_request;
mod data_frame;
mod descriptor;
mod log_record;
mod metadata_request;
mod metadata_snapshot;
mod mirror_batch;
mod nbd_handshake;
mod nbd_transmission;
mod page_metadata;
mod raft_log;
mod recovery;
mod store_recovery;
mod superblock;
mod texts;

macro_rules! targets {
    ($($name:ident),* $(,)?) => {
        /// Looks up a target by the name of its module and corpus directory.
        pub fn named(name: &str) -> Option<Target> {
            match name {
                $(stringify!($name) => Some($name::fuzz),)*
                _ => None,
            }
        }

        $(#[test]
        fn $name() {
            replay_corpus(stringify!($name), $name::fuzz);
        })*
    };
}

targets!(
    backup_pack,
    backup_repository,
    csi_http2,
    csi_request,
    daemon_request,
    data_frame,
    descriptor,
    log_record,
    metadata_request,
    metadata_snapshot,
    mirror_batch,
    nbd_handshake,
    nbd_transmission,
    page_metadata,
    raft_log,
    recovery,
    store_recovery,
    superblock,
    texts
);

#[cfg(test)]
fn replay_corpus(name: &str, target: Target) {
    let corpus = format!("{}/corpus/{name}", env!("CARGO_MANIFEST_DIR"));
    let entries = std::fs::read_dir(corpus).into_iter().flatten();
    let mut inputs: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    assert!(
        !inputs.is_empty(),
        "no corpus: run `.ci/fuzz.sh keep {name}`"
    );
    inputs.sort();
    for input in inputs {
        println!("{}", input.display());
        target(&std::fs::read(input).unwrap());
    }
}

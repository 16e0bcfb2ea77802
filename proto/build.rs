//! Generates the gRPC code with protox, so that no protoc is needed on the builder's machine.

use prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "proto/metadata.proto",
        "proto/control.proto",
        "proto/daemon.proto",
        "proto/mirror.proto",
        "proto/node.proto",
        "proto/raft.proto",
        "proto/share.proto",
    ];
    let descriptors = protox::compile(files, ["proto"])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure().compile_fds(descriptors)?;
    println!("cargo::rerun-if-changed=proto");
    Ok(())
}

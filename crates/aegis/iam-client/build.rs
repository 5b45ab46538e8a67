//! Compiles the protocol of decisions with protox, so that a build needs no `protoc`.

use std::path::Path;

const PROTO_ROOT: &str = "../../../proto";
const DECISIONS: &str = "../../../proto/hearth/aegis/v1/decisions.proto";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={DECISIONS}");
    let descriptors = protox::compile([Path::new(DECISIONS)], [Path::new(PROTO_ROOT)])?;
    tonic_prost_build::configure().compile_fds(descriptors)?;
    Ok(())
}

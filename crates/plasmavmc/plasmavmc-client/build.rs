//! Compiles the agent protocol with protox, so that a build needs no `protoc`.

use std::path::Path;

const PROTO_ROOT: &str = "../../../proto";
const AGENT: &str = "../../../proto/hearth/agent/v1/agent.proto";
const HOLDINGS: &str = "../../../proto/hearth/agent/v1/holdings.proto";
const DNS: &str = "../../../proto/hearth/agent/v1/dns.proto";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={AGENT}");
    println!("cargo::rerun-if-changed={HOLDINGS}");
    println!("cargo::rerun-if-changed={DNS}");
    let descriptors = protox::compile([AGENT, HOLDINGS, DNS].map(Path::new), [Path::new(PROTO_ROOT)])?;
    tonic_prost_build::configure().compile_fds(descriptors)?;
    Ok(())
}

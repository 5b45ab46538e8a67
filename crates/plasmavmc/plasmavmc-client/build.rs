//! Compiles the agent protocol with protox, so that a build needs no `protoc`.

const PROTO_ROOT: &str = "../../../proto";
const AGENT_PROTOCOL: &str = "../../../proto/hearth/agent/v1";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={AGENT_PROTOCOL}");
    let mut files = Vec::new();
    for entry in std::fs::read_dir(AGENT_PROTOCOL)? {
        files.push(entry?.path());
    }
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    tonic_prost_build::configure().compile_fds(protox::compile(files, [PROTO_ROOT])?)?;
    Ok(())
}

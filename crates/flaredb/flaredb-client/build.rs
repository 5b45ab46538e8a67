//! Compiles proto/kvproto and proto/flaredb with protox: no protoc on the machine is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let roots = ["../../../proto/kvproto", "../../../proto/flaredb"];
    for root in roots {
        println!("cargo:rerun-if-changed={root}");
    }
    let fds = protox::compile(
        [
            "pdpb.proto",
            "keyspacepb.proto",
            "tikvpb.proto",
            "flaredb.proto",
            "recovery.proto",
        ],
        roots,
    )?;
    tonic_prost_build::configure().bytes(".").compile_fds(fds)?;
    Ok(())
}

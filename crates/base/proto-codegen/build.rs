//! Compiles `proto/` with protox, so that `protoc` is not required. Each crate's generated code is written to
//! `OUT_DIR/SERVICE/CRATE`.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use protox::prost::Message;

const PROTO_DIR: &str = "../../../proto";

/// For each crate: its path below `crates/`, its directories below `proto/`, and whether its `bytes` fields
/// are generated as `Bytes`.
const CRATES: [(&str, &[&str], bool); 5] = [
    ("aegis/iam-client", &["hearth/aegis/v1"], false),
    ("chainfire/chainfire-client", &["etcd"], true),
    ("chainfire/chainfire-member", &["chainfire"], true),
    ("flaredb/flaredb-client", &["kvproto", "flaredb"], true),
    ("plasmavmc/plasmavmc-client", &["hearth/agent/v1"], false),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PROTO_DIR}");
    let root = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    // Delete the output of earlier runs, so that stale files are not mistaken for current ones.
    fs::remove_dir_all(&root)?;
    for (package, directories, uses_bytes) in CRATES {
        // Collect the crate's `.proto` files, and the directories in which their imports are looked up.
        let mut files = vec![];
        let mut includes = vec![];
        for directory in directories {
            let path = Path::new(PROTO_DIR).join(directory);
            for entry in fs::read_dir(&path)? {
                files.push(entry?.path());
            }
            // The files under `hearth/` import each other by their path from `proto/`.
            includes.push(if directory.starts_with("hearth/") {
                PROTO_DIR.into()
            } else {
                path
            });
        }
        files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
        files.sort();

        let mut descriptors = protox::compile(files, includes)?;
        let out = root.join(package);
        fs::create_dir_all(&out)?;
        let builder = tonic_prost_build::configure().out_dir(&out);
        // The path `.` selects every field.
        let builder = if uses_bytes { builder.bytes(".") } else { builder };
        builder.compile_fds(descriptors.clone())?;

        // Chainfire, the etcd-compatible store, has a JSON gateway that needs the descriptors at run time.
        // Store them without their comments and source positions.
        if directories == ["etcd"] {
            for file in &mut descriptors.file {
                file.source_code_info = None;
            }
            fs::write(out.join("etcd.bin"), descriptors.encode_to_vec())?;
        }
    }
    Ok(())
}

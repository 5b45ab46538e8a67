//! Describes gRPC interfaces: their methods, message fields and enum values.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use prost_reflect::DescriptorPool;

use crate::Facts;

/// Describes the `.proto` files below a directory.
///
/// # Errors
/// Fails if `protoc` is missing or rejects a file.
pub fn describe(directory: &Path) -> Result<Facts> {
    let files = crate::files(directory, "proto")?;
    let mut facts = Facts::default();
    for file in &files {
        describe_pool(&compile(file, &files, directory)?, &mut facts);
    }
    Ok(facts)
}

/// Compiles `file` with `protoc`. Imports are searched for in its own directory, then in those of `others`,
/// then in `root`.
fn compile(file: &Path, others: &[PathBuf], root: &Path) -> Result<DescriptorPool> {
    let descriptors = tempfile::NamedTempFile::new()?;
    let directories = [file]
        .into_iter()
        .chain(others.iter().map(PathBuf::as_path))
        .filter_map(Path::parent)
        .chain([root]);
    let output = Command::new("protoc")
        .args(directories.flat_map(|directory| [Path::new("-I"), directory]))
        .args(["--include_imports", "-o"])
        .arg(descriptors.path())
        .arg(file.file_name().context("no file name")?)
        .output()
        .context("cannot run protoc (apt-get install protobuf-compiler)")?;
    ensure!(
        output.status.success(),
        "protoc: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(DescriptorPool::decode(
        std::fs::read(descriptors.path())?.as_slice(),
    )?)
}

fn describe_pool(pool: &DescriptorPool, facts: &mut Facts) {
    let stream_prefix = |is_streaming: bool| if is_streaming { "stream " } else { "" };
    for service in pool.services() {
        for method in service.methods() {
            let input = format!(
                "{}{}",
                stream_prefix(method.is_client_streaming()),
                method.input().full_name()
            );
            let output = format!(
                "{}{}",
                stream_prefix(method.is_server_streaming()),
                method.output().full_name()
            );
            facts.add(
                service.full_name(),
                format!("{}({input}) -> {output}", method.name()),
            );
        }
    }
    for message in pool.all_messages() {
        facts.add_item(message.full_name());
        for field in message.fields() {
            let repeated = if field.is_list() { "repeated " } else { "" };
            let kind = field.kind();
            let name = field.name();
            let number = field.number();
            facts.add(
                message.full_name(),
                format!("{repeated}{kind:?} {name} = {number}"),
            );
        }
    }
    for enumeration in pool.all_enums() {
        for value in enumeration.values() {
            facts.add(
                enumeration.full_name(),
                format!("{} = {}", value.name(), value.number()),
            );
        }
    }
}

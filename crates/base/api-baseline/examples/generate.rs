//! Writes the baseline of a release: the files that describe its interfaces, against which later changes are
//! checked for compatibility. The files for the command lines are written elsewhere.
//!
//! `generate.sh` runs this as `generate RELEASE SOURCES PROGRAMS`. `SOURCES` is a checkout of the release,
//! and `PROGRAMS` holds its binaries and its Terraform schema.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use api_baseline::{Facts, config, grpc, openapi, rust_api, stored, terraform, unlisted};

fn main() -> Result<()> {
    let args: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    let [release, sources, programs] = args.as_slice() else {
        bail!("usage: generate RELEASE SOURCES PROGRAMS");
    };
    let release = &release.to_string_lossy();
    let out = api_baseline::directory(release);
    fs::create_dir_all(out.join("openapi"))?;
    let write = |name: &str, facts: Facts| fs::write(out.join(format!("{name}.txt")), facts.to_string());

    for service in &openapi::services(&sources.join("openapi"))? {
        let document = openapi::load(&sources.join("openapi"), service)?;
        fs::write(
            out.join(format!("openapi/{service}.json")),
            format!("{document}\n"),
        )?;
    }

    write("grpc", grpc::describe(&sources.join("proto"))?)?;
    write("clients", rust_api::describe(sources, &rust_api::CLIENTS)?)?;
    write("stored", stored::describe(sources)?)?;
    for (name, paths) in unlisted::AREAS {
        let paths: Vec<String> = paths
            .iter()
            .filter_map(|path| path_in_release(sources, path))
            .collect();
        let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
        write(name, unlisted::describe(sources, &paths)?)?;
    }
    let schemas = serde_json::from_slice(&fs::read(programs.join("terraform.json"))?)?;
    write("terraform", terraform::describe(&schemas))?;
    let keys = config::describe(release, programs)?;
    check_all_keys_are_sampled(&keys)?;
    write("config", keys)?;
    Ok(())
}

/// Returns where the release in `sources` has the file that is now at `path`, if it has it at all.
fn path_in_release(sources: &Path, path: &str) -> Option<String> {
    // In the first releases, each server was a single crate.
    let former = path
        .replace("-member/", "-server/")
        .replace("-nameserver/", "-server/");
    [path.to_owned(), former]
        .into_iter()
        .find(|candidate| sources.join(candidate).exists())
}

/// Fails if the sample configurations omit a key, because that key would go untested.
///
/// In the text of `keys`, an unindented line names a table, and the indented lines below it list the table's
/// keys. A key that the sample lacks has the suffix ` unsampled`.
fn check_all_keys_are_sampled(keys: &Facts) -> Result<()> {
    let text = keys.to_string();
    let is_sampled_elsewhere = |key: &str| text.lines().any(|line| line == key);
    let mut table = "";
    for line in text.lines() {
        if !line.starts_with(' ') {
            table = line;
        }
        // `key` keeps its indentation, which also separates it from `lacks` in the message.
        let Some(key) = line.strip_suffix(" unsampled") else {
            continue;
        };
        // The samples `node` and `local_node` complement each other, so a top-level key needs to be in only
        // one of them.
        let is_node_top_level = table.ends_with("node []");
        ensure!(
            is_node_top_level && is_sampled_elsewhere(key),
            "config-samples.toml lacks{key} in {table}"
        );
    }
    Ok(())
}

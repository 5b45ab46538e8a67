//! Writes all baseline files except those for the command lines. `generate.sh` runs it as `generate RELEASE
//! SOURCES PROGRAMS`.

use std::fs;
use std::path::PathBuf;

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
        // In the first releases each server was a single crate, so fall back to the file's former path.
        let former = |path: &&str| {
            path.replace("-member/", "-server/")
                .replace("-nameserver/", "-server/")
        };
        let former = Vec::from_iter(paths.iter().map(former));
        let existing = |(path, former)| {
            [path, former]
                .into_iter()
                .find(|path: &&str| sources.join(path).exists())
        };
        let paths = paths.iter().copied().zip(former.iter().map(String::as_str));
        let paths = Vec::from_iter(paths.filter_map(existing));
        write(name, unlisted::describe(sources, &paths)?)?;
    }
    let schemas = serde_json::from_slice(&fs::read(programs.join("terraform.json"))?)?;
    write("terraform", terraform::describe(&schemas))?;
    let keys = config::describe(release, programs)?;
    // Fail if the samples omit a key. The two node samples complement each other, so a top-level key needs to
    // be in only one of them.
    let text = keys.to_string();
    let is_sampled = |key: &str| text.lines().any(|line| line == key);
    let mut item = "";
    for line in text.lines() {
        item = if line.starts_with(' ') { item } else { line };
        if let Some(key) = line.strip_suffix(" unsampled") {
            ensure!(
                item.ends_with("node []") && is_sampled(key),
                "config-samples.toml lacks{key} in {item}"
            );
        }
    }
    Ok(write("config", keys)?)
}

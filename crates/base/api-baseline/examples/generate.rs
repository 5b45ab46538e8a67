//! Writes the baseline files, except the command lines. `generate.sh` runs it as `generate SOURCES PROGRAMS`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use api_baseline::{Facts, config, grpc, openapi, rust_api, unlisted};

fn main() -> Result<()> {
    let args: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    let [sources, programs] = args.as_slice() else {
        bail!("usage: generate SOURCES PROGRAMS");
    };
    let out = api_baseline::directory();
    let write = |name: &str, facts: Facts| fs::write(out.join(format!("{name}.txt")), facts.to_string());
    for service in openapi::SERVICES {
        let document = openapi::load(&sources.join("openapi"), service)?;
        fs::write(
            out.join(format!("openapi/{service}.json")),
            format!("{document}\n"),
        )?;
    }
    write("grpc", grpc::describe(&sources.join("proto"))?)?;
    write("clients", rust_api::describe(sources, &rust_api::CLIENTS)?)?;
    for (name, paths) in unlisted::AREAS {
        write(name, unlisted::describe(sources, paths)?)?;
    }
    let keys = config::describe(programs)?;
    ensure!(
        !keys.to_string().contains(" unsampled"),
        "config-samples.toml lacks the keys marked `unsampled`:\n{keys}"
    );
    Ok(write("config", keys)?)
}

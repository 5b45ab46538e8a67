//! Builds `hearth-init` as a static x86-64 program, which `microvm/initrd.rs` embeds.
//!
//! If the host cannot link such a program, the file stays empty, and the node reports that it runs no containers.
//! `HEARTH_INIT` names a program that was built elsewhere.

use std::env;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;

const INIT_CRATE: &str = "../plasmavmc-init";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={INIT_CRATE}");
    println!("cargo::rerun-if-env-changed=HEARTH_INIT");
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let program = match env::var_os("HEARTH_INIT") {
        Some(path) => std::fs::read(path)?,
        None => build(&out_dir).unwrap_or_else(|error| {
            println!("cargo::warning=this build cannot run container images: {error}");
            Vec::new()
        }),
    };
    Ok(std::fs::write(out_dir.join("hearth-init"), program)?)
}

fn build(out_dir: &Path) -> Result<Vec<u8>, Box<dyn Error>> {
    let target = env::var("TARGET")?;
    if !target.starts_with("x86_64-") {
        return Err(
            "guests are x86-64; set HEARTH_INIT to a static `hearth-init` for that architecture".into(),
        );
    }
    // `OUT_DIR` is `PROFILE/build/CRATE-HASH/out`. The builds of one profile share a directory.
    let target_dir = out_dir.ancestors().nth(3).unwrap_or(out_dir).join("guest");
    let mut cargo = Command::new(env::var("CARGO")?);
    cargo
        .args([
            "build",
            "--offline",
            "--locked",
            "--profile",
            "guest",
            "--target",
            &target,
        ])
        .arg("--target-dir")
        .arg(&target_dir)
        .current_dir(INIT_CRATE)
        .env("CARGO_ENCODED_RUSTFLAGS", "-Ctarget-feature=+crt-static")
        // A shared directory for intermediate files would be locked by the outer build.
        .env("CARGO_BUILD_BUILD_DIR", &target_dir)
        .env_remove("RUSTC_WORKSPACE_WRAPPER");
    let output = cargo.output()?;
    if !output.status.success() {
        eprintln!("{}", String::from_utf8_lossy(&output.stderr));
        return Err(
            "cannot build `hearth-init`, which needs the static C library (libc6-dev or glibc-static)".into(),
        );
    }
    Ok(std::fs::read(target_dir.join(target).join("guest/hearth-init"))?)
}

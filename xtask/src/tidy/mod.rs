//! `cargo xtask tidy`: checks the project's structural rules (crate layers, pure cores, manifests and crate
//! headers), and reports file sizes. A pure core is a crate that does no I/O.
//!
//! Each check is a function from text (metadata JSON, manifests, sources) to findings, so that tests can pass
//! in fixtures that each break one rule.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};

use self::finding::Finding;
use crate::workspace::root;

mod coverage;
mod cycles;
mod durable;
mod features;
mod finding;
mod layers;
mod manifests;
mod profiles;
mod programs;
mod sizes;
mod skips;
mod sources;
#[cfg(test)]
mod tests;
mod tuples;

pub(crate) fn run() -> Result<ExitCode> {
    let root = root();
    let mut findings = vec![];
    let packages = layers::parse(&metadata(&root)?)?;
    findings.extend(layers::check(&packages));
    findings.extend(layers::check_base_directory(&packages, &root));
    let root_manifest = fs::read_to_string(root.join("Cargo.toml"))?;
    let dependency_docs = fs::read_to_string(root.join("docs/dependencies.md")).unwrap_or_default();
    findings.extend(manifests::check_dependencies_documented(
        &root_manifest,
        &dependency_docs,
    )?);
    findings.extend(profiles::check(&root_manifest)?);
    findings.extend(features::check(&packages));

    let mut all_files = vec![];
    for package in &packages {
        let manifest = fs::read_to_string(&package.manifest)?;
        findings.extend(manifests::check(&package.name, &manifest)?);
        let files = check_sources(package, &manifest, &root, &mut findings)?;
        findings.extend(cycles::check(&files)?);
        all_files.extend(files);
    }
    findings.extend(coverage::check(&all_files, |path| root.join(path).exists()));

    sizes::print(&rust_files(&root)?, &root)?;
    for finding in &findings {
        println!("tidy: {finding}");
    }
    println!("tidy: {} crates, {} findings", packages.len(), findings.len());
    Ok(if findings.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Appends the findings in a crate's source files to `findings`, and returns the files.
fn check_sources(
    package: &layers::Package,
    manifest: &str,
    root: &Path,
    findings: &mut Vec<Finding>,
) -> Result<Vec<coverage::SourceFile>> {
    let crate_dir = package.manifest.parent().context("a manifest lies in a folder")?;
    let lib = crate_dir.join("src/lib.rs");
    if lib.exists() {
        findings.extend(sources::check_header(&package.name, &fs::read_to_string(&lib)?));
    }
    let host_programs = fs::read_to_string(root.join("packaging/host-programs"))?;
    let expected_skips = fs::read_to_string(root.join(skips::EXPECTED_SKIPS_FILE))?;
    let mut files = vec![];
    for path in rust_files(crate_dir)? {
        let text = fs::read_to_string(&path)?;
        let display_path = path.strip_prefix(root).unwrap_or(&path).display().to_string();
        findings.extend(sources::check_to_dos(&display_path, &text));
        findings.extend(durable::check(&display_path, &text));
        findings.extend(tuples::check(&display_path, &text));
        findings.extend(programs::check(&display_path, &text, &host_programs));
        findings.extend(skips::check(&display_path, &text, &expected_skips));
        let in_src = path.starts_with(crate_dir.join("src"));
        if in_src {
            findings.extend(sources::check_tests_can_run(&display_path, &text, manifest));
        }
        if layers::is_pure_core(&package.name) && in_src && !sources::is_test_file(&path) {
            findings.extend(sources::check_purity(&display_path, &text));
        }
        files.push(coverage::SourceFile {
            package: package.name.clone(),
            path: display_path,
            path_in_package: path.strip_prefix(crate_dir)?.display().to_string(),
            text,
        });
    }
    Ok(files)
}

fn metadata(root: &Path) -> Result<String> {
    let output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["metadata", "--format-version", "1", "--no-deps"])
        .current_dir(root)
        .output()
        .context("cannot run cargo metadata")?;
    if !output.status.success() {
        bail!(
            "cargo metadata failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns all `.rs` files under a directory, sorted, except build output and generated code.
fn rust_files(root_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = vec![];
    let mut pending_dirs = vec![root_dir.to_path_buf()];
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(&dir).with_context(|| format!("cannot read {}", dir.display()))? {
            let path = entry?.path();
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if path.is_dir() {
                if name != "target" && name != "generated" && !name.starts_with('.') {
                    pending_dirs.push(path);
                }
            } else if name.ends_with(".rs") {
                files.push(path);
            }
        }
    }
    files.sort();
    Ok(files)
}

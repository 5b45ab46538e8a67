//! Compares Hearth's public interfaces with those of every [release](RELEASES). Only tests depend on it.
//!
//! This crate does not know any service: it reads clap definitions, OpenAPI documents, `.proto` files and
//! Rust sources, and runs the built programs to find out which configuration they accept.
//!
//! Entry points: [`assert_compatible`], one `describe` function for each kind of interface, and [`openapi::breaks`].
//! `generate.sh` writes the files in `baseline/`.
//!
//! Invariants: additions pass; removals and new requirements fail; the baseline files are only ever generated from a
//! released commit, never from the current tree.

mod aliases;
pub mod command_line;
pub mod config;
mod facts;
pub mod grpc;
pub mod openapi;
pub mod rust_api;
pub mod stored;
mod syntax;
pub mod terraform;
pub mod unlisted;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
pub use facts::Facts;

/// The released commits, oldest first.
pub const RELEASES: [&str; 3] = ["9542c81", "2da93797", "42771329"];

/// The release from which a live cluster upgrades, and to which it can roll back.
pub const PREVIOUS_RELEASE: &str = RELEASES[RELEASES.len() - 1];

/// The directory of a release's baseline files.
#[must_use]
pub fn directory(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("baseline")
        .join(release)
}

/// Reads `baseline/RELEASE/NAME.txt`, which is empty if the release lacked that interface.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn baseline(release: &str, name: &str) -> Result<Facts> {
    Ok(Facts::parse(&read(
        &directory(release).join(format!("{name}.txt")),
    )?))
}

/// Returns the breaking changes in `current` compared with the interface `name` of every release.
///
/// # Errors
/// Fails if a baseline file cannot be read.
pub fn breaks(name: &str, current: &Facts) -> Result<Vec<String>> {
    let mut breaks = vec![];
    for release in RELEASES {
        let release_breaks = baseline(release, name)?.breaks(current);
        breaks.extend(release_breaks.iter().map(|text| format!("{release}: {text}")));
    }
    Ok(breaks)
}

/// Asserts that there are no breaking changes.
///
/// # Panics
/// Panics with the list of breaking changes if it is not empty.
#[track_caller]
pub fn assert_compatible(breaks: &[String]) {
    assert!(
        breaks.is_empty(),
        "programs written against a release would break; add or alias instead (docs/guides/compatibility.md):\n  {}",
        breaks.join("\n  ")
    );
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns the files with this extension at or below `path`, sorted.
fn files(path: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    if path.is_file() {
        if path.extension().is_some_and(|actual| actual == extension) {
            return Ok(vec![path.to_owned()]);
        }
        return Ok(vec![]);
    }
    let mut paths = vec![];
    for entry in std::fs::read_dir(path).with_context(|| format!("cannot list {}", path.display()))? {
        paths.extend(files(&entry?.path(), extension)?);
    }
    paths.sort();
    Ok(paths)
}

//! Compares Hearth's public interfaces with those of the baseline commit, 9542c81. Only tests depend on it.
//!
//! It does not know any service: it reads clap definitions, OpenAPI documents, `.proto` files and Rust sources, and
//! asks the built programs which configuration they accept.
//!
//! Entry points: [`assert_compatible`], one `describe` function for each kind of interface, and [`openapi::breaks`].
//! `generate.sh` writes the files in `baseline/`.
//!
//! Invariants: additions pass; removals and new requirements fail; the baseline files are only ever generated from the
//! baseline commit, never from the current tree.

pub mod command_line;
pub mod config;
mod facts;
pub mod grpc;
pub mod openapi;
pub mod rust_api;
pub mod unlisted;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
pub use facts::Facts;

/// The directory of the baseline files.
#[must_use]
pub fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("baseline")
}

/// Reads `baseline/NAME.txt`.
///
/// # Errors
/// When it cannot be read.
pub fn baseline(name: &str) -> Result<Facts> {
    Ok(Facts::parse(&read(&directory().join(format!("{name}.txt")))?))
}

/// Fails the calling test when there is a break.
///
/// # Panics
/// With the list of breaks.
#[track_caller]
pub fn assert_compatible(breaks: &[String]) {
    assert!(
        breaks.is_empty(),
        "programs written against the baseline would break; add or alias instead (docs/guides/compatibility.md):\n  {}",
        breaks.join("\n  ")
    );
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// The files with this extension at or below `path`, sorted.
fn files(path: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    if path.is_file() {
        let matches = path.extension().is_some_and(|found| found == extension);
        return Ok(matches.then(|| path.to_owned()).into_iter().collect());
    }
    let mut all = vec![];
    for entry in std::fs::read_dir(path).with_context(|| format!("cannot list {}", path.display()))? {
        all.extend(files(&entry?.path(), extension)?);
    }
    all.sort();
    Ok(all)
}

//! The inputs with which each part of `--full` last passed, for `--full --stale`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io::ErrorKind;

use anyhow::{Context, Result};

use crate::changed::Workspace;
use crate::git;
use crate::parts::Part;

/// It is committed, so that a pass counts for every clone.
pub(crate) const FILE: &str = ".config/full-passes.txt";
const HEADER: &str =
    "# Written by `./test --full`: the digest of each part's inputs when the part last passed.\n";

/// A digest of the work tree's files that can affect a part.
pub(crate) fn input_digest(part: &Part) -> Result<String> {
    Ok(input_digests(&[part])?.concat())
}

/// Those of `parts` that have not passed with today's inputs.
pub(crate) fn stale<'a>(parts: &[&'a Part]) -> Result<Vec<&'a Part>> {
    let passes = load()?;
    let current = parts.iter().zip(input_digests(parts)?);
    let stale = current.filter(|(part, digest)| passes.get(part.name) != Some(digest));
    Ok(stale.map(|(part, _)| *part).collect())
}

/// Records a pass with the inputs `digest`. `None` withdraws the last pass, because the part has failed.
pub(crate) fn record(part: &Part, digest: Option<String>) -> Result<()> {
    let mut passes = load()?;
    passes.remove(part.name);
    passes.extend(digest.map(|digest| (part.name.to_owned(), digest)));
    let mut text = HEADER.to_owned();
    for (name, digest) in passes {
        writeln!(text, "{name} {digest}")?;
    }
    std::fs::write(FILE, text).with_context(|| format!("cannot write {FILE}"))
}

/// A line that cannot be read is no pass, so its part runs again.
fn load() -> Result<BTreeMap<String, String>> {
    let text = match std::fs::read_to_string(FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        result => result.with_context(|| format!("cannot read {FILE}"))?,
    };
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let entries = lines.filter_map(|line| line.trim().split_once(' '));
    Ok(entries
        .map(|(name, digest)| (name.to_owned(), digest.to_owned()))
        .collect())
}

fn input_digests(parts: &[&Part]) -> Result<Vec<String>> {
    let mut files = git::files()?;
    files.retain(|file| file != FILE);
    let workspace = Workspace::load(&files)?;
    let mut listings = vec![String::new(); parts.len()];
    for (file, hash) in files.iter().zip(git::hash_files(&files)?) {
        let selection = workspace.select(std::slice::from_ref(file)).ok();
        for (part, listing) in parts.iter().zip(&mut listings) {
            if selection
                .as_ref()
                .is_none_or(|selection| part.is_affected_by(selection))
            {
                writeln!(listing, "{hash} {file}")?;
            }
        }
    }
    listings.iter().map(|listing| git::hash_text(listing)).collect()
}

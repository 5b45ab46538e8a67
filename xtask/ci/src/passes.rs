//! Records the inputs with which each part of `--full` last passed, so that `--full --stale` can skip
//! unchanged parts.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io::ErrorKind;

use anyhow::{Context, Result};

use crate::changed::Workspace;
use crate::git;
use crate::parts::Part;

/// The file of recorded passes. It is committed, so that a pass counts for every clone.
pub(crate) const FILE: &str = ".config/full-passes.txt";
const HEADER: &str = "# Written by `./test --full`: each part's last pass, as the digest of its inputs and the number of its skips.\n";

/// Returns a digest of the files in the work tree that can affect `part`.
pub(crate) fn input_digest(part: &Part) -> Result<String> {
    let mut digests = input_digests(&[part])?;
    Ok(digests.remove(0))
}

#[derive(Debug)]
pub(crate) struct Pass {
    pub(crate) input_digest: String,
    /// Number of skipped checks, which another machine may be able to run.
    pub(crate) skipped: u64,
}

/// Returns the `parts` that have not passed with the current inputs. Prints a note for each other part that
/// passed with skips.
pub(crate) fn stale<'a>(parts: &[&'a Part]) -> Result<Vec<&'a Part>> {
    let passes = load()?;
    let mut stale = vec![];
    for (part, digest) in parts.iter().zip(input_digests(parts)?) {
        match passes.get(part.name) {
            Some(pass) if pass.input_digest == digest => print_note_on_skips(part, pass),
            _ => stale.push(*part),
        }
    }
    Ok(stale)
}

fn print_note_on_skips(part: &Part, pass: &Pass) {
    if pass.skipped > 0 {
        println!(
            "the part {0} has passed with {1} skips; `./test --full --part {0}` runs it again",
            part.name, pass.skipped
        );
    }
}

pub(crate) fn record_pass(part: &Part, pass: Pass) -> Result<()> {
    let mut passes = load()?;
    passes.insert(part.name.to_owned(), pass);
    save(&passes)
}

/// Removes the part's last pass, so that the part is stale.
pub(crate) fn record_failure(part: &Part) -> Result<()> {
    let mut passes = load()?;
    passes.remove(part.name);
    save(&passes)
}

fn save(passes: &BTreeMap<String, Pass>) -> Result<()> {
    let mut text = HEADER.to_owned();
    for (name, pass) in passes {
        writeln!(text, "{name} {} {}", pass.input_digest, pass.skipped)?;
    }
    std::fs::write(FILE, text).with_context(|| format!("cannot write {FILE}"))
}

/// Loads the recorded passes. A malformed line is ignored, so its part runs again.
fn load() -> Result<BTreeMap<String, Pass>> {
    let text = match std::fs::read_to_string(FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        result => result.with_context(|| format!("cannot read {FILE}"))?,
    };
    let parse = |line: &str| {
        let mut words = line.split_whitespace();
        let name = words.next()?.to_owned();
        let pass = Pass {
            input_digest: words.next()?.to_owned(),
            skipped: words.next()?.parse().ok()?,
        };
        Some((name, pass))
    };
    Ok(text.lines().filter_map(parse).collect())
}

/// Returns one digest per part, over the names and contents of the files that can affect it.
fn input_digests(parts: &[&Part]) -> Result<Vec<String>> {
    let mut files = git::files()?;
    files.retain(|file| file != FILE);
    let workspace = Workspace::load(&files)?;
    // Each part's listing has one line for each file that can affect the part.
    let mut listings = vec![String::new(); parts.len()];
    for (file, hash) in files.iter().zip(git::hash_files(&files)?) {
        let selection = workspace.select(std::slice::from_ref(file));
        for (part, listing) in parts.iter().zip(&mut listings) {
            let is_affected = match &selection {
                Ok(selection) => part.is_affected_by(selection),
                // The file can affect every part.
                Err(_) => true,
            };
            if is_affected {
                writeln!(listing, "{hash} {file}")?;
            }
        }
    }
    listings.iter().map(|listing| git::hash_text(listing)).collect()
}

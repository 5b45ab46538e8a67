//! No sync, compare of a transaction or check of a format's version disappears by accident.
//!
//! Code that has lost one behaves correctly until a power cut, a race or a downgrade, and tests cannot stage those at every call.
//! So the calls in each file are counted, and a change of the counts has to be committed. That shows that a call is there, not
//! that it is right.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::Result;

use super::Finding;
use super::coverage::SourceFile;
use super::durable::is_product;
use super::sources::without_tests;

const FILE: &str = "xtask/guard-calls.txt";
const HEADER: &str = "# The syncs, compares and version checks in each file. `UPDATE_EXPECT=1 cargo xtask tidy` writes this; review every count that falls.\n";
/// Besides the functions of `hearth_disk::durable`: its wrappers, and the storage engine's sync.
const SYNCS: [&str; 6] = [
    "write_private(",
    "write_durably(",
    "volume_file::put(",
    ".persist()",
    ".sync()",
    ".flush().await",
];
const COMPARES: [&str; 4] = ["Compare::", "unchanged(", ".guard(", ".when("];
/// The methods of `hearth_service::format::Format`.
const VERSION_CHECKS: [&str; 4] = [
    ".check_json(",
    ".check_text(",
    ".check_toml(",
    ".check_directory(",
];

/// The file's line in the inventory, if it has any such call.
fn inventory_line(path: &str, source: &str) -> Option<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for (_, line) in without_tests(source) {
        let code = line.split("//").next().unwrap_or_default();
        let durable = code
            .split("durable::")
            .skip(1)
            .filter_map(|rest| rest.split(|c: char| !c.is_ascii_lowercase() && c != '_').next());
        let durable = durable.filter(|function| !function.is_empty() && *function != "rename_volatile");
        let others = SYNCS
            .iter()
            .chain(&COMPARES)
            .chain(&VERSION_CHECKS)
            .flat_map(|call| code.matches(call));
        for call in durable.chain(others) {
            *counts
                .entry(call.trim_end_matches(".await").trim_matches(['.', '(', ')', ':']))
                .or_default() += 1;
        }
    }
    let counts = Vec::from_iter(counts.iter().map(|(call, count)| format!("{call}={count}")));
    (!counts.is_empty()).then(|| format!("{path} {}", counts.join(" ")))
}

fn differences(recorded: &str, found: &BTreeSet<String>) -> Vec<Finding> {
    let recorded: BTreeSet<String> = recorded
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(str::to_owned)
        .collect();
    let by_path = |lines: &BTreeSet<String>, path: &str| {
        let calls = lines
            .iter()
            .find_map(|line| line.strip_prefix(path)?.strip_prefix(' '));
        calls.unwrap_or("none").to_owned()
    };
    let paths: BTreeSet<&str> = recorded
        .symmetric_difference(found)
        .filter_map(|line| line.split(' ').next())
        .collect();
    let describe = |path| {
        format!(
            "{path}: its guards were `{}` and are now `{}`; if none was lost, run `UPDATE_EXPECT=1 cargo xtask tidy`",
            by_path(&recorded, path),
            by_path(found, path)
        )
    };
    paths.into_iter().map(describe).collect()
}

pub(super) fn check(root: &Path, sources: &[SourceFile]) -> Result<Vec<Finding>> {
    let product = sources.iter().filter(|file| is_product(&file.path));
    let found: BTreeSet<String> = product
        .filter_map(|file| inventory_line(&file.path, &file.text))
        .collect();
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        let lines: String = found.iter().flat_map(|line| [line, "\n"]).collect();
        fs::write(root.join(FILE), format!("{HEADER}{lines}"))?;
    }
    Ok(differences(&fs::read_to_string(root.join(FILE))?, &found))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_or_weakened_call_is_a_finding() {
        let source = "durable::rename(a, durable::PRIVATE_DIR)?;\nengine.persist()?;\nvec![unchanged(a), unchanged(b)]";
        let recorded = inventory_line("a.rs", source).unwrap();
        assert_eq!(recorded, "a.rs persist=1 rename=1 unchanged=2");
        let findings = |source: &str| {
            differences(&recorded, &inventory_line("a.rs", source).into_iter().collect()).len()
        };
        assert_eq!(findings(source), 0);
        for (from, to) in [
            ("rename", "rename_volatile"),
            ("engine", "// engine"),
            (", unchanged(b)", ""),
            (source, ""),
        ] {
            assert_eq!(findings(&source.replace(from, to)), 1, "{from}");
        }
    }
}

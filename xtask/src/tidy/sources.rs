//! Checks on source text: pure cores (the crates that hold only logic) do no I/O, every `lib.rs` has a
//! complete header, unit tests can run, and every to-do names an issue.

use std::path::Path;

use super::finding::Finding;

/// Identifiers that a pure core must not use. Address types such as `std::net::Ipv4Addr` are allowed, because
/// they are plain data.
const IMPURE_IDENTIFIERS: &[&str] = &[
    "std::fs",
    "std::env",
    "std::process",
    "std::thread",
    "TcpStream",
    "TcpListener",
    "UdpSocket",
    "ToSocketAddrs",
    "UnixStream",
    "SystemTime::now",
    "Instant::now",
    "now_utc()",
    "now_local()",
    "Utc::now",
    "Uuid::now_v7",
    "Uuid::new_v4",
    "rand::",
    "OsRng",
    "getrandom",
    "tokio::",
    "async fn",
];

/// The marker is split so that this file does not match its own check.
const TO_DO_MARKER: &str = concat!("TO", "DO");

pub(crate) fn check_purity(display_path: &str, text: &str) -> Vec<Finding> {
    let mut findings = vec![];
    for (number, line) in without_tests(text) {
        let code = line.split("//").next().unwrap_or("");
        for word in IMPURE_IDENTIFIERS {
            if code.contains(word) {
                findings.push(format!(
                    "{display_path}:{number}: `{word}` in a pure core (invariant 2): make it an input of the step"
                ));
            }
        }
    }
    findings
}

/// Returns the numbered lines of `text`, except those of items marked `#[cfg(test)]`.
pub(super) fn without_tests(text: &str) -> Vec<(usize, &str)> {
    let mut product_lines = vec![];
    let mut lines = text.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        if line.trim() != "#[cfg(test)]" {
            product_lines.push((index + 1, line));
            continue;
        }
        // Skip the marked item, statement or field. In rustfmt's layout, its last line has the same
        // indentation as the attribute.
        for (_, skipped) in lines.by_ref() {
            if indentation(skipped) == indentation(line) && skipped.ends_with([';', ',', '}']) {
                break;
            }
        }
    }
    product_lines
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

pub(crate) fn is_test_file(path: &Path) -> bool {
    path.components().any(|part| {
        let part = part.as_os_str().to_string_lossy();
        part == "tests" || part == "tests.rs" || part.ends_with("_tests.rs")
    })
}

/// Reports unit tests in a crate with `test = false`, which cargo silently ignores.
pub(crate) fn check_tests_can_run(display_path: &str, text: &str, manifest: &str) -> Option<Finding> {
    let is_test = |line: &str| line == "#[test]" || line.starts_with("#[tokio::test");
    let are_tests_disabled = manifest.lines().any(|line| line == "test = false");
    let has_tests = text.lines().map(str::trim).any(is_test);
    if !are_tests_disabled || !has_tests {
        return None;
    }
    Some(format!(
        "{display_path}: its tests never run; move them to tests/, or remove `test = false` from Cargo.toml"
    ))
}

/// Checks that `lib.rs` starts by stating what the crate is, what it does not know, its entry points and its
/// invariants.
pub(crate) fn check_header(name: &str, lib: &str) -> Vec<Finding> {
    let header: String = lib
        .lines()
        .take_while(|line| line.starts_with("//!"))
        .map(|line| line.trim_start_matches("//!").to_lowercase() + "\n")
        .collect();
    let mut missing = vec![];
    if header.lines().next().is_none_or(|line| line.trim().len() < 20) {
        missing.push("a first line that says what it is");
    }
    let limit_phrases = ["not know", "knows nothing", "nothing of", "does not"];
    if !limit_phrases.iter().any(|phrase| header.contains(phrase)) {
        missing.push("what it does not know");
    }
    if !header.contains("entry point") {
        missing.push("its entry points");
    }
    if !header.contains("invariant") {
        missing.push("its invariants");
    }
    if missing.is_empty() {
        return vec![];
    }
    vec![format!(
        "`{name}`: the header of lib.rs lacks {}",
        missing.join(", ")
    )]
}

/// Reports each to-do marker that is not followed by an issue number, as `(#NUMBER)`.
pub(crate) fn check_to_dos(display_path: &str, text: &str) -> Vec<Finding> {
    let mut findings = vec![];
    for (index, line) in text.lines().enumerate() {
        let Some((_, rest)) = line.split_once(TO_DO_MARKER) else {
            continue;
        };
        let has_issue = rest
            .strip_prefix("(#")
            .is_some_and(|number| number.starts_with(|c: char| c.is_ascii_digit()));
        if !has_issue {
            findings.push(format!(
                "{display_path}:{}: {TO_DO_MARKER} without an issue number, as {TO_DO_MARKER}(#12)",
                index + 1
            ));
        }
    }
    findings
}

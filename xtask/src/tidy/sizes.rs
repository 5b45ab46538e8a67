//! Prints the largest files and functions. The report is informational and never fails.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

/// Number of files and of functions that are listed.
const TOP_COUNT: usize = 5;
/// Target maximum length of a function. The number of longer functions is printed.
const LONG_FUNCTION_LINES: usize = 70;

pub(crate) fn print(files: &[PathBuf], root: &Path) -> Result<()> {
    let mut lengths = vec![];
    let mut functions = vec![];
    for path in files {
        let text = fs::read_to_string(path)?;
        let display_path = path.strip_prefix(root).unwrap_or(path).display().to_string();
        functions.extend(
            function_lengths(&text)
                .into_iter()
                .map(|(name, lines)| (lines, format!("{display_path}: {name}"))),
        );
        lengths.push((text.lines().count(), display_path));
    }
    lengths.sort();
    functions.sort();
    let percentile = |percent: usize| lengths.get(lengths.len() * percent / 100).map_or(0, |(n, _)| *n);
    let long_count = functions.iter().filter(|(n, _)| *n > LONG_FUNCTION_LINES).count();
    println!(
        "files: {}, lines at the median {}, at the 90th percentile {}; functions: {}, over {LONG_FUNCTION_LINES} lines {long_count}",
        lengths.len(),
        percentile(50),
        percentile(90),
        functions.len()
    );
    for (lines, name) in lengths.iter().rev().take(TOP_COUNT) {
        println!("  {lines:5} lines  {name}");
    }
    for (lines, name) in functions.iter().rev().take(TOP_COUNT) {
        println!("  {lines:5} lines  {name}");
    }
    Ok(())
}

/// Returns the name and line count of every function. This relies on rustfmt's layout, in which the closing
/// brace has the same indentation as the line with `fn`.
pub(crate) fn function_lengths(text: &str) -> Vec<(String, usize)> {
    let lines: Vec<&str> = text.lines().collect();
    let mut functions = vec![];
    for (start, line) in lines.iter().enumerate() {
        let trimmed = line.trim_start();
        let Some(name) = function_name(trimmed) else {
            continue;
        };
        let closing = format!("{}}}", " ".repeat(line.len() - trimmed.len()));
        let rest = || lines.iter().skip(start);
        let closing_brace = rest().position(|line| *line == closing);
        // A declaration without a body has no closing brace.
        let declaration_end = rest().position(|line| line.trim_end().ends_with(");"));
        if let Some(length) = closing_brace.or(declaration_end) {
            functions.push((name, length + 1));
        }
    }
    functions
}

fn function_name(line: &str) -> Option<String> {
    let (before, after) = line.split_once("fn ")?;
    let modifiers = ["pub", "pub(crate)", "pub(super)", "async", "const", "unsafe"];
    if !before.split_whitespace().all(|w| modifiers.contains(&w)) || !line.trim_end().ends_with(['{', '(']) {
        return None;
    }
    let name: String = after
        .chars()
        .take_while(|c| c.is_alphanumeric() || *c == '_')
        .collect();
    (!name.is_empty()).then_some(name)
}

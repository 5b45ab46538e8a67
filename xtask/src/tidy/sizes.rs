//! Prints the largest files and functions. The report is informational and never fails.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

/// Number of files and of functions that are listed.
const TOP_COUNT: usize = 5;
/// Target maximum length of a function. The number of longer functions is printed.
const LONG_FUNCTION_LINES: usize = 70;

pub(crate) fn print(files: &[PathBuf], root: &Path) -> Result<()> {
    // Each entry is a line count and a name, so that sorting orders by length.
    let mut file_lengths = vec![];
    let mut functions = vec![];
    for path in files {
        let text = fs::read_to_string(path)?;
        let display_path = path.strip_prefix(root).unwrap_or(path).display().to_string();
        for (name, lines) in function_lengths(&text) {
            functions.push((lines, format!("{display_path}: {name}")));
        }
        file_lengths.push((text.lines().count(), display_path));
    }
    file_lengths.sort();
    functions.sort();
    let percentile = |percent: usize| {
        file_lengths
            .get(file_lengths.len() * percent / 100)
            .map_or(0, |(lines, _)| *lines)
    };
    let long_count = functions
        .iter()
        .filter(|(lines, _)| *lines > LONG_FUNCTION_LINES)
        .count();
    println!(
        "files: {}, lines at the median {}, at the 90th percentile {}; functions: {}, over {LONG_FUNCTION_LINES} lines {long_count}",
        file_lengths.len(),
        percentile(50),
        percentile(90),
        functions.len()
    );
    for (lines, name) in file_lengths.iter().rev().take(TOP_COUNT) {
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
        let indentation = " ".repeat(line.len() - trimmed.len());
        let closing_line = format!("{indentation}}}");
        let rest = &lines[start..];
        let closing_brace = rest.iter().position(|line| *line == closing_line);
        // A declaration without a body has no closing brace.
        let declaration_end = rest.iter().position(|line| line.trim_end().ends_with(");"));
        if let Some(last_line_offset) = closing_brace.or(declaration_end) {
            functions.push((name, last_line_offset + 1));
        }
    }
    functions
}

/// Returns the function's name if `line` starts a function's signature.
fn function_name(line: &str) -> Option<String> {
    let (before, after) = line.split_once("fn ")?;
    let modifiers = ["pub", "pub(crate)", "pub(super)", "async", "const", "unsafe"];
    let follows_only_modifiers = before.split_whitespace().all(|word| modifiers.contains(&word));
    let opens_body_or_parameters = line.trim_end().ends_with(['{', '(']);
    if !follows_only_modifiers || !opens_body_or_parameters {
        return None;
    }
    let name: String = after
        .chars()
        .take_while(|c| c.is_alphanumeric() || *c == '_')
        .collect();
    (!name.is_empty()).then_some(name)
}

//! Writes data to standard output (as a table, JSON or YAML), and messages and progress to standard error.
//!
//! Human-readable text passes through [`escape()`], because much of it was written by other users and could
//! contain terminal control sequences. JSON and YAML are printed unchanged.
//!
//! A newer server may send fields and enum values that this release does not know. The client types drop or
//! replace them, and [`as_sent`] puts them back, so that the output shows what the server sent.

mod changes;
mod columns;
mod escape;
mod selection;
mod table;
pub(crate) mod time;
pub(crate) mod unknown;

use std::io::{IsTerminal, Write};
use std::mem::take;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use hearth_types::{ErrorKind, Labels, ListOptions, Name};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::Value;

pub(crate) use hearth_text::format::size as bytes;

pub(crate) use self::changes::DetailMode;
pub(crate) use self::columns::TableOptions;
pub(crate) use self::escape::{escape, escape_except, escape_lines};
pub(crate) use self::table::{list_cell, table};
use self::unknown::{as_sent, has_unknown_values, restore_in_cells};
use crate::failure::fail;

/// How data is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
    Yaml,
}

/// Prints data to standard output in the format that the user selected.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    pub(crate) format: Format,
    pub(crate) table: TableOptions,
    /// The filters and the order of a `list` command.
    pub(crate) selection: &'static ListOptions,
    pub(crate) details: DetailMode,
}

/// A value that can be printed as a table row. JSON and YAML output serialize the value itself instead.
pub(crate) trait Row {
    const HEADER: &'static [&'static str];
    fn cells(&self) -> Vec<String>;
}

impl Output {
    pub(crate) fn new(format: Format, table: TableOptions, selection: ListOptions) -> Result<Self> {
        if format != Format::Table && !table.columns.is_empty() {
            return Err(fail(
                ErrorKind::InvalidArgument,
                "--columns applies only to tables",
                "leave out --columns or --output",
            ));
        }
        Ok(Self {
            format,
            table,
            // Leaking the options, once per process, lets `Output` be `Copy`.
            selection: Box::leak(Box::new(selection)),
            details: DetailMode::Print,
        })
    }

    /// Prints a list of items.
    pub(crate) fn list<T: Serialize + Row>(self, items: &[T]) -> Result<()> {
        // A table needs the items' JSON only to select rows or columns, and to show unknown enum values.
        let needs_json = self.format != Format::Table
            || *self.selection != ListOptions::default()
            || !self.table.columns.is_empty()
            || has_unknown_values();
        let rows = items.iter().map(Row::cells).collect();
        if !needs_json {
            return self.table.print(T::HEADER, rows, &[]);
        }
        let values = serde_json::from_value(as_sent(items)?)?;
        self.print_rows(T::HEADER, rows, values)
    }

    /// Prints a list of items from several projects, with an added `project` column or field.
    pub(crate) fn list_with_projects<T: Serialize + Row>(self, items: &[(Name, T)]) -> Result<()> {
        let mut rows = Vec::new();
        let mut values = Vec::new();
        for (project, item) in items {
            let mut value = as_sent(item)?;
            value["project"] = project.as_str().into();
            values.push(value);
            rows.push([vec![project.to_string()], item.cells()].concat());
        }
        let header = [&["project"], T::HEADER].concat();
        self.print_rows(&header, rows, values)
    }

    /// Prints the selected items. Each item has its cells in `rows` and its JSON in `values`.
    fn print_rows(self, header: &[&str], mut rows: Vec<Vec<String>>, mut values: Vec<Value>) -> Result<()> {
        let positions = selection::select(self.selection, &values);
        let mut rows = Vec::from_iter(positions.iter().map(|&position| take(&mut rows[position])));
        let values = Vec::from_iter(positions.iter().map(|&position| take(&mut values[position])));
        if self.format != Format::Table {
            return self.print_value(&values.into());
        }
        for (row, value) in rows.iter_mut().zip(&values) {
            restore_in_cells(value, header, row);
        }
        self.table.print(header, rows, &values)
    }

    /// Prints a single item. The table format prints `fields`, one name and value per line; JSON and YAML
    /// serialize `item`.
    pub(crate) fn show<T: Serialize + ?Sized>(self, item: &T, fields: &[(&str, String)]) -> Result<()> {
        if self.format != Format::Table {
            return self.print_value(&as_sent(item)?);
        }
        let owned_fields = || {
            Vec::from_iter(
                fields
                    .iter()
                    .map(|(name, value)| ((*name).to_owned(), value.clone())),
            )
        };
        match self.details {
            DetailMode::Record(recording) => {
                recording.get_or_init(owned_fields);
                Ok(())
            }
            DetailMode::Compare(before) => {
                let after = owned_fields();
                let changed = changes::between(before, &after);
                if changed.is_empty() {
                    note("done; the fields that `show` prints are as before");
                    return Ok(());
                }
                print(&details(&changed))
            }
            DetailMode::Print if has_unknown_values() => {
                print(&details_with_unknown_values(&as_sent(item)?, fields))
            }
            DetailMode::Print => print(&details(fields)),
        }
    }

    /// Prints a single item as a table of one row. JSON and YAML serialize `item`.
    pub(crate) fn row<T: Serialize + Row>(self, item: &T) -> Result<()> {
        if self.format != Format::Table {
            return self.print_value(&as_sent(item)?);
        }
        self.list(std::slice::from_ref(item))
    }

    /// Prints a value as JSON or YAML.
    fn print_value(self, value: &Value) -> Result<()> {
        match self.format {
            Format::Yaml => {
                let text = serde_saphyr::to_string(value).context("cannot write YAML")?;
                print_exact(text.strip_suffix('\n').unwrap_or(&text))
            }
            _ => print_exact(&serde_json::to_string_pretty(value)?),
        }
    }
}

/// Prints a table or a document. Newlines and tabs are not escaped, so the caller must [`escape()`] the values
/// within a line.
pub(crate) fn print(text: &str) -> Result<()> {
    print_exact(&escape_except(text, &['\n', '\t']))
}

/// Prints `text` without escaping. A closed pipe (`hearth vm list | head -1`) is not an error.
pub(crate) fn print_exact(text: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        other => other.context("cannot write to standard output"),
    }
}

/// Formats one name and value per line, omitting empty values.
pub(crate) fn details(fields: &[(&str, String)]) -> String {
    let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let lines = fields
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| escape(&format!("{name:<width$}  {value}")));
    Vec::from_iter(lines).join("\n").trim_end().to_owned()
}

/// Like [`details`], for an item that may have enum values from a newer release. An unknown value that
/// belongs to none of `fields` gets an extra line.
fn details_with_unknown_values(item: &Value, fields: &[(&str, String)]) -> String {
    let (names, mut cells): (Vec<&str>, Vec<String>) = fields.iter().cloned().unzip();
    let without_cell = restore_in_cells(item, &names, &mut cells);
    let mut restored_fields: Vec<_> = names.into_iter().zip(cells).collect();
    for unknown in &without_cell {
        restored_fields.push((unknown.field.as_str(), unknown.value.clone()));
    }
    details(&restored_fields)
}

/// Formats a table cell that may have no value.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats labels for a detail view.
pub(crate) fn format_labels(labels: &Labels) -> String {
    let pairs = labels.iter().map(|(key, value)| format!("{key}={value}"));
    Vec::from_iter(pairs).join(", ")
}

/// Prints a one-line message to standard error.
pub(crate) fn note(text: impl AsRef<str>) {
    to_stderr!("{}\n", escape(text.as_ref()));
}

/// Progress indicator: a spinner on a terminal, otherwise one line for each change of status.
pub(crate) struct Progress {
    bar: Option<ProgressBar>,
    last_status: String,
}

impl Progress {
    pub(crate) fn new() -> Progress {
        let use_spinner = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        let bar = use_spinner.then(|| {
            let bar = ProgressBar::new_spinner();
            if let Ok(style) = ProgressStyle::with_template("{spinner} {wide_msg}") {
                bar.set_style(style);
            }
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        Progress {
            bar,
            last_status: String::new(),
        }
    }

    /// Sets the current status. Does nothing if the status is unchanged.
    pub(crate) fn show(&mut self, text: impl Into<String>) {
        let text = text.into();
        if text == self.last_status {
            return;
        }
        match &self.bar {
            Some(bar) => bar.set_message(escape(&text)),
            None => note(&text),
        }
        self.last_status = text;
    }

    /// Sets a status that changes too often to get a line each time. Only a terminal shows it.
    pub(crate) fn tick(&mut self, text: impl Into<String>) {
        if self.bar.is_some() {
            self.show(text);
        }
    }

    /// Prints a line that later status updates do not overwrite.
    pub(crate) fn done(&self, text: impl AsRef<str>) {
        match &self.bar {
            Some(bar) => bar.println(escape(text.as_ref())),
            None => note(text),
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_printed_in_whole_units() {
        assert_eq!(bytes(256 << 20), "256 MiB");
        assert_eq!(bytes(2 << 30), "2 GiB");
        assert_eq!(bytes(100), "100 B");
        assert_eq!(bytes((15 << 20) + 7), "15 MiB");
    }

    /// Text that tries to forge a second table row, clear the screen and reorder the line.
    const HOSTILE: &str = "x\n999  admin\r\t\u{1b}[2J\u{7f}\u{85}\u{9b}\u{202e}\u{2066}\u{2028}\0";
    const ESCAPED: &str = r"x\n999  admin\r\t\u{1b}[2J\u{7f}\u{85}\u{9b}\u{202e}\u{2066}\u{2028}\u{0}";

    #[test]
    fn control_characters_cannot_forge_rows() {
        let rows = [vec![HOSTILE.to_owned(), "1".to_owned()]];
        let width = ESCAPED.len();
        assert_eq!(
            table(&["who", "n"], rows.into_iter()),
            format!("{:<width$}  N\n{ESCAPED}  1", "WHO")
        );
        assert_eq!(details(&[("who", HOSTILE.to_owned())]), format!("who  {ESCAPED}"));
        assert_eq!(escape_lines("a\nhint: b\u{1b}\n"), "a\n  | hint: b\\u{1b}");
    }

    #[test]
    fn ordinary_text_is_not_escaped() {
        let text = "Jörg 田中 שלום می\u{200c}خواهم 👩\u{200d}💻 \"a\\032b\" it's";
        assert_eq!(escape(text), text);
    }
}

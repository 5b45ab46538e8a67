//! Applies `--columns` and `--no-header` to the table of a listing.

use std::collections::BTreeSet;

use anyhow::Result;
use serde_json::Value;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TableOptions {
    /// The selected columns. If empty, the command's default columns are printed.
    pub(crate) columns: &'static [String],
    pub(crate) no_header: bool,
}

impl TableOptions {
    /// Prints a table. `values` holds the JSON form of each row, and is only needed if columns are selected.
    pub(super) fn print(self, header: &[&str], rows: Vec<Vec<String>>, values: &[Value]) -> Result<()> {
        let text = if self.columns.is_empty() {
            super::table(header, rows.into_iter())
        } else {
            let mut selected_rows = vec![Vec::new(); rows.len()];
            for name in self.columns {
                for (row, cell) in selected_rows.iter_mut().zip(column(name, header, &rows, values)) {
                    row.push(if cell.is_empty() { "-".to_owned() } else { cell });
                }
            }
            super::table(
                &Vec::from_iter(self.columns.iter().map(|name| name.trim())),
                selected_rows.into_iter(),
            )
        };
        if self.no_header {
            return match text.split_once('\n') {
                Some((_header, body)) => super::print(body),
                None => Ok(()),
            };
        }
        super::print(&text)
    }
}

/// Returns the cells of the column `name`: a default column with that heading, or else that field of each
/// row's JSON.
fn column(name: &str, header: &[&str], rows: &[Vec<String>], values: &[Value]) -> Vec<String> {
    let normalize = |name: &str| name.replace([' ', '-'], "_");
    let name = name.trim().to_lowercase();
    if let Some(index) = header
        .iter()
        .position(|heading| normalize(heading).eq_ignore_ascii_case(&normalize(&name)))
    {
        return rows
            .iter()
            .map(|row| row.get(index).cloned().unwrap_or_default())
            .collect();
    }

    // A label key may contain dots, and it is normal for no item to have the label.
    let label = name.strip_prefix("labels.");
    let pointer = match label {
        // A JSON pointer writes a slash in a key as `~1`.
        Some(key) => format!("/labels/{}", key.replace('/', "~1")),
        None => format!("/{}", normalize(&name).replace('.', "/")),
    };
    let field_values = Vec::from_iter(values.iter().map(|value| value.pointer(&pointer)));
    if label.is_none() && !field_values.is_empty() && field_values.iter().all(Option::is_none) {
        let fields = values
            .iter()
            .filter_map(Value::as_object)
            .flat_map(|object| object.keys().cloned());
        let available_columns: BTreeSet<String> =
            header.iter().copied().map(normalize).chain(fields).collect();
        // Only warn: the JSON omits empty fields, and whether a script fails must not depend on the data.
        super::note(format!(
            "warning: no listed item has `{name}`; the columns are {}",
            Vec::from_iter(available_columns).join(", ")
        ));
    }
    field_values
        .into_iter()
        .map(|value| value.map(format_cell).unwrap_or_default())
        .collect()
}

fn format_cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => Vec::from_iter(items.iter().map(format_cell)).join(","),
        Value::Object(fields) => Vec::from_iter(
            fields
                .iter()
                .map(|(key, value)| format!("{key}={}", format_cell(value))),
        )
        .join(","),
        other => other.to_string(),
    }
}

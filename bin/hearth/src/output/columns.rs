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
            let mut chosen = vec![Vec::new(); rows.len()];
            for name in self.columns {
                for (row, cell) in chosen.iter_mut().zip(column(name, header, &rows, values)) {
                    row.push(if cell.is_empty() { "-".to_owned() } else { cell });
                }
            }
            super::table(
                &Vec::from_iter(self.columns.iter().map(|name| name.trim())),
                chosen.into_iter(),
            )
        };
        if self.no_header {
            return text
                .split_once('\n')
                .map_or(Ok(()), |(_, rows)| super::print(rows));
        }
        super::print(&text)
    }
}

/// Returns the cells of the column `name`: a default column with that heading, or else that field of each
/// row's JSON.
fn column(name: &str, header: &[&str], rows: &[Vec<String>], values: &[Value]) -> Vec<String> {
    let spelled = |name: &str| name.replace([' ', '-'], "_");
    let name = name.trim().to_lowercase();
    if let Some(index) = header
        .iter()
        .position(|heading| spelled(heading).eq_ignore_ascii_case(&spelled(&name)))
    {
        return rows
            .iter()
            .map(|row| row.get(index).cloned().unwrap_or_default())
            .collect();
    }
    // A label key may contain dots, and it is normal for no item to have the label.
    let label = name.strip_prefix("labels.");
    let pointer = match label {
        Some(key) => format!("/labels/{}", key.replace('/', "~1")),
        None => format!("/{}", spelled(&name).replace('.', "/")),
    };
    let found = Vec::from_iter(values.iter().map(|value| value.pointer(&pointer)));
    if label.is_none() && !found.is_empty() && found.iter().all(Option::is_none) {
        let fields = values
            .iter()
            .filter_map(Value::as_object)
            .flat_map(|object| object.keys().cloned());
        let known: BTreeSet<String> = header.iter().copied().map(spelled).chain(fields).collect();
        // Only warn: the JSON omits empty fields, and whether a script fails must not depend on the data.
        super::note(format!(
            "warning: no listed item has `{name}`; the columns are {}",
            Vec::from_iter(known).join(", ")
        ));
    }
    found
        .into_iter()
        .map(|value| value.map(cell).unwrap_or_default())
        .collect()
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => Vec::from_iter(items.iter().map(cell)).join(","),
        Value::Object(fields) => {
            Vec::from_iter(fields.iter().map(|(key, value)| format!("{key}={}", cell(value)))).join(",")
        }
        other => other.to_string(),
    }
}

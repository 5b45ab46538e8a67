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
                let cells = column(name, header, &rows, values);
                for (row, cell) in selected_rows.iter_mut().zip(cells) {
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

/// Makes a heading, a column name and a JSON field comparable: `dns name` and `dns-name` become `dns_name`.
fn normalize(name: &str) -> String {
    name.replace([' ', '-'], "_")
}

/// Returns the cells of the column `name`: a default column with that heading, or else that field of each
/// row's JSON.
fn column(name: &str, header: &[&str], rows: &[Vec<String>], values: &[Value]) -> Vec<String> {
    let name = name.trim().to_lowercase();
    let has_this_name = |heading: &&str| normalize(heading).eq_ignore_ascii_case(&normalize(&name));
    if let Some(index) = header.iter().position(has_this_name) {
        return rows
            .iter()
            .map(|row| row.get(index).cloned().unwrap_or_default())
            .collect();
    }

    // Dots in the name select nested fields, except within a label's key, which may itself contain dots.
    let label_key = name.strip_prefix("labels.");
    let pointer = match label_key {
        // A JSON pointer writes a slash in a key as `~1`.
        Some(key) => format!("/labels/{}", key.replace('/', "~1")),
        // `vm list` had a column of this name.
        None if name == "dns" => "/dns_name".to_owned(),
        None => format!("/{}", normalize(&name).replace('.', "/")),
    };
    let field_values = Vec::from_iter(values.iter().map(|value| value.pointer(&pointer)));

    // A field that no item has is probably misspelled, whereas it is normal for no item to have a label. This
    // is only a warning: the JSON omits empty fields, and whether a script fails must not depend on the data.
    let no_item_has_field = !field_values.is_empty() && field_values.iter().all(Option::is_none);
    if no_item_has_field && label_key.is_none() {
        super::note(format!(
            "warning: no listed item has `{name}`; the columns are {}",
            Vec::from_iter(available_columns(header, values)).join(", ")
        ));
    }
    field_values
        .into_iter()
        .map(|value| value.map(format_cell).unwrap_or_default())
        .collect()
}

/// Returns the names of the default columns and of the items' top-level JSON fields.
fn available_columns(header: &[&str], values: &[Value]) -> BTreeSet<String> {
    let fields = values
        .iter()
        .filter_map(Value::as_object)
        .flat_map(|object| object.keys().cloned());
    header.iter().copied().map(normalize).chain(fields).collect()
}

fn format_cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => Vec::from_iter(items.iter().map(format_cell)).join(","),
        Value::Object(fields) => {
            let pairs = fields
                .iter()
                .map(|(key, value)| format!("{key}={}", format_cell(value)));
            Vec::from_iter(pairs).join(",")
        }
        other => other.to_string(),
    }
}

//! Reads TOML files, and rewrites them without losing their comments and layout.

use std::io::{ErrorKind, Read};
use std::path::Path;

use hearth_service::config::FORMAT;
use hearth_service::format::parse_toml;
use serde::de::DeserializeOwned;
use toml::{Table, Value};
use toml_edit::{DocumentMut, Item, TableLike};

use crate::NodeError;

/// Maximum size of a configuration file.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// Reads a text file. Returns `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>, NodeError> {
    let mut bytes = vec![];
    match std::fs::File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(NodeError::io("read", path)(error)),
        Ok(length) if length as u64 > MAX_FILE_BYTES => {
            return Err(NodeError::parse(path, "it is larger than 4 MiB"));
        }
        Ok(_) => {}
    }
    match hearth_text::decode_text(&bytes) {
        // NUL characters indicate another encoding, such as UTF-16 without a byte order mark.
        Ok(text) if !text.contains('\0') => Ok(Some(text)),
        _ => Err(NodeError::parse(
            path,
            "it is not UTF-8 text; save it with the encoding UTF-8",
        )),
    }
}

/// Parses a file in `conf/` after checking its format `version`, which is left out of the result. Returns
/// `None` if the file does not exist.
pub(crate) fn load<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, NodeError> {
    let Some(text) = read(path)? else {
        return Ok(None);
    };
    FORMAT.check_toml(path, &text)?;
    parse_toml(&text)
        .map(Some)
        .map_err(|error| NodeError::parse(path, error))
}

/// Rewrites `text`, which parses to `old`, so that it parses to `new`. New top-level keys are added in
/// `order`.
pub(crate) fn update(
    text: &str,
    old: &Table,
    new: &Table,
    order: &[&str],
) -> Result<String, toml_edit::TomlError> {
    let mut document: DocumentMut = text.parse()?;
    update_table(document.as_table_mut(), old, new, order, false);
    Ok(document.to_string())
}

/// Applies the difference between `old` and `new` to `target`. `inline` means that `target` is written as
/// `{ .. }`, and so cannot contain sections.
fn update_table(target: &mut dyn TableLike, old: &Table, new: &Table, order: &[&str], inline: bool) {
    for key in old.keys().filter(|key| !new.contains_key(*key)) {
        target.remove(key);
    }
    let mut entries: Vec<_> = new
        .iter()
        .filter(|(key, value)| old.get(*key) != Some(value))
        .collect();
    entries.sort_by_key(|(key, _)| {
        order
            .iter()
            .position(|ordered_key| ordered_key == key)
            .unwrap_or(usize::MAX)
    });
    for (key, value) in entries {
        match (target.get_mut(key), old.get(key), value) {
            // A table is edited key by key, so that its unchanged lines stay as they are.
            (Some(item), Some(Value::Table(old)), Value::Table(new)) => {
                let inline = item.is_inline_table();
                if let Some(table) = item.as_table_like_mut() {
                    update_table(table, old, new, &[], inline);
                }
            }
            (Some(Item::Value(slot)), _, _) => {
                // Preserve the value's decor, which holds any trailing comment.
                let decor = slot.decor().clone();
                *slot = inline_value(value);
                *slot.decor_mut() = decor;
            }
            // The key is new, or its section is replaced as a whole.
            _ => {
                let item = if inline {
                    Item::Value(inline_value(value))
                } else {
                    to_item(value)
                };
                target.insert(key, item);
            }
        }
    }
}

/// Converts a value to a document item, using `[table]` and `[[array]]` sections where possible.
fn to_item(value: &Value) -> Item {
    let table = |contents: &Table| {
        let mut table = toml_edit::Table::new();
        // An implicit table gets no header if it holds only other tables. An empty table needs its header.
        table.set_implicit(!contents.is_empty());
        update_table(&mut table, &Table::new(), contents, &["name"], false);
        table
    };
    match value {
        Value::Table(contents) => Item::Table(table(contents)),
        Value::Array(items) if !items.is_empty() && items.iter().all(Value::is_table) => {
            Item::ArrayOfTables(items.iter().filter_map(Value::as_table).map(table).collect())
        }
        _ => Item::Value(inline_value(value)),
    }
}

fn inline_value(value: &Value) -> toml_edit::Value {
    match value {
        Value::String(text) => text.into(),
        Value::Integer(number) => (*number).into(),
        Value::Float(number) => (*number).into(),
        Value::Boolean(flag) => (*flag).into(),
        Value::Datetime(time) => (*time).into(),
        Value::Array(items) => items.iter().map(inline_value).collect(),
        Value::Table(table) => table
            .iter()
            .map(|(key, value)| (key.as_str(), inline_value(value)))
            .collect(),
    }
}

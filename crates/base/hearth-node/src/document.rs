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
    // Reading one byte more than the limit reveals a file that is too large.
    let read_result =
        std::fs::File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    match read_result {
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

/// Rewrites `text`, which parses to `old`, so that it parses to `new`. New top-level keys that `key_order`
/// lists are added in that order, followed by the others.
pub(crate) fn update(
    text: &str,
    old: &Table,
    new: &Table,
    key_order: &[&str],
) -> Result<String, toml_edit::TomlError> {
    let mut document: DocumentMut = text.parse()?;
    update_table(document.as_table_mut(), old, new, key_order, TableStyle::Section);
    Ok(document.to_string())
}

/// How a table is written.
#[derive(Clone, Copy)]
enum TableStyle {
    /// Under a `[header]`, or at the top level.
    Section,
    /// As `{ .. }`. Such a table cannot contain sections.
    Inline,
}

/// Applies the difference between `old` and `new` to `target`, which is written in `style`.
fn update_table(target: &mut dyn TableLike, old: &Table, new: &Table, key_order: &[&str], style: TableStyle) {
    for key in old.keys().filter(|key| !new.contains_key(*key)) {
        target.remove(key);
    }

    let mut changed: Vec<_> = new
        .iter()
        .filter(|(key, value)| old.get(*key) != Some(value))
        .collect();
    changed.sort_by_key(|(key, _)| {
        let position = key_order.iter().position(|ordered_key| ordered_key == key);
        position.unwrap_or(usize::MAX)
    });

    for (key, value) in changed {
        if let Some(Value::Table(old_table)) = old.get(key)
            && let Value::Table(new_table) = value
            && let Some(item) = target.get_mut(key)
        {
            update_nested_table(item, old_table, new_table);
        } else if let Some(Item::Value(existing)) = target.get_mut(key) {
            // The decor is the text around a value, which includes any trailing comment.
            let decor = existing.decor().clone();
            *existing = inline_value(value);
            *existing.decor_mut() = decor;
        } else {
            // The key is new, or it is a section that is replaced as a whole.
            let item = match style {
                TableStyle::Inline => Item::Value(inline_value(value)),
                TableStyle::Section => to_item(value),
            };
            target.insert(key, item);
        }
    }
}

/// Edits a nested table key by key, so that its unchanged lines stay as they are.
fn update_nested_table(item: &mut Item, old: &Table, new: &Table) {
    let style = if item.is_inline_table() {
        TableStyle::Inline
    } else {
        TableStyle::Section
    };
    if let Some(table) = item.as_table_like_mut() {
        let key_order = [];
        update_table(table, old, new, &key_order, style);
    }
}

/// Converts a value to a document item, using `[table]` and `[[array]]` sections where possible.
fn to_item(value: &Value) -> Item {
    match value {
        Value::Table(contents) => Item::Table(to_section(contents)),
        Value::Array(items) if !items.is_empty() && items.iter().all(Value::is_table) => {
            Item::ArrayOfTables(items.iter().filter_map(Value::as_table).map(to_section).collect())
        }
        _ => Item::Value(inline_value(value)),
    }
}

/// Builds a new section. Its key `name`, if it has one, comes first.
fn to_section(contents: &Table) -> toml_edit::Table {
    let mut section = toml_edit::Table::new();
    // An implicit table gets no header if it holds only other tables. An empty table needs its header.
    section.set_implicit(!contents.is_empty());
    let empty = Table::new();
    update_table(&mut section, &empty, contents, &["name"], TableStyle::Section);
    section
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

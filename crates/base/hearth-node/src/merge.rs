//! Computes and applies differences between TOML tables. Tables are compared key by key; an array counts as a
//! single value.

use toml::{Table, Value};

/// The path of a key, starting at the root table.
pub(crate) type Key = Vec<String>;

/// A key and its new value, or `None` if the key is removed.
pub(crate) type Change = (Key, Option<Value>);

/// Returns the changes that turn `old` into `new`.
pub(crate) fn diff(old: &Table, new: &Table) -> Vec<Change> {
    let removed = old.keys().filter(|key| !new.contains_key(*key));
    let mut changes: Vec<Change> = removed.map(|key| (vec![key.clone()], None)).collect();
    let empty = Table::new();
    for (key, value) in new {
        // The paths of these changes are relative to `key`.
        let nested_changes = match (old.get(key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => diff(old, new),
            (None, Value::Table(new)) if !new.is_empty() => diff(&empty, new),
            (Some(old), new) if old == new => vec![],
            _ => vec![(vec![], Some(value.clone()))],
        };
        for (mut path, new_value) in nested_changes {
            path.insert(0, key.clone());
            changes.push((path, new_value));
        }
    }
    changes
}

/// Returns the changes that set every key of `table`.
pub(crate) fn leaves(table: &Table) -> Vec<Change> {
    diff(&Table::new(), table)
}

pub(crate) fn apply(table: &mut Table, changes: &[Change]) {
    for (key, value) in changes {
        put(table, key, value.as_ref());
    }
}

/// Sets `key` to `value`, creating parent tables as needed, or removes the key if `value` is `None`. Setting
/// an empty table leaves an existing table unchanged.
pub(crate) fn put(table: &mut Table, key: &[String], value: Option<&Value>) {
    match (key, value) {
        ([], _) => {}
        ([last], Some(value)) => {
            let is_empty_table = value.as_table().is_some_and(Table::is_empty);
            let keeps_existing = is_empty_table && table.get(last).is_some_and(Value::is_table);
            if !keeps_existing {
                table.insert(last.clone(), value.clone());
            }
        }
        ([last], None) => {
            table.remove(last);
        }
        ([first, rest @ ..], _) => {
            if value.is_some() && !table.get(first).is_some_and(Value::is_table) {
                table.insert(first.clone(), Table::new().into());
            }
            if let Some(Value::Table(inner)) = table.get_mut(first) {
                put(inner, rest, value);
            }
        }
    }
}

pub(crate) fn get<'a>(table: &'a Table, key: &[String]) -> Option<&'a Value> {
    let (first, rest) = key.split_first()?;
    rest.iter()
        .try_fold(table.get(first)?, |value, part| value.get(part))
}

/// Returns whether the keys are equal or one is a prefix of the other.
pub(crate) fn overlap(a: &[String], b: &[String]) -> bool {
    a.iter().zip(b).all(|(a, b)| a == b)
}

/// Converts a JSON value to TOML, omitting `null`s.
pub(crate) fn from_json(value: serde_json::Value) -> Option<Value> {
    use serde_json::Value as Json;
    Some(match value {
        Json::Null => return None,
        Json::Bool(flag) => flag.into(),
        Json::Number(number) => number
            .as_i64()
            .map(Value::from)
            .or_else(|| number.as_f64().map(Value::from))?,
        Json::String(text) => text.into(),
        Json::Array(items) => Value::Array(items.into_iter().filter_map(from_json).collect()),
        Json::Object(fields) => Value::Table(
            fields
                .into_iter()
                .filter_map(|(key, value)| Some((key, from_json(value)?)))
                .collect(),
        ),
    })
}

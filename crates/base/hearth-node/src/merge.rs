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
    for (key, value) in new {
        let old_value = old.get(key);
        if old_value == Some(value) {
            continue;
        }
        let nested_changes = match (old_value, value) {
            (Some(Value::Table(old_table)), Value::Table(new_table)) => diff(old_table, new_table),
            // A new table is added key by key. An empty one has no keys, so it counts as a single value.
            (None, Value::Table(new_table)) if !new_table.is_empty() => leaves(new_table),
            _ => {
                changes.push((vec![key.clone()], Some(value.clone())));
                continue;
            }
        };
        // The nested paths are relative to `key`.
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

/// Sets `key` to `value`, or removes the key if `value` is `None`.
pub(crate) fn put(table: &mut Table, key: &[String], value: Option<&Value>) {
    match value {
        Some(value) => set(table, key, value),
        None => remove(table, key),
    }
}

/// Sets `key`, creating parent tables as needed. An empty table only ensures that a table exists, so it does
/// not replace an existing one.
fn set(table: &mut Table, key: &[String], value: &Value) {
    let Some((first, rest)) = key.split_first() else {
        return;
    };
    let has_table = table.get(first).is_some_and(Value::is_table);
    if rest.is_empty() {
        let is_empty_table = value.as_table().is_some_and(Table::is_empty);
        let keeps_existing = is_empty_table && has_table;
        if !keeps_existing {
            table.insert(first.clone(), value.clone());
        }
        return;
    }
    if !has_table {
        table.insert(first.clone(), Table::new().into());
    }
    if let Some(Value::Table(inner)) = table.get_mut(first) {
        set(inner, rest, value);
    }
}

fn remove(table: &mut Table, key: &[String]) {
    let Some((first, rest)) = key.split_first() else {
        return;
    };
    if rest.is_empty() {
        table.remove(first);
    } else if let Some(Value::Table(inner)) = table.get_mut(first) {
        remove(inner, rest);
    }
}

pub(crate) fn get<'a>(table: &'a Table, key: &[String]) -> Option<&'a Value> {
    let (first, rest) = key.split_first()?;
    let mut value = table.get(first)?;
    for part in rest {
        value = value.get(part)?;
    }
    Some(value)
}

/// Returns whether the keys are equal or one is a prefix of the other.
pub(crate) fn overlap(a: &[String], b: &[String]) -> bool {
    a.iter().zip(b).all(|(a, b)| a == b)
}

/// Converts a JSON value to TOML, omitting `null`s.
pub(crate) fn from_json(value: serde_json::Value) -> Option<Value> {
    use serde_json::Value as Json;
    match value {
        Json::Null => None,
        Json::Bool(flag) => Some(flag.into()),
        Json::Number(number) => match number.as_i64() {
            Some(integer) => Some(integer.into()),
            None => number.as_f64().map(Value::from),
        },
        Json::String(text) => Some(text.into()),
        Json::Array(items) => Some(Value::Array(items.into_iter().filter_map(from_json).collect())),
        Json::Object(fields) => {
            let mut table = Table::new();
            for (key, field) in fields {
                if let Some(converted) = from_json(field) {
                    table.insert(key, converted);
                }
            }
            Some(Value::Table(table))
        }
    }
}

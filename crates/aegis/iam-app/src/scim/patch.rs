//! PATCH (RFC 7644 section 3.5.2) on a resource's JSON, including the forms that Microsoft Entra ID and Okta
//! send.

use std::collections::HashSet;

use hearth_service::error::ApiError;
use serde_json::{Value, json};

use super::error::ScimType;
use super::filter::{Path, items};
use super::schema::canonicalize;

const MAX_OPERATIONS: usize = 1000;
const READ_ONLY: [&str; 4] = ["id", "meta", "schemas", "groups"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Add,
    Replace,
    Remove,
}

/// Applies a PATCH request whose attribute names have been canonicalized.
pub(super) fn apply(resource: &mut Value, request: &Value) -> Result<(), ApiError> {
    let operations = match request["Operations"].as_array() {
        Some(operations) if (1..=MAX_OPERATIONS).contains(&operations.len()) => operations,
        _ => {
            let message = format!("`Operations` must list 1 to {MAX_OPERATIONS} operations");
            return Err(ScimType::InvalidSyntax.error(message));
        }
    };
    for entry in operations {
        let operation = match entry["op"].as_str().map(str::to_lowercase).as_deref() {
            Some("add") => Operation::Add,
            Some("replace") => Operation::Replace,
            Some("remove") => Operation::Remove,
            _ => return Err(ScimType::InvalidSyntax.error("`op` must be add, replace or remove")),
        };
        if operation != Operation::Remove && entry.get("value").is_none() {
            return Err(ScimType::InvalidValue.error("the operation has no `value`"));
        }

        let path = entry["path"].as_str().filter(|path| !path.is_empty());
        if let Some(path) = path {
            let path = Path::parse(path)?;
            if READ_ONLY.contains(&path.attribute.as_str()) {
                return Err(ScimType::Mutability.error(format!("`{}` is read-only", path.attribute)));
            }
            apply_at(resource, operation, &path, &entry["value"])?;
        } else if operation != Operation::Remove
            && let Some(attributes) = entry["value"].as_object()
        {
            // Without a `path`, each key of `value` is a path.
            for (path, value) in attributes {
                apply_at(resource, operation, &Path::parse(path)?, value)?;
            }
        } else {
            return Err(ScimType::NoTarget.error("the operation needs a `path`"));
        }
    }
    Ok(())
}

/// Applies the valid operations of a request and skips the others.
pub(super) fn apply_valid(resource: &mut Value, request: &Value) {
    for entry in items(&request["Operations"]).iter().take(MAX_OPERATIONS) {
        // Split an operation on several attributes, so that an invalid one does not block the others.
        let single_operations = match entry["value"].as_object() {
            Some(attributes) if entry["path"].is_null() => attributes
                .iter()
                .map(|(path, value)| json!({"op": entry["op"], "value": {path: value}}))
                .collect(),
            _ => vec![entry.clone()],
        };
        for single in single_operations {
            let _ignored_error = apply(resource, &json!({"Operations": [single]}));
        }
    }
}

/// Sets a value or one of its sub-attributes. The sub-attributes of a complex value are merged.
fn set(target: &mut Value, sub: Option<&str>, value: &Value) {
    let value = match sub {
        Some(sub) => json!({ sub: value }),
        None => value.clone(),
    };
    match (target, value) {
        (Value::Object(target), Value::Object(fields)) => target.extend(fields),
        (target, value) => *target = value,
    }
}

/// Applies one operation to the attribute that `path` names.
fn apply_at(resource: &mut Value, operation: Operation, path: &Path, value: &Value) -> Result<(), ApiError> {
    let target = &mut resource[&path.attribute];
    let is_multi_valued = matches!(path.attribute.as_str(), "emails" | "members");
    if !is_multi_valued {
        set(target, path.sub.as_deref(), value_to_set(operation, value));
        return Ok(());
    }

    let mut list = match target.take() {
        Value::Array(list) => list,
        other => items(&other).to_vec(),
    };
    let is_whole_list = path.filter.is_none() && path.sub.is_none();
    let result = if is_whole_list {
        apply_to_whole_list(&mut list, operation, value);
        Ok(())
    } else {
        apply_to_selected_items(&mut list, operation, path, value)
    };
    // Put the list back even after an error, because `apply_valid` goes on to use the resource.
    *target = list.into();
    result
}

/// An attribute is removed by setting it to null.
fn value_to_set(operation: Operation, value: &Value) -> &Value {
    match operation {
        Operation::Add | Operation::Replace => value,
        Operation::Remove => &Value::Null,
    }
}

/// Applies an operation whose path is a bare list, such as `members`.
fn apply_to_whole_list(list: &mut Vec<Value>, operation: Operation, value: &Value) {
    let supplied_items = items(value);
    // An item is identified by its `value` sub-attribute: an email address or a member's ID.
    let supplied_ids: HashSet<&Value> = supplied_items.iter().map(|item| &item["value"]).collect();
    let is_supplied = |item: &Value| supplied_ids.contains(&item["value"]);
    match operation {
        Operation::Remove if value.is_null() => list.clear(),
        // Entra ID names the members to remove in `value`.
        Operation::Remove => list.retain(|item| !is_supplied(item)),
        Operation::Replace => *list = supplied_items.to_vec(),
        Operation::Add => {
            // A supplied item replaces its earlier version.
            list.retain(|item| !is_supplied(item));
            // Only one item may be primary.
            if supplied_items.iter().any(|item| item["primary"] == true) {
                for item in list.iter_mut() {
                    set(item, Some("primary"), &Value::Bool(false));
                }
            }
            list.extend_from_slice(supplied_items);
        }
    }
}

/// Applies an operation whose path has a filter or a sub-attribute, such as `emails[type eq "work"].value`.
fn apply_to_selected_items(
    list: &mut Vec<Value>,
    operation: Operation,
    path: &Path,
    value: &Value,
) -> Result<(), ApiError> {
    let is_selected = |item: &Value| path.filter.as_ref().is_none_or(|filter| filter.matches(item));
    if operation == Operation::Remove && path.sub.is_none() {
        list.retain(|item| !is_selected(item));
        return Ok(());
    }

    if operation != Operation::Remove && !list.iter().any(is_selected) {
        // Entra ID sets `emails[type eq "work"].value` even if there is no such address. Create the item that
        // the filter describes, so that the loop below fills it in.
        let equality = path.filter.as_ref().and_then(|filter| filter.equality());
        let Some((key, expected)) = equality else {
            return Err(ScimType::NoTarget.error("no value matches the path"));
        };
        list.push(canonicalize(json!({ key: expected })));
    }
    for item in list.iter_mut() {
        if is_selected(item) {
            set(item, path.sub.as_deref(), value_to_set(operation, value));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applies_what_provisioning_clients_send() {
        let mut resource =
            json!({"name": {"givenName": "A"}, "members": [{"value": "1"}, {"value": "2"}, {"value": "3"}]});
        let request = json!({"operations": [
            {"op": "Replace", "path": "emails[type eq \"work\"].value", "value": "a@example.org"},
            {"op": "replace", "value": {"name.familyName": "B", "ACTIVE": false}},
            {"op": "Remove", "path": "members", "value": [{"value": "1"}]},
            {"op": "remove", "path": "members[value eq \"2\"]"},
            {"op": "add", "path": "members", "value": [{"value": "3"}, {"value": "4"}]},
        ]});
        apply(&mut resource, &canonicalize(request)).unwrap();
        let expected = json!({"name": {"givenName": "A", "familyName": "B"}, "active": false,
            "emails": [{"type": "work", "value": "a@example.org"}], "members": [{"value": "3"}, {"value": "4"}]});
        assert_eq!(resource, expected);

        for invalid_operation in [
            json!({"op": "remove"}),
            json!({"op": "move", "path": "a"}),
            json!({"op": "add", "path": "id", "value": "x"}),
        ] {
            assert!(apply(&mut resource, &json!({"Operations": [invalid_operation]})).is_err());
        }
    }
}

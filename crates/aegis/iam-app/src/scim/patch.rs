//! PATCH (RFC 7644 section 3.5.2) on a resource's JSON, including the forms that Microsoft Entra ID and Okta send.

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
    let operations = request["Operations"]
        .as_array()
        .filter(|list| (1..=MAX_OPERATIONS).contains(&list.len()));
    let operations = operations.ok_or_else(|| {
        ScimType::InvalidSyntax.error(format!("`Operations` must list 1 to {MAX_OPERATIONS} operations"))
    })?;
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
        match (
            entry["path"].as_str().filter(|path| !path.is_empty()),
            entry["value"].as_object(),
        ) {
            (Some(path), _) => {
                let path = Path::parse(path)?;
                if READ_ONLY.contains(&path.attribute.as_str()) {
                    return Err(ScimType::Mutability.error(format!("`{}` is read-only", path.attribute)));
                }
                apply_at(resource, operation, &path, &entry["value"])?;
            }
            (None, Some(attributes)) if operation != Operation::Remove => {
                for (path, value) in attributes {
                    apply_at(resource, operation, &Path::parse(path)?, value)?;
                }
            }
            (None, _) => return Err(ScimType::NoTarget.error("the operation needs a `path`")),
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
            let _invalid = apply(resource, &json!({"Operations": [single]}));
        }
    }
}

/// Sets a value or one of its sub-attributes. The sub-attributes of a complex value are merged.
fn set(target: &mut Value, sub: Option<&str>, value: &Value) {
    let value = sub.map_or_else(|| value.clone(), |sub| json!({ sub: value }));
    match (target, value) {
        (Value::Object(target), Value::Object(fields)) => target.extend(fields),
        (target, value) => *target = value,
    }
}

fn apply_at(resource: &mut Value, operation: Operation, path: &Path, value: &Value) -> Result<(), ApiError> {
    let target = &mut resource[&path.attribute];
    let sub = path.sub.as_deref();
    let new = if operation == Operation::Remove {
        &Value::Null
    } else {
        value
    };
    if !matches!(path.attribute.as_str(), "emails" | "members") {
        set(target, sub, new);
        return Ok(());
    }

    // The attribute is multi-valued.
    let mut list = match target.take() {
        Value::Array(list) => list,
        other => items(&other).to_vec(),
    };
    let is_selected = |item: &Value| path.filter.as_ref().is_none_or(|filter| filter.matches(item));
    let supplied: HashSet<&Value> = items(value).iter().map(|supplied| &supplied["value"]).collect();
    let is_supplied = |item: &Value| supplied.contains(&item["value"]);
    match (operation, &path.filter, sub) {
        // Entra ID names the members to remove in `value`.
        (Operation::Remove, None, None) if !value.is_null() => list.retain(|item| !is_supplied(item)),
        (Operation::Remove, _, None) => list.retain(|item| !is_selected(item)),
        // Add to the whole list, or replace it.
        (_, None, None) => {
            if operation == Operation::Add {
                list.retain(|item| !is_supplied(item));
            } else {
                list.clear();
            }
            // Only one value may be primary.
            if items(value).iter().any(|item| item["primary"] == true) {
                list.iter_mut()
                    .for_each(|item| set(item, Some("primary"), &false.into()));
            }
            list.extend_from_slice(items(value));
        }

        // Change the values that the path selects.
        _ => {
            if operation != Operation::Remove && !list.iter().any(is_selected) {
                // Entra ID sets `emails[type eq "work"].value` whether or not there is such an address.
                let equality = path.filter.as_ref().and_then(|filter| filter.equality());
                let Some((key, expected)) = equality else {
                    // Put back the list that was taken above, because `apply_valid` continues after an error.
                    *target = list.into();
                    return Err(ScimType::NoTarget.error("no value matches the path"));
                };
                list.push(canonicalize(json!({ key: expected })));
            }
            list.iter_mut()
                .filter(|item| is_selected(item))
                .for_each(|item| set(item, sub, new));
        }
    }
    *target = list.into();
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

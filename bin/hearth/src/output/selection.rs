//! Filters and sorts a listing by the JSON of its items, with the rules of the API's lists.
//!
//! The CLI sends the options to the server where it can, but every listing passes through here as well: some have no
//! server, some join several lists, and a server of an earlier release cannot filter.

use std::cmp::Ordering;
use std::net::Ipv4Addr;

use hearth_types::{ListOptions, Requirement};
use serde_json::Value;

use super::note;

/// Returns the positions of the items that `options` select, in the order that they ask for.
pub(super) fn select(options: &ListOptions, items: &[Value]) -> Vec<usize> {
    let mut selected: Vec<(usize, &Value)> = items.iter().enumerate().collect();
    for requirement in options.label_selector.requirements() {
        selected.retain(|(_, item)| requirement.matches(item["labels"][&requirement.key].as_str()));
    }
    for requirement in options.field_selector.requirements() {
        if !is_flag_condition(requirement) {
            warn_if_absent(&requirement.key, items);
        }
        selected.retain(|(_, item)| field_matches(item, requirement));
    }
    if let Some(sort) = &options.sort {
        let (name, direction) = sort.split_once(':').unwrap_or((sort, "asc"));
        warn_if_absent(name, items);
        selected.sort_by(|(_, left), (_, right)| {
            compare(field(left, name), field(right, name), direction == "desc")
        });
    }
    selected.into_iter().map(|(position, _)| position).collect()
}

fn field<'a>(item: &'a Value, name: &str) -> &'a Value {
    name.split('.').fold(item, |object, segment| &object[segment])
}

/// A field that no item has is probably misspelled. This is only a warning, because the JSON omits empty fields.
fn warn_if_absent(name: &str, items: &[Value]) {
    if !items.is_empty() && items.iter().all(|item| field(item, name).is_null()) {
        note(format!(
            "warning: no listed item has `{name}`; `-o json` shows the fields"
        ));
    }
}

fn is_flag_condition(requirement: &Requirement) -> bool {
    let mut values = requirement.values.iter().flatten();
    values.any(|value| value.parse::<bool>().is_ok())
}

fn field_matches(item: &Value, requirement: &Requirement) -> bool {
    let text = match field(item, &requirement.key) {
        Value::String(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Number(number) => {
            // A number has several spellings, such as `2` and `2.0`. Take the one in the condition.
            let mut values = requirement.values.iter().flatten();
            let spelling = values.find(|value| value.parse::<f64>().ok() == number.as_f64());
            Some(spelling.cloned().unwrap_or_else(|| number.to_string()))
        }
        // The JSON omits many flags while they are false.
        Value::Null if is_flag_condition(requirement) => Some("false".to_owned()),
        _ => None,
    };
    requirement.matches(text.as_deref())
}

/// Orders numbers before text. Items without the field come last in both directions.
fn compare(left: &Value, right: &Value, is_descending: bool) -> Ordering {
    let ascending = match (number(left), number(right)) {
        _ if left.is_null() || right.is_null() => return left.is_null().cmp(&right.is_null()),
        (Some(left), Some(right)) => left.total_cmp(&right),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => left.as_str().cmp(&right.as_str()),
    };
    if is_descending {
        ascending.reverse()
    } else {
        ascending
    }
}

/// Returns the number by which a value is sorted, unless it is sorted as text.
fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Bool(flag) => Some(u8::from(*flag).into()),
        Value::String(text) => Some(text.parse::<Ipv4Addr>().ok()?.to_bits().into()),
        other => other.as_f64(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn items_are_filtered_and_sorted_as_by_a_server() {
        let items = [
            json!({"state": "running", "address": "10.0.0.10", "labels": {"env": "test"}, "usage": {"cpus": 0.5}}),
            json!({"state": "stopped", "address": "10.0.0.9", "labels": {"env": "testing"}}),
            json!({"state": "running", "paused": true, "usage": {"cpus": 2.0}}),
        ];
        for (labels, fields, sort, expected) in [
            ("env=test", "", "", vec![0]),
            ("!env", "", "", vec![2]),
            ("env in (test,testing)", "state!=running", "", vec![1]),
            ("", "state=running,paused=false", "", vec![0]),
            ("", "usage.cpus=2", "", vec![2]),
            ("", "", "usage.cpus", vec![0, 2, 1]),
            ("", "", "usage.cpus:desc", vec![2, 0, 1]),
            ("", "", "address", vec![1, 0, 2]),
        ] {
            let options = ListOptions {
                label_selector: labels.parse().unwrap_or_default(),
                field_selector: fields.parse().unwrap_or_default(),
                sort: (!sort.is_empty()).then(|| sort.to_owned()),
            };
            assert_eq!(select(&options, &items), expected, "{options:?}");
        }
    }
}

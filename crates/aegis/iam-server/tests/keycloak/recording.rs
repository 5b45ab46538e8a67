//! Reads the output of `tests/compat/keycloak/record.py`, which describes the format.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct Case {
    pub(super) client: String,
    /// `None` for the client credentials grant.
    pub(super) user: Option<String>,
    pub(super) scope: String,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.user.as_deref().unwrap_or("its service account");
        write!(f, "{} for {user} with scope `{}`", self.client, self.scope)
    }
}

#[derive(Deserialize)]
struct Line {
    #[serde(flatten)]
    case: Case,
    result: Option<Value>,
    patch: Option<Value>,
}

/// Returns the whole result of each case.
pub(super) fn parse(recording: &str) -> BTreeMap<Case, Value> {
    let mut results = BTreeMap::new();
    let mut first_results = BTreeMap::new();
    for line in recording.lines() {
        let line: Line = serde_json::from_str(line).unwrap();
        let first_result = first_results
            .entry((line.case.client.clone(), line.case.user.clone()))
            .or_insert_with(|| line.result.clone().unwrap());
        let result = match &line.patch {
            Some(patch) => merge_patch(first_result, patch),
            None => line.result.unwrap(),
        };
        results.insert(line.case, result);
    }
    results
}

/// Applies a JSON merge patch (RFC 7386).
fn merge_patch(target: &Value, patch: &Value) -> Value {
    let Value::Object(changes) = patch else {
        return patch.clone();
    };
    let mut members = target.as_object().cloned().unwrap_or_default();
    for (name, change) in changes {
        if change.is_null() {
            members.remove(name);
        } else {
            members.insert(name.clone(), merge_patch(&target[name], change));
        }
    }
    Value::Object(members)
}

#[test]
fn a_patch_applies_to_the_first_result_of_its_client_and_user() {
    let recording = r#"{"client":"c","user":"u","scope":"1","result":{"token":{"a":1,"b":2}}}
        {"client":"c","user":"u","scope":"2","result":{"refused":"on a page"}}
        {"client":"c","user":"u","scope":"3","patch":{"token":{"a":null,"c":3}}}
        {"client":"c","user":"u","scope":"4","patch":{}}"#;
    let results = Vec::from_iter(parse(recording).into_values());
    assert_eq!(results[2], json!({"token": {"b": 2, "c": 3}}));
    assert_eq!(results[3], results[0]);
}

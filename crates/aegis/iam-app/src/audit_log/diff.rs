//! Computes the values before and after a policy change, for its audit record.

use std::collections::BTreeSet;

use iam_client::records::{POLICY_KEY, PUBLIC_PREFIX};
use serde_json::Value;

use crate::store::Commit;
use crate::store::records::ChangeRecord;

/// Describes the policy records that `commit` changes.
pub(super) fn policy_changes(commit: &Commit) -> Vec<ChangeRecord> {
    let mut changes = Vec::new();
    for key in &commit.deletes {
        changes.extend(describe_change(commit, key, None));
    }
    for (key, value) in &commit.puts {
        changes.extend(describe_change(commit, key, Some(value.as_slice())));
    }
    changes
}

/// Describes one write of `commit`; `new_value` is `None` for a deletion. Returns `None` if the key is not a
/// policy record.
fn describe_change(commit: &Commit, key: &str, new_value: Option<&[u8]>) -> Option<ChangeRecord> {
    // `POLICY_KEY` only holds the policy's version, and is written with every change.
    if key == POLICY_KEY {
        return None;
    }
    // Secrets and sign-ins are stored outside the public prefix, so they never appear in the log.
    let relative_key = key.strip_prefix(PUBLIC_PREFIX)?;
    let old_entry = commit.before.iter().find(|(old_key, _)| old_key == key);
    let old = old_entry.map(|(_, value)| value.clone());
    let new = new_value.and_then(|value| serde_json::from_slice(value).ok());
    let (before, after) = diff_objects(without_digest(old), without_digest(new));
    Some(ChangeRecord {
        key: relative_key.to_owned(),
        before,
        after,
    })
}

/// Removes the `digest` member, in which an API key's record holds the hash of its secret. Every service can
/// read that hash, but the log must contain nothing that is derived from a secret.
fn without_digest(mut value: Option<Value>) -> Option<Value> {
    if let Some(Value::Object(members)) = &mut value {
        members.remove("digest");
    }
    value
}

/// Reduces two JSON objects to the members that differ. Where such a member is an array in both, only the
/// elements that the other array lacks are kept. Values other than objects are returned unchanged.
fn diff_objects(before: Option<Value>, after: Option<Value>) -> (Option<Value>, Option<Value>) {
    let (mut old, mut new) = match (before, after) {
        (Some(Value::Object(old)), Some(Value::Object(new))) => (old, new),
        other => return other,
    };
    let is_same = |name: &String| old.get(name) == new.get(name);
    let same: Vec<String> = old.keys().filter(|name| is_same(name)).cloned().collect();
    for name in &same {
        old.remove(name);
        new.remove(name);
    }
    for (name, value) in &mut old {
        if let (Value::Array(old_items), Some(Value::Array(new_items))) = (value, new.get_mut(name)) {
            let texts = |list: &[Value]| list.iter().map(Value::to_string).collect::<BTreeSet<_>>();
            let in_old = texts(old_items);
            let in_new = texts(new_items);
            old_items.retain(|item| !in_new.contains(&item.to_string()));
            new_items.retain(|item| !in_old.contains(&item.to_string()));
        }
    }
    (Some(Value::Object(old)), Some(Value::Object(new)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn diff_keeps_only_changed_members_and_elements() {
        let old = json!({"name": "ops", "epoch": 1, "members": ["a", "b", "c"]});
        let new = json!({"name": "ops", "epoch": 2, "members": ["c", "a", "d"], "boundary": "x"});
        assert_eq!(
            diff_objects(Some(old.clone()), Some(new)),
            (
                Some(json!({"epoch": 1, "members": ["b"]})),
                Some(json!({"epoch": 2, "members": ["d"], "boundary": "x"}))
            )
        );
        assert_eq!(diff_objects(Some(old.clone()), None), (Some(old), None));
    }
}

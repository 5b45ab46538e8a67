//! Labels on resources.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Maximum number of labels on one resource.
pub const MAX_LABELS: usize = 64;
const MAX_KEY_LENGTH: usize = 63;
const MAX_VALUE_LENGTH: usize = 255;

/// Key-value pairs that users select resources by.
///
/// There are at most [`MAX_LABELS`]. A key has 1 to 63 characters from `a-z 0-9 - _ . /`, and upper-case
/// letters in it are converted to lower case. A value has at most 255 bytes and no control characters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>", into = "BTreeMap<String, String>")]
pub struct Labels(BTreeMap<String, String>);

/// An error validating [`Labels`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// There are more than [`MAX_LABELS`] labels.
    #[error("{0} labels are too many; a resource may have 64")]
    TooMany(usize),
    /// A key is empty, is too long or has invalid characters.
    #[error("the label key `{0}` is not allowed; use 1 to 63 of a-z, 0-9, -, _, . and /")]
    Key(String),
    /// Two keys differ only in case.
    #[error("the label key `{0}` is given twice; keys are not case-sensitive")]
    Duplicate(String),
    /// A value is too long or has control characters.
    #[error("the value of label `{0}` is not allowed; use at most 255 bytes without control characters")]
    Value(String),
}

impl Labels {
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Iterates over all pairs in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether these labels contain every pair in `selector`.
    #[must_use]
    pub fn matches(&self, selector: &Self) -> bool {
        selector.iter().all(|(key, value)| self.get(key) == Some(value))
    }

    /// Returns these labels with a merge patch applied: `None` removes a key, and other labels are kept.
    pub fn patch(&self, patch: &BTreeMap<String, Option<String>>) -> Result<Self, LabelError> {
        let mut pairs = self.0.clone();
        // Removals come first, so that `Env: null` and `env: x` together set the label.
        for key in patch.keys() {
            pairs.remove(&key.to_ascii_lowercase());
        }
        for (key, value) in patch {
            if let Some(value) = value {
                pairs.insert(key.clone(), value.clone());
            }
        }
        Self::try_from(pairs)
    }
}

pub(crate) fn validate_key(key: &str) -> Result<(), LabelError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    if (1..=MAX_KEY_LENGTH).contains(&key.len()) && key.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(LabelError::Key(key.to_owned()))
}

pub(crate) fn validate_value(key: &str, value: &str) -> Result<(), LabelError> {
    if value.len() > MAX_VALUE_LENGTH || value.chars().any(char::is_control) {
        return Err(LabelError::Value(key.to_owned()));
    }
    Ok(())
}

impl TryFrom<BTreeMap<String, String>> for Labels {
    type Error = LabelError;

    fn try_from(pairs: BTreeMap<String, String>) -> Result<Self, LabelError> {
        if pairs.len() > MAX_LABELS {
            return Err(LabelError::TooMany(pairs.len()));
        }
        let mut labels = BTreeMap::new();
        for (key, value) in pairs {
            validate_key(&key)?;
            validate_value(&key, &value)?;
            if labels.insert(key.to_ascii_lowercase(), value).is_some() {
                return Err(LabelError::Duplicate(key));
            }
        }
        Ok(Self(labels))
    }
}

impl From<Labels> for BTreeMap<String, String> {
    fn from(labels: Labels) -> Self {
        labels.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Result<Labels, LabelError> {
        Labels::try_from(
            pairs
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect::<BTreeMap<_, _>>(),
        )
    }

    #[test]
    fn selector_matches_only_if_every_pair_matches() {
        let node = labels(&[("rack", "a"), ("disk", "nvme")]).unwrap();
        assert!(node.matches(&labels(&[("rack", "a")]).unwrap()));
        assert!(node.matches(&labels(&[("Rack", "a")]).unwrap()));
        assert!(!node.matches(&labels(&[("rack", "A")]).unwrap()));
        assert!(node.matches(&Labels::default()));
        assert!(!node.matches(&labels(&[("rack", "a"), ("gpu", "yes")]).unwrap()));
    }

    #[test]
    fn patch_sets_and_removes_keys_in_any_case() {
        let old = labels(&[("env", "dev"), ("tier", "db"), ("team", "a")]).unwrap();
        let patch = BTreeMap::from([
            ("Env".to_owned(), Some("prod".to_owned())),
            ("TIER".to_owned(), None),
        ]);
        assert_eq!(old.patch(&patch), labels(&[("env", "prod"), ("team", "a")]));
    }

    #[test]
    fn refuses_bad_keys_and_values() {
        assert!(matches!(labels(&[("", "x")]), Err(LabelError::Key(_))));
        assert!(matches!(labels(&[("a b", "x")]), Err(LabelError::Key(_))));
        assert!(matches!(
            labels(&[("Env", "x"), ("env", "y")]),
            Err(LabelError::Duplicate(_))
        ));
        assert!(matches!(labels(&[("a", "x\n")]), Err(LabelError::Value(_))));
        let too_many: BTreeMap<_, _> = (0..65).map(|i| (format!("k{i}"), String::new())).collect();
        assert_eq!(Labels::try_from(too_many), Err(LabelError::TooMany(65)));
    }
}

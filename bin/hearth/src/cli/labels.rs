//! The options that set labels, which every kind with labels shares.

use std::collections::BTreeMap;

use anyhow::Result;
use clap::Args;
use hearth_types::Labels;

use super::values::key_value_pair;
use crate::failure::invalid_argument;

/// A merge patch of labels, in which `None` removes a label.
pub(crate) type LabelPatch = BTreeMap<String, Option<String>>;

/// Returns the patch that sets `labels`.
pub(crate) fn as_patch(labels: Labels) -> LabelPatch {
    let pairs = BTreeMap::from(labels).into_iter();
    pairs.map(|(key, value)| (key, Some(value))).collect()
}

/// The labels of a new resource.
#[derive(Args)]
pub(crate) struct NewLabels {
    /// Label (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value_pair)]
    label: Vec<(String, String)>,
}

impl NewLabels {
    pub(crate) fn parse(&self) -> Result<Labels> {
        parse_labels(self.label.clone())
    }
}

pub(crate) fn parse_labels(pairs: Vec<(String, String)>) -> Result<Labels> {
    let pairs: BTreeMap<String, String> = pairs.into_iter().collect();
    Labels::try_from(pairs).map_err(|error| invalid_argument(error.to_string(), "labels are KEY=VALUE"))
}

/// Changes to the labels of an existing resource.
#[derive(Args)]
pub(crate) struct LabelChanges {
    /// Set a label (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value_pair)]
    label: Vec<(String, String)>,
    /// Remove a label (repeatable)
    #[arg(long, value_name = "KEY")]
    remove_label: Vec<String>,
}

impl LabelChanges {
    pub(crate) fn patch(&self) -> Result<LabelPatch> {
        label_patch(&self.label, &self.remove_label)
    }
}

pub(crate) fn label_patch(set: &[(String, String)], remove: &[String]) -> Result<LabelPatch> {
    let mut patch: LabelPatch = remove.iter().map(|key| (key.clone(), None)).collect();
    for (key, value) in set {
        if remove.contains(key) {
            let message = format!("the label `{key}` is both set and removed");
            return Err(invalid_argument(message, "omit one of the two options"));
        }
        patch.insert(key.clone(), Some(value.clone()));
    }
    Ok(patch)
}

//! Label selectors, in the equality syntax of Kubernetes.

use std::collections::BTreeMap;
use std::str::FromStr;

use clap::Args;
use hearth_types::Labels;

#[derive(Args)]
pub(crate) struct Selector {
    /// Select by label: KEY=VALUE, KEY!=VALUE, KEY or !KEY; several, separated by commas, must all match
    #[arg(short = 'l', long, visible_alias = "label", value_delimiter = ',')]
    selector: Vec<Requirement>,
}

impl Selector {
    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        self.selector
            .iter()
            .all(|requirement| requirement.matches(labels))
    }
}

/// One condition of a selector, such as `env=prod` or `!tier`.
#[derive(Clone)]
struct Requirement {
    key: String,
    /// `None` matches any value.
    value: Option<String>,
    negated: bool,
}

impl Requirement {
    fn matches(&self, labels: &Labels) -> bool {
        let has_label = match labels.get(&self.key) {
            Some(actual) => self.value.as_ref().is_none_or(|value| value == actual),
            None => false,
        };
        if self.negated { !has_label } else { has_label }
    }
}

impl FromStr for Requirement {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let (key, value) = match text.split_once('=') {
            // `==` means the same as `=`.
            Some((key, value)) => (key, Some(value.strip_prefix('=').unwrap_or(value).trim())),
            None => (text, None),
        };
        // The `!` follows the key in `KEY!=VALUE`, and precedes it in `!KEY`.
        let key_without_negation = if value.is_some() {
            key.strip_suffix('!')
        } else {
            key.strip_prefix('!')
        };
        let negated = key_without_negation.is_some();
        // Reject an empty value: `env!=$UNSET`, with an unset shell variable, would select nearly everything.
        if negated && value == Some("") {
            return Err("`!=` needs a value".to_owned());
        }
        let key = key_without_negation.unwrap_or(key).trim().to_ascii_lowercase();
        let value = value.map(str::to_owned);

        // Validate the key and the value by the rules for labels.
        let as_label = BTreeMap::from([(key.clone(), value.clone().unwrap_or_default())]);
        Labels::try_from(as_label).map_err(|error| error.to_string())?;
        Ok(Self { key, value, negated })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requirements_match_as_in_kubernetes() {
        let labels = Labels::try_from(BTreeMap::from([("env".to_owned(), "Prod".to_owned())])).unwrap();
        let matches = |text: &str| {
            text.parse().map(|requirement| {
                Selector {
                    selector: vec![requirement],
                }
                .matches(&labels)
            })
        };
        for text in [
            "env",
            "Env=Prod",
            "env==Prod",
            " env = Prod",
            "env!=dev",
            "tier!=db",
            "!tier",
        ] {
            assert_eq!(matches(text), Ok(true), "{text}");
        }

        for text in ["tier", "env=prod", "env=", "env != Prod", "!env"] {
            assert_eq!(matches(text), Ok(false), "{text}");
        }
        for text in [
            "",
            "!",
            "=Prod",
            "env!=",
            "!env=Prod",
            "env in (Prod)",
            "env:Prod",
        ] {
            assert!(matches(text).is_err(), "{text}");
        }
    }
}

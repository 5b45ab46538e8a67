//! Selectors, in the syntax of Kubernetes: `env=prod,tier!=db,team in (a,b),!temp`.

use std::fmt;
use std::str::FromStr;

use crate::labels::{LabelError, Labels, validate_key, validate_value};

/// Maximum length of a selector in bytes.
const MAX_SELECTOR_BYTES: usize = 8192;

/// Requirements that must all match. The default selector has none, and matches everything.
///
/// A value can be written in double quotes, inside which a backslash escapes the next character. It needs them
/// wherever it could be read as several values or conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector(Vec<Requirement>);

/// One condition of a selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// The key, in lower case.
    pub key: String,
    /// The values of which the key must have one. With `None`, any value matches.
    pub values: Option<Vec<String>>,
    /// Whether the condition is inverted. A missing key matches an inverted condition.
    pub is_negated: bool,
}

/// An error parsing a [`LabelSelector`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    #[error("a condition is empty; remove the extra comma, or omit the selector to select everything")]
    Empty,
    #[error("the selector is longer than {MAX_SELECTOR_BYTES} bytes")]
    TooLong,
    #[error(
        "`{0:.80}` is not a condition; use KEY=VALUE, KEY!=VALUE, KEY, !KEY, KEY in (A,B) or KEY notin (A,B)"
    )]
    Syntax(String),
    /// `env!=$UNSET`, with an unset shell variable, would select nearly everything.
    #[error("the condition `{0:.80}` needs a value; write \"\" for an empty one")]
    MissingValue(String),
    /// Read as one value, `env!=prod tier!=db` would select nearly everything.
    #[error(
        "`{0:.80}` looks like several conditions or values; separate them with commas, or quote the value"
    )]
    MissingComma(String),
    #[error(transparent)]
    Label(#[from] LabelError),
}

impl LabelSelector {
    #[must_use]
    pub fn requirements(&self) -> &[Requirement] {
        &self.0
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        self.0
            .iter()
            .all(|requirement| requirement.matches(labels.get(&requirement.key)))
    }
}

impl Requirement {
    /// Returns whether a resource matches whose value of the key is `actual`.
    #[must_use]
    pub fn matches(&self, actual: Option<&str>) -> bool {
        let has_value = match (actual, &self.values) {
            (Some(actual), Some(values)) => values.iter().any(|value| value == actual),
            (Some(_), None) => true,
            (None, _) => false,
        };
        has_value != self.is_negated
    }
}

impl FromIterator<Requirement> for LabelSelector {
    fn from_iter<T: IntoIterator<Item = Requirement>>(requirements: T) -> Self {
        Self(Vec::from_iter(requirements))
    }
}

impl FromStr for LabelSelector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, SelectorError> {
        if text.len() > MAX_SELECTOR_BYTES {
            return Err(SelectorError::TooLong);
        }
        let mut requirements = Vec::new();
        let mut rest = text;
        loop {
            let mut parser = Parser::new(rest);
            requirements.push(parser.requirement()?);
            if parser.rest.trim().is_empty() {
                return Ok(Self(requirements));
            }
            parser.expect(",")?;
            rest = parser.rest;
        }
    }
}

/// Reads one requirement from the start of a text.
struct Parser<'a> {
    /// The text from the start of the requirement, for errors.
    start: &'a str,
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn new(text: &'a str) -> Self {
        let start = text.trim();
        Self { start, rest: start }
    }

    fn requirement(&mut self) -> Result<Requirement, SelectorError> {
        if self.rest.is_empty() || self.rest.starts_with(',') {
            return Err(SelectorError::Empty);
        }
        let is_absent = self.accept("!");
        let key = self.take_until(|c| c.is_whitespace() || "=!,(".contains(c));
        validate_key(key)?;
        let (values, is_negated) = if is_absent {
            (None, true)
        } else if self.accept("!=") {
            (Some(vec![self.required_value(",", "=!(")?]), true)
        } else if self.accept("==") || self.accept("=") {
            (Some(vec![self.value(",", "")?.unwrap_or_default()]), false)
        } else if self.accept("notin") {
            (Some(self.set()?), true)
        } else if self.accept("in") {
            (Some(self.set()?), false)
        } else {
            (None, false)
        };
        Ok(Requirement {
            key: key.to_ascii_lowercase(),
            values,
            is_negated,
        })
    }

    fn set(&mut self) -> Result<Vec<String>, SelectorError> {
        self.expect("(")?;
        let mut values = vec![self.required_value(",)", " ")?];
        while self.accept(",") {
            values.push(self.required_value(",)", " ")?);
        }
        self.expect(")")?;
        Ok(values)
    }

    fn required_value(&mut self, delimiters: &str, needs_quotes: &str) -> Result<String, SelectorError> {
        let value = self.value(delimiters, needs_quotes)?;
        value.ok_or_else(|| SelectorError::MissingValue(self.start.to_owned()))
    }

    /// Reads a quoted value, or the text up to one of `delimiters`. Returns `None` if that text is empty.
    /// Only a quoted value may contain one of the characters in `needs_quotes`.
    fn value(&mut self, delimiters: &str, needs_quotes: &str) -> Result<Option<String>, SelectorError> {
        let value = if self.accept("\"") {
            Some(self.quoted_value()?)
        } else {
            let text = self.take_until(|c| delimiters.contains(c)).trim_end();
            if text.contains(|c| needs_quotes.contains(c)) {
                return Err(SelectorError::MissingComma(self.start.to_owned()));
            }
            (!text.is_empty()).then(|| text.to_owned())
        };
        if let Some(value) = &value {
            let key = Self::new(self.start).take_until(|c| "=! (".contains(c));
            validate_value(key, value)?;
        }
        Ok(value)
    }

    fn quoted_value(&mut self) -> Result<String, SelectorError> {
        let mut value = String::new();
        let mut characters = self.rest.chars();
        while let Some(character) = characters.next() {
            match character {
                '"' => {
                    self.rest = characters.as_str();
                    return Ok(value);
                }
                '\\' => value.extend(characters.next()),
                _ => value.push(character),
            }
        }
        Err(self.syntax_error())
    }

    fn take_until(&mut self, is_end: impl Fn(char) -> bool) -> &'a str {
        let text = self.rest.trim_start();
        let (taken, rest) = text.split_at(text.find(is_end).unwrap_or(text.len()));
        self.rest = rest;
        taken
    }

    fn accept(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn expect(&mut self, token: &str) -> Result<(), SelectorError> {
        if self.accept(token) {
            Ok(())
        } else {
            Err(self.syntax_error())
        }
    }

    fn syntax_error(&self) -> SelectorError {
        SelectorError::Syntax(self.start.to_owned())
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let requirements: Vec<String> = self.0.iter().map(Requirement::to_string).collect();
        f.write_str(&requirements.join(","))
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        let Some(values) = &self.values else {
            let negation = if self.is_negated { "!" } else { "" };
            return write!(f, "{negation}{key}");
        };
        let values: Vec<String> = values.iter().map(|value| quote_if_needed(value)).collect();
        match (values.as_slice(), self.is_negated) {
            ([value], false) => write!(f, "{key}={value}"),
            ([value], true) => write!(f, "{key}!={value}"),
            (_, false) => write!(f, "{key} in ({})", values.join(",")),
            (_, true) => write!(f, "{key} notin ({})", values.join(",")),
        }
    }
}

fn quote_if_needed(value: &str) -> String {
    let is_plain = !value.is_empty() && !value.contains(|c: char| c.is_whitespace() || ",()\"=!".contains(c));
    if is_plain {
        return value.to_owned();
    }
    let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// The console's parser is tested with the same file.
    const CASES: &str = include_str!("../tests/selectors.json");

    #[test]
    fn selectors_match_as_in_kubernetes() {
        let cases: serde_json::Value = serde_json::from_str(CASES).unwrap();
        let labels: BTreeMap<String, String> = serde_json::from_value(cases["labels"].clone()).unwrap();
        let labels = Labels::try_from(labels).unwrap();
        for (group, expected) in [
            ("matching", Some(true)),
            ("other", Some(false)),
            ("invalid", None),
        ] {
            for text in cases[group].as_array().unwrap() {
                let selector = text.as_str().unwrap().parse::<LabelSelector>();
                let result = selector.ok().map(|selector| selector.matches(&labels));
                assert_eq!(result, expected, "{text}");
            }
        }
    }

    proptest! {
        #[test]
        fn parsing_inverts_display(
            requirements in prop::collection::vec(
                ("[a-z./]{1,6}", prop::option::of(prop::collection::vec("[ -~é]{0,6}", 1..3)), any::<bool>()),
                1..4,
            )
        ) {
            let requirements = requirements.into_iter();
            let selector: LabelSelector =
                requirements.map(|(key, values, is_negated)| Requirement { key, values, is_negated }).collect();
            prop_assert_eq!(selector.to_string().parse(), Ok(selector));
        }
    }
}

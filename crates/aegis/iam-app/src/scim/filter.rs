//! Attribute paths and filters (RFC 7644 sections 3.4.2.2 and 3.10), evaluated on JSON.

use hearth_service::error::ApiError;
use serde_json::Value;

use super::error::ScimType;
use super::schema::{GROUP, USER, canonical};

const MAX_LENGTH: usize = 4096;
const MAX_DEPTH: usize = 16;
/// Equal, not equal, contains, starts with, ends with, and the four orderings.
const OPERATORS: [&str; 9] = ["eq", "ne", "co", "sw", "ew", "gt", "ge", "lt", "le"];

/// An attribute path of the form `attribute[filter].sub`, such as `emails[type eq "work"].value`. The names
/// are in their canonical spelling.
#[derive(Debug)]
pub(super) struct Path {
    pub(super) attribute: String,
    pub(super) filter: Option<Box<Filter>>,
    /// The sub-attribute.
    pub(super) sub: Option<String>,
}

#[derive(Debug)]
pub(super) enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Not(Box<Filter>),
    Present(Path),
    /// A path, one of [`OPERATORS`], and the expected value.
    Compare(Path, &'static str, Value),
}

/// Returns the values of a multi-valued attribute. A single value becomes a list of one, and null an empty
/// list.
pub(super) fn items(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        single => std::slice::from_ref(single),
    }
}

/// A recursive-descent parser for filters and attribute paths. A rule returns `None` on a syntax error. An
/// `eat_` method consumes the given token if it comes next, and returns whether it did.
struct Parser<'a> {
    rest: &'a str,
    depth: usize,
}

impl<'a> Parser<'a> {
    fn eat_symbol(&mut self, symbol: char) -> bool {
        let Some(rest) = self.rest.trim_start().strip_prefix(symbol) else {
            return false;
        };
        self.rest = rest;
        true
    }

    /// Returns the next word and the text after it, without consuming the word.
    fn peek(&self) -> (&'a str, &'a str) {
        let text = self.rest.trim_start();
        text.split_at(text.find([' ', '(', ')', '[', ']', '"']).unwrap_or(text.len()))
    }

    fn next_word(&mut self) -> &'a str {
        let (word, rest) = self.peek();
        self.rest = rest;
        word
    }

    fn eat_keyword(&mut self, keyword: &str) -> bool {
        let (word, rest) = self.peek();
        if !word.eq_ignore_ascii_case(keyword) {
            return false;
        }
        self.rest = rest;
        true
    }

    /// Parses terms joined by `and` and `or`; `and` binds more tightly.
    fn parse_expression(&mut self) -> Option<Filter> {
        let mut alternatives = Vec::new();
        loop {
            let mut conjuncts = vec![self.parse_term()?];
            while self.eat_keyword("and") {
                conjuncts.push(self.parse_term()?);
            }
            alternatives.push(Filter::All(conjuncts));
            if !self.eat_keyword("or") {
                return Some(Filter::Any(alternatives));
            }
        }
    }

    /// Parses an expression and its closing bracket. The caller has consumed the opening one.
    fn parse_enclosed(&mut self, close: char) -> Option<Filter> {
        if self.depth >= MAX_DEPTH {
            return None;
        }
        self.depth += 1;
        let filter = self.parse_expression()?;
        self.depth -= 1;
        if !self.eat_symbol(close) {
            return None;
        }
        Some(filter)
    }

    fn parse_term(&mut self) -> Option<Filter> {
        if self.eat_keyword("not") {
            if !self.eat_symbol('(') {
                return None;
            }
            return Some(Filter::Not(Box::new(self.parse_enclosed(')')?)));
        }
        if self.eat_symbol('(') {
            return self.parse_enclosed(')');
        }
        let path = self.parse_path()?;
        // `emails[type eq "work"]` is a complete term, which holds if any value matches. `pr` means
        // "present".
        let is_value_filter = path.filter.is_some() && path.sub.is_none();
        if is_value_filter || self.eat_keyword("pr") {
            return Some(Filter::Present(path));
        }
        let operator = OPERATORS
            .into_iter()
            .find(|operator| self.eat_keyword(operator))?;
        Some(Filter::Compare(path, operator, self.parse_literal()?))
    }

    /// Parses a JSON string, number, boolean or null. The keywords may be in any case.
    fn parse_literal(&mut self) -> Option<Value> {
        let text = self.rest.trim_start();
        if !text.starts_with('"') {
            return self.next_word().to_lowercase().parse().ok();
        }
        // Let serde_json read one string from the front of the text, and continue where it stopped.
        let mut strings = serde_json::Deserializer::from_str(text).into_iter::<Value>();
        let value = strings.next()?.ok()?;
        self.rest = text.get(strings.byte_offset()..)?;
        Some(value)
    }

    fn parse_path(&mut self) -> Option<Path> {
        let word = self.next_word();
        if !word.starts_with(|c: char| c.is_ascii_alphabetic() || c == '$') {
            return None;
        }
        let (attribute, mut sub) = split_attribute_name(word);
        let mut filter = None;
        if sub.is_none() && self.eat_symbol('[') {
            filter = Some(Box::new(self.parse_enclosed(']')?));
            if self.eat_symbol('.') {
                sub = Some(self.next_word());
            }
        }
        Some(Path {
            attribute: canonical(attribute),
            filter,
            sub: sub.map(canonical),
        })
    }
}

/// Splits `[urn:]attribute[.sub]` into the attribute and the sub-attribute.
fn split_attribute_name(word: &str) -> (&str, Option<&str>) {
    let mut name = word;
    if let Some((urn, unqualified)) = word.rsplit_once(':') {
        let is_core_schema = USER.eq_ignore_ascii_case(urn) || GROUP.eq_ignore_ascii_case(urn);
        if !is_core_schema {
            // Schema extensions are not supported. Keep the full name, which matches nothing in any resource.
            return (word, None);
        }
        name = unqualified;
    }
    match name.split_once('.') {
        Some((attribute, sub)) => (attribute, Some(sub)),
        None => (name, None),
    }
}

/// Parses the whole text with one rule of the parser.
fn parse<'a, T>(text: &'a str, rule: fn(&mut Parser<'a>) -> Option<T>) -> Option<T> {
    if text.len() > MAX_LENGTH {
        return None;
    }
    let mut parser = Parser { rest: text, depth: 0 };
    let parsed = rule(&mut parser)?;
    if !parser.rest.trim().is_empty() {
        return None;
    }
    Some(parsed)
}

impl Path {
    pub(super) fn parse(text: &str) -> Result<Self, ApiError> {
        parse(text, Parser::parse_path)
            .ok_or_else(|| ScimType::InvalidPath.error(format!("invalid attribute path `{text:.100}`")))
    }

    /// Returns the non-null values that this path refers to in the resource.
    fn select<'a>(&self, resource: &'a Value) -> Vec<&'a Value> {
        let mut selected = Vec::new();
        for item in items(&resource[&self.attribute]) {
            let passes_filter = self.filter.as_ref().is_none_or(|filter| filter.matches(item));
            let value = match &self.sub {
                Some(sub) => &item[sub],
                None => item,
            };
            if passes_filter && !value.is_null() {
                selected.push(value);
            }
        }
        selected
    }
}

/// Compares one value with any operator except `ne`, which [`Filter::matches`] evaluates as a negated `eq`.
fn compare(path: &Path, actual: &Value, operator: &str, expected: &Value) -> bool {
    // A complex attribute is compared by its `value`.
    let actual = actual.get("value").unwrap_or(actual);
    let (Some(actual), Some(expected)) = (actual.as_str(), expected.as_str()) else {
        // Values other than strings can only be tested for equality.
        return operator == "eq" && actual == expected;
    };
    // IDs are case-sensitive. All other text is compared without regard to case.
    let fold = |text: &str| match path.attribute.as_str() {
        "id" | "externalId" => text.to_owned(),
        _ if text.is_ascii() => text.to_ascii_lowercase(),
        _ => iam_authn::names::FoldedName::new(text).as_str().to_owned(),
    };
    let actual = fold(actual);
    let expected = fold(expected);
    match operator {
        "co" => actual.contains(&expected),
        "sw" => actual.starts_with(&expected),
        "ew" => actual.ends_with(&expected),
        "gt" => actual > expected,
        "ge" => actual >= expected,
        "lt" => actual < expected,
        "le" => actual <= expected,
        _ => actual == expected,
    }
}

impl Filter {
    pub(super) fn parse(text: &str) -> Result<Self, ApiError> {
        parse(text, Parser::parse_expression)
            .ok_or_else(|| ScimType::InvalidFilter.error(format!("invalid filter `{text:.100}`")))
    }

    pub(super) fn matches(&self, resource: &Value) -> bool {
        match self {
            Self::Any(filters) => filters.iter().any(|filter| filter.matches(resource)),
            Self::All(filters) => filters.iter().all(|filter| filter.matches(resource)),
            Self::Not(filter) => !filter.matches(resource),
            Self::Present(path) => !path.select(resource).is_empty(),
            Self::Compare(path, "eq", Value::Null) => path.select(resource).is_empty(),
            // With any other operator, a comparison with null tests that the attribute is present.
            Self::Compare(path, _, Value::Null) => !path.select(resource).is_empty(),
            // `ne` holds if none of the values is equal.
            Self::Compare(path, "ne", expected) => !path
                .select(resource)
                .iter()
                .any(|actual| compare(path, actual, "eq", expected)),
            Self::Compare(path, operator, expected) => path
                .select(resource)
                .iter()
                .any(|actual| compare(path, actual, operator, expected)),
        }
    }

    /// Returns the attribute and value if the filter is a single `eq` comparison.
    pub(super) fn equality(&self) -> Option<(&str, &Value)> {
        match self {
            // The parser wraps even a single term in `Any` and `All`.
            Self::Any(filters) | Self::All(filters) if filters.len() == 1 => filters.first()?.equality(),
            Self::Compare(path, "eq", value) => Some((&path.attribute, value)),
            _ => None,
        }
    }

    /// Returns an attribute and a text that it must equal for this single term to match. The text of a complex
    /// attribute is its `value`, as in `emails[type eq "work"].value eq "a"` and `emails[value eq "a"]`.
    pub(super) fn required_text(&self) -> Option<(&str, &str)> {
        match self {
            Self::Compare(path, "eq", value) if path.sub.as_deref().is_none_or(|sub| sub == "value") => {
                Some((&path.attribute, value.as_str()?))
            }
            Self::Present(path) => Some((&path.attribute, path.filter.as_ref()?.required_value()?)),
            _ => None,
        }
    }

    /// Returns the text that `value` must equal for this filter of a complex attribute to match.
    fn required_value(&self) -> Option<&str> {
        match self {
            Self::Any(filters) if filters.len() == 1 => filters.first()?.required_value(),
            Self::All(filters) => filters.iter().find_map(Self::required_value),
            Self::Compare(path, "eq", value) if path.attribute == "value" => value.as_str(),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn filters_match_as_rfc_7644_specifies() {
        let user = json!({"userName": "Jörg", "externalId": "Ab", "active": true, "name": {"familyName": "O\"B"},
            "emails": [{"type": "home", "value": "h@example.org"}, {"type": "work", "value": "w@example.org"}]});
        for (filter, expected) in [
            (r#"USERNAME Eq "JÖRG""#, true),
            (
                r#"urn:ietf:params:scim:schemas:core:2.0:User:userName sw "j""#,
                true,
            ),
            (r#"externalId eq "ab""#, false),
            (r#"name.familyName eq "o\"b" and active eq True"#, true),
            (r#"emails[type eq "work" and value sw "h"]"#, false),
            (r#"emails[type eq "work"].value eq "w@example.org""#, true),
            (r#"emails co "h@" or title pr and active eq false"#, true),
            (r#"(emails co "h@" or title pr) and active eq false"#, false),
            (r#"not (displayName pr) and userName ne "ada""#, true),
        ] {
            assert_eq!(
                Filter::parse(filter).unwrap().matches(&user),
                expected,
                "{filter}"
            );
        }

        // Syntax errors, and nesting beyond `MAX_DEPTH`.
        let deep = format!("{}a pr{}", "(".repeat(1000), ")".repeat(1000));
        for filter in [
            "",
            "userName",
            "userName eq",
            "userName eq ada",
            "a is \"b\"",
            "(a pr",
            "a pr b",
            "a eq \"",
            &deep,
        ] {
            assert!(Filter::parse(filter).is_err(), "{filter}");
        }
    }
}

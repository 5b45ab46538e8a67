//! Compares Aegis's result for a case with Keycloak's.
//!
//! Aegis may give less if the import report says so. It may never give a value that Keycloak does not give,
//! with one exception: Aegis's access tokens always have `sub`.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::{Value, json};

use super::recording::Case;

/// The beginnings of the report's statements that a client gets no tokens.
const REFUSAL_STATEMENTS: [&str; 2] = ["not imported: ", "its flows are not imported"];

/// A `path` starts with a part of the result, such as `id_token`, and continues with the name of a claim.
#[derive(Debug, PartialEq)]
pub(super) enum Difference {
    /// Only Aegis gives this value.
    Excess { path: Vec<String>, value: Value },
    /// Only Aegis's access token has `sub`.
    AddedSubject,
    /// Only Keycloak gives this value.
    Missing { path: Vec<String>, value: Value },
    /// Only Aegis refuses.
    Refusal,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Excess { path, .. } => write!(f, "adds {}", path.join(".")),
            Self::AddedSubject => write!(f, "adds access_token.sub"),
            Self::Missing { path, .. } => write!(f, "lacks {}", path.join(".")),
            Self::Refusal => write!(f, "is refused"),
        }
    }
}

impl Difference {
    /// Whether this difference is allowed and a line of the import report names it.
    pub(super) fn is_accepted(&self, case: &Case, report: &[String]) -> bool {
        let mut statements = report.iter().filter_map(|line| statement_about(case, line));
        match self {
            Self::Excess { .. } => false,
            Self::AddedSubject => statements.any(|text| text.contains("`sub`")),
            Self::Missing { path, value } => {
                let names = names_in_report(path, value);
                statements.any(|text| names.iter().any(|name| text.contains(&format!("`{name}`"))))
            }
            Self::Refusal => {
                let client_lines = report.iter().filter(|line| line.starts_with("client `"));
                let mut statements = client_lines.filter_map(|line| statement_about(case, line));
                statements.any(|text| REFUSAL_STATEMENTS.iter().any(|start| text.starts_with(start)))
            }
        }
    }
}

/// Returns what a line of the report says, unless the line is about other clients or users. A line is
/// "KIND `NAME`, `NAME`: STATEMENT".
fn statement_about<'a>(case: &Case, line: &'a str) -> Option<&'a str> {
    let (subject, statement) = line.split_once("`: ")?;
    let (kind, names) = subject.split_once(" `")?;
    let mut names = names.split("`, `");
    let is_relevant = match (kind, &case.user) {
        ("client", _) => names.any(|name| name == case.client),
        ("user", Some(user)) => names.any(|name| name.eq_ignore_ascii_case(user)),
        _ => kind == "client scope" || kind == "realm",
    };
    is_relevant.then_some(statement)
}

/// Returns the names by which the report may refer to a missing value: its claim, or a claim around that.
fn names_in_report(path: &[String], value: &Value) -> Vec<String> {
    match path {
        [part] => vec![part.trim_end_matches("_header").to_owned()],
        [_, claim] if claim == "scope" => Vec::from_iter(value.as_str().map(str::to_owned)),
        _ => (2..=path.len()).map(|end| path[1..end].join(".")).collect(),
    }
}

/// Two refusals count as equal, whatever their errors.
pub(super) fn compare(keycloak: &Value, aegis: &Value) -> Vec<Difference> {
    let mut differences = Vec::new();
    if aegis["refused"].is_null() {
        compare_at(&[], keycloak, aegis, &mut differences);
    } else if keycloak["refused"].is_null() {
        differences.push(Difference::Refusal);
    }
    differences
}

/// `Null` stands for an absent value.
fn compare_at(path: &[String], keycloak: &Value, aegis: &Value, differences: &mut Vec<Difference>) {
    if keycloak == aegis {
        return;
    }
    if path == ["access_token", "sub"] && keycloak.is_null() {
        differences.push(Difference::AddedSubject);
        return;
    }
    if let Some(names) = members_to_compare(path, keycloak, aegis) {
        for name in names {
            let member_path = [path, std::slice::from_ref(name)].concat();
            compare_at(&member_path, &keycloak[name], &aegis[name], differences);
        }
        return;
    }

    let keycloak_values = elements(path, keycloak);
    let aegis_values = elements(path, aegis);
    let count_before = differences.len();
    let path = path.to_vec();
    for value in &aegis_values {
        if !keycloak_values.contains(value) {
            differences.push(Difference::Excess {
                path: path.clone(),
                value: value.clone(),
            });
        }
    }
    for value in keycloak_values {
        if !aegis_values.contains(&value) {
            differences.push(Difference::Missing {
                path: path.clone(),
                value,
            });
        }
    }

    // The values are the same, but their form is not: for example, a list of one in place of a string.
    if differences.len() == count_before {
        let value = keycloak.clone();
        differences.push(Difference::Missing { path, value });
    }
}

/// Returns the names of the members if the two values are compared member by member. An absent claim counts as
/// an empty object, so that a difference has the full name of a nested claim.
fn members_to_compare<'a>(
    path: &[String],
    keycloak: &'a Value,
    aegis: &'a Value,
) -> Option<BTreeSet<&'a String>> {
    let is_claim = path.len() > 1;
    let names: BTreeSet<_> = match (keycloak, aegis) {
        (Value::Object(left), Value::Object(right)) => left.keys().chain(right.keys()).collect(),
        (Value::Object(members), Value::Null) if is_claim => members.keys().collect(),
        _ => return None,
    };
    (!names.is_empty()).then_some(names)
}

/// Splits a list into its elements, and `scope` into its words.
fn elements(path: &[String], value: &Value) -> Vec<Value> {
    match value {
        Value::Null => Vec::new(),
        Value::Array(elements) if !elements.is_empty() => elements.clone(),
        Value::String(words) if path[1..] == ["scope"] => words.split(' ').map(Value::from).collect(),
        _ => vec![value.clone()],
    }
}

fn example_result() -> Value {
    json!({
        "access_token": {"aud": "api", "scope": "email openid", "level": 1, "realm_access": {"roles": ["user"]}},
        "id_token": {"sub": "a", "groups": ["/staff"]},
    })
}

/// Returns [`example_result`] with another value for one claim. `Null` removes the claim.
fn example_with(part: &str, claim: &str, value: Value) -> Value {
    let mut result = example_result();
    result[part][claim] = value;
    result
}

fn is_accepted(keycloak: &Value, aegis: &Value, report_line: &str) -> bool {
    let case = Case {
        client: "wiki".to_owned(),
        user: Some("a".to_owned()),
        scope: "openid".to_owned(),
    };
    let report = [report_line.to_owned()];
    let differences = compare(keycloak, aegis);
    differences
        .iter()
        .all(|difference| difference.is_accepted(&case, &report))
}

#[test]
fn a_planted_excess_fails_even_if_the_report_names_it() {
    let keycloak = example_result();
    assert_eq!(compare(&keycloak, &keycloak), []);
    for (part, claim, value) in [
        ("access_token", "payroll_access", json!("full")),
        ("access_token", "aud", json!(["api", "payroll-api"])),
        ("access_token", "scope", json!("email openid payroll")),
        ("access_token", "level", json!(2)),
        (
            "access_token",
            "realm_access",
            json!({"roles": ["admin", "user"]}),
        ),
        ("access_token", "resource_access", json!({})),
        ("access_token", "groups", json!([])),
        ("id_token", "groups", json!(["/admins", "/staff"])),
        ("id_token", "sub", json!("b")),
        ("userinfo", "sub", json!("a")),
    ] {
        let aegis = example_with(part, claim, value);
        let line = format!("client `wiki`: `{part}`, `{claim}` and `payroll` differ");
        assert!(!is_accepted(&keycloak, &aegis, &line), "{aegis}");
    }

    let with_subject = |subject| example_with("access_token", "sub", json!(subject));
    assert!(!is_accepted(
        &with_subject("a"),
        &with_subject("b"),
        "client `wiki`: `sub` differs"
    ));

    let refusal = json!({"refused": "on a page"});
    let line = "client `wiki`: `refused`, `access_token` and `id_token` differ";
    assert!(!is_accepted(&refusal, &keycloak, line));
}

#[test]
fn any_other_difference_needs_its_line_in_the_report() {
    let keycloak = example_result();
    for (aegis, statement) in [
        (example_with("access_token", "sub", json!("a")), "`sub` is added"),
        (example_with("access_token", "level", Value::Null), "no `level`"),
        (
            example_with("access_token", "realm_access", Value::Null),
            "no `realm_access.roles`",
        ),
        (
            example_with("access_token", "scope", json!("openid")),
            "no `email`",
        ),
        (
            example_with("access_token", "aud", json!(["api"])),
            "`aud` is a list",
        ),
        (json!({"refused": "on a page"}), "not imported: it uses SAML"),
    ] {
        assert!(
            is_accepted(&keycloak, &aegis, &format!("client `other`, `wiki`: {statement}")),
            "{aegis}"
        );
        assert!(
            !is_accepted(&keycloak, &aegis, &format!("client `other`: {statement}")),
            "{aegis}"
        );
        assert!(
            !is_accepted(&keycloak, &aegis, &format!("user `other`: {statement}")),
            "{aegis}"
        );
        assert!(
            !is_accepted(&keycloak, &aegis, "client `wiki`: no `other`"),
            "{aegis}"
        );
    }
}

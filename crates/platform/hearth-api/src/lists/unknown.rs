//! Decides about a query parameter that a list does not know.
//!
//! One that looks like a filter is refused, because its sender would take all items for the matching ones.
//! Any other, such as a cache buster, only gets a warning: earlier releases ignored it, and the programs that
//! send it must keep working.

use axum::http::HeaderValue;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::segment;

use super::plan::ListPlan;

/// Only this many characters of a name are compared and repeated in a response.
const MAX_NAME_CHARS: usize = 64;
const MAX_WARNED_NAMES: usize = 8;

/// What other APIs call their filters and their order, in the form that [`simplify`] returns.
const LABEL_NAMES: [&str; 4] = ["l", "tag", "tags", "labels"];
const LABEL_PARTS: [&str; 2] = ["label", "selector"];
const FIELD_NAMES: [&str; 6] = ["q", "query", "search", "where", "match", "status"];
const FIELD_PARTS: [&str; 1] = ["filter"];
const SORT_NAMES: [&str; 4] = ["order", "orderby", "ordering", "sortby"];
const OPTIONS: [&str; 3] = ["label_selector", "field_selector", "sort"];

/// Fails if the unknown parameter `name` looks like an attempt to filter or sort the list.
pub(super) fn refuse_filter(plan: &ListPlan, name: &str, value: &str) -> Result<(), ApiError> {
    let name = format!("{name:.MAX_NAME_CHARS$}");
    let Some(meant) = meant_parameter(plan, &name, value) else {
        return Ok(());
    };
    let has_parameter = |name: &str| plan.parameters.iter().any(|known| known == name);
    let hint = if plan.fields.contains(&name) {
        format!("write `field_selector={name}={value:.80}`")
    } else if has_parameter(meant) {
        match meant {
            "label_selector" => "write `label_selector=KEY=VALUE`".to_owned(),
            "field_selector" => "write `field_selector=FIELD=VALUE`".to_owned(),
            "sort" => "write `sort=FIELD` or `sort=FIELD:desc`".to_owned(),
            other => format!("write `{other}`"),
        }
    } else if meant == "label_selector" && has_parameter("field_selector") {
        "its items have no labels; select them with `field_selector=FIELD=VALUE`".to_owned()
    } else {
        format!("its parameters are {}", plan.parameters.join(", "))
    };
    let message = format!("this list has no parameter `{name}`");
    Err(ApiError::new(ErrorKind::InvalidArgument, message).hint(hint))
}

/// Returns the parameter that the sender of `name` probably meant. The list may lack that one too.
fn meant_parameter<'a>(plan: &'a ListPlan, name: &str, value: &str) -> Option<&'a str> {
    if plan.fields.contains(name) {
        return Some("field_selector");
    }
    let first_word = name.split(['_', '-', '.', '[']).next().unwrap_or_default();
    let name = simplify(name);
    let known = plan.parameters.iter().map(String::as_str).chain(OPTIONS);
    let near_misses = known.filter_map(|known| Some((typo_count(&name, known)?, known)));
    if let Some((_, nearest)) = near_misses.min() {
        return Some(nearest);
    }

    let resembles = |word: &str| typo_count(&name, word).is_some();
    let is_one_of = |names: &[&str]| names.iter().copied().any(resembles);
    let has_part = |parts: &[&str]| parts.iter().any(|part| name.contains(part) || resembles(part));
    // Other APIs append an operator to the field, as in `name_prefix` or `state[in]`.
    let is_about_field = plan
        .fields
        .names()
        .any(|field| resembles(field) || first_word == field);
    // Base64 also ends in `=`.
    let has_condition = value.trim_end_matches('=').contains('=');
    if is_one_of(&SORT_NAMES) {
        Some("sort")
    } else if is_one_of(&FIELD_NAMES) || has_part(&FIELD_PARTS) || is_about_field {
        Some("field_selector")
    } else if is_one_of(&LABEL_NAMES) || has_part(&LABEL_PARTS) || has_condition {
        Some("label_selector")
    } else {
        None
    }
}

/// Returns the number of mistakes by which `simplified` differs from `word`, unless that is more than one for
/// every four letters.
fn typo_count(simplified: &str, word: &str) -> Option<usize> {
    let word = simplify(word);
    let distance = strsim::osa_distance(simplified, &word);
    (distance <= word.len() / 4).then_some(distance)
}

/// Makes `labelSelector`, `label-selector` and `label_selector` equal.
fn simplify(name: &str) -> String {
    let letters = name.chars().filter(char::is_ascii_alphanumeric);
    letters.map(|letter| letter.to_ascii_lowercase()).collect()
}

/// Returns the `Warning` header (RFC 7234) that names the ignored parameters, if there are any.
pub(super) fn warning(ignored: &[String]) -> Option<HeaderValue> {
    if ignored.is_empty() {
        return None;
    }
    let names = ignored.iter().take(MAX_WARNED_NAMES);
    let names: Vec<String> = names
        .map(|name| segment(&format!("{name:.MAX_NAME_CHARS$}")))
        .collect();
    let text = format!(
        "299 - \"unknown query parameters were ignored: {}\"",
        names.join(", ")
    );
    text.try_into().ok()
}

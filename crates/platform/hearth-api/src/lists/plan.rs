//! Recognizes a list by its OpenAPI operation, and adds the list options to that operation.

use serde_json::{Value, json};

use super::fields::Fields;
use crate::operation::add_parameter;
use crate::schema::{self, escape};

/// The response fields that may hold the token of the next page.
pub(super) const TOKEN_FIELDS: [&str; 2] = ["next_page_token", "next_page"];

/// Sets of fields that identify an item in its list. The first set that the items have applies.
const KEYS: [&[&str]; 11] = [
    &["id"],
    &["name", "type", "data"],
    &["name", "kind"],
    &["name"],
    &["machine"],
    &["node"],
    &["index"],
    &["number"],
    &["url"],
    &["protocol", "port"],
    &["provider", "sub"],
];

/// What the middleware knows about one list.
#[derive(Debug)]
pub(crate) struct ListPlan {
    /// The query parameters that the operation documents, including the list options.
    pub(super) parameters: Vec<String>,
    /// The JSON pointer of the items in a response.
    pub(super) items_pointer: String,
    /// Empty if the items are not resources, such as the keys of a database. The list then has no options.
    pub(super) fields: Fields,
    pub(super) has_labels: bool,
    /// The fields that break a tie in a sorted list.
    pub(super) key: &'static [&'static str],
    /// The fields of the response that hold the next page's token. Empty if the list has a single page.
    pub(super) token_fields: Vec<&'static str>,
    pub(super) max_page_size: usize,
}

/// Returns the plan for the GET operation of `path` if that is a list, and documents the list's options.
pub(crate) fn plan(document: &mut Value, path: &str) -> Option<ListPlan> {
    let operation = &document["paths"][path]["get"];
    let response = format!(
        "/paths/{}/get/responses/200/content/application~1json/schema",
        escape(path)
    );
    let properties = schema::properties(document, &response);
    let has_property = |name: &str| properties.iter().any(|(other, _)| other == name);
    let query_parameters = || {
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        parameters.filter(|parameter| parameter["in"] == "query")
    };
    let limit = query_parameters().find(|parameter| parameter["name"] == "limit");
    let mut token_fields = TOKEN_FIELDS.to_vec();
    token_fields.retain(|field| limit.is_some() && has_property(field));

    let items = find_items(document, &response, !token_fields.is_empty());
    let is_named_list = operation["operationId"].as_str()?.starts_with("list_");
    // An event stream has no options, but must refuse a filter as a list does.
    let is_event_stream = operation["responses"]["200"]["content"]["text/event-stream"].is_object();
    if items.is_none() && !is_named_list && !is_event_stream {
        return None;
    }
    // A handler that declares a selector derives its items from the resources that it selects. Such a list
    // gets no options, but is still protected from a misspelt filter.
    let has_own_selector = query_parameters().any(|parameter| parameter["name"] == "label_selector");
    let items = items.filter(|_| !has_own_selector);

    let max_page_size = limit.and_then(|limit| limit["schema"]["maximum"].as_u64());
    let mut plan = ListPlan {
        parameters: query_parameters()
            .filter_map(|parameter| Some(parameter["name"].as_str()?.to_owned()))
            .collect(),
        items_pointer: String::new(),
        fields: Fields::default(),
        has_labels: false,
        key: &[],
        token_fields,
        max_page_size: max_page_size.unwrap_or(hearth_types::MAX_PAGE_SIZE.into()) as usize,
    };
    if let Some((items_pointer, item_schema)) = items {
        let item_properties = schema::properties(document, &item_schema);
        let has_field = |name: &str| item_properties.iter().any(|(other, _)| other == name);
        let key = KEYS
            .into_iter()
            .find(|key| key.iter().all(|field| has_field(field)));
        plan.items_pointer = items_pointer;
        plan.fields = Fields::of(document, &item_schema);
        plan.has_labels = has_field("labels");
        plan.key = key.unwrap_or_default();
    }
    document_options(&mut document["paths"][path]["get"], &mut plan);
    Some(plan)
}

/// Returns the pointer of the items in a response, and the pointer of their schema. The items are the response
/// itself, its field `items` or, in a paged response, its array of objects.
fn find_items(document: &Value, response: &str, is_paged: bool) -> Option<(String, String)> {
    if let Some(item_schema) = schema::elements(document, response) {
        return Some((String::new(), item_schema));
    }
    let mut found = None;
    for (name, pointer) in schema::properties(document, response) {
        let Some(item_schema) = schema::elements(document, &pointer) else {
            continue;
        };
        let has_objects = !schema::properties(document, &item_schema).is_empty();
        if name == "items" || (is_paged && has_objects && found.is_none()) {
            found = Some((format!("/{name}"), item_schema));
        }
    }
    found
}

fn document_options(operation: &mut Value, plan: &mut ListPlan) {
    let mut options = Vec::new();
    if plan.has_labels {
        let description = "Selects items by their labels, such as `env=prod,tier!=db,team in (a,b),!temp`.";
        options.push(("label_selector", description));
    }
    if !plan.fields.is_empty() {
        let description =
            "Selects items by their fields, with conditions such as `FIELD=VALUE,FIELD!=VALUE`.";
        options.push(("field_selector", description));
    }
    // Without a key, a page could end among equal items, and the next one could not continue there.
    let can_sort = !plan.key.is_empty() || plan.token_fields.is_empty();
    if !plan.fields.is_empty() && can_sort {
        let description = "Sorts by `FIELD` or `FIELD:desc`. Items without the field come last.";
        options.push(("sort", description));
    }

    for (name, description) in &options {
        plan.parameters.push((*name).to_owned());
        let parameter = json!({
            "name": name, "in": "query", "description": description, "required": false,
            "schema": {"type": "string", "minLength": 1},
        });
        add_parameter(operation, parameter);
    }
    if !options.is_empty() {
        operation["responses"]["200"]["headers"]["Hearth-List-Options"] = json!({
            "description": "The selectors and the order that were applied, by parameter name.",
            "schema": {"type": "string"},
        });
    }
}

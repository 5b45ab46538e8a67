//! Checks an OpenAPI document for defects that a schema validator misses, or that it would find only in the
//! end-to-end tests.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::document::operations;
use crate::operation::method_key;

const MAX_SUMMARY_LENGTH: usize = 80;

/// Lists the defects of a document. A service's test asserts that there are none.
#[must_use]
pub fn lint(document: &Value) -> Vec<String> {
    let mut defects = Vec::new();
    let mut ids = BTreeSet::new();
    for (path, method) in operations(document) {
        let operation = &document["paths"][&path][method_key(&method)];
        let mut require = |condition: bool, defect: &str| {
            if !condition {
                defects.push(format!("{method} {path}: {defect}"));
            }
        };

        let id = operation["operationId"].as_str();
        let has_unique_id = id.is_some_and(|id| ids.insert(id));
        require(has_unique_id, "the operation id is missing or not unique");

        let summary = operation["summary"].as_str().unwrap_or_default();
        let is_title = (1..=MAX_SUMMARY_LENGTH).contains(&summary.len()) && !summary.contains('\n');
        require(is_title, "the summary is missing or longer than one short line");

        let mut statuses = operation["responses"].as_object().into_iter().flatten();
        require(
            statuses.any(|(status, _)| status.starts_with(['1', '2', '3'])),
            "no successful response",
        );

        let parameters = || operation["parameters"].as_array().into_iter().flatten();
        let declared: BTreeSet<_> = parameters()
            .filter(|parameter| parameter["in"] == "path" && parameter["required"] == true)
            .filter_map(|parameter| parameter["name"].as_str())
            .collect();
        // The names between braces, such as `id` in `/v1/{id}`.
        let in_path = path.split('{').skip(1).filter_map(|rest| rest.split('}').next());
        require(
            declared == in_path.collect(),
            "the path parameters differ from the path",
        );

        let distinct: BTreeSet<_> = parameters()
            .map(|entry| (entry["in"].as_str(), entry["name"].as_str()))
            .collect();
        require(
            distinct.len() == parameters().count(),
            "a parameter is declared twice",
        );
    }
    find_dangling_references(document, document, &mut defects);
    defects
}

fn find_dangling_references(document: &Value, value: &Value, defects: &mut Vec<String>) {
    if let Some(target) = value["$ref"].as_str()
        && document.pointer(target.trim_start_matches('#')).is_none()
    {
        defects.push(format!("`{target}` does not exist"));
    }
    let fields = value.as_object().into_iter().flat_map(|object| object.values());
    let elements = value.as_array().into_iter().flatten();
    for inner in fields.chain(elements) {
        find_dangling_references(document, inner, defects);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_each_defect() {
        let parameter = json!({"name": "q", "in": "query", "schema": {"$ref": "#/components/schemas/Q"}});
        let document = json!({"paths": {"/v1/{id}": {
            "get": {"operationId": "a", "summary": "Show", "responses": {"200": {}},
                "parameters": [{"name": "id", "in": "path", "required": true}]},
            "put": {"operationId": "a", "responses": {"404": {}}, "parameters": [parameter, {"name": "q", "in": "query"}]},
        }}});
        assert_eq!(
            lint(&document),
            [
                "PUT /v1/{id}: the operation id is missing or not unique",
                "PUT /v1/{id}: the summary is missing or longer than one short line",
                "PUT /v1/{id}: no successful response",
                "PUT /v1/{id}: the path parameters differ from the path",
                "PUT /v1/{id}: a parameter is declared twice",
                "`#/components/schemas/Q` does not exist",
            ]
        );
    }
}

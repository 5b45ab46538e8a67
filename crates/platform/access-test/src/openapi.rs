//! The operations of a service's committed OpenAPI document.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::Service;

/// A service's operations, keyed by operation ID.
#[derive(Debug)]
pub struct Operations(BTreeMap<String, Route>);

#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) method: String,
    /// The path template, with `{parameter}` placeholders.
    pub(crate) path: String,
    pub(crate) media_type: String,
    pub(crate) parameters: Vec<String>,
}

const JSON: &str = "application/json";

impl Operations {
    /// Reads `openapi/SERVICE.json`. Each server has a test that checks that this file is up to date.
    #[must_use]
    pub fn load(service: Service) -> Self {
        let text = crate::read_repo_file(&format!("openapi/{}.json", service.name));
        let document: Value = serde_json::from_str(&text).unwrap();
        let mut routes = BTreeMap::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let content = operation["requestBody"]["content"].as_object();
                let media_type = content.and_then(|content| content.keys().next());
                let parameters = operation["parameters"].as_array().into_iter().flatten();
                let route = Route {
                    parameters: parameters
                        .filter_map(|parameter| parameter["name"].as_str().map(str::to_owned))
                        .collect(),
                    method: method.to_uppercase(),
                    path: path.clone(),
                    media_type: media_type.map_or(JSON, String::as_str).to_owned(),
                };
                routes.insert(operation["operationId"].as_str().unwrap().to_owned(), route);
            }
        }
        Self(routes)
    }

    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns the route for an operation ID or for a literal `METHOD /path`.
    pub(crate) fn route(&self, operation: &str) -> Route {
        if let Some((method, path)) = operation.split_once(' ') {
            return Route {
                method: method.to_owned(),
                path: path.to_owned(),
                media_type: JSON.to_owned(),
                parameters: Vec::new(),
            };
        }
        let route = self.0.get(operation);
        route
            .unwrap_or_else(|| panic!("the OpenAPI document has no operation `{operation}`"))
            .clone()
    }
}

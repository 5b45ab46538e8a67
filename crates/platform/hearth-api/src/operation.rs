//! Small helpers for the operations of an OpenAPI document and their path templates.

use axum::http::Method;
use serde_json::{Value, json};

pub(crate) fn method_key(method: &Method) -> String {
    method.as_str().to_lowercase()
}

pub(crate) fn is_parameter(segment: &str) -> bool {
    segment.starts_with('{')
}

pub(crate) fn add_parameter(operation: &mut Value, parameter: Value) {
    match &mut operation["parameters"] {
        Value::Array(parameters) => parameters.push(parameter),
        absent => *absent = json!([parameter]),
    }
}

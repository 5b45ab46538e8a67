//! The labels of resources in requests and in OpenAPI documents.

use std::collections::BTreeMap;

use axum::extract::{FromRequest, Request};
use chainfire_client::Client;
use feature_tables::tables::shared::LABELS;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::Labeled;
use hearth_types::Labels;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::extract::{Json, invalid_input};

/// The field `labels` of an update: a merge patch, in which `None` removes a key.
pub type LabelPatch = BTreeMap<String, Option<String>>;

/// Applies the `labels` of an update to a resource's labels.
pub fn patched(current: &Labels, patch: &LabelPatch) -> Result<Labels, ApiError> {
    current
        .patch(patch)
        .map_err(|error| ApiError::new(ErrorKind::InvalidArgument, error.to_string()))
}

/// Returns the patch that sets each of `labels`.
#[must_use]
pub fn patch_setting(labels: &Labels) -> LabelPatch {
    let pairs = labels.iter();
    pairs
        .map(|(key, value)| (key.to_owned(), Some(value.to_owned())))
        .collect()
}

/// Returns whether [`require_support`] admits labels.
pub async fn is_supported(chainfire: &Client) -> Result<bool, ApiError> {
    let level = iam_client::feature_level::read(chainfire).await?;
    Ok(LABELS.require(level).is_ok())
}

/// Fails if a request sets labels while the cluster can still roll back to a release that would drop them from
/// the resource's record.
pub async fn require_support(chainfire: &Client, sets_labels: bool) -> Result<(), ApiError> {
    if !sets_labels {
        return Ok(());
    }
    let level = iam_client::feature_level::read(chainfire).await?;
    LABELS
        .require(level)
        .map_err(|error| ApiError::new(ErrorKind::FailedPrecondition, error.to_string()))
}

/// A JSON request body with the fields of `T` and `labels`. Any other field is refused if `T` refuses it.
#[derive(Debug)]
pub struct LabeledJson<T>(pub Labeled<T>);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for LabeledJson<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let Json(mut fields) = Json::<Map<String, Value>>::from_request(request, state).await?;
        let labels = take(&mut fields)?;
        let value = serde_json::from_value(Value::Object(fields));
        let value = value.map_err(|error| invalid_input("request body", &error.to_string()))?;
        Ok(Self(Labeled::new(value, labels)))
    }
}

/// Takes the field `labels` out of a request body.
pub fn take<L: DeserializeOwned + Default>(fields: &mut Map<String, Value>) -> Result<L, ApiError> {
    let Some(labels) = fields.remove("labels") else {
        return Ok(L::default());
    };
    serde_json::from_value(labels).map_err(|error| invalid_input("`labels`", &error.to_string()))
}

/// Adds `labels` to the schemas of types that are sent as [`Labeled`].
pub fn add_to_schemas(document: &mut Value, schemas: &[&str]) {
    for schema in schemas {
        document["components"]["schemas"][schema]["properties"]["labels"] = json!({
            "type": "object",
            "description": "Key-value pairs by which lists can select it.",
            "additionalProperties": {"type": "string"},
            "propertyNames": {"type": "string"},
        });
    }
}

/// Adds `labels`, as a [`LabelPatch`], to the schema of an update.
pub fn add_patch_to_schema(document: &mut Value, schema: &str) {
    document["components"]["schemas"][schema]["properties"]["labels"] = json!({
        "type": "object",
        "description": "Labels to set; `null` removes one. Others are kept.",
        "additionalProperties": {"type": ["string", "null"]},
        "propertyNames": {"type": "string"},
    });
}

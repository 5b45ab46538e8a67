//! The endpoints of AuthZEN, the OpenID Foundation's API for authorization decisions.

use hearth_api::Json;
use hearth_service::error::ApiError;
use iam_client::OpContext;
use iam_client::wire::authzen::{
    ActionName, Decision, Entity, EntityRef, Evaluation, EvaluationsResponse, Options, SearchResponse,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use crate::access::authzen::AccessRequest;
use crate::aegis::Aegis;

/// Get AuthZEN metadata
///
/// Lists the AuthZEN endpoints.
#[utoipa::path(get, path = "/.well-known/authzen-configuration", tag = "authzen",
    responses((status = 200, description = "The metadata")))]
pub(super) async fn configuration(aegis: Aegis) -> Json<Value> {
    Json(metadata(aegis.issuer()))
}

/// Returns the AuthZEN metadata document of the server at `url`.
pub fn metadata(url: &str) -> Value {
    serde_json::json!({
        "policy_decision_point": url,
        "access_evaluation_endpoint": format!("{url}/access/v1/evaluation"),
        "access_evaluations_endpoint": format!("{url}/access/v1/evaluations"),
        "search_subject_endpoint": format!("{url}/access/v1/search/subject"),
        "search_resource_endpoint": format!("{url}/access/v1/search/resource"),
        "search_action_endpoint": format!("{url}/access/v1/search/action"),
    })
}

/// Evaluate access
///
/// AuthZEN access evaluation. An unknown or inaccessible entity is denied.
#[utoipa::path(post, path = "/access/v1/evaluation", tag = "authzen", security(("bearer" = [])),
    request_body = Evaluation,
    responses((status = 200, description = "The decision", body = Decision)))]
pub(super) async fn evaluation(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<AccessRequest>,
) -> Result<Json<Decision>, ApiError> {
    Ok(Json(aegis.evaluate(&context, &body)?))
}

// This type only describes the request in the OpenAPI document. The handler parses the request as `Batch`.
/// A batch of evaluations. `subject`, `action`, `resource` and `context` are defaults for each evaluation.
#[derive(ToSchema)]
#[schema(as = Evaluations)]
#[expect(dead_code, reason = "the schema of `Evaluations` as it is on the wire")]
struct BatchRequest {
    subject: Option<Entity>,
    action: Option<ActionName>,
    resource: Option<Entity>,
    #[schema(value_type = Option<Object>)]
    context: Option<Value>,
    #[schema(required = false, max_items = 100)]
    evaluations: Vec<Evaluation>,
    options: Option<Options>,
    /// Ignored. Put the defaults at the top level.
    #[schema(required = false)]
    defaults: Evaluation,
}

/// A batch request whose items are still unparsed, so that an invalid item does not fail the others.
#[derive(Deserialize)]
pub(super) struct Batch {
    #[serde(default)]
    evaluations: Vec<Map<String, Value>>,
    options: Option<Options>,
    #[serde(flatten)]
    defaults: Map<String, Value>,
}

/// The decisions of a batch, or one decision if it has no evaluations.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(super) enum EvaluationsResult {
    Batch(EvaluationsResponse),
    Single(Decision),
}

/// Evaluate access in batch
///
/// AuthZEN batch evaluation. Top-level fields are defaults for each evaluation. An invalid evaluation is denied.
#[utoipa::path(post, path = "/access/v1/evaluations", tag = "authzen", security(("bearer" = [])),
    request_body = BatchRequest,
    responses(
        (status = 200, description = "The decisions, or a single decision if `evaluations` is empty", body = EvaluationsResult),
    ))]
pub(super) async fn evaluations(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<Batch>,
) -> Result<Json<EvaluationsResult>, ApiError> {
    // The defaults must parse in any case. Without evaluations, they are themselves the request.
    let default_request = AccessRequest::parse(body.defaults.clone())?;
    if body.evaluations.is_empty() {
        return Ok(Json(EvaluationsResult::Single(
            aegis.evaluate(&context, &default_request)?,
        )));
    }
    let semantic = body.options.unwrap_or_default().evaluations_semantic;
    let evaluations = aegis.evaluate_all(&context, &body.defaults, body.evaluations, semantic)?;
    Ok(Json(EvaluationsResult::Batch(EvaluationsResponse {
        evaluations,
    })))
}

/// Search subjects
///
/// AuthZEN search for the subjects of a type that may perform an action.
#[utoipa::path(post, path = "/access/v1/search/subject", tag = "authzen", security(("bearer" = [])),
    request_body = Evaluation,
    responses((status = 200, description = "At most 1000 subjects", body = SearchResponse<EntityRef>)))]
pub(super) async fn search_subject(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<AccessRequest>,
) -> Result<Json<SearchResponse<EntityRef>>, ApiError> {
    Ok(Json(aegis.search_subjects(&context, &body)?))
}

/// Search resources
///
/// AuthZEN search for the resources of a type on which a subject may perform an action.
#[utoipa::path(post, path = "/access/v1/search/resource", tag = "authzen", security(("bearer" = [])),
    request_body = Evaluation,
    responses((status = 200, description = "At most 1000 resources", body = SearchResponse<EntityRef>)))]
pub(super) async fn search_resource(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<AccessRequest>,
) -> Result<Json<SearchResponse<EntityRef>>, ApiError> {
    Ok(Json(aegis.search_resources(&context, &body)?))
}

/// Search actions
///
/// AuthZEN search for the actions that a subject may perform on a resource.
#[utoipa::path(post, path = "/access/v1/search/action", tag = "authzen", security(("bearer" = [])),
    request_body = Evaluation,
    responses((status = 200, description = "The actions", body = SearchResponse<ActionName>)))]
pub(super) async fn search_action(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<AccessRequest>,
) -> Result<Json<SearchResponse<ActionName>>, ApiError> {
    Ok(Json(aegis.search_actions(&context, &body)?))
}

//! The types of the AuthZEN Authorization API 1.0. Unknown fields are ignored, as the specification requires.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

#[expect(deprecated, reason = "former names stay at their paths")]
pub use crate::deprecated::{EvaluationsAnswer, Tuple, authzen::Found};

/// An AuthZEN subject or resource. In a search, the entity being searched for has no ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Entity {
    /// The type, such as `user` or `project`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The ID as it appears in paths: `ada`, `web/deployer`, `default/prod`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Attributes supplied by the caller: `name`, `tags`, `project`.
    #[serde(default)]
    #[schema(value_type = Object)]
    pub properties: Map<String, Value>,
}

/// An AuthZEN action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ActionName {
    /// A permission.
    pub name: String,
}

/// An AuthZEN evaluation or search request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Evaluation {
    /// The subject.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Entity>,
    /// The action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<ActionName>,
    /// The resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource: Option<Entity>,
    /// Request attributes: `time_s`, `source`, `mfa_age_s`.
    #[serde(default)]
    #[schema(value_type = Object)]
    pub context: Map<String, Value>,
}

/// A batch of evaluations.
#[derive(Clone, Debug, Default, PartialEq, Eq, ToSchema)]
pub struct Evaluations {
    /// Defaults for each evaluation.
    pub defaults: Evaluation,
    /// The evaluations.
    pub evaluations: Vec<Evaluation>,
    /// Options of the batch.
    pub options: Option<Options>,
}

/// The wire form of [`Evaluations`], in which the defaults are top-level fields next to `evaluations`.
#[derive(Deserialize)]
struct FlatEvaluations {
    subject: Option<Entity>,
    action: Option<ActionName>,
    resource: Option<Entity>,
    #[serde(default)]
    context: Map<String, Value>,
    #[serde(default)]
    evaluations: Vec<Evaluation>,
    options: Option<Options>,
}

impl<'de> Deserialize<'de> for Evaluations {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let FlatEvaluations {
            subject,
            action,
            resource,
            context,
            evaluations,
            options,
        } = FlatEvaluations::deserialize(deserializer)?;
        Ok(Self {
            defaults: Evaluation {
                subject,
                action,
                resource,
                context,
            },
            evaluations,
            options,
        })
    }
}

/// Options of a batch of evaluations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Options {
    /// When to stop evaluating.
    #[serde(default)]
    pub evaluations_semantic: Semantic,
}

/// When to stop evaluating a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Semantic {
    /// Evaluate every request.
    #[default]
    ExecuteAll,
    /// Stop after the first denial.
    DenyOnFirstDeny,
    /// Stop after the first permit.
    PermitOnFirstPermit,
}

/// The result of an evaluation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Decision {
    /// Whether the action is allowed.
    pub decision: bool,
    /// The deciding policies (`because`) and the policy `revision`.
    #[schema(value_type = Option<Object>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub context: Option<Value>,
}

/// The results of a batch of evaluations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = EvaluationsAnswer)]
pub struct EvaluationsResponse {
    /// The results, in the order of the request.
    pub evaluations: Vec<Decision>,
}

/// A subject or resource found by a search.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Tuple)]
pub struct EntityRef {
    /// The type.
    #[serde(rename = "type")]
    pub kind: String,
    /// The ID.
    pub id: String,
}

/// Search results. They are not paginated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Found)]
pub struct SearchResponse<T> {
    /// The matches.
    pub results: Vec<T>,
}

impl<T> Default for SearchResponse<T> {
    fn default() -> Self {
        Self { results: Vec::new() }
    }
}

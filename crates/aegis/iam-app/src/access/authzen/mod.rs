//! The AuthZEN Authorization API 1.0, which offers Hearth's access decisions to third-party applications.
//!
//! A subject is `{type: user|service-account|workload, id}`, and a resource is `{type:
//! root|organisation|folder|project, id}`. The IDs are paths such as `web/deployer` or `default/prod`. Any
//! other type is a resource of the project named in `properties.project`, or of the application that defines
//! the type.
//!
//! An unknown entity results in a denial, not an error, so a caller cannot distinguish a missing entity from
//! a hidden one. A query about another subject requires permission to list the scope's bindings.
//!
//! A request's `properties` and `context` are supplied by the caller. They are only inputs to conditions, and
//! do not change any subject's permissions.
//!
//! `request.context` is AuthZEN's field of that name. It is distinct from `auth_context`, the [`Context`] in
//! which conditions are evaluated.

mod target;

use hearth_service::error::{ApiError, ErrorKind, http_status};
use iam_authz::{
    AuthzRequest, Context, Node, Subject, allowed_actions, allowed_scopes, allowed_subjects, decide,
};
use iam_client::wire::AssumedAttributes;
use iam_client::wire::authzen::{ActionName, Decision, Entity, EntityRef, SearchResponse, Semantic};
use iam_client::{Denied, OpContext};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use self::target::{ApplicationType, Target, find_application_type, find_subject};
use super::applications::verbs;
use super::queries::{assumed_context, default_authentication};
use crate::aegis::Aegis;
use crate::errors::invalid;
use crate::policy::paths::{policy_ref_path, scope_path_of, subject_path};

/// Maximum number of evaluations in one request.
const MAX_EVALUATIONS: usize = 100;
/// Maximum number of search results.
const MAX_RESULTS: usize = 1000;

/// An evaluation or a search. Unknown fields are ignored, as the specification demands.
#[derive(Clone, Debug, Deserialize)]
pub struct AccessRequest {
    subject: Option<Entity>,
    action: Option<Action>,
    resource: Option<Entity>,
    #[serde(default)]
    context: Map<String, Value>,
}

#[derive(Clone, Debug, Deserialize)]
struct Action {
    name: String,
    #[serde(default)]
    properties: Map<String, Value>,
}

impl AccessRequest {
    /// Parses a request from its JSON fields.
    ///
    /// # Errors
    /// 400 for a field of the wrong type.
    pub fn parse(fields: Map<String, Value>) -> Result<Self, ApiError> {
        serde_json::from_value(Value::Object(fields))
            .map_err(|error| invalid(format!("invalid evaluation: {error}")))
    }
}

/// Checks that each entity has an ID. Only the entity being searched for may omit it.
fn require_ids(inputs: &[&Entity]) -> Result<(), ApiError> {
    match inputs.iter().find(|entity| entity.id.is_none()) {
        Some(entity) => Err(invalid(format!(
            "the `{:.60}` of this request requires an id",
            entity.kind
        ))),
        None => Ok(()),
    }
}

/// Extracts the assumptions from a request's `context`: the time, source address and MFA age against which
/// conditions are evaluated. Values of the wrong type are treated as unknown.
fn parse_assumptions(request_context: &Map<String, Value>) -> AssumedAttributes {
    let number = |key: &str| request_context.get(key).and_then(Value::as_u64);
    AssumedAttributes {
        time_s: number("time_s"),
        source: request_context
            .get("source")
            .and_then(Value::as_str)
            .and_then(|text| text.parse().ok()),
        mfa_age_s: number("mfa_age_s"),
        ..AssumedAttributes::default()
    }
}

/// Returns the caller's real context if the subject is the caller, and otherwise one built from the
/// assumptions.
fn evaluation_context(caller: &OpContext, subject: &Subject, assumptions: &AssumedAttributes) -> Context {
    if subject == caller.actor().subject() {
        return caller.actor().context();
    }
    assumed_context(assumptions, default_authentication(subject))
}

/// Checks that the caller may ask about `subject` on `scope`. Callers may always ask about themselves. Asking
/// about another subject requires permission to list the scope's bindings. `subject` is `None` if it does not
/// exist or is being searched for; both count as another subject.
///
/// Returns false if the caller cannot see the scope, which must look like an ordinary denial. Returns an
/// error if the caller can see the scope but lacks the permission.
fn may_query(caller: &OpContext, subject: Option<&Subject>, scope: Node) -> Result<bool, ApiError> {
    if subject == Some(caller.actor().subject()) {
        return Ok(true);
    }
    match caller.check("iam.binding.list", &scope.as_resource()) {
        Ok(_) => Ok(true),
        Err(Denied::Invisible) => Ok(false),
        Err(other) => Err(other.into()),
    }
}

/// Returns the decision for an invalid item of a batch: a denial whose context describes the error.
fn invalid_item_denial(error: &ApiError) -> Decision {
    let status = http_status(error.kind).as_u16();
    Decision {
        decision: false,
        context: Some(json!({"error": {"status": status, "message": error.message}})),
    }
}

impl Aegis {
    /// Evaluates one access request.
    ///
    /// # Errors
    /// 400 for an incomplete request; 403 for a request about another subject if the caller may not list the
    /// scope's bindings.
    pub fn evaluate(&self, caller: &OpContext, request: &AccessRequest) -> Result<Decision, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(subject_entity), Some(action), Some(resource)) =
            (&request.subject, &request.action, &request.resource)
        else {
            return Err(invalid(
                "an evaluation requires a subject, an action and a resource",
            ));
        };
        require_ids(&[subject_entity, resource])?;
        let denial = Decision {
            decision: false,
            context: None,
        };
        let subject = find_subject(&snapshot, subject_entity);
        let Some(mut target) = Target::find(&snapshot, resource, &action.name) else {
            return Ok(denial);
        };
        target.add_properties("subject", &subject_entity.properties);
        target.add_properties("action", &action.properties);
        let permission = target.permission(&action.name);
        if !may_query(caller, subject.as_ref(), target.scope)? {
            return Ok(denial);
        }

        // An unknown subject is denied only after `may_query`, so that a 403 does not reveal whether it
        // exists.
        let Some(subject) = subject else { return Ok(denial) };
        let auth_context = evaluation_context(caller, &subject, &parse_assumptions(&request.context));
        let authz_request = AuthzRequest {
            attributes: target.attributes(),
            ..AuthzRequest::new(&subject, &permission, &target.resource, auth_context)
        };
        self.authorizer().check_freshness(authz_request.action)?;
        let decision = decide(snapshot.world(), &authz_request);
        let deciding_policies: Vec<String> = decision.determining.iter().map(policy_ref_path).collect();
        let explanation = if deciding_policies.is_empty() {
            None
        } else {
            Some(json!({"because": deciding_policies, "revision": snapshot.revision()}))
        };
        Ok(Decision {
            decision: decision.allowed,
            context: explanation,
        })
    }

    /// Evaluates several requests in order. Each item takes its missing fields from `defaults`; an invalid
    /// item is denied.
    ///
    /// # Errors
    /// 400 for more than 100 items; 403 as in [`Self::evaluate`].
    pub fn evaluate_all(
        &self,
        caller: &OpContext,
        defaults: &Map<String, Value>,
        items: Vec<Map<String, Value>>,
        semantic: Semantic,
    ) -> Result<Vec<Decision>, ApiError> {
        if items.len() > MAX_EVALUATIONS {
            return Err(invalid(format!(
                "at most {MAX_EVALUATIONS} evaluations are allowed in one request"
            )));
        }
        let mut decisions = Vec::with_capacity(items.len());
        for item in items {
            let mut fields = defaults.clone();
            fields.extend(item.into_iter().filter(|(_, value)| !value.is_null()));
            let result = AccessRequest::parse(fields).and_then(|request| self.evaluate(caller, &request));
            let outcome = match result {
                Ok(decision) => decision,
                Err(error) if error.kind == ErrorKind::InvalidArgument => invalid_item_denial(&error),
                Err(error) => return Err(error),
            };
            let should_stop = match semantic {
                Semantic::ExecuteAll => false,
                Semantic::DenyOnFirstDeny => !outcome.decision,
                Semantic::PermitOnFirstPermit => outcome.decision,
            };
            decisions.push(outcome);
            if should_stop {
                break;
            }
        }
        Ok(decisions)
    }

    /// Searches for the subjects of a type that may perform the action on the resource.
    ///
    /// # Errors
    /// As [`Self::evaluate`].
    pub fn search_subjects(
        &self,
        caller: &OpContext,
        request: &AccessRequest,
    ) -> Result<SearchResponse<EntityRef>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(subject_entity), Some(action), Some(resource)) =
            (&request.subject, &request.action, &request.resource)
        else {
            return Err(invalid(
                "a subject search requires a subject type, an action and a resource",
            ));
        };
        require_ids(&[resource])?;
        let Some(mut target) = Target::find(&snapshot, resource, &action.name) else {
            return Ok(SearchResponse::default());
        };
        target.add_properties("action", &action.properties);
        let any_subject = None;
        if !may_query(caller, any_subject, target.scope)? {
            return Ok(SearchResponse::default());
        }
        let auth_context = assumed_context(
            &parse_assumptions(&request.context),
            iam_authz::AuthenticatedBy::Token,
        );
        let subjects = allowed_subjects(
            snapshot.world(),
            &target.permission(&action.name),
            &target.resource,
            auth_context,
            target.attributes(),
        );
        let paths = subjects.iter().map(|subject| subject_path(&snapshot, subject));
        Ok(entities_of_type(paths, &subject_entity.kind))
    }

    /// Searches for the scopes, or an application's listed resources, of a type on which the subject may
    /// perform the action.
    ///
    /// # Errors
    /// As [`Self::evaluate`].
    pub fn search_resources(
        &self,
        caller: &OpContext,
        request: &AccessRequest,
    ) -> Result<SearchResponse<EntityRef>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(subject_entity), Some(action), Some(resource)) =
            (&request.subject, &request.action, &request.resource)
        else {
            return Err(invalid(
                "a resource search requires a subject, an action and a resource type",
            ));
        };
        require_ids(&[subject_entity])?;
        if let Some(application_type) = find_application_type(&snapshot, &resource.kind, &action.name) {
            return self.search_listed_resources(caller, request, application_type, &resource.kind);
        }

        // The type is not an application's, so search the scopes. For another subject, omit the scopes whose
        // bindings the caller may not list.
        let Some(subject) = find_subject(&snapshot, subject_entity) else {
            return Ok(SearchResponse::default());
        };
        let auth_context = evaluation_context(caller, &subject, &parse_assumptions(&request.context));
        let is_visible = |node: &Node| {
            subject == *caller.actor().subject()
                || caller.check("iam.binding.list", &node.as_resource()).is_ok()
        };
        let allowed = allowed_scopes(snapshot.world(), &subject, &action.name, auth_context);
        let paths = allowed
            .iter()
            .filter(|node| is_visible(node))
            .map(|node| match node {
                // The root's path is just `root`, but a result needs both a type and an ID.
                Node::Root => "root/root".to_owned(),
                other => scope_path_of(&snapshot, other),
            });
        Ok(entities_of_type(paths, &resource.kind))
    }

    /// Evaluates `request` once for each resource of the type that its application lists. The results use
    /// `requested_kind`, the type as the request spelled it, which may include the application's name.
    fn search_listed_resources(
        &self,
        caller: &OpContext,
        request: &AccessRequest,
        application_type: ApplicationType<'_>,
        requested_kind: &str,
    ) -> Result<SearchResponse<EntityRef>, ApiError> {
        let ApplicationType { application, kind } = application_type;
        let mut resource_request = request.clone();
        let mut results = Vec::new();
        for listed in application.resources.iter().filter(|listed| listed.kind == kind) {
            resource_request.resource = Some(Entity {
                kind: requested_kind.to_owned(),
                id: Some(listed.id.clone()),
                properties: Map::new(),
            });
            if self.evaluate(caller, &resource_request)?.decision {
                results.push(EntityRef {
                    kind: requested_kind.to_owned(),
                    id: listed.id.clone(),
                });
            }
        }
        Ok(SearchResponse { results })
    }

    /// Searches for the actions that the subject may perform on the resource.
    ///
    /// # Errors
    /// As [`Self::evaluate`].
    pub fn search_actions(
        &self,
        caller: &OpContext,
        request: &AccessRequest,
    ) -> Result<SearchResponse<ActionName>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(subject_entity), Some(resource)) = (&request.subject, &request.resource) else {
            return Err(invalid("an action search requires a subject and a resource"));
        };
        require_ids(&[subject_entity, resource])?;
        let subject = find_subject(&snapshot, subject_entity);
        let no_action = "";
        let Some(mut target) = Target::find(&snapshot, resource, no_action) else {
            return Ok(SearchResponse::default());
        };
        target.add_properties("subject", &subject_entity.properties);
        if !may_query(caller, subject.as_ref(), target.scope)? {
            return Ok(SearchResponse::default());
        }

        // `may_query` comes first, so that a 403 does not reveal whether the subject exists.
        let Some(subject) = subject else {
            return Ok(SearchResponse::default());
        };
        let auth_context = evaluation_context(caller, &subject, &parse_assumptions(&request.context));
        let is_allowed = |verb: &&str| {
            let permission = target.permission(verb);
            let authz_request = AuthzRequest {
                attributes: target.attributes(),
                ..AuthzRequest::new(&subject, &permission, &target.resource, auth_context)
            };
            decide(snapshot.world(), &authz_request).allowed
        };
        // The candidates are the application's verbs for its own resources, and Hearth's permissions
        // otherwise.
        let actions = match target.application_type {
            Some(ApplicationType { application, kind }) => {
                verbs(application, kind).filter(is_allowed).collect()
            }
            None => allowed_actions(
                snapshot.world(),
                &subject,
                &target.resource,
                auth_context,
                target.attributes(),
            ),
        };
        let results = actions.into_iter().map(|name| ActionName {
            name: name.to_owned(),
        });
        Ok(SearchResponse {
            results: results.collect(),
        })
    }
}

/// Converts the `TYPE/ID` paths whose type is `kind` to sorted AuthZEN entities, up to [`MAX_RESULTS`].
fn entities_of_type(paths: impl Iterator<Item = String>, kind: &str) -> SearchResponse<EntityRef> {
    let mut results = Vec::new();
    for path in paths {
        if let Some((path_kind, id)) = path.split_once('/')
            && path_kind == kind
        {
            results.push(EntityRef {
                kind: kind.to_owned(),
                id: id.to_owned(),
            });
        }
    }
    results.sort_by(|a, b| a.id.cmp(&b.id));
    results.truncate(MAX_RESULTS);
    SearchResponse { results }
}

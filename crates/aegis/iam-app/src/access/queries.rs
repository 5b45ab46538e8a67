//! Authorization queries: explained decisions and searches.
//!
//! Callers may always query their own access. A query about another subject requires `iam.binding.list` on
//! the scope, and searches omit the scopes where the caller lacks that permission.
//!
//! The caller's own access is evaluated in the real context of the request. Another subject has no request,
//! so the query supplies *assumptions* (its field `given`): the time, the source address and the age of the
//! MFA.

use std::time::SystemTime;

use hearth_service::error::ApiError;
use iam_authz::{
    Attributes, AuthenticatedBy, AuthzRequest, Context, Node, PolicyRef, Subject, allowed_actions,
    allowed_scopes, allowed_subjects, explain, is_scope_visible,
};
use iam_client::wire::{
    AssumedAttributes, CheckRequest, PermissionCheckResult, PermissionSearch, ScopeSearch, SearchResults,
    SubjectSearch,
};
use iam_client::{OpContext, Snapshot};

use crate::aegis::Aegis;
use crate::errors::{invalid, no_such, scope_denied};
use crate::policy::paths::{parse_scope, parse_subject, policy_ref_path, scope_path_of, subject_path};

/// Builds the evaluation context from a query's assumptions. The time defaults to now.
pub(crate) fn assumed_context(assumptions: &AssumedAttributes, authenticated_by: AuthenticatedBy) -> Context {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .ok()
        .map(|now| now.as_secs());
    Context {
        time_s: assumptions.time_s.or(now),
        source: assumptions.source,
        mfa_age_s: assumptions.mfa_age_s,
        ..Context::new(authenticated_by)
    }
}

pub(crate) fn assumed_attributes(assumptions: &AssumedAttributes) -> Attributes<'_> {
    Attributes {
        name: assumptions.name.as_deref(),
        tags: assumptions.tags.as_ref(),
    }
}

/// Returns how a subject of this kind normally authenticates.
pub(crate) const fn default_authentication(subject: &Subject) -> AuthenticatedBy {
    match subject {
        Subject::Workload(_) => AuthenticatedBy::Certificate,
        Subject::User(_) | Subject::ServiceAccount(_) | Subject::Group(_) => AuthenticatedBy::Token,
    }
}

fn validate_action<'a>(snapshot: &Snapshot, name: &'a str) -> Result<&'a str, ApiError> {
    if iam_authz::action(name).is_none() && !snapshot.world().is_application_action(name) {
        return Err(invalid(format!(
            "unknown permission `{name}`; `hearth iam role list` shows them"
        )));
    }
    Ok(name)
}

/// Checks that the caller may list the role bindings of the scope.
pub(crate) fn check_can_list_bindings(context: &OpContext, node: Node, path: &str) -> Result<(), ApiError> {
    context
        .check("iam.binding.list", &node.as_resource())
        .map(|_| ())
        .map_err(scope_denied(path))
}

impl Aegis {
    /// Resolves the subject of a query and its evaluation context. The subject defaults to the caller; naming
    /// one requires permission to list the scope's bindings.
    fn resolve_query_subject(
        &self,
        context: &OpContext,
        snapshot: &Snapshot,
        subject: Option<&str>,
        node: Node,
        scope_path: &str,
        assumptions: &AssumedAttributes,
    ) -> Result<(Subject, Context), ApiError> {
        let actor = context.actor();
        let Some(requested_subject) = subject else {
            let caller = actor.subject().clone();
            if !is_scope_visible(snapshot.world(), &caller, &node.as_resource(), actor.context()) {
                return Err(no_such("scope", scope_path));
            }
            return Ok((caller, actor.context()));
        };
        check_can_list_bindings(context, node, scope_path)?;
        let subject = parse_subject(snapshot, requested_subject)?;
        let authenticated_by = default_authentication(&subject);
        Ok((subject, assumed_context(assumptions, authenticated_by)))
    }

    /// Decides an access request and explains the decision.
    pub fn check(
        &self,
        context: &OpContext,
        request: &CheckRequest,
    ) -> Result<PermissionCheckResult, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let action = validate_action(&snapshot, &request.action)?;
        self.authorizer().check_freshness(action)?;
        let node = parse_scope(&snapshot, &request.on)?;
        let assumptions = request.given.clone().unwrap_or_default();
        let (subject, auth_context) = self.resolve_query_subject(
            context,
            &snapshot,
            request.subject.as_deref(),
            node,
            &request.on,
            &assumptions,
        )?;
        let resource = node.as_resource();
        let authz_request = AuthzRequest {
            attributes: assumed_attributes(&assumptions),
            ..AuthzRequest::new(&subject, action, &resource, auth_context)
        };
        let explanation = explain(snapshot.world(), &authz_request);
        let names = |policies: &[PolicyRef]| policies.iter().map(policy_ref_path).collect();
        Ok(PermissionCheckResult {
            allowed: explanation.decision.allowed,
            because: names(&explanation.decision.determining),
            overruled: names(&explanation.overruled),
            revision: snapshot.revision(),
        })
    }

    /// Lists the subjects that may perform an action on a scope.
    pub fn who_can(&self, context: &OpContext, request: &SubjectSearch) -> Result<SearchResults, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let action = validate_action(&snapshot, &request.action)?;
        let node = parse_scope(&snapshot, &request.on)?;
        check_can_list_bindings(context, node, &request.on)?;
        let auth_context = assumed_context(&request.given, AuthenticatedBy::Token);
        let attributes = assumed_attributes(&request.given);
        let subjects = allowed_subjects(
            snapshot.world(),
            action,
            &node.as_resource(),
            auth_context,
            attributes,
        );
        let mut items: Vec<String> = subjects
            .iter()
            .map(|subject| subject_path(&snapshot, subject))
            .collect();
        items.sort();
        Ok(SearchResults {
            items,
            revision: snapshot.revision(),
        })
    }

    /// Lists the actions that a subject may perform on a scope.
    pub fn what_can(
        &self,
        context: &OpContext,
        request: &PermissionSearch,
    ) -> Result<SearchResults, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let node = parse_scope(&snapshot, &request.on)?;
        let (subject, auth_context) = self.resolve_query_subject(
            context,
            &snapshot,
            request.subject.as_deref(),
            node,
            &request.on,
            &request.given,
        )?;
        let attributes = assumed_attributes(&request.given);
        let actions = allowed_actions(
            snapshot.world(),
            &subject,
            &node.as_resource(),
            auth_context,
            attributes,
        );
        Ok(SearchResults {
            items: actions.into_iter().map(str::to_owned).collect(),
            revision: snapshot.revision(),
        })
    }

    /// Lists the scopes on which a subject may perform an action. For another subject, the result is limited
    /// to the scopes whose bindings the caller may list.
    pub fn on_which(&self, context: &OpContext, request: &ScopeSearch) -> Result<SearchResults, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let action = validate_action(&snapshot, &request.action)?;
        let actor = context.actor();
        let (subject, auth_context) = match request.subject.as_deref() {
            None => (actor.subject().clone(), actor.context()),
            Some(path) => {
                // A caller who cannot list bindings anywhere must not learn whether the subject exists.
                let listable_scopes = allowed_scopes(
                    snapshot.world(),
                    actor.subject(),
                    "iam.binding.list",
                    actor.context(),
                );
                if listable_scopes.is_empty() {
                    return Err(no_such("subject", path));
                }
                let subject = parse_subject(&snapshot, path)?;
                let authenticated_by = default_authentication(&subject);
                (subject, assumed_context(&request.given, authenticated_by))
            }
        };
        let is_about_caller = request.subject.is_none();
        let is_visible =
            |node: &Node| is_about_caller || context.check("iam.binding.list", &node.as_resource()).is_ok();
        let scopes = allowed_scopes(snapshot.world(), &subject, action, auth_context);
        let mut items: Vec<String> = scopes
            .iter()
            .filter(|node| is_visible(node))
            .map(|node| scope_path_of(&snapshot, node))
            .collect();
        items.sort();
        Ok(SearchResults {
            items,
            revision: snapshot.revision(),
        })
    }
}

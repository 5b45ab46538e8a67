//! Authorization queries: explained decisions, searches and dry runs of policy changes.
//!
//! Callers may always query their own access. A query about another subject requires `iam.binding.list` on
//! the scope, and searches omit the scopes where the caller lacks that permission.

use std::time::SystemTime;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{BindingId, DenyId, Name};
use iam_authz::{
    Attributes, AuthenticatedBy, AuthzRequest, Change, Context, Group, Node, PolicyRef, Project, ResourceRef,
    Subject, access_changes, allowed_actions, allowed_scopes, allowed_subjects, explain, is_scope_visible,
};
use iam_client::wire::{
    CheckAnswer, CheckRequest, Difference, Found, Given, NewBinding, NewDeny, OnWhich, Simulate, Simulation,
    Trial, WhatCan, WhoCan,
};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use super::paths::{
    find_folder, find_organisation, no_such, parse_scope, parse_subject, policy_ref_path, scope_path_of,
    subject_path,
};
use super::policy::{resolve_binding, scope_denied};
use super::{Aegis, invalid};

/// Maximum number of changes in one simulation.
const MAX_SIMULATED_CHANGES: usize = 20;

/// Builds the evaluation context from a query's assumptions. The time defaults to now.
pub(super) fn assumed_context(assumptions: &Given, authenticated_by: AuthenticatedBy) -> Context {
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

pub(super) fn assumed_attributes(assumptions: &Given) -> Attributes<'_> {
    Attributes {
        name: assumptions.name.as_deref(),
        tags: assumptions.tags.as_ref(),
    }
}

/// Returns how a subject of this kind normally authenticates.
pub(super) const fn default_authentication(subject: &Subject) -> AuthenticatedBy {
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
pub(super) fn check_can_list_bindings(context: &OpContext, node: Node, path: &str) -> Result<(), ApiError> {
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
        assumptions: &Given,
    ) -> Result<(Subject, Context), ApiError> {
        let actor = context.actor();
        let Some(path) = subject else {
            let caller = actor.subject().clone();
            if !is_scope_visible(snapshot.world(), &caller, &node.as_resource(), actor.context()) {
                return Err(no_such("scope", scope_path));
            }
            return Ok((caller, actor.context()));
        };
        check_can_list_bindings(context, node, scope_path)?;
        let subject = parse_subject(snapshot, path)?;
        let authenticated_by = default_authentication(&subject);
        Ok((subject, assumed_context(assumptions, authenticated_by)))
    }

    /// Decides an access request and explains the decision.
    pub fn check(&self, context: &OpContext, request: &CheckRequest) -> Result<CheckAnswer, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let action = validate_action(&snapshot, &request.action)?;
        self.authorizer().can_decide(action)?;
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
        let question = AuthzRequest {
            attributes: assumed_attributes(&assumptions),
            ..AuthzRequest::new(&subject, action, &resource, auth_context)
        };
        let explanation = explain(snapshot.world(), &question);
        let names = |policies: &[PolicyRef]| policies.iter().map(policy_ref_path).collect();
        Ok(CheckAnswer {
            allowed: explanation.decision.allowed,
            because: names(&explanation.decision.determining),
            overruled: names(&explanation.overruled),
            revision: snapshot.revision(),
        })
    }

    /// Lists the subjects that may perform an action on a scope.
    pub fn who_can(&self, context: &OpContext, request: &WhoCan) -> Result<Found, ApiError> {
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
        Ok(Found {
            items,
            revision: snapshot.revision(),
        })
    }

    /// Lists the actions that a subject may perform on a scope.
    pub fn what_can(&self, context: &OpContext, request: &WhatCan) -> Result<Found, ApiError> {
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
        Ok(Found {
            items: actions.into_iter().map(str::to_owned).collect(),
            revision: snapshot.revision(),
        })
    }

    /// Lists the scopes on which a subject may perform an action. For another subject, the result is limited
    /// to the scopes whose bindings the caller may list.
    pub fn on_which(&self, context: &OpContext, request: &OnWhich) -> Result<Found, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let action = validate_action(&snapshot, &request.action)?;
        let actor = context.actor();
        let (subject, auth_context) = match request.subject.as_deref() {
            None => (actor.subject().clone(), actor.context()),
            Some(path) => {
                // A caller who cannot list bindings anywhere must not learn whether the subject exists.
                if allowed_scopes(
                    snapshot.world(),
                    actor.subject(),
                    "iam.binding.list",
                    actor.context(),
                )
                .is_empty()
                {
                    return Err(no_such("subject", path));
                }
                let subject = parse_subject(&snapshot, path)?;
                let authenticated_by = default_authentication(&subject);
                (subject, assumed_context(&request.given, authenticated_by))
            }
        };
        let is_visible = |node: &Node| {
            request.subject.is_none() || context.check("iam.binding.list", &node.as_resource()).is_ok()
        };
        let scopes = allowed_scopes(snapshot.world(), &subject, action, auth_context);
        let mut items: Vec<String> = scopes
            .iter()
            .filter(|node| is_visible(node))
            .map(|node| scope_path_of(&snapshot, node))
            .collect();
        items.sort();
        Ok(Found {
            items,
            revision: snapshot.revision(),
        })
    }

    /// Computes how policy changes would alter access, without applying them. The result is limited to the
    /// scopes whose bindings the caller may list.
    ///
    /// # Errors
    /// 400 for more than twenty changes.
    pub async fn simulate(&self, context: &OpContext, request: &Simulate) -> Result<Simulation, ApiError> {
        if request.changes.is_empty() || request.changes.len() > MAX_SIMULATED_CHANGES {
            return Err(invalid(format!(
                "a simulation takes 1 to {MAX_SIMULATED_CHANGES} changes"
            )));
        }
        let snapshot = self.authorizer().snapshot();
        let mut after = Snapshot::clone(&snapshot);
        let mut changes = Vec::with_capacity(request.changes.len());
        for proposal in &request.changes {
            let change = resolve_proposal(context, &after, proposal)?;
            after.world_mut().apply(&change);
            changes.push(change);
        }
        let auth_context = assumed_context(&request.given, AuthenticatedBy::Token);
        let before = snapshot.clone();
        // This evaluates many thousands of decisions, so it must not block the event loop.
        let work = move || {
            let differences = access_changes(before.world(), after.world(), &changes, auth_context);
            (differences, after)
        };
        let ((differences, complete), after) = tokio::task::spawn_blocking(work)
            .await
            .map_err(|error| ApiError::internal("simulating the changes", error))?;
        let is_visible = |node: &Node| context.check("iam.binding.list", &node.as_resource()).is_ok();
        let visible_differences = differences
            .iter()
            .filter(|entry| is_visible(&entry.node))
            .map(|entry| Difference {
                subject: subject_path(&after, &entry.subject),
                action: entry.action.clone(),
                on: scope_path_of(&after, &entry.node),
                allowed: entry.allowed,
            });
        Ok(Simulation {
            differences: visible_differences.collect(),
            complete,
            revision: snapshot.revision(),
        })
    }
}

/// Converts a proposed change into a [`Change`]. If the caller may not list the bindings of its scope, the
/// error is the same as for a scope that does not exist.
fn resolve_proposal(context: &OpContext, snapshot: &Snapshot, proposal: &Trial) -> Result<Change, ApiError> {
    let world = snapshot.world();
    let check_scope = |on: &str| check_can_list_bindings(context, parse_scope(snapshot, on)?, on);
    match proposal.clone() {
        Trial::CreateBinding {
            subject,
            role,
            on,
            condition,
        } => {
            check_scope(&on)?;
            let new = NewBinding {
                subject,
                role,
                on,
                condition,
            };
            let id = BindingId::from_uuid(Uuid::now_v7());
            resolve_binding(snapshot, id, &new).map(Change::PutBinding)
        }
        Trial::DeleteBinding { id } => {
            let missing = || no_such("binding", &id.to_string());
            let binding = world.binding(id).ok_or_else(missing)?;
            check_can_list_bindings(context, binding.node, "").map_err(|_| missing())?;
            Ok(Change::RemoveBinding(id))
        }
        Trial::PutGroup { name, members } => {
            context.check("iam.group.list", &ResourceRef::Root)?;
            let (id, _) = world
                .groups()
                .find(|(_, group)| group.name == name)
                .ok_or_else(|| no_such("group", name.as_str()))?;
            let members = members.iter().map(|path| parse_subject(snapshot, path));
            let group = Group {
                name,
                members: members.collect::<Result<_, _>>()?,
            };
            world
                .check_group(id, &group)
                .map_err(super::changes::graph_error)?;
            Ok(Change::PutGroup(id, group))
        }
        Trial::PutRole { name, actions } => {
            let missing = || no_such("role", name.as_str());
            let (id, old) = world.role_by_name(&name).ok_or_else(missing)?;
            check_can_list_bindings(context, old.owner, "").map_err(|_| missing())?;
            let role = super::roles::build_custom_role(world, &old.name, old.owner, &actions)?;
            Ok(Change::PutRole(id, role))
        }
        Trial::MoveProject {
            project,
            organisation,
            folder,
        } => resolve_project_move(
            context,
            snapshot,
            &project,
            organisation.as_ref(),
            folder.as_ref(),
        ),
        Trial::CreateDeny {
            on,
            actions,
            subjects,
            except,
            unless,
        } => {
            check_scope(&on)?;
            let new = NewDeny {
                on,
                actions,
                subjects,
                except,
                unless,
            };
            let id = DenyId::from_uuid(Uuid::now_v7());
            super::roles::resolve_deny(snapshot, id, &new).map(Change::PutDeny)
        }
        Trial::DeleteDeny { id } => {
            let missing = || no_such("deny policy", &id.to_string());
            let deny = world.deny(id).ok_or_else(missing)?;
            check_can_list_bindings(context, deny.node, "").map_err(|_| missing())?;
            Ok(Change::RemoveDeny(id))
        }
    }
}

fn resolve_project_move(
    context: &OpContext,
    snapshot: &Snapshot,
    name: &Name,
    organisation: Option<&Name>,
    folder: Option<&Name>,
) -> Result<Change, ApiError> {
    let world = snapshot.world();
    let missing = || no_such("project", name.as_str());
    let (id, old) = world.project_by_name(name).ok_or_else(missing)?;
    check_can_list_bindings(context, Node::Project(id), "").map_err(|_| missing())?;
    let organisation = match organisation {
        None => old.organisation,
        Some(requested) => find_organisation(snapshot, requested.as_str())
            .ok_or_else(|| no_such("organisation", requested.as_str()))?,
    };
    let folder = match folder {
        None => None,
        Some(requested) => {
            let entry = find_folder(snapshot, organisation, requested.as_str());
            let (id, _) = entry.ok_or_else(|| no_such("folder", requested.as_str()))?;
            Some(id)
        }
    };
    let parent = folder.map_or(Node::Organisation(organisation), Node::Folder);
    check_can_list_bindings(context, parent, "")
        .map_err(|_| ApiError::new(ErrorKind::NotFound, "folder or organisation not found"))?;
    let project = Project {
        name: name.clone(),
        organisation,
        folder,
    };
    Ok(Change::PutProject(id, project))
}

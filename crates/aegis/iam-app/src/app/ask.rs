//! Authorization queries: explained decisions, searches and dry runs of policy changes.
//!
//! Callers may always query their own access. A query about another subject requires `iam.binding.list` on
//! the scope, and searches omit the scopes where the caller lacks that permission.

use std::time::SystemTime;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{BindingId, DenyId, Name};
use iam_authz::{
    Attributes, AuthenticatedBy, Change, Context, Group, Node, PolicyRef, Project, Question, ResourceRef,
    Subject, difference, explain, on_which, visible, what_can, who_can,
};
use iam_client::wire::{
    CheckAnswer, CheckRequest, Difference, Found, Given, NewBinding, NewDeny, OnWhich, Simulate, Simulation,
    Trial, WhatCan, WhoCan,
};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use super::paths::{
    find_folder, find_organisation, no_such, parse_place, parse_subject, place_path, reason, subject_path,
};
use super::policy::{checked_binding, place_denied};
use super::{Aegis, invalid};

/// Maximum number of changes in one simulation.
const MAX_TRIALS: usize = 20;

/// Builds the evaluation context from a query's assumptions. The time defaults to now.
pub(super) fn given_context(given: &Given, by: AuthenticatedBy) -> Context {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .ok()
        .map(|now| now.as_secs());
    Context {
        time_s: given.time_s.or(now),
        source: given.source,
        mfa_age_s: given.mfa_age_s,
        ..Context::new(by)
    }
}

pub(super) fn given_attributes(given: &Given) -> Attributes<'_> {
    Attributes {
        name: given.name.as_deref(),
        tags: given.tags.as_ref(),
    }
}

/// Returns how a subject of this kind normally authenticates.
pub(super) const fn would_come_by(subject: &Subject) -> AuthenticatedBy {
    match subject {
        Subject::Workload(_) => AuthenticatedBy::Certificate,
        Subject::User(_) | Subject::ServiceAccount(_) | Subject::Group(_) => AuthenticatedBy::Token,
    }
}

fn known_action<'a>(snapshot: &Snapshot, name: &'a str) -> Result<&'a str, ApiError> {
    if iam_authz::action(name).is_none() && !snapshot.world().is_application_action(name) {
        return Err(invalid(format!(
            "unknown permission `{name}`; `hearth iam role list` shows them"
        )));
    }
    Ok(name)
}

/// Checks that the caller may list the role bindings of the scope.
pub(super) fn may_look(context: &OpContext, node: Node, path: &str) -> Result<(), ApiError> {
    context
        .check("iam.binding.list", &node.as_resource())
        .map(|_| ())
        .map_err(place_denied(path))
}

impl Aegis {
    /// Resolves the subject of a query and its evaluation context. The subject defaults to the caller; naming
    /// one requires permission to list the scope's bindings.
    fn about(
        &self,
        context: &OpContext,
        snapshot: &Snapshot,
        subject: Option<&str>,
        (node, on): (Node, &str),
        given: &Given,
    ) -> Result<(Subject, Context), ApiError> {
        let actor = context.actor();
        let Some(path) = subject else {
            let own = actor.subject().clone();
            if !visible(snapshot.world(), &own, &node.as_resource(), actor.context()) {
                return Err(no_such("scope", on));
            }
            return Ok((own, actor.context()));
        };
        may_look(context, node, on)?;
        let subject = parse_subject(snapshot, path)?;
        let by = would_come_by(&subject);
        Ok((subject, given_context(given, by)))
    }

    /// Decides an access request and explains the decision.
    pub fn check(&self, context: &OpContext, request: &CheckRequest) -> Result<CheckAnswer, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let action = known_action(&snapshot, &request.action)?;
        self.authorizer().can_decide(action)?;
        let node = parse_place(&snapshot, &request.on)?;
        let given = request.given.clone().unwrap_or_default();
        let place = (node, request.on.as_str());
        let (subject, by) = self.about(context, &snapshot, request.subject.as_deref(), place, &given)?;
        let resource = node.as_resource();
        let question = Question {
            attributes: given_attributes(&given),
            ..Question::new(&subject, action, &resource, by)
        };
        let explanation = explain(snapshot.world(), &question);
        let names = |all: &[PolicyRef]| all.iter().map(reason).collect();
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
        let action = known_action(&snapshot, &request.action)?;
        let node = parse_place(&snapshot, &request.on)?;
        may_look(context, node, &request.on)?;
        let known = given_context(&request.given, AuthenticatedBy::Token);
        let attributes = given_attributes(&request.given);
        let found = who_can(snapshot.world(), action, &node.as_resource(), known, attributes);
        let mut items: Vec<String> = found.iter().map(|one| subject_path(&snapshot, one)).collect();
        items.sort();
        Ok(Found {
            items,
            revision: snapshot.revision(),
        })
    }

    /// Lists the actions that a subject may perform on a scope.
    pub fn what_can(&self, context: &OpContext, request: &WhatCan) -> Result<Found, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let node = parse_place(&snapshot, &request.on)?;
        let place = (node, request.on.as_str());
        let (subject, known) = self.about(
            context,
            &snapshot,
            request.subject.as_deref(),
            place,
            &request.given,
        )?;
        let attributes = given_attributes(&request.given);
        let found = what_can(snapshot.world(), &subject, &node.as_resource(), known, attributes);
        Ok(Found {
            items: found.into_iter().map(str::to_owned).collect(),
            revision: snapshot.revision(),
        })
    }

    /// Lists the scopes on which a subject may perform an action. For another subject, the result is limited
    /// to the scopes whose bindings the caller may list.
    pub fn on_which(&self, context: &OpContext, request: &OnWhich) -> Result<Found, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let action = known_action(&snapshot, &request.action)?;
        let actor = context.actor();
        let (subject, known) = match request.subject.as_deref() {
            None => (actor.subject().clone(), actor.context()),
            Some(path) => {
                // A caller who cannot list bindings anywhere must not learn whether the subject exists.
                if on_which(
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
                let by = would_come_by(&subject);
                (subject, given_context(&request.given, by))
            }
        };
        let seen = |node: &Node| {
            request.subject.is_none() || context.check("iam.binding.list", &node.as_resource()).is_ok()
        };
        let found = on_which(snapshot.world(), &subject, action, known);
        let mut items: Vec<String> = found
            .iter()
            .filter(|node| seen(node))
            .map(|node| place_path(&snapshot, node))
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
        if request.changes.is_empty() || request.changes.len() > MAX_TRIALS {
            return Err(invalid(format!("a simulation takes 1 to {MAX_TRIALS} changes")));
        }
        let snapshot = self.authorizer().snapshot();
        let mut after = Snapshot::clone(&snapshot);
        let mut changes = Vec::with_capacity(request.changes.len());
        for trial in &request.changes {
            let change = tried(context, &after, trial)?;
            after.world_mut().apply(&change);
            changes.push(change);
        }
        let known = given_context(&request.given, AuthenticatedBy::Token);
        let before = snapshot.clone();
        // This evaluates many thousands of decisions, so it must not block the event loop.
        let work = move || {
            let found = difference(before.world(), after.world(), &changes, known);
            (found, after)
        };
        let ((found, complete), after) = tokio::task::spawn_blocking(work)
            .await
            .map_err(|error| ApiError::internal("simulating the changes", error))?;
        let seen = |node: &Node| context.check("iam.binding.list", &node.as_resource()).is_ok();
        let shown = found.iter().filter(|one| seen(&one.node)).map(|one| Difference {
            subject: subject_path(&after, &one.subject),
            action: one.action.clone(),
            on: place_path(&after, &one.node),
            allowed: one.allowed,
        });
        Ok(Simulation {
            differences: shown.collect(),
            complete,
            revision: snapshot.revision(),
        })
    }
}

/// Converts a proposed change into a [`Change`]. If the caller may not list the bindings of its scope, the
/// error is the same as for a scope that does not exist.
fn tried(context: &OpContext, snapshot: &Snapshot, trial: &Trial) -> Result<Change, ApiError> {
    let world = snapshot.world();
    let look = |on: &str| may_look(context, parse_place(snapshot, on)?, on);
    match trial.clone() {
        Trial::CreateBinding {
            subject,
            role,
            on,
            condition,
        } => {
            look(&on)?;
            let new = NewBinding {
                subject,
                role,
                on,
                condition,
            };
            let id = BindingId::from_uuid(Uuid::now_v7());
            checked_binding(snapshot, id, &new).map(Change::PutBinding)
        }
        Trial::DeleteBinding { id } => {
            let missing = || no_such("binding", &id.to_string());
            let binding = world.binding(id).ok_or_else(missing)?;
            may_look(context, binding.node, "").map_err(|_| missing())?;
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
            world.check_group(id, &group).map_err(super::changes::graph)?;
            Ok(Change::PutGroup(id, group))
        }
        Trial::PutRole { name, actions } => {
            let missing = || no_such("role", name.as_str());
            let (id, old) = world.role_by_name(&name).ok_or_else(missing)?;
            may_look(context, old.owner, "").map_err(|_| missing())?;
            let role = super::roles::with_actions(world, (&old.name, old.owner), &actions)?;
            Ok(Change::PutRole(id, role))
        }
        Trial::MoveProject {
            project,
            organisation,
            folder,
        } => moved(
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
            look(&on)?;
            let new = NewDeny {
                on,
                actions,
                subjects,
                except,
                unless,
            };
            let id = DenyId::from_uuid(Uuid::now_v7());
            super::roles::checked_deny(snapshot, id, &new).map(Change::PutDeny)
        }
        Trial::DeleteDeny { id } => {
            let missing = || no_such("deny policy", &id.to_string());
            let deny = world.deny(id).ok_or_else(missing)?;
            may_look(context, deny.node, "").map_err(|_| missing())?;
            Ok(Change::RemoveDeny(id))
        }
    }
}

fn moved(
    context: &OpContext,
    snapshot: &Snapshot,
    name: &Name,
    organisation: Option<&Name>,
    folder: Option<&Name>,
) -> Result<Change, ApiError> {
    let world = snapshot.world();
    let missing = || no_such("project", name.as_str());
    let (id, old) = world.project_by_name(name).ok_or_else(missing)?;
    may_look(context, Node::Project(id), "").map_err(|_| missing())?;
    let organisation = match organisation {
        None => old.organisation,
        Some(wanted) => find_organisation(snapshot, wanted.as_str())
            .ok_or_else(|| no_such("organisation", wanted.as_str()))?,
    };
    let folder = match folder {
        None => None,
        Some(wanted) => {
            let found = find_folder(snapshot, organisation, wanted.as_str());
            let (id, _) = found.ok_or_else(|| no_such("folder", wanted.as_str()))?;
            Some(id)
        }
    };
    let parent = folder.map_or(Node::Organisation(organisation), Node::Folder);
    may_look(context, parent, "")
        .map_err(|_| ApiError::new(ErrorKind::NotFound, "folder or organisation not found"))?;
    let project = Project {
        name: name.clone(),
        organisation,
        folder,
    };
    Ok(Change::PutProject(id, project))
}

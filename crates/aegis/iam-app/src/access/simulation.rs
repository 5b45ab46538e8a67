//! Dry runs of policy changes: who would gain or lose which permission.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{BindingId, DenyId, Name};
use iam_authz::{AuthenticatedBy, Change, Group, Node, Project, ResourceRef, access_changes};
use iam_client::wire::{DecisionChange, NewBinding, NewDeny, SimulatedChange, Simulation, SimulationRequest};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use super::bindings::resolve_binding;
use super::denies::resolve_deny;
use super::queries::{assumed_context, check_can_list_bindings};
use super::roles::build_custom_role;
use crate::aegis::Aegis;
use crate::errors::{graph_error, invalid, no_such};
use crate::policy::paths::{
    find_folder, find_organisation, parse_scope, parse_subject, scope_path_of, subject_path,
};

/// Maximum number of changes in one simulation.
const MAX_SIMULATED_CHANGES: usize = 20;

fn may_list_bindings(context: &OpContext, node: Node) -> bool {
    context.check("iam.binding.list", &node.as_resource()).is_ok()
}

/// Converts a proposed change into a [`Change`]. If the caller may not list the bindings of its scope, the
/// error is the same as for a scope that does not exist.
fn resolve_proposal(
    context: &OpContext,
    snapshot: &Snapshot,
    proposal: &SimulatedChange,
) -> Result<Change, ApiError> {
    let world = snapshot.world();
    let check_scope = |path: &str| {
        let scope = parse_scope(snapshot, path)?;
        check_can_list_bindings(context, scope, path)
    };
    match proposal.clone() {
        SimulatedChange::CreateBinding {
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
        SimulatedChange::DeleteBinding { id } => {
            let missing = || no_such("binding", &id.to_string());
            let binding = world.binding(id).ok_or_else(missing)?;
            if !may_list_bindings(context, binding.node) {
                return Err(missing());
            }
            Ok(Change::RemoveBinding(id))
        }
        SimulatedChange::PutGroup { name, members } => {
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
            world.check_group(id, &group).map_err(graph_error)?;
            Ok(Change::PutGroup(id, group))
        }
        SimulatedChange::PutRole { name, actions } => {
            let missing = || no_such("role", name.as_str());
            let (id, old) = world.role_by_name(&name).ok_or_else(missing)?;
            if !may_list_bindings(context, old.owner) {
                return Err(missing());
            }
            let role = build_custom_role(world, &old.name, old.owner, &actions)?;
            Ok(Change::PutRole(id, role))
        }
        SimulatedChange::MoveProject {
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
        SimulatedChange::CreateDeny {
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
            resolve_deny(snapshot, id, &new).map(Change::PutDeny)
        }
        SimulatedChange::DeleteDeny { id } => {
            let missing = || no_such("deny policy", &id.to_string());
            let deny = world.deny(id).ok_or_else(missing)?;
            if !may_list_bindings(context, deny.node) {
                return Err(missing());
            }
            Ok(Change::RemoveDeny(id))
        }
    }
}

/// Resolves the move of a project. Without `organisation`, the project stays in its organisation. Without
/// `folder`, it is placed directly in the organisation.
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
    if !may_list_bindings(context, Node::Project(id)) {
        return Err(missing());
    }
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
    if !may_list_bindings(context, parent) {
        return Err(ApiError::new(
            ErrorKind::NotFound,
            "folder or organisation not found",
        ));
    }
    let project = Project {
        name: name.clone(),
        organisation,
        folder,
    };
    Ok(Change::PutProject(id, project))
}

impl Aegis {
    /// Computes how policy changes would alter access, without applying them. The result is limited to the
    /// scopes whose bindings the caller may list.
    ///
    /// # Errors
    /// 400 for more than twenty changes.
    pub async fn simulate(
        &self,
        context: &OpContext,
        request: &SimulationRequest,
    ) -> Result<Simulation, ApiError> {
        if request.changes.is_empty() || request.changes.len() > MAX_SIMULATED_CHANGES {
            return Err(invalid(format!(
                "a simulation takes 1 to {MAX_SIMULATED_CHANGES} changes"
            )));
        }
        let snapshot = self.authorizer().snapshot();
        // Apply the changes to a private copy, so that each proposal sees the effect of the earlier ones.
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
        let compare = move || {
            let (differences, complete) =
                access_changes(before.world(), after.world(), &changes, auth_context);
            // Hand `after` back, because it is needed to name the subjects and scopes.
            (differences, complete, after)
        };
        // `complete` is false if the comparison stopped at its size limit.
        let (differences, complete, after) = tokio::task::spawn_blocking(compare)
            .await
            .map_err(|error| ApiError::internal("simulating the changes", error))?;
        let visible_differences = differences
            .iter()
            .filter(|entry| may_list_bindings(context, entry.node))
            .map(|entry| DecisionChange {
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

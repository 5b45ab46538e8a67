//! Converts between IDs and the paths by which users name things.
//!
//! - Subjects: `user/ada`, `service-account/web/deployer`, `group/ops`, `workload/service/x`
//! - Scopes: `root`, `organisation/default`, `folder/default/prod`, `project/web`
//! - Roles: their names
//!
//! A user or group has a *full name*, such as `Jane.Doe@example.org`, and a *label*: a form of that name
//! which is a valid resource name. Either finds it, regardless of case. A `Node` is a scope.

use hearth_service::error::ApiError;
use hearth_types::{FolderId, Name, OrganisationId, PrincipalId};
use iam_authn::WorkloadPath;
use iam_authn::names::FoldedName;
use iam_authz::{Folder, Group, Node, PolicyRef, Principal, PrincipalKind, Role, RoleRef, Subject};
use iam_client::wire::{BindingView, DenyView};
use iam_client::{IndexKey, Snapshot};

use super::members::is_shard;
use crate::errors::{invalid, no_such};

/// Returns whether `name` matches the full name or the label of a user or group.
pub(crate) fn is_named(snapshot: &Snapshot, id: PrincipalId, label: &Name, name: &FoldedName) -> bool {
    let full_name = || snapshot.profile(id).and_then(|profile| profile.name.as_deref());
    label.as_str() == name.as_str() || full_name().is_some_and(|full_name| name.matches(full_name))
}

pub(crate) fn find_group<'a>(snapshot: &'a Snapshot, name: &str) -> Option<(PrincipalId, &'a Group)> {
    let name = FoldedName::new(name);
    // The index returns candidates, which may not match. Shards are hidden groups that only hold the members
    // of a large group.
    let candidates = snapshot.candidates(IndexKey::Name(name.as_str()));
    candidates
        .into_iter()
        .filter(|id| !is_shard(*id))
        .filter_map(|id| Some((id, snapshot.world().group(id)?)))
        .find(|(id, group)| is_named(snapshot, *id, &group.name, &name))
}

/// Returns the users that the index lists under `key`. They are only candidates: the caller must check for a
/// real match.
pub(crate) fn candidate_users<'a>(
    snapshot: &'a Snapshot,
    key: IndexKey<'_>,
) -> impl Iterator<Item = (PrincipalId, &'a Principal)> + use<'a> {
    let principals = snapshot
        .candidates(key)
        .into_iter()
        .filter_map(|id| Some((id, snapshot.world().principal(id)?)));
    principals.filter(|(_, principal)| principal.kind == PrincipalKind::User)
}

/// Finds the user with this verified email address.
pub(crate) fn find_by_email<'a>(snapshot: &'a Snapshot, email: &str) -> Option<(PrincipalId, &'a Principal)> {
    // Ignore only ASCII case. With Unicode folding, mailboxes other than the user's would match.
    let email = email.trim();
    let has_verified_email = |id: PrincipalId| {
        let Some(profile) = snapshot.profile(id) else {
            return false;
        };
        let stored = profile.email.as_deref();
        profile.email_verified && stored.is_some_and(|stored| stored.eq_ignore_ascii_case(email))
    };
    let index_key = email.to_ascii_lowercase();
    candidate_users(snapshot, IndexKey::Email(&index_key)).find(|(id, _)| has_verified_email(*id))
}

/// Finds the user who may sign in with this imported address, which is not verified. No other user may have
/// the address, verified or not.
pub(crate) fn find_by_imported_email<'a>(
    snapshot: &'a Snapshot,
    email: &str,
) -> Option<(PrincipalId, &'a Principal)> {
    let email = email.trim();
    let has_email = |id: PrincipalId| {
        let stored = snapshot.profile(id).and_then(|profile| profile.email.as_deref());
        stored.is_some_and(|stored| stored.eq_ignore_ascii_case(email))
    };
    let index_key = FoldedName::new(email);
    let mut holders =
        candidate_users(snapshot, IndexKey::AnyEmail(index_key.as_str())).filter(|(id, _)| has_email(*id));
    let (id, user) = holders.next()?;
    let is_unique = holders.next().is_none();
    let profile = snapshot.profile(id)?;
    (is_unique && profile.sign_in_email == profile.email).then_some((id, user))
}

/// Finds the user whom a sign-in names. A username takes precedence over a verified address, and that over an
/// imported one.
pub(crate) fn find_by_login_name<'a>(
    snapshot: &'a Snapshot,
    name: &str,
) -> Option<(PrincipalId, &'a Principal)> {
    find_user(snapshot, name)
        .or_else(|| find_by_email(snapshot, name))
        .or_else(|| find_by_imported_email(snapshot, name))
}

/// Finds a service account by its project's name and its own name.
pub(crate) fn find_account<'a>(
    snapshot: &'a Snapshot,
    project: &str,
    name: &str,
) -> Option<(PrincipalId, &'a Principal)> {
    let project_name: Name = project.parse().ok()?;
    let (project_id, _) = snapshot.world().project_by_name(&project_name)?;
    let is_match = |principal: &Principal| {
        principal.kind == PrincipalKind::ServiceAccount
            && principal.project == Some(project_id)
            && principal.name.as_str() == name
    };
    snapshot
        .world()
        .principals()
        .find(|(_, principal)| is_match(principal))
}

pub(crate) fn parse_subject(snapshot: &Snapshot, path: &str) -> Result<Subject, ApiError> {
    let missing = || no_such("subject", path);
    match path.split_once('/') {
        Some(("user", name)) => find_user(snapshot, name)
            .map(|(id, _)| Subject::User(id))
            .ok_or_else(missing),
        Some(("group", name)) => find_group(snapshot, name)
            .map(|(id, _)| Subject::Group(id))
            .ok_or_else(missing),
        Some(("service-account", rest)) => {
            let (project, name) = rest.split_once('/').ok_or_else(missing)?;
            find_account(snapshot, project, name)
                .map(|(id, _)| Subject::ServiceAccount(id))
                .ok_or_else(missing)
        }
        Some(("workload", workload)) => {
            let workload: WorkloadPath = workload
                .parse()
                .map_err(|error: iam_authn::WorkloadPathError| invalid(error.to_string()))?;
            Ok(Subject::Workload(workload.to_string()))
        }
        _ => Err(invalid(format!(
            "invalid subject `{path}`; use user/NAME, service-account/PROJECT/NAME, group/NAME or workload/PATH"
        ))),
    }
}

pub(crate) fn parse_scope(snapshot: &Snapshot, path: &str) -> Result<Node, ApiError> {
    let missing = || no_such("scope", path);
    match path.split_once('/') {
        None if path == "root" => Ok(Node::Root),
        Some(("organisation", name)) => {
            let id = find_organisation(snapshot, name).ok_or_else(missing)?;
            Ok(Node::Organisation(id))
        }
        Some(("folder", rest)) => {
            let (organisation_name, name) = rest.split_once('/').ok_or_else(missing)?;
            let organisation = find_organisation(snapshot, organisation_name).ok_or_else(missing)?;
            let (id, _) = find_folder(snapshot, organisation, name).ok_or_else(missing)?;
            Ok(Node::Folder(id))
        }
        Some(("project", name)) => {
            let name: Name = name.parse().map_err(|_| missing())?;
            let (id, _) = snapshot.world().project_by_name(&name).ok_or_else(missing)?;
            Ok(Node::Project(id))
        }
        _ => Err(invalid(format!(
            "invalid scope `{path}`; use root, organisation/NAME, folder/ORGANISATION/NAME or project/NAME"
        ))),
    }
}

pub(crate) fn find_organisation(snapshot: &Snapshot, name: &str) -> Option<OrganisationId> {
    let mut organisations = snapshot.world().organisations();
    organisations
        .find(|(_, organisation)| organisation.name.as_str() == name)
        .map(|(id, _)| id)
}

/// Returns the organisation that contains a scope.
pub(crate) fn organisation_of(snapshot: &Snapshot, node: Node) -> Option<OrganisationId> {
    let scope_and_ancestors = snapshot.world().chain(node)?;
    scope_and_ancestors.into_iter().find_map(|node| match node {
        Node::Organisation(id) => Some(id),
        Node::Root | Node::Folder(_) | Node::Project(_) => None,
    })
}

pub(crate) fn find_folder<'a>(
    snapshot: &'a Snapshot,
    organisation: OrganisationId,
    name: &str,
) -> Option<(FolderId, &'a Folder)> {
    let is_in_organisation = |id| organisation_of(snapshot, Node::Folder(id)) == Some(organisation);
    let mut folders = snapshot.world().folders();
    folders.find(|(id, folder)| folder.name.as_str() == name && is_in_organisation(*id))
}

/// Resolves the name of a built-in or custom role.
pub(crate) fn parse_role(snapshot: &Snapshot, name: &str) -> Result<RoleRef, ApiError> {
    if let Ok(role) = name.parse::<Role>() {
        return Ok(RoleRef::BuiltIn(role));
    }
    let custom = name
        .parse()
        .ok()
        .and_then(|name| snapshot.world().role_by_name(&name));
    custom.map(|(id, _)| RoleRef::Custom(id)).ok_or_else(|| {
        invalid(format!("unknown role `{name}`")).hint("`hearth iam role list` shows the roles")
    })
}

pub(crate) fn role_name(snapshot: &Snapshot, role: RoleRef) -> String {
    match role {
        RoleRef::BuiltIn(role) => role.to_string(),
        RoleRef::Custom(id) => snapshot
            .world()
            .role(id)
            .map_or_else(|| role.to_string(), |role| role.name.to_string()),
    }
}

/// Formats the policy entry behind a decision, for API responses and audit records.
pub(crate) fn policy_ref_path(policy: &PolicyRef) -> String {
    match policy {
        PolicyRef::Binding(id) => format!("binding/{id}"),
        PolicyRef::Deny(id) => format!("deny/{id}"),
        PolicyRef::Boundary(id) => format!("boundary/{id}"),
        PolicyRef::TokenScope => "token-scope".to_owned(),
        PolicyRef::Platform(name) => format!("platform/{name}"),
    }
}

pub(crate) fn deny_view(snapshot: &Snapshot, deny: &iam_authz::Deny) -> DenyView {
    let paths = |subjects: &[Subject]| {
        subjects
            .iter()
            .map(|subject| subject_path(snapshot, subject))
            .collect()
    };
    DenyView {
        id: deny.id,
        on: scope_path_of(snapshot, &deny.node),
        actions: deny.actions.clone(),
        subjects: paths(&deny.subjects),
        except: paths(&deny.except),
        unless: deny.unless.clone(),
    }
}

pub(crate) fn subject_path(snapshot: &Snapshot, subject: &Subject) -> String {
    let world = snapshot.world();
    let path = match subject {
        Subject::User(id) => snapshot.name_of(*id).map(|name| format!("user/{name}")),
        Subject::ServiceAccount(id) => world.principal(*id).map(|account| {
            let project = account.project.and_then(|id| world.project(id));
            format!(
                "service-account/{}/{}",
                project.map_or("?", |project| project.name.as_str()),
                account.name
            )
        }),
        Subject::Group(id) => snapshot.name_of(*id).map(|name| format!("group/{name}")),
        Subject::Workload(path) => Some(format!("workload/{path}")),
    };
    // A deleted subject is shown by its ID.
    path.unwrap_or_else(|| subject.to_string())
}

pub(crate) fn scope_path_of(snapshot: &Snapshot, node: &Node) -> String {
    let world = snapshot.world();
    let path = match node {
        Node::Root => Some("root".to_owned()),
        Node::Organisation(id) => world
            .organisation(*id)
            .map(|entry| format!("organisation/{}", entry.name)),
        Node::Project(id) => world.project(*id).map(|entry| format!("project/{}", entry.name)),
        Node::Folder(id) => world.folder(*id).map(|entry| {
            let organisation = organisation_of(snapshot, *node).and_then(|id| world.organisation(id));
            let organisation = organisation.map_or("?", |organisation| organisation.name.as_str());
            format!("folder/{organisation}/{}", entry.name)
        }),
    };
    // A deleted scope is shown by its ID.
    path.unwrap_or_else(|| node.to_string())
}

pub(crate) fn binding_view(snapshot: &Snapshot, binding: &iam_authz::Binding) -> BindingView {
    BindingView {
        id: binding.id,
        subject: subject_path(snapshot, &binding.subject),
        role: role_name(snapshot, binding.role),
        on: scope_path_of(snapshot, &binding.node),
        condition: binding.condition.clone(),
    }
}

pub(crate) fn find_user<'a>(snapshot: &'a Snapshot, name: &str) -> Option<(PrincipalId, &'a Principal)> {
    let name = FoldedName::new(name);
    let mut users = candidate_users(snapshot, IndexKey::Name(name.as_str()));
    users.find(|(id, user)| is_named(snapshot, *id, &user.name, &name))
}

pub(crate) fn user_by_id(snapshot: &Snapshot, id: PrincipalId) -> Result<&Principal, ApiError> {
    let user = snapshot
        .world()
        .principal(id)
        .filter(|principal| principal.kind == PrincipalKind::User);
    user.ok_or_else(|| no_such("user", &id.to_string()))
}

pub(crate) fn user_ids(snapshot: &Snapshot) -> impl Iterator<Item = PrincipalId> {
    let principals = snapshot.world().principals();
    principals
        .filter(|(_, principal)| principal.kind == PrincipalKind::User)
        .map(|(id, _)| id)
}

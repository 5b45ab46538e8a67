//! Finds the names of principals and scopes that a request names by ID.
//!
//! Error messages repeat names, so an ID is resolved only for a caller who may read the name anyway.

use futures::future::BoxFuture;
use hearth_api::references::{Kind, Reference, Resolver, parse_id};
use hearth_service::error::ApiError;
use hearth_types::{FolderId, Name, OrganisationId, PrincipalId, ProjectId};
use iam_authz::{AuthzRequest, Node, PrincipalKind, ResourceRef, Subject, decide, is_scope_visible};
use iam_client::{Actor, Snapshot};

use crate::aegis::Aegis;
use crate::policy::members::is_shard;
use crate::policy::paths::{
    find_account, find_folder, find_group, find_organisation, find_user, organisation_of, user_by_id,
};

const ORGANISATION: Kind = kind("organisation", Some("organisations"), &["organisation"]);
const FOLDER: Kind = kind("folder", Some("folders"), &["folder", "parent"]);
const USER: Kind = kind("user", Some("users"), &[]);
const GROUP: Kind = kind("group", Some("groups"), &[]);
const SERVICE_ACCOUNT: Kind = kind("service account", Some("service-accounts"), &[]);
/// A subject such as `user/ID`, or a scope such as `project/ID`.
const PATH: Kind = kind(
    "path",
    None,
    &["subject", "subjects", "except", "members", "add", "remove", "on"],
);

pub const KINDS: &[Kind] = &[ORGANISATION, FOLDER, USER, GROUP, SERVICE_ACCOUNT, PATH];

const fn kind(name: &'static str, collection: Option<&'static str>, fields: &'static [&'static str]) -> Kind {
    Kind {
        name,
        collection,
        fields,
    }
}

impl Resolver for Aegis {
    fn name_of<'a>(
        &'a self,
        reference: &'a Reference<'a>,
    ) -> BoxFuture<'a, Result<Option<String>, ApiError>> {
        Box::pin(async move {
            // In an outdated snapshot, the ID could be missing, or have a name that has passed to another.
            self.catch_up().await?;
            let snapshot = self.authorizer().snapshot();
            let names = Names {
                snapshot: &snapshot,
                caller: reference.caller,
            };
            Ok(names.resolve(reference))
        })
    }
}

/// The names that one caller may learn. Each method returns `None` unless its text is only an ID.
struct Names<'a> {
    snapshot: &'a Snapshot,
    caller: &'a Actor,
}

impl Names<'_> {
    fn resolve(&self, reference: &Reference<'_>) -> Option<String> {
        let text = reference.text;
        match reference.kind {
            ORGANISATION => self.organisation(text),
            FOLDER => {
                // A project that names no organisation stays in its own, or is created in the default one.
                let of_project = || {
                    self.snapshot
                        .world()
                        .organisation(reference.project?.organisation)
                };
                let implied = of_project().map_or("default", |organisation| organisation.name.as_str());
                self.folder(reference.parent(ORGANISATION).unwrap_or(implied), text)
            }
            USER => self.user(text),
            GROUP => self.group(text),
            SERVICE_ACCOUNT => self.service_account(reference.project?.name.as_str(), text),
            _ => self.path(text),
        }
    }

    /// Replaces each ID in a subject or a scope.
    fn path(&self, path: &str) -> Option<String> {
        let or_given = |name: Option<String>, given: &str| name.unwrap_or_else(|| given.to_owned());
        let segments: Vec<&str> = path.split('/').collect();
        let resolved = match segments[..] {
            ["user", user] => format!("user/{}", self.user(user)?),
            ["group", group] => format!("group/{}", self.group(group)?),
            ["project", project] => format!("project/{}", self.project(project)?),
            ["organisation", organisation] => format!("organisation/{}", self.organisation(organisation)?),
            ["service-account", project, account] => {
                let project = or_given(self.project(project), project);
                let account = or_given(self.service_account(&project, account), account);
                format!("service-account/{project}/{account}")
            }
            ["folder", organisation, folder] => {
                let organisation = or_given(self.organisation(organisation), organisation);
                let folder = or_given(self.folder(&organisation, folder), folder);
                format!("folder/{organisation}/{folder}")
            }
            _ => return None,
        };
        Some(resolved)
    }

    fn can_see(&self, scope: Node) -> bool {
        let caller = self.caller;
        is_scope_visible(
            self.snapshot.world(),
            caller.subject(),
            &scope.as_resource(),
            caller.context(),
        )
    }

    /// Decides without recording a check, which would be taken for the request's own in its audit record.
    fn may(&self, action: &str, resource: &ResourceRef) -> bool {
        let request = AuthzRequest::new(self.caller.subject(), action, resource, self.caller.context());
        decide(self.snapshot.world(), &request).allowed
    }

    fn organisation(&self, text: &str) -> Option<String> {
        let id = OrganisationId::from_uuid(parse_id(text)?);
        let organisation = self.snapshot.world().organisation(id)?;
        let is_name = find_organisation(self.snapshot, text).is_some();
        (!is_name && self.can_see(Node::Organisation(id))).then(|| organisation.name.to_string())
    }

    fn folder(&self, organisation: &str, text: &str) -> Option<String> {
        let id = FolderId::from_uuid(parse_id(text)?);
        let folder = self.snapshot.world().folder(id)?;
        let organisation = find_organisation(self.snapshot, organisation)?;
        let is_inside = organisation_of(self.snapshot, Node::Folder(id)) == Some(organisation);
        let is_name = find_folder(self.snapshot, organisation, text).is_some();
        (is_inside && !is_name && self.can_see(Node::Folder(id))).then(|| folder.name.to_string())
    }

    fn project(&self, text: &str) -> Option<String> {
        let id = ProjectId::from_uuid(parse_id(text)?);
        let world = self.snapshot.world();
        let project = world.project(id)?;
        let is_name = text
            .parse::<Name>()
            .is_ok_and(|name| world.project_by_name(&name).is_some());
        (!is_name && self.can_see(Node::Project(id))).then(|| project.name.to_string())
    }

    fn user(&self, text: &str) -> Option<String> {
        let id = PrincipalId::from_uuid(parse_id(text)?);
        let user = user_by_id(self.snapshot, id).ok()?;
        let may_read =
            *self.caller.subject() == Subject::User(id) || self.may("iam.user.get", &ResourceRef::Root);
        (may_read && find_user(self.snapshot, text).is_none()).then(|| user.name.to_string())
    }

    fn group(&self, text: &str) -> Option<String> {
        let id = PrincipalId::from_uuid(parse_id(text)?);
        let group = self.snapshot.world().group(id).filter(|_| !is_shard(id))?;
        let may_read = self.may("iam.group.list", &ResourceRef::Root);
        (may_read && find_group(self.snapshot, text).is_none()).then(|| group.name.to_string())
    }

    fn service_account(&self, project: &str, text: &str) -> Option<String> {
        let world = self.snapshot.world();
        let account = world.principal(PrincipalId::from_uuid(parse_id(text)?))?;
        let (project_id, _) = world.project_by_name(&project.parse().ok()?)?;
        let is_inside = account.kind == PrincipalKind::ServiceAccount && account.project == Some(project_id);
        let is_name = text.parse::<Name>().is_ok() && find_account(self.snapshot, project, text).is_some();
        (is_inside && !is_name && self.can_see(Node::Project(project_id))).then(|| account.name.to_string())
    }
}

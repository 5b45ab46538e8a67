//! Translates the entities of an AuthZEN request into subjects, resources and permissions.
//!
//! A resource is a scope (the root, an organisation, a folder or a project), something inside a project, or a
//! resource of an *application*. An application is a third-party program that has defined its own resource
//! types and permissions (`APPLICATION.TYPE.VERB`), and may list its resources with their tags.

use std::collections::BTreeMap;

use iam_authz::{Attributes, Node, ResourceRef, Subject};
use iam_client::Snapshot;
use iam_client::records::ApplicationRecord;
use iam_client::wire::authzen::Entity;
use serde_json::{Map, Value};

use crate::access::applications::{find_application, verbs};
use crate::policy::paths::{parse_scope, parse_subject};

/// The `kind` of every `ResourceRef::Child`, which is a resource inside a project. No policy depends on it.
const CHILD_KIND: &str = "resource";

/// A resource type that an application defines.
#[derive(Clone, Copy)]
pub(super) struct ApplicationType<'a> {
    pub(super) application: &'a ApplicationRecord,
    /// The type's name without the application's: `page` for `wiki.page`.
    pub(super) kind: &'a str,
}

/// A resolved resource, with its attributes from the request and from the application's definition.
pub(super) struct Target<'a> {
    /// The scope whose policies apply: the resource itself, or the scope that contains it.
    pub(super) scope: Node,
    pub(super) resource: ResourceRef,
    /// Set if the resource belongs to an application.
    pub(super) application_type: Option<ApplicationType<'a>>,
    name: Option<String>,
    tags: Option<BTreeMap<String, String>>,
}

/// Finds the user, service account or workload that an entity names. Groups make no requests, so they are
/// never found.
pub(super) fn find_subject(snapshot: &Snapshot, entity: &Entity) -> Option<Subject> {
    if entity.kind == "group" {
        return None;
    }
    let id = entity.id.as_deref()?;
    // Applications identify users by the `sub` claim, which is the user's ID. Try the ID before the name, so
    // that a username which looks like an ID cannot impersonate another user.
    if entity.kind == "user"
        && let Ok(user_id) = id.parse()
    {
        let user = Subject::User(user_id);
        let user_exists = snapshot.world().subjects_of(&user).is_some();
        if user_exists {
            return Some(user);
        }
    }
    parse_subject(snapshot, &format!("{}/{id}", entity.kind)).ok()
}

/// Finds the application that defines the resource type `kind`.
///
/// The request can name the application in the type (`wiki.page`) or in the action (`wiki.page.edit`). If it
/// does neither, exactly one application must define the type.
pub(super) fn find_application_type<'a>(
    snapshot: &'a Snapshot,
    kind: &'a str,
    action: &str,
) -> Option<ApplicationType<'a>> {
    let is_built_in = iam_authz::action(action).is_some() || is_scope(kind);
    if is_built_in {
        return None;
    }
    let (application_name, kind) = if let Some((application, bare_kind)) = kind.split_once('.') {
        (Some(application), bare_kind)
    } else if let Some((application, _)) = action.split_once('.') {
        (Some(application), kind)
    } else {
        (None, kind)
    };
    let defines_type = |application: &&ApplicationRecord| verbs(application, kind).next().is_some();
    if let Some(name) = application_name {
        let application = find_application(snapshot, name).filter(defines_type)?;
        return Some(ApplicationType { application, kind });
    }
    let candidates: Vec<_> = snapshot.applications().filter(defines_type).collect();
    match candidates[..] {
        [application] => Some(ApplicationType { application, kind }),
        _ => None,
    }
}

fn is_scope(kind: &str) -> bool {
    matches!(kind, "root" | "organisation" | "folder" | "project")
}

/// Returns the properties that are strings, numbers or booleans, as text.
fn scalars(properties: &Map<String, Value>) -> impl Iterator<Item = (&String, String)> {
    properties.iter().filter_map(|(key, value)| match value {
        Value::String(text) => Some((key, text.clone())),
        Value::Bool(_) | Value::Number(_) => Some((key, value.to_string())),
        _ => None,
    })
}

/// Returns the scope that `entity` is or lies in.
fn find_scope(
    snapshot: &Snapshot,
    entity: &Entity,
    id: &str,
    application_type: Option<ApplicationType<'_>>,
) -> Option<Node> {
    if entity.kind == "root" {
        return Some(Node::Root);
    }
    if is_scope(&entity.kind) {
        return parse_scope(snapshot, &format!("{}/{id}", entity.kind)).ok();
    }
    if let Some(project_name) = text_property(entity, "project") {
        let (project, _) = snapshot.world().project_by_name(&project_name.parse().ok()?)?;
        return Some(Node::Project(project));
    }
    // A resource that names no project is in its application's scope.
    Some(application_type?.application.node)
}

fn text_property<'a>(entity: &'a Entity, key: &str) -> Option<&'a str> {
    entity.properties.get(key)?.as_str()
}

/// Returns the entity's property `tags`, if that is a map of strings.
fn request_tags(entity: &Entity) -> Option<BTreeMap<String, String>> {
    let tags = entity.properties.get("tags")?;
    serde_json::from_value(tags.clone()).ok()
}

/// Merges the tags of an application's resource from three sources. Later ones override earlier ones: the
/// application's list of resources, the request's plain properties, and the request's `tags`.
fn application_resource_tags(
    application_type: ApplicationType<'_>,
    entity: &Entity,
    id: &str,
) -> BTreeMap<String, String> {
    let ApplicationType { application, kind } = application_type;
    let listed = application
        .resources
        .iter()
        .find(|entry| entry.kind == kind && entry.id == id);
    let mut tags = listed.map(|entry| entry.tags.clone()).unwrap_or_default();
    tags.extend(scalars(&entity.properties).map(|(key, value)| (key.clone(), value)));
    tags.extend(request_tags(entity).unwrap_or_default());
    // `Target::add_properties` uses these two prefixes. An application's users may control the names of a
    // resource's properties, so drop any that would pose as subject or action properties.
    tags.retain(|key, _| !key.starts_with("subject.") && !key.starts_with("action."));
    tags
}

impl<'a> Target<'a> {
    /// Resolves a resource entity. `action` only helps to select the application that defines its type.
    pub(super) fn find(snapshot: &'a Snapshot, entity: &'a Entity, action: &str) -> Option<Self> {
        let id = entity.id.as_deref()?;
        let application_type = find_application_type(snapshot, &entity.kind, action);
        let scope = find_scope(snapshot, entity, id, application_type)?;
        let resource = match scope {
            Node::Project(project) if !is_scope(&entity.kind) => ResourceRef::Child {
                project,
                kind: CHILD_KIND,
                id: format!("{}/{id}", entity.kind),
            },
            _ => scope.as_resource(),
        };

        // Collect the name and tags that conditions can test.
        let mut name = text_property(entity, "name");
        let tags = if let Some(application_type) = application_type {
            name = name.or(Some(id));
            Some(application_resource_tags(application_type, entity, id))
        } else {
            request_tags(entity)
        };
        Some(Self {
            scope,
            resource,
            application_type,
            name: name.map(str::to_owned),
            tags,
        })
    }

    /// Adds the subject's or the action's properties as tags named `PREFIX.KEY`, so that conditions can test
    /// them. Does nothing unless the target is an application's resource.
    pub(super) fn add_properties(&mut self, prefix: &str, properties: &Map<String, Value>) {
        if self.application_type.is_some()
            && let Some(tags) = self.tags.as_mut()
        {
            tags.extend(scalars(properties).map(|(key, value)| (format!("{prefix}.{key}"), value)));
        }
    }

    /// Returns the full permission name for an action. On an application's resource, the action may be just
    /// the verb.
    pub(super) fn permission(&self, action: &str) -> String {
        match self.application_type {
            Some(ApplicationType { application, kind }) if !action.contains('.') => {
                format!("{}.{kind}.{action}", application.name)
            }
            _ => action.to_owned(),
        }
    }

    pub(super) fn attributes(&self) -> Attributes<'_> {
        Attributes {
            name: self.name.as_deref(),
            tags: self.tags.as_ref(),
        }
    }
}

//! Translates the entities of an AuthZEN request into subjects, resources and permissions.

use std::collections::BTreeMap;

use iam_authz::{Attributes, Node, ResourceRef, Subject};
use iam_client::Snapshot;
use iam_client::records::ApplicationRecord;
use iam_client::wire::authzen::Entity;
use serde_json::{Map, Value};

use crate::access::applications::{find_application, verbs};
use crate::policy::paths::{parse_scope, parse_subject};

/// The kind used for every resource inside a project. No policy depends on it.
const CHILD_KIND: &str = "resource";

/// A resolved resource, with its attributes from the request and from the application's definition.
pub(super) struct Target<'a> {
    /// The scope whose policies apply: the resource itself, or the scope that contains it.
    pub(super) node: Node,
    pub(super) resource: ResourceRef,
    /// The application that owns the resource, and the resource's type in that application.
    pub(super) application: Option<(&'a ApplicationRecord, &'a str)>,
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
    // Applications identify users by `sub`. Try it first, so that a username cannot impersonate another
    // user's ID.
    if entity.kind == "user"
        && let Ok(user_id) = id.parse()
    {
        let user = Subject::User(user_id);
        if snapshot.world().subjects_of(&user).is_some() {
            return Some(user);
        }
    }
    parse_subject(snapshot, &format!("{}/{id}", entity.kind)).ok()
}

/// Finds the application that defines a resource type. If several do, the type or the action must start with
/// the application's name. Also returns the type without that prefix.
pub(super) fn find_type<'a>(
    snapshot: &'a Snapshot,
    kind: &'a str,
    action: &str,
) -> Option<(&'a ApplicationRecord, &'a str)> {
    let is_built_in = iam_authz::action(action).is_some() || is_scope(kind);
    if is_built_in {
        return None;
    }
    let (application_name, kind) = match kind.split_once('.') {
        Some((application, kind)) => (Some(application), kind),
        None => (action.split_once('.').map(|(application, _)| application), kind),
    };
    let defines = |application: &&ApplicationRecord| verbs(application, kind).next().is_some();
    if let Some(name) = application_name {
        return Some((find_application(snapshot, name).filter(defines)?, kind));
    }
    let mut candidates = snapshot.applications().filter(defines);
    match (candidates.next(), candidates.next()) {
        (Some(only), None) => Some((only, kind)),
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

impl<'a> Target<'a> {
    /// Resolves a resource entity. `action` only helps to select the application that defines its type.
    pub(super) fn find(snapshot: &'a Snapshot, entity: &'a Entity, action: &str) -> Option<Self> {
        let id = entity.id.as_deref()?;
        let text = |key: &str| entity.properties.get(key).and_then(Value::as_str);
        let application = find_type(snapshot, &entity.kind, action);
        let node = match entity.kind.as_str() {
            "root" => Node::Root,
            kind if is_scope(kind) => parse_scope(snapshot, &format!("{kind}/{id}")).ok()?,
            // Any other resource is in the project that it names, or else in its application's scope.
            _ => match text("project") {
                Some(name) => {
                    let (project, _) = snapshot.world().project_by_name(&name.parse().ok()?)?;
                    Node::Project(project)
                }
                None => {
                    let (owner, _) = application?;
                    owner.node
                }
            },
        };
        let resource = match node {
            Node::Project(project) if !is_scope(&entity.kind) => ResourceRef::Child {
                project,
                kind: CHILD_KIND,
                id: format!("{}/{id}", entity.kind),
            },
            scope => scope.as_resource(),
        };

        // Collect the name and tags that conditions can test. The request's values override the listed ones.
        let mut name = text("name");
        let request_tags = entity.properties.get("tags").cloned();
        let mut tags: Option<BTreeMap<String, String>> =
            request_tags.and_then(|tags| serde_json::from_value(tags).ok());
        if let Some((application, kind)) = application {
            let listed = application
                .resources
                .iter()
                .find(|entry| entry.kind == kind && entry.id == id);
            let mut merged_tags = listed.map(|entry| entry.tags.clone()).unwrap_or_default();
            merged_tags.extend(scalars(&entity.properties).map(|(key, value)| (key.clone(), value)));
            merged_tags.extend(tags.into_iter().flatten());
            // An application's users may control the names of a resource's properties, so drop any that would
            // pose as subject or action properties.
            merged_tags.retain(|key, _| !key.starts_with("subject.") && !key.starts_with("action."));
            name = name.or(Some(id));
            tags = Some(merged_tags);
        }
        Some(Self {
            node,
            resource,
            application,
            name: name.map(str::to_owned),
            tags,
        })
    }

    /// Lets conditions on an application's resource test other properties, as tags named `PREFIX.KEY`.
    pub(super) fn add_properties(&mut self, prefix: &str, properties: &Map<String, Value>) {
        if let Some(tags) = self.tags.as_mut()
            && self.application.is_some()
        {
            tags.extend(scalars(properties).map(|(key, value)| (format!("{prefix}.{key}"), value)));
        }
    }

    /// Returns the full permission name for an action. On an application's resource, the action may be just
    /// the verb.
    pub(super) fn permission(&self, action: &str) -> String {
        match self.application {
            Some((application, kind)) if !action.contains('.') => {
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

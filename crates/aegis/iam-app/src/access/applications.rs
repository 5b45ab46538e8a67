//! Applications that define their own permissions, `APPLICATION.TYPE.VERB`, for roles and deny policies.
//!
//! An application's *actions* are its permissions without the application's name: `TYPE.VERB`. An application
//! belongs to one scope (the field `node`), whose policies apply to the application's resources.

use std::collections::BTreeSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, NameError};
use iam_authz::{AuthzRequest, ResourceRef, decide, is_service_name};
use iam_client::records::{APPLICATIONS, ApplicationRecord};
use iam_client::wire::{Application, ApplicationResource, ApplicationSpec};
use iam_client::{OpContext, Snapshot};

use crate::aegis::Aegis;
use crate::errors::{invalid, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::paths::{parse_scope, scope_path_of};
use crate::store::Commit;

/// The limits are low because every service keeps all application definitions in memory.
const MAX_APPLICATIONS: usize = 100;
const MAX_ACTIONS: usize = 200;
const MAX_RESOURCES: usize = 500;
const MAX_ACTION_PART_BYTES: usize = 63;
const MAX_RESOURCE_ID_BYTES: usize = 255;

pub(crate) fn find_application<'a>(snapshot: &'a Snapshot, name: &str) -> Option<&'a ApplicationRecord> {
    snapshot
        .applications()
        .find(|application| application.name.as_str() == name)
}

/// The verbs that an application defines for a resource type.
pub(crate) fn verbs<'a>(application: &'a ApplicationRecord, kind: &'a str) -> impl Iterator<Item = &'a str> {
    application
        .actions
        .iter()
        .filter_map(move |action| action.strip_prefix(kind)?.strip_prefix('.'))
}

fn view(snapshot: &Snapshot, record: &ApplicationRecord) -> Application {
    let scope = scope_path_of(snapshot, &record.node);
    let actions = record.actions.iter().cloned().collect();
    Application::new(record.name.clone(), scope, actions, record.resources.clone())
}

fn validate_actions(actions: &[String]) -> Result<BTreeSet<String>, ApiError> {
    if !(1..=MAX_ACTIONS).contains(&actions.len()) {
        return Err(invalid(format!("an application has 1 to {MAX_ACTIONS} actions")));
    }
    let is_word = |word: &str| {
        (1..=MAX_ACTION_PART_BYTES).contains(&word.len())
            && word
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    for action in actions {
        let is_valid = action
            .split_once('.')
            .is_some_and(|(kind, verb)| is_word(kind) && is_word(verb));
        if !is_valid {
            let hint = "use TYPE.VERB without the application's name, such as page.edit; both are made of letters, digits, - and _";
            return Err(invalid(format!("invalid action `{action:.130}`")).hint(hint));
        }
    }
    Ok(actions.iter().cloned().collect())
}

fn check_resources(application: &ApplicationRecord) -> Result<(), ApiError> {
    if application.resources.len() > MAX_RESOURCES {
        return Err(invalid(format!(
            "an application lists at most {MAX_RESOURCES} resources"
        )));
    }
    let mut seen = BTreeSet::new();
    for ApplicationResource { kind, id, .. } in &application.resources {
        let is_known_type = verbs(application, kind).next().is_some();
        let problem = if !is_known_type {
            "has a type that no action has"
        } else if !(1..=MAX_RESOURCE_ID_BYTES).contains(&id.len()) || id.contains(char::is_control) {
            "must have an ID of 1 to 255 bytes without control characters"
        } else if !seen.insert((kind, id)) {
            "is listed twice"
        } else {
            continue;
        };
        return Err(invalid(format!("the resource `{kind:.63}/{id:.80}` {problem}")));
    }
    Ok(())
}

/// Refuses to remove an action that a role still contains. Otherwise the role would silently regain the
/// permission if the action were defined again.
fn refuse_removing_used_actions(
    snapshot: &Snapshot,
    old: &ApplicationRecord,
    remaining_actions: &BTreeSet<String>,
) -> Result<(), ApiError> {
    for action in old.actions.difference(remaining_actions) {
        let permission = format!("{}.{action}", old.name);
        let using_role = snapshot
            .world()
            .roles()
            .find(|(_, role)| role.application_actions.contains(&permission));
        if let Some((_, role)) = using_role {
            let message = format!("the role `{}` has the permission `{permission}`", role.name);
            return Err(
                ApiError::new(ErrorKind::FailedPrecondition, message).hint("change or delete the role first")
            );
        }
    }
    Ok(())
}

/// Requires the caller to hold all of the application's permissions on its current scope, because a move
/// hands its resources to the administrators of the new scope.
fn require_permissions_to_move(
    context: &OpContext,
    snapshot: &Snapshot,
    old: &ApplicationRecord,
) -> Result<(), ApiError> {
    let actor = context.actor();
    // If the application's scope has been deleted, require the permissions on the root instead.
    let scope_exists = snapshot.world().chain(old.node).is_some();
    let scope = if scope_exists {
        old.node.as_resource()
    } else {
        ResourceRef::Root
    };
    for action in &old.actions {
        let permission = format!("{}.{action}", old.name);
        let request = AuthzRequest::new(actor.subject(), &permission, &scope, actor.context());
        if !decide(snapshot.world(), &request).allowed {
            let message = format!(
                "moving the application requires all of its permissions, and you lack `{permission}`"
            );
            return Err(ApiError::new(ErrorKind::PermissionDenied, message));
        }
    }
    Ok(())
}

impl Aegis {
    /// Lists the applications.
    pub fn applications(&self, context: &OpContext) -> Result<Vec<Application>, ApiError> {
        context.check("iam.application.list", &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        Ok(snapshot
            .applications()
            .map(|record| view(&snapshot, record))
            .collect())
    }

    /// Gets an application by name.
    pub fn application(&self, context: &OpContext, name: &str) -> Result<Application, ApiError> {
        context.check("iam.application.list", &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        let record = find_application(&snapshot, name).ok_or_else(|| no_such("application", name))?;
        Ok(view(&snapshot, record))
    }

    /// Creates or updates an application.
    ///
    /// # Errors
    /// 412 if a role contains an action that would be removed.
    pub async fn set_application(
        &self,
        context: &OpContext,
        name: &str,
        spec: &ApplicationSpec,
    ) -> Result<WithRevision<Application>, ApiError> {
        self.mutate(context, |snapshot| {
            context.check("iam.application.set", &ResourceRef::Root)?;
            let name: Name = name
                .parse()
                .map_err(|error: NameError| invalid(error.to_string()))?;
            let old = find_application(snapshot, name.as_str());
            if old.is_none() && is_service_name(name.as_str()) {
                return Err(invalid(format!("Hearth's own permissions begin with `{name}`"))
                    .hint("choose another name"));
            }
            if old.is_none() && snapshot.applications().count() >= MAX_APPLICATIONS {
                let message = format!("the limit of {MAX_APPLICATIONS} applications is reached");
                return Err(ApiError::new(ErrorKind::ResourceExhausted, message));
            }

            // The scope and the resources stay as they are if the request omits them.
            let mut record = old
                .cloned()
                .unwrap_or_else(|| ApplicationRecord::new(name.clone()));
            record.actions = validate_actions(&spec.actions)?;
            if let Some(scope) = &spec.on {
                record.node = parse_scope(snapshot, scope)?;
            }
            if let Some(resources) = &spec.resources {
                record.resources.clone_from(resources);
            }
            check_resources(&record)?;
            if let Some(old) = old {
                refuse_removing_used_actions(snapshot, old, &record.actions)?;
                if old.node != record.node {
                    require_permissions_to_move(context, snapshot, old)?;
                }
            }
            Ok(Plan {
                value: view(snapshot, &record),
                commit: Commit::default().replace(format!("{APPLICATIONS}{name}"), old, Some(&record)),
                action: "iam.application.set",
                target: format!("application/{name}"),
                detail: format!(
                    "{} actions, {} resources",
                    record.actions.len(),
                    record.resources.len()
                ),
            })
        })
        .await
    }

    /// Deletes an application.
    ///
    /// # Errors
    /// 412 while a role contains one of its permissions.
    pub async fn delete_application(
        &self,
        context: &OpContext,
        name: &str,
    ) -> Result<WithRevision<()>, ApiError> {
        self.mutate(context, |snapshot| {
            context.check("iam.application.delete", &ResourceRef::Root)?;
            let old = find_application(snapshot, name).ok_or_else(|| no_such("application", name))?;
            let remaining_actions = BTreeSet::new();
            refuse_removing_used_actions(snapshot, old, &remaining_actions)?;
            Ok(Plan {
                value: (),
                commit: Commit::default().replace(format!("{APPLICATIONS}{name}"), Some(old), None),
                action: "iam.application.delete",
                target: format!("application/{name}"),
                detail: String::new(),
            })
        })
        .await
    }
}

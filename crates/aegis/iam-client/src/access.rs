//! Tracks the caller of the current request and the permission checks that it passed. The REST middleware
//! builds the request's audit record from this, and repeats the checks for as long as the request is open.
//!
//! The state is task-local, so the authorizer can record into it without an extra argument. Checks are
//! decided against the *snapshot*, which is this process's copy of the cluster's authorization policy.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{PrincipalId, ProjectId};
use iam_authz::{AuthzRequest, decide, is_scope_visible};

use crate::{Actor, Attributes, AuthnError, Authorizer, Node, ProjectRef, ResourceRef, Snapshot};

/// Maximum number of passed checks recorded per request. Beyond it, each new check replaces the last one.
const MAX_CHECKS: usize = 64;
/// How often an open request is checked again without a policy change. API keys and conditional bindings
/// expire by time alone.
const RECHECK_PERIOD: Duration = Duration::from_secs(2);
/// How long a handler may reuse the authentication that the middleware performed.
const AUTHENTICATION_REUSE: Duration = Duration::from_millis(100);

tokio::task_local! {
    static CURRENT: RequestAccess;
}

/// The caller and the permission checks of one request. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct RequestAccess(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    caller: Option<AuthenticatedCaller>,
    /// Set if the credential was rejected as unknown or revoked, because the credential may simply be newer
    /// than this authorizer's snapshot. A revoked credential causes the same refresh as an unknown one, so
    /// that the caller cannot tell the two apart.
    authorizer_to_refresh: Option<Authorizer>,
    passed: Vec<Check>,
    last_denied: Option<Check>,
    description: Option<Description>,
}

#[derive(Clone, Debug)]
struct AuthenticatedCaller {
    actor: Actor,
    authorizer: Authorizer,
    authenticated_at: Instant,
}

/// The arguments of a permission check, stored so that it can be repeated.
#[derive(Clone, Debug, PartialEq)]
struct Check {
    action: &'static str,
    resource: ResourceRef,
    name: Option<String>,
    tags: Option<BTreeMap<String, String>>,
}

/// Audit information that a handler supplies when it cannot be derived from the route and the checks.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Description {
    /// The action, such as `dns.key.create`.
    pub action: &'static str,
    /// The affected resource, such as `tsig-key/acme`.
    pub target: String,
    /// The project that owns the target.
    pub project: Option<ProjectId>,
    /// Additional text for readers. It must not contain a secret.
    pub detail: String,
}

impl State {
    fn record_passed(&mut self, check: Check) {
        // `RequestAccess::granted` must know which project was checked last. A repeated check is therefore
        // skipped only if no other project has been checked in between.
        let mut latest_on_same_project = self
            .passed
            .iter()
            .rev()
            .take_while(|earlier| earlier.project() == check.project());
        let is_repeat = latest_on_same_project.any(|earlier| *earlier == check);
        if is_repeat {
            return;
        }
        if self.passed.len() == MAX_CHECKS {
            self.passed.pop();
        }
        self.passed.push(check);
    }
}

impl Check {
    fn project(&self) -> Option<ProjectId> {
        match self.resource.node() {
            Node::Project(id) => Some(id),
            _ => None,
        }
    }

    fn mutates(&self) -> bool {
        iam_authz::action(self.action).is_some_and(|action| action.mutates)
    }

    fn is_allowed(&self, actor: &Actor, snapshot: &Snapshot) -> bool {
        let mut request = AuthzRequest::new(actor.subject(), self.action, &self.resource, actor.context());
        request.attributes = Attributes {
            name: self.name.as_deref(),
            tags: self.tags.as_ref(),
        };
        let world = snapshot.world();
        let scope_exists = self.project().is_none_or(|id| world.project(id).is_some());
        scope_exists && decide(world, &request).allowed
    }
}

/// Applies `change` to the current request's state. Returns `None` outside [`RequestAccess::observe`].
fn with_current<T>(change: impl FnOnce(&mut State) -> T) -> Option<T> {
    CURRENT.try_with(|access| change(&mut access.state())).ok()
}

/// Records the current request's caller, unless one is already recorded.
pub(crate) fn record_caller(actor: &Actor, authorizer: &Authorizer) {
    with_current(|state| {
        state.caller.get_or_insert_with(|| AuthenticatedCaller {
            actor: actor.clone(),
            authorizer: authorizer.clone(),
            authenticated_at: Instant::now(),
        });
    });
}

pub(crate) fn record_rejection(error: &AuthnError, authorizer: &Authorizer) {
    let is_unknown_or_revoked = matches!(error, AuthnError::Key | AuthnError::Revoked);
    if is_unknown_or_revoked {
        with_current(|state| state.authorizer_to_refresh = Some(authorizer.clone()));
    }
}

/// Returns the current request's caller if it was authenticated less than `AUTHENTICATION_REUSE` ago.
pub(crate) fn recently_authenticated_actor() -> Option<Actor> {
    let recent_actor = |state: &mut State| {
        let caller = state.caller.as_ref()?;
        if caller.authenticated_at.elapsed() >= AUTHENTICATION_REUSE {
            return None;
        }
        Some(caller.actor.clone())
    };
    with_current(recent_actor).flatten()
}

/// Records the result of a permission check for the current request. Checks for subjects other than the
/// request's caller are ignored.
pub(crate) fn record_check(
    actor: &Actor,
    action: &'static str,
    resource: &ResourceRef,
    attributes: Attributes<'_>,
    allowed: bool,
) {
    with_current(|state| {
        let Some(caller) = &state.caller else { return };
        if caller.actor.subject() != actor.subject() {
            return;
        }
        let check = Check {
            action,
            resource: resource.clone(),
            name: attributes.name.map(str::to_owned),
            tags: attributes.tags.cloned(),
        };
        if allowed {
            state.record_passed(check);
        } else {
            state.last_denied = Some(check);
        }
    });
}

/// Sets the action, target, project and detail of the current request's audit record.
pub fn describe(action: &'static str, target: String, project: Option<ProjectId>, detail: String) {
    with_current(|state| {
        state.description = Some(Description {
            action,
            target,
            project,
            detail,
        })
    });
}

/// Returns the tenant, the unit to which limits apply, of a subject such as `user/ID`. All service accounts
/// of a project count as one tenant, because the project could otherwise evade the limits by creating more.
/// Any other subject is a tenant of its own.
#[must_use]
pub fn tenant_of(snapshot: &Snapshot, subject: &str) -> String {
    match service_account_project(snapshot, subject) {
        Some(project) => format!("project-{project}"),
        None => subject.replace('/', "-"),
    }
}

/// Returns the project of `subject`, or `None` unless the subject is an existing service account.
fn service_account_project(snapshot: &Snapshot, subject: &str) -> Option<ProjectId> {
    let last_segment = subject.rsplit('/').next()?;
    let id: PrincipalId = last_segment.parse().ok()?;
    snapshot.world().principal(id)?.project
}

impl RequestAccess {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn caller(&self) -> Option<AuthenticatedCaller> {
        self.state().caller.clone()
    }

    /// Runs `work` and records its authentication and permission checks. Tasks that `work` spawns are not
    /// covered.
    pub fn observe<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), work)
    }

    /// The caller, once authenticated.
    #[must_use]
    pub fn actor(&self) -> Option<Actor> {
        self.caller().map(|caller| caller.actor)
    }

    /// Returns the caller's tenant; see [`tenant_of`].
    #[must_use]
    pub fn tenant(&self) -> Option<String> {
        let caller = self.caller()?;
        let snapshot = caller.authorizer.snapshot();
        Some(tenant_of(&snapshot, &caller.actor.subject().to_string()))
    }

    /// Whether the caller administers the cluster, or is one of its processes.
    #[must_use]
    pub fn is_administrator(&self) -> bool {
        let Some(caller) = self.caller() else {
            return false;
        };
        let actor = &caller.actor;
        // Whoever may update any user counts as an administrator.
        let request = AuthzRequest::new(
            actor.subject(),
            "iam.user.update",
            &ResourceRef::Root,
            actor.context(),
        );
        let is_cluster_process = actor.workload().is_some();
        is_cluster_process || decide(caller.authorizer.snapshot().world(), &request).allowed
    }

    /// Looks up a project by name, or else by ID. Returns `None` until the caller is authenticated.
    #[must_use]
    pub fn project_named(&self, name: &str) -> Option<ProjectRef> {
        let authorizer = self.caller()?.authorizer;
        let by_name = name.parse().ok().and_then(|name| authorizer.project(&name));
        by_name.or_else(|| authorizer.project_by_id(name.parse().ok()?))
    }

    /// Whether the caller has any access to a project.
    #[must_use]
    pub fn can_see_project(&self, project: ProjectId) -> bool {
        let Some(caller) = self.caller() else {
            return false;
        };
        is_scope_visible(
            caller.authorizer.snapshot().world(),
            caller.actor.subject(),
            &ResourceRef::Project(project),
            caller.actor.context(),
        )
    }

    /// Refreshes the policy snapshot if the request would fail on something that may be newer than the
    /// snapshot: its credential, `project`, or the caller's access to that project. Returns whether the
    /// snapshot was refreshed.
    ///
    /// A project that the caller may not see triggers a refresh just as a missing project does. The response
    /// time would otherwise reveal which projects exist.
    pub async fn refresh_if_unknown(&self, project: Option<&str>) -> bool {
        let after_rejected_credential = self.state().authorizer_to_refresh.take();
        let authorizer = if let Some(authorizer) = after_rejected_credential {
            authorizer
        } else if let Some(name) = project
            && !self.has_visible_project_named(name)
            && let Some(caller) = self.caller()
        {
            caller.authorizer
        } else {
            return false;
        };
        crate::watch::refresh(&authorizer).await
    }

    fn has_visible_project_named(&self, name: &str) -> bool {
        self.project_named(name)
            .is_some_and(|project| self.can_see_project(project.id))
    }

    /// Returns the description that the handler set with [`describe`].
    #[must_use]
    pub fn description(&self) -> Option<Description> {
        self.state().description.clone()
    }

    /// Returns the write permission that the request used, with its project.
    ///
    /// A handler may check other projects before it finds its target. The target is therefore taken to be the
    /// last project with a passed write check, and the first write check on that project is returned. If no
    /// write check was on a project, the first write check is returned, without a project.
    #[must_use]
    pub fn granted(&self) -> Option<(&'static str, Option<ProjectId>)> {
        let state = self.state();
        let write_checks = || state.passed.iter().filter(|check| check.mutates());
        let last_project = write_checks().rev().find_map(Check::project);
        let first_check = write_checks().find(|check| check.project() == last_project)?;
        Some((first_check.action, last_project))
    }

    /// The last permission that was denied, with its project.
    #[must_use]
    pub fn denied(&self) -> Option<(&'static str, Option<ProjectId>)> {
        self.state()
            .last_denied
            .as_ref()
            .map(|check| (check.action, check.project()))
    }

    /// Completes when the credential is revoked, or when a check that passed earlier would now fail.
    ///
    /// It does not complete when an access token expires. Nor does it complete when the snapshot is stale,
    /// because a long-lived request such as a VM's console is needed most during an outage.
    #[hearth_service::boxed]
    pub async fn revoked(&self) -> ApiError {
        loop {
            let Some(caller) = self.caller() else {
                // The request has not been authenticated yet.
                tokio::time::sleep(RECHECK_PERIOD).await;
                continue;
            };
            let AuthenticatedCaller {
                actor, authorizer, ..
            } = caller;
            let snapshot = authorizer.snapshot();
            if let Err(error) = authorizer.revalidate(&actor) {
                return error.into();
            }
            let passed = self.state().passed.clone();
            if let Some(failed_check) = passed.iter().find(|check| !check.is_allowed(&actor, &snapshot)) {
                let message = format!("you no longer have the permission `{}`", failed_check.action);
                return ApiError::new(ErrorKind::PermissionDenied, message);
            }
            // Check again after the next policy change, or after `RECHECK_PERIOD` if there is none.
            let policy_changed = authorizer.changed_since(snapshot.revision());
            let _ = tokio::time::timeout(RECHECK_PERIOD, policy_changed).await;
        }
    }
}

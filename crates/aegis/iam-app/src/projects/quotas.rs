//! The default quota and per-project limits. Each service enforces the limits for its own resource kinds.
//! Aegis, this service, stores the limits and enforces them for service accounts, role bindings and deny
//! policies.
//!
//! A project's limit for a kind is its own limit if it has one, and otherwise the default.
//!
//! A *floor* raises a default limit for one project. When a default is introduced or lowered, a project that
//! would exceed it gets a floor, so that its limit does not fall below what it already uses.

use std::collections::BTreeMap;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::ProjectId;
use iam_authz::{Node, ResourceRef, World};
use iam_client::OpContext;
use iam_client::projects::service::Call;
use iam_client::projects::wire::{ResourceQuota, ResourceQuotas, ResourceQuotasUpdate};
use iam_client::projects::{DEFAULT_QUOTA_KEY, Limits, QuotaRecord, ResourceKind, quota_key};

use super::services::Responses;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::errors::{invalid, no_such};
use crate::policy::paths::parse_scope;
use crate::store::records::VERSION;
use crate::store::{ABSENT_REVISION, Commit, StoreError};

const GET_ACTION: &str = "vmc.quota.get";
const SET_ACTION: &str = "vmc.quota.set";
/// This key exists once floors have been set for the projects that predate the default quota.
const MIGRATED_KEY: &str = "/aegis/v1/migrations/default-quota";
/// A project that predates the default quota may grow to this multiple of its usage, its *headroom*.
const UPGRADE_HEADROOM: u64 = 2;
/// When a default is lowered, a project keeps only what it already uses.
const NO_HEADROOM: u64 = 1;
/// Stands for the absence of a limit when limits are compared.
const UNLIMITED: u64 = u64::MAX;

/// Why floors are being set.
#[derive(Clone, Copy)]
enum FloorReason<'a> {
    /// The default quota is about to be lowered to these limits.
    LoweredDefaults(&'a Limits),
    /// The projects predate the default quota.
    Upgrade,
}

impl FloorReason<'_> {
    /// The multiple of its usage that a project may grow to.
    fn headroom(self) -> u64 {
        match self {
            Self::LoweredDefaults(_) => NO_HEADROOM,
            Self::Upgrade => UPGRADE_HEADROOM,
        }
    }

    /// The default limit that a floor must exceed to be needed, or `None` if the resource needs no floor.
    fn limit_to_exceed(self, resource: &ResourceQuota) -> Option<u64> {
        let kind = ResourceKind::named(&resource.kind)?;
        match self {
            Self::LoweredDefaults(defaults) => defaults.get(kind),
            Self::Upgrade if resource.is_default => resource.limit,
            // The project has a limit of its own.
            Self::Upgrade => None,
        }
    }

    /// Returns whether a project's earlier floor for the kind `name` is discarded when floors are set for
    /// `kinds`. Lowering the default of a kind discards its floors, whereas the upgrade discards none.
    fn discards_floor(self, kinds: &[ResourceKind], name: &str) -> bool {
        match self {
            Self::LoweredDefaults(_) => kinds.iter().any(|kind| kind.info().name == name),
            Self::Upgrade => false,
        }
    }
}

/// Counts a project's resources of a kind that Aegis itself stores. Returns `None` for other services' kinds.
fn count_own_resources(world: &World, project: ProjectId, kind: ResourceKind) -> Option<usize> {
    let node = Node::Project(project);
    Some(match kind {
        ResourceKind::ServiceAccounts => world
            .principals()
            .filter(|(_, principal)| principal.project == Some(project))
            .count(),
        ResourceKind::RoleBindings => world.bindings().filter(|binding| binding.node == node).count(),
        ResourceKind::DenyPolicies => world.denies().filter(|deny| deny.node == node).count(),
        _ => return None,
    })
}

/// Checks that the project's quota allows one more resource of this kind. Other scopes have no quota.
pub(crate) fn check_quota(
    limits: &Limits,
    world: &World,
    scope: Node,
    kind: ResourceKind,
) -> Result<(), ApiError> {
    let Node::Project(project) = scope else {
        return Ok(());
    };
    let used = count_own_resources(world, project, kind).unwrap_or(0);
    limits.admit_one(kind, used)
}

/// Validates an update of a project's quota, or of the default quota if `project` is `None`. Returns the
/// resource kinds that the update names.
fn validate_update(
    update: &ResourceQuotasUpdate,
    project: Option<&str>,
) -> Result<Vec<ResourceKind>, ApiError> {
    let mut kinds = Vec::new();
    for name in update.limits.keys().chain(&update.unlimited).chain(&update.reset) {
        let kind = ResourceKind::named(name).ok_or_else(|| {
            let known_kinds: Vec<_> = ResourceKind::all().map(|kind| kind.info().name).collect();
            invalid(format!("unknown kind of resource `{name:.64}`"))
                .hint(format!("use one of {}", known_kinds.join(", ")))
        })?;
        if kinds.contains(&kind) {
            return Err(invalid(format!("`{name}` is named twice")).hint("name each kind once"));
        }

        let info = kind.info();
        let limit = update.limits.get(name);
        // Only the kinds that are limited per project have a default.
        let is_per_user = info.default.is_none();
        if is_per_user {
            return Err(invalid(format!(
                "{} are limited per user, not per project",
                info.noun
            )));
        }
        // For some kinds, Aegis stores only the default. PlasmaVMC, the VM service, stores a project's own
        // limit. Such a kind has a `limit_route`, the path in PlasmaVMC's API that sets the limit.
        if limit.is_some()
            && let Some(project) = project
            && let Some(route) = info.limit_route
        {
            return Err(invalid(format!("PlasmaVMC stores a project's limit of `{name}`"))
                .hint(format!("set it with PUT /v1/projects/{project}/{route}")));
        }
        if let Some(limit) = limit
            && let Some(maximum) = info.maximum
            && *limit > maximum
        {
            return Err(
                invalid(format!("a project can have at most {maximum} {}", info.noun))
                    .hint("choose a lower limit"),
            );
        }
        kinds.push(kind);
    }
    Ok(kinds)
}

/// Applies an update to a record. In `record.limits`, an entry of `None` means unlimited, and a kind without
/// an entry has the default limit.
fn apply_update(update: &ResourceQuotasUpdate, record: &mut QuotaRecord) {
    record.limits.retain(|name, _| !update.reset.contains(name));
    record.floors.retain(|name, _| !update.reset.contains(name));
    for (name, limit) in &update.limits {
        record.limits.insert(name.clone(), Some(*limit));
    }
    for name in &update.unlimited {
        record.limits.insert(name.clone(), None);
    }
}

impl Aegis {
    /// Returns the record and its revision. A missing record reads as empty.
    async fn quota_record(&self, key: &str) -> Result<(QuotaRecord, i64), ApiError> {
        let stored = self.store().get(key).await?;
        let record = QuotaRecord::parse(stored.as_ref().map(|stored| &stored.value[..]))?;
        Ok((
            record,
            stored.map_or(ABSENT_REVISION, |stored| stored.mod_revision),
        ))
    }

    async fn limits(&self, project: ProjectId) -> Result<Limits, ApiError> {
        let key = quota_key(project);
        let ((defaults, _), (project_quota, _)) =
            tokio::try_join!(self.quota_record(DEFAULT_QUOTA_KEY), self.quota_record(&key))?;
        Ok(Limits::new(defaults, project_quota))
    }

    /// Returns the limits to pass to [`check_quota`] for the scope with this path. Only projects have quotas.
    /// For any other scope, such as a folder, the result is a placeholder that [`check_quota`] ignores.
    pub(crate) async fn limits_for_scope(&self, scope: &str) -> Result<Limits, ApiError> {
        match parse_scope(&self.authorizer().snapshot(), scope) {
            Ok(Node::Project(project)) => self.limits(project).await,
            _ => Ok(Limits::default()),
        }
    }

    /// Returns a project's usage in all services, sorted by resource kind.
    pub(crate) async fn usage(
        &self,
        project: ProjectId,
        kinds: &[ResourceKind],
    ) -> Result<Responses, ApiError> {
        let names = kinds.iter().map(|kind| kind.info().name.to_owned()).collect();
        let mut responses = self.call_services(Call::Usage(project, names)).await?;

        // Add the kinds that Aegis itself stores.
        let limits = self.limits(project).await?;
        let snapshot = self.authorizer().snapshot();
        let resources = responses.inventory.entry(project).or_default();
        for &kind in kinds {
            if let Some(used) = count_own_resources(snapshot.world(), project, kind) {
                resources.push(ResourceQuota::new(kind, &limits, Some(used as u64)));
            }
        }
        resources.sort_by_key(|resource| ResourceKind::named(&resource.kind));
        Ok(responses)
    }

    /// Describes a project's limits and usage, or the default quota if `project` is `None`.
    async fn quotas_view(&self, project: Option<ProjectId>) -> Result<ResourceQuotas, ApiError> {
        let kinds = self.offered_kinds();
        let mut view = ResourceQuotas::default();
        if let Some(project) = project {
            let mut responses = self.usage(project, &kinds).await?;
            view.resources = responses.inventory.remove(&project).unwrap_or_default();
            view.warnings = responses.errors.into_iter().map(|error| error.message).collect();
        } else {
            let (defaults, _) = self.quota_record(DEFAULT_QUOTA_KEY).await?;
            let limits = Limits::new(defaults, QuotaRecord::default());
            view.resources = kinds
                .into_iter()
                .map(|kind| ResourceQuota::new(kind, &limits, None))
                .collect();
        }
        Ok(view)
    }

    /// Returns a project's limits and usage, or the default quota if `project` is `None`.
    #[hearth_service::boxed]
    pub async fn quotas(
        &self,
        context: &OpContext,
        project: Option<&str>,
    ) -> Result<ResourceQuotas, ApiError> {
        let id = match project {
            Some(name) => {
                let (project, _) = self.authorize_project(context, GET_ACTION, name)?;
                Some(project.id)
            }
            None => {
                context.check(GET_ACTION, &ResourceRef::Root)?;
                None
            }
        };
        self.quotas_view(id).await
    }

    /// Changes a project's limits, or the default quota if `project` is `None`.
    ///
    /// # Errors
    /// 503 if a default is lowered while a service cannot report its usage.
    #[hearth_service::boxed]
    pub async fn update_quotas(
        &self,
        context: &OpContext,
        project: Option<&str>,
        update: &ResourceQuotasUpdate,
    ) -> Result<ResourceQuotas, ApiError> {
        self.catch_up().await?;
        context.check(SET_ACTION, &ResourceRef::Root)?;
        let project_id = match project {
            Some(name) => Some(self.project_id_by_name(name)?),
            None => None,
        };
        let actor = AuditActor::from_context(context);
        let kinds = validate_update(update, project)?;

        let is_default_quota = project_id.is_none();
        if is_default_quota {
            self.set_floors_for_lowered_defaults(&actor, update, kinds)
                .await?;
        }
        self.edit_quota(&actor, project_id, &|record| apply_update(update, record))
            .await?;
        self.quotas_view(project_id).await
    }

    fn project_id_by_name(&self, name: &str) -> Result<ProjectId, ApiError> {
        let parsed_name = name.parse().ok();
        match parsed_name.and_then(|parsed_name| self.authorizer().project(&parsed_name)) {
            Some(project) => Ok(project.id),
            None => Err(no_such("project", name)),
        }
    }

    /// Runs before `update` changes the default quota of `kinds`. For each default that it lowers, gives a
    /// floor to the projects that already use more.
    async fn set_floors_for_lowered_defaults(
        &self,
        actor: &AuditActor,
        update: &ResourceQuotasUpdate,
        mut kinds: Vec<ResourceKind>,
    ) -> Result<(), ApiError> {
        // Apply the update to a copy of the record, only to compare the limits.
        let (mut record, _) = self.quota_record(DEFAULT_QUOTA_KEY).await?;
        let old = Limits::new(record.clone(), QuotaRecord::default());
        apply_update(update, &mut record);
        let new = Limits::new(record, QuotaRecord::default());

        let is_lowered = |kind: &ResourceKind| {
            let old_limit = old.get(*kind).unwrap_or(UNLIMITED);
            let new_limit = new.get(*kind).unwrap_or(UNLIMITED);
            new_limit < old_limit
        };
        kinds.retain(is_lowered);
        self.set_floors(actor, FloorReason::LoweredDefaults(&new), &kinds)
            .await
    }

    /// Edits a project's quota record, or the default quota for `None`. A record that becomes empty is
    /// deleted.
    async fn edit_quota(
        &self,
        actor: &AuditActor,
        project: Option<ProjectId>,
        edit: &(dyn Fn(&mut QuotaRecord) + Sync),
    ) -> Result<(), ApiError> {
        let key = project.map_or_else(|| DEFAULT_QUOTA_KEY.to_owned(), quota_key);
        let target = project.map_or(Node::Root, Node::Project).to_string();
        let mut retry = chainfire_client::Retry::new();
        while retry.attempt().await.is_ok() {
            let (old, revision) = self.quota_record(&key).await?;
            let mut new = old.clone();
            edit(&mut new);
            let is_empty = new == QuotaRecord::default();
            let replacement = if is_empty { None } else { Some(&new) };
            let commit =
                Commit::default()
                    .guard(&key, revision)
                    .replace(key.clone(), Some(&old), replacement);
            let audited = commit.audit(
                actor,
                SET_ACTION,
                &target,
                &serde_json::json!(new.limits).to_string(),
            );
            match self.commit(audited).await {
                Ok(_) => return Ok(()),
                // Another request has changed the record. Read it again.
                Err(StoreError::Conflict) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Conflict.into())
    }

    /// Sets a floor for every project whose usage, with headroom, exceeds the default limit.
    ///
    /// # Errors
    /// `FailedPrecondition` if some usage is unknown. All other floors have been set in that case.
    async fn set_floors(
        &self,
        actor: &AuditActor,
        reason: FloorReason<'_>,
        kinds: &[ResourceKind],
    ) -> Result<(), ApiError> {
        if kinds.is_empty() {
            return Ok(());
        }
        let projects: Vec<_> = self
            .authorizer()
            .snapshot()
            .world()
            .projects()
            .map(|(id, _)| id)
            .collect();
        let mut unmeasured_resource = None;
        for project in projects {
            let mut floors = BTreeMap::new();
            let mut inventory = self.usage(project, kinds).await?.require_complete()?;
            for resource in inventory.remove(&project).unwrap_or_default() {
                let Some(used) = resource.used else {
                    // Set the other floors first, and fail at the end.
                    unmeasured_resource = Some(resource.description);
                    continue;
                };
                let floor = used.saturating_mul(reason.headroom());
                if let Some(default_limit) = reason.limit_to_exceed(&resource)
                    && floor > default_limit
                {
                    floors.insert(resource.kind, floor);
                }
            }

            // Skip the write if there is no floor to add and none to discard.
            if floors.is_empty() {
                let (stored, _) = self.quota_record(&quota_key(project)).await?;
                let has_floor_to_discard = stored
                    .floors
                    .keys()
                    .any(|name| reason.discards_floor(kinds, name));
                if !has_floor_to_discard {
                    continue;
                }
            }

            let edit = |record: &mut QuotaRecord| {
                record
                    .floors
                    .retain(|name, _| !reason.discards_floor(kinds, name));
                record.floors.extend(floors.clone());
            };
            self.edit_quota(actor, Some(project), &edit).await?;
        }

        if let Some(description) = unmeasured_resource {
            let message = format!("cannot measure the projects' {description}");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("`hearth status` shows whether a backup target is unreachable"));
        }
        Ok(())
    }

    /// Sets floors for the projects that predate the default quota. Runs once per cluster.
    ///
    /// # Errors
    /// 503 until every service responds.
    #[hearth_service::boxed]
    pub async fn migrate_quotas(&self) -> Result<(), ApiError> {
        if self.store().get(MIGRATED_KEY).await?.is_some() {
            return Ok(());
        }
        self.catch_up().await?;
        // Image storage already had a limit before the default quota existed.
        let mut kinds = self.offered_kinds();
        kinds.retain(|kind| *kind != ResourceKind::ImageBytes);
        let actor = AuditActor::system();
        match self.set_floors(&actor, FloorReason::Upgrade, &kinds).await {
            Ok(()) => {}
            // This error means that some usage is unknown, because a backup target is unreachable. The target
            // may never return, so the migration goes on.
            Err(error) if error.kind == ErrorKind::FailedPrecondition => tracing::warn!(
                error = error.message,
                "the default quota applies regardless of this usage"
            ),
            Err(other) => return Err(other),
        }
        self.store()
            .commit(Commit::default().put(MIGRATED_KEY, &serde_json::json!({ "v": VERSION })))
            .await?;
        Ok(())
    }
}

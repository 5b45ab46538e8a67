//! The server's shared state, and the permission checks through which requests reach the store.

pub mod creation_queue;
pub mod idempotency;

use std::sync::Arc;

use axum::extract::FromRef;
use hearth_api::IdempotencyKey;
use hearth_service::SyncArc;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Tasks;
use hearth_types::Name;
use iam_client::{Authorizer, OpContext, ProjectRef, ResourceRef};
use plasmavmc_hub::Hub;
use plasmavmc_hub::config::PlasmaConfig;
use plasmavmc_hub::images::ImageFiles;
use plasmavmc_hub::metrics::Metrics;
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::background::Cache;
use plasmavmc_store::db::project_locks::ProjectLocks;
use plasmavmc_store::{Store, while_doing};
use serde::Serialize;
use tokio::sync::Semaphore;

use self::creation_queue::CreationQueues;
use self::idempotency::IdempotentRequest;
use crate::usage_cache::UsageCache;

/// Maximum number of concurrent event streams per server.
pub(crate) const MAX_EVENT_STREAMS: usize = 1000;

/// The server's shared state. Clones refer to the same components.
#[derive(Clone)]
pub struct App(SyncArc<Inner>);

struct Inner {
    store: Store,
    authorizer: Authorizer,
    images: ImageFiles,
    hub: Hub,
    config: PlasmaConfig,
    metrics: Metrics,
    tasks: Tasks,
    nodes: NodeCache,
    project_locks: ProjectLocks,
    creation_queues: CreationQueues,
    event_stream_permits: Arc<Semaphore>,
    /// A dry run has none, because it calls no node.
    usage_cache: Option<UsageCache>,
}

/// A project in which the caller is authorized for the requested action, with access to the store.
pub struct Scope<'a> {
    pub store: &'a Store,
    pub project: ProjectRef,
}

impl Scope<'_> {
    /// Whether the cluster can no longer roll back to a release that lacks `feature`.
    pub async fn allows(&self, feature: &feature_tables::Feature) -> Result<bool, ApiError> {
        let level = iam_client::feature_level::read(self.store.client()).await?;
        Ok(feature.require(level).is_ok())
    }

    /// Fails while the cluster can still roll back to a release that lacks `feature`.
    pub async fn require(&self, feature: &feature_tables::Feature) -> Result<(), ApiError> {
        let level = iam_client::feature_level::read(self.store.client()).await?;
        feature
            .require(level)
            .map_err(|error| ApiError::new(ErrorKind::FailedPrecondition, error.to_string()))
    }
}

impl FromRef<App> for Authorizer {
    fn from_ref(app: &App) -> Self {
        app.0.authorizer.clone()
    }
}

impl App {
    pub fn new(
        store: Store,
        authorizer: Authorizer,
        images: ImageFiles,
        hub: Hub,
        nodes: NodeCache,
        config: PlasmaConfig,
        tasks: Tasks,
    ) -> Self {
        let metrics = hub.metrics().clone();
        Self(SyncArc::new(Inner {
            store,
            authorizer,
            images,
            hub,
            config,
            metrics,
            tasks,
            nodes,
            project_locks: ProjectLocks::default(),
            creation_queues: CreationQueues::default(),
            event_stream_permits: Arc::new(Semaphore::new(MAX_EVENT_STREAMS)),
            usage_cache: Some(UsageCache::default()),
        }))
    }

    /// Returns a copy whose writes stay in memory. It shares the hub and the image files with the original,
    /// so requests that use those do not support dry runs.
    pub async fn for_dry_run(&self) -> Result<Self, ApiError> {
        let store = self.store().for_dry_run(self.tasks().clone());
        let mut nodes = NodeCache::new(self.config().policy());
        let mut listings = Vec::new();
        for prefix in nodes.prefixes() {
            listings.push(
                store
                    .client()
                    .list(prefix)
                    .await
                    .map_err(while_doing("listing nodes"))?,
            );
        }
        nodes.load(&listings)?;
        Ok(Self(SyncArc::new(Inner {
            store,
            nodes,
            authorizer: self.authorizer().clone(),
            images: self.images().clone(),
            hub: self.hub().clone(),
            config: self.config().clone(),
            metrics: Metrics::default(),
            tasks: self.tasks().clone(),
            project_locks: ProjectLocks::default(),
            creation_queues: CreationQueues::default(),
            event_stream_permits: self.event_stream_permits().clone(),
            usage_cache: None,
        })))
    }

    /// Checks that the caller may perform `action` in a project, and grants access to the store. A project
    /// that does not exist and one that the caller may not see produce the same error.
    pub fn authorize_in_project(
        &self,
        ctx: &OpContext,
        action: &'static str,
        project: &str,
    ) -> Result<Scope<'_>, ApiError> {
        let name: Name = project.parse().map_err(|_| {
            ApiError::new(
                ErrorKind::NotFound,
                format!("there is no project `{project}` that you can access"),
            )
            .hint("list your projects with `hearth project list`")
        })?;
        let (project, _) = self.0.authorizer.check_project(ctx.actor(), action, &name)?;
        Ok(Scope {
            store: &self.0.store,
            project,
        })
    }

    /// Checks that the caller may perform a cluster-wide `action`, and returns the store.
    pub fn authorize_in_cluster(&self, ctx: &OpContext, action: &'static str) -> Result<&Store, ApiError> {
        ctx.check(action, &ResourceRef::Root)?;
        Ok(&self.0.store)
    }

    /// Like [`Self::authorize_in_cluster`], but also admits Kindling, which drains nodes for OS updates after
    /// it has checked the user's permission.
    pub fn authorize_maintenance(&self, ctx: &OpContext, action: &'static str) -> Result<&Store, ApiError> {
        if ctx.actor().is_service("kindling") {
            return Ok(self.store());
        }
        self.authorize_in_cluster(ctx, action)
    }

    /// Returns the store without a permission check, for background work.
    pub fn store(&self) -> &Store {
        &self.0.store
    }

    pub fn images(&self) -> &ImageFiles {
        &self.0.images
    }

    pub fn hub(&self) -> &Hub {
        &self.0.hub
    }

    pub(crate) fn usage_cache(&self) -> Option<&UsageCache> {
        self.0.usage_cache.as_ref()
    }

    pub fn config(&self) -> &PlasmaConfig {
        &self.0.config
    }

    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    pub fn tasks(&self) -> &Tasks {
        &self.0.tasks
    }

    pub(crate) fn project_locks(&self) -> &ProjectLocks {
        &self.0.project_locks
    }

    pub(crate) fn creation_queues(&self) -> &CreationQueues {
        &self.0.creation_queues
    }

    /// Limits the number of event streams. Each stream holds one permit.
    pub(crate) fn event_stream_permits(&self) -> &Arc<Semaphore> {
        &self.0.event_stream_permits
    }

    pub fn nodes(&self) -> &NodeCache {
        &self.0.nodes
    }

    pub fn authorizer(&self) -> &Authorizer {
        &self.0.authorizer
    }
}

impl<'a> Scope<'a> {
    /// Calls [`IdempotentRequest::new`] for a request in this project.
    pub fn idempotent_request(
        &self,
        key: &IdempotencyKey,
        call: &'static str,
        arguments: &impl Serialize,
    ) -> Result<IdempotentRequest<'a>, ApiError> {
        IdempotentRequest::new(self.store, Some(self.project.id), key, call, arguments)
    }
}

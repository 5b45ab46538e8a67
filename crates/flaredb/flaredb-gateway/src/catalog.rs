//! Cached list of databases, and the authorization checks for accessing them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flaredb_client::gateway::DatabaseDescription;
use flaredb_client::wire::own::{Database, DatabaseState};
use flaredb_client::{KeyspaceId, Pd, Raw};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{Attributes, Denied, OpContext, ResourceRef};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

/// Maximum age of the cached list when it is used for a request on keys.
const MAX_CACHE_AGE: Duration = Duration::from_secs(1);
/// Maximum number of concurrent requests per database. Requests to a database at its rate limit wait, and
/// must not use up the gateway's capacity.
const MAX_CONCURRENT_REQUESTS: usize = 64;
const GET_PERMISSION: &str = "db.database.get";

struct Entry {
    database: Database,
    /// Limits the database to [`MAX_CONCURRENT_REQUESTS`].
    slots: Arc<Semaphore>,
}

#[derive(Default)]
struct CatalogSnapshot {
    databases: BTreeMap<String, Entry>,
    /// The placement drivers' ports for transactional and for raw clients of TiKV's API V1.
    v1_txn_port: u32,
    v1_raw_port: u32,
}

#[derive(Default)]
struct Cache {
    /// When `snapshot` was requested from the placement driver. `None` until a request has succeeded.
    requested_at: Option<Instant>,
    snapshot: Arc<CatalogSnapshot>,
}

/// A cache of the placement driver's list of databases.
pub(crate) struct Catalog {
    connections: Raw,
    /// The lock is held during a refresh, so that waiting callers can share one request.
    cache: Mutex<Cache>,
}

/// Access to a database's keys for one authorized request. It holds one of the database's concurrency slots.
pub(crate) struct DatabaseHandle {
    pub(crate) raw: Raw,
    _slot: OwnedSemaphorePermit,
}

fn check_permission(ctx: &OpContext, action: &'static str, database: &Database) -> Result<(), Denied> {
    let resource = match &database.project {
        None => ResourceRef::Root,
        Some(project) => ResourceRef::Child {
            project: project.id.parse().map_err(|_| Denied::Invisible)?,
            kind: "database",
            id: database.keyspace.to_string(),
        },
    };
    let attributes = Attributes {
        name: Some(&database.name),
        tags: None,
    };
    ctx.check_with(action, &resource, attributes).map(drop)
}

/// Returns the database if the caller has all of `actions` on it. A caller who may not even see the database
/// gets "not found", which hides its existence.
fn find_authorized<'a>(
    ctx: &OpContext,
    actions: &[&'static str],
    snapshot: &'a CatalogSnapshot,
    name: &str,
) -> Result<&'a Entry, ApiError> {
    let not_found = || {
        ApiError::new(
            ErrorKind::NotFound,
            format!("database `{name}` not found, or you have no access to it"),
        )
        .hint("list your databases with `hearth db list`")
    };
    let entry = snapshot.databases.get(name).ok_or_else(not_found)?;
    let decision = actions
        .iter()
        .try_for_each(|action| check_permission(ctx, action, &entry.database));
    match decision {
        Ok(()) => Ok(entry),
        Err(denied) if check_permission(ctx, GET_PERMISSION, &entry.database).is_ok() => Err(denied.into()),
        Err(_) => Err(not_found()),
    }
}

impl Catalog {
    pub(crate) fn new(connections: Raw) -> Catalog {
        Catalog {
            connections,
            cache: Mutex::default(),
        }
    }

    pub(crate) fn pd(&self) -> &Pd {
        self.connections.pd()
    }

    /// The placement drivers' ports for transactional and for raw API V1 clients.
    pub(crate) async fn v1_ports(&self, ctx: &OpContext) -> Result<(u32, u32), ApiError> {
        let snapshot = self.snapshot(ctx, MAX_CACHE_AGE).await?;
        Ok((snapshot.v1_txn_port, snapshot.v1_raw_port))
    }

    /// Returns the list, refreshing it if it was requested more than `max_age` before this call.
    async fn snapshot(&self, ctx: &OpContext, max_age: Duration) -> Result<Arc<CatalogSnapshot>, ApiError> {
        let called_at = Instant::now();
        let Ok(mut cache) = tokio::time::timeout_at(ctx.deadline().into(), self.cache.lock()).await else {
            let message = "the placement driver is not responding".to_owned();
            return Err(flaredb_client::Error::Unavailable(message).into());
        };
        let is_stale = cache
            .requested_at
            .is_none_or(|requested_at| requested_at + max_age < called_at);
        if is_stale {
            let requested_at = Instant::now();
            let snapshot = self.fetch(ctx, &cache.snapshot).await?;
            cache.snapshot = Arc::new(snapshot);
            cache.requested_at = Some(requested_at);
        }
        Ok(cache.snapshot.clone())
    }

    /// Requests the list from the placement driver, leaving out databases that are being deleted.
    async fn fetch(&self, ctx: &OpContext, previous: &CatalogSnapshot) -> Result<CatalogSnapshot, ApiError> {
        let list = self.connections.pd().database_list().await?;
        let mut databases = list.databases;
        databases.retain(|database| database.state() != DatabaseState::Deleting);
        let entry = |database: Database| {
            // A database's record keeps a copy of its project's name, which a rename leaves out of date.
            let database = crate::projects::with_current_name(ctx.authorizer(), database);
            // Keep the semaphore across refreshes, so that requests in progress still count.
            let existing_slots = previous
                .databases
                .get(&database.name)
                .map(|entry| entry.slots.clone());
            let slots = existing_slots.unwrap_or_else(|| Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)));
            (database.name.clone(), Entry { database, slots })
        };
        Ok(CatalogSnapshot {
            databases: databases.into_iter().map(entry).collect(),
            v1_txn_port: list.v1_txn_port,
            v1_raw_port: list.v1_raw_port,
        })
    }

    /// Returns the databases that the caller may see, from a freshly fetched list.
    pub(crate) async fn list(&self, ctx: &OpContext) -> Result<Vec<Database>, ApiError> {
        let snapshot = self.snapshot(ctx, Duration::ZERO).await?;
        let databases = snapshot.databases.values().map(|entry| &entry.database);
        Ok(databases
            .filter(|database| check_permission(ctx, GET_PERMISSION, database).is_ok())
            .cloned()
            .collect())
    }

    /// Returns the description of a database, with `pd` as its placement driver addresses.
    pub(crate) async fn describe(
        &self,
        ctx: &OpContext,
        name: &str,
        pd: &[String],
    ) -> Result<DatabaseDescription, ApiError> {
        let snapshot = self.snapshot(ctx, Duration::ZERO).await?;
        let database = find_authorized(ctx, &[GET_PERMISSION], &snapshot, name)?
            .database
            .clone();
        Ok(DatabaseDescription::new(
            database,
            pd.to_vec(),
            snapshot.v1_txn_port,
            snapshot.v1_raw_port,
        ))
    }

    /// Opens a database for a caller who has all of `actions` on it.
    pub(crate) async fn open(
        &self,
        ctx: &OpContext,
        actions: &[&'static str],
        name: &str,
    ) -> Result<DatabaseHandle, ApiError> {
        let mut snapshot = self.snapshot(ctx, MAX_CACHE_AGE).await?;
        if find_authorized(ctx, actions, &snapshot, name).is_err() {
            // The cache may be stale: the database may have just been created or moved to the caller's
            // project.
            snapshot = self.snapshot(ctx, Duration::ZERO).await?;
        }
        let entry = find_authorized(ctx, actions, &snapshot, name)?;
        let slot = entry.slots.clone().try_acquire_owned().map_err(|_| {
            let message =
                format!("the database `{name}` already has {MAX_CONCURRENT_REQUESTS} requests in progress");
            ApiError::new(ErrorKind::ResourceExhausted, message)
                .hint("reduce concurrency; the database may be at its request rate limit")
        })?;
        Ok(DatabaseHandle {
            raw: self.connections.in_keyspace(KeyspaceId(entry.database.keyspace)),
            _slot: slot,
        })
    }
}

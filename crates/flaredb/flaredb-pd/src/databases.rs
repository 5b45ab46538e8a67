//! Creates, lists, changes and deletes tenant databases, and derives the rules (access and quotas) that the
//! stores enforce.
//!
//! ```text
//!   making --regions are split off, stores have the new rules--> ready
//!   ready or making --delete--> deleting --stores deny access, keys are erased--> gone
//! ```
//!
//! The record of a deleted database is retained, so that its keyspace ID is never reused.
//!
//! The gRPC handlers submit each change to the [`StateOwner`], the one task that changes the cluster state.
//! Its methods return nested results. The outer error is a storage failure, which ends the leader's term; the
//! inner error is a refusal for the client.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flaredb_client::wire::own::databases_server::Databases;
use flaredb_client::wire::own::operator::Act;
use flaredb_client::wire::own::{
    ChangeLabelsRequest, ChangeRequest, CreateRequest, Database, DatabaseLabels, DatabaseState,
    DeleteRequest, HoldReply, HoldRequest, ListLabelsReply, ListReply, ListRequest, Operator, Project, Rule,
    Rules,
};
use flaredb_client::{Eraser, Pd, gateway};
use flaredb_core::access::{Access, Grants};
use flaredb_core::keys::{BUILT_IN, KeyspaceId, MAX_KEYSPACE_ID, Mode, bounds};
use flaredb_core::region::Region;
use hearth_service::clock::{next_tick, now_ms};
use hearth_service::tls::{Identity, PeerIdentity};
use hearth_types::{Labels, Name, ProjectId};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use crate::cluster::{Cluster, DatabaseRecord, HEARTBEAT_TIMEOUT, ProjectRecord, Stage};
use crate::event::{BarrierRequest, Event, SafePointRequest};
use crate::members::Member;
use crate::pd::access;
use crate::state_owner::StateOwner;
use crate::storage::TermError;
use crate::term::{Shared, Term};

/// Maximum number of databases that exist at the same time.
const MAX_DATABASES: usize = 10_000;
/// Maximum number of additional identities per database.
const MAX_IDENTITIES: usize = 64;
const MAX_IDENTITY_BYTES: usize = 256;
const MAX_GC_LIFE_TIME_S: u64 = 365 * 24 * 3_600;
/// Maximum time that a request waits for the stores to apply a change to a database.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks for deleted databases whose keys must be erased.
const ERASE_PERIOD: Duration = Duration::from_secs(1);
/// Fallback interval while there is nothing to erase. A deletion normally wakes the task earlier.
const IDLE_ERASE_PERIOD: Duration = Duration::from_secs(60);

/// The gRPC service that manages databases, for the operator and the gateway.
#[derive(Clone)]
pub(crate) struct DatabaseService {
    pub(crate) shared: Shared,
    pub(crate) grants: Arc<Grants>,
    pub(crate) this_member: Member,
}

impl DatabaseService {
    pub(crate) fn check_operator<T>(&self, request: &Request<T>) -> Result<(), Status> {
        match access(&self.shared, &self.grants, request)? {
            Access::All => Ok(()),
            Access::Some(_) => Err(Status::permission_denied(
                "only the operator can create, change or delete databases",
            )),
        }
    }

    /// Allows the operator, and the gateway, which acts for callers that it has authorized. The gateway may
    /// not grant access to additional certificate `identities`.
    fn check_operator_or_gateway<T>(
        &self,
        request: &Request<T>,
        identities: &[String],
    ) -> Result<(), Status> {
        let caller = request.extensions().get::<PeerIdentity>();
        let is_gateway = caller.is_some_and(|caller| caller.path == gateway::IDENTITY);
        if is_gateway && identities.is_empty() {
            return Ok(());
        }
        self.check_operator(request)
    }

    /// Waits until the database satisfies `is_usable` or is gone, and all live stores have the current rules.
    /// The timeout is not an error. Returns the database as it is then, or `None` if it is gone.
    pub(crate) async fn wait_for_stores(
        &self,
        id: KeyspaceId,
        started_at: Instant,
        is_usable: fn(&Database) -> bool,
    ) -> Result<Option<Database>, Status> {
        let deadline = started_at + PROPAGATION_TIMEOUT;
        loop {
            let term = self.shared.term()?;
            let view = term.cluster().database_view(id);
            let is_usable_or_gone = view.as_ref().is_none_or(is_usable);
            let is_done = is_usable_or_gone && term.all_stores_have_current_rules();
            if is_done || Instant::now() >= deadline {
                return Ok(view);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The condition for a request that waits only for the rules to reach the stores.
fn in_any_state(_: &Database) -> bool {
    true
}

pub(crate) fn deleted_concurrently() -> Status {
    Status::aborted("the database was deleted meanwhile")
}

#[tonic::async_trait]
impl Databases for DatabaseService {
    async fn create(&self, request: Request<CreateRequest>) -> Result<Response<Database>, Status> {
        self.check_operator_or_gateway(&request, &request.get_ref().identities)?;
        let request = request.into_inner();
        let started_at = Instant::now();
        validate_create_request(&request)?;
        // A new leader knows the next keyspace ID only after the stores have reported.
        while self.shared.term()?.cluster().next_keyspace().is_err()
            && started_at.elapsed() < PROPAGATION_TIMEOUT
        {
            sleep(POLL_INTERVAL).await;
        }
        let id = self
            .shared
            .submit(|reply| Event::CreateDatabase(request, reply))
            .await?;
        let is_made = |database: &Database| database.state() != DatabaseState::Making;
        let view = self.wait_for_stores(id, started_at, is_made).await?;
        view.map(Response::new).ok_or_else(deleted_concurrently)
    }

    async fn change(&self, request: Request<ChangeRequest>) -> Result<Response<Database>, Status> {
        self.check_operator_or_gateway(&request, &request.get_ref().identities)?;
        let request = request.into_inner();
        let id = self
            .shared
            .submit(|reply| Event::ChangeDatabase(request, reply))
            .await?;
        let view = self.wait_for_stores(id, Instant::now(), in_any_state).await?;
        view.map(Response::new).ok_or_else(deleted_concurrently)
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListReply>, Status> {
        self.check_operator_or_gateway(&request, &[])?;
        let term = self.shared.term()?;
        let cluster = term.cluster();
        let databases = cluster
            .databases
            .keys()
            .filter_map(|id| cluster.database_view(*id));
        Ok(Response::new(ListReply {
            databases: databases.collect(),
            v1_txn_port: self.this_member.v1_txn_port.map_or(0, u32::from),
            v1_raw_port: self.this_member.v1_raw_port.map_or(0, u32::from),
        }))
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<Database>, Status> {
        self.check_operator_or_gateway(&request, &[])?;
        let name = request.into_inner().name;
        let id = self
            .shared
            .submit(|reply| Event::DeleteDatabase(name, reply))
            .await?;
        let view = self.wait_for_stores(id, Instant::now(), in_any_state).await?;
        // The database has no view if it was erased during the wait.
        let placeholder = Database {
            keyspace: id.0,
            state: DatabaseState::Deleting.into(),
            ..Database::default()
        };
        Ok(Response::new(view.unwrap_or(placeholder)))
    }

    async fn list_labels(&self, request: Request<ListRequest>) -> Result<Response<ListLabelsReply>, Status> {
        self.check_operator_or_gateway(&request, &[])?;
        let term = self.shared.term()?;
        let cluster = term.cluster();
        let records = cluster.databases.values();
        let labeled = records.filter(|record| record.stage() == Stage::Enabled && !record.labels.is_empty());
        Ok(Response::new(ListLabelsReply {
            by_keyspace: labeled.map(|record| (record.id, labels_of(record))).collect(),
        }))
    }

    async fn change_labels(
        &self,
        request: Request<ChangeLabelsRequest>,
    ) -> Result<Response<DatabaseLabels>, Status> {
        self.check_operator_or_gateway(&request, &[])?;
        let request = request.into_inner();
        let labels = self
            .shared
            .submit(|reply| Event::ChangeLabels(request, reply))
            .await?;
        Ok(Response::new(labels))
    }

    /// Sets or removes a barrier, which keeps a keyspace's old versions from garbage collection.
    async fn hold(&self, request: Request<HoldRequest>) -> Result<Response<HoldReply>, Status> {
        let access = access(&self.shared, &self.grants, &request)?;
        let request = request.into_inner();
        let id = KeyspaceId(request.keyspace);
        let existing = self.shared.term()?.cluster().keyspaces();
        let exists = existing.iter().any(|(_, other)| *other == id);
        if !access.allows(Some(id)) || !exists {
            // The client completes this text to "there is no keyspace number N".
            return Err(Status::not_found(format!("number {}", id.0)));
        }
        let safe_point = SafePointRequest {
            keyspaces: Some(vec![id]),
            ts: request.ts,
            now: self.shared.timestamp().await?,
        };
        let barrier = BarrierRequest {
            service: request.service.into(),
            ttl_s: request.ttl_s.into(),
        };
        let readable_from = self
            .shared
            .submit(|reply| Event::Barrier(safe_point, barrier, reply))
            .await?;
        Ok(Response::new(HoldReply { readable_from }))
    }
}

/// How much a keyspace holds, as its regions' leaders last reported it.
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    regions: u32,
}

impl Cluster {
    /// Returns the names and IDs of the built-in keyspaces and the enabled databases.
    pub(crate) fn keyspaces(&self) -> Vec<(String, KeyspaceId)> {
        let built_in = BUILT_IN.iter().map(|(name, id)| ((*name).to_owned(), *id));
        let tenant_databases = self
            .enabled_databases()
            .map(|(id, record)| (record.name.clone(), *id));
        built_in.chain(tenant_databases).collect()
    }

    fn enabled_databases(&self) -> impl Iterator<Item = (&KeyspaceId, &DatabaseRecord)> {
        self.databases
            .iter()
            .filter(|(_, record)| record.stage() == Stage::Enabled)
    }

    /// Fails when the name is taken or there are too many databases.
    pub(crate) fn check_can_add_database(&self, name: &str) -> Result<(), Status> {
        let is_taken = self
            .keyspaces()
            .iter()
            .any(|(existing_name, _)| existing_name == name);
        if is_taken {
            return Err(Status::already_exists(format!(
                "the database `{name}` already exists"
            )));
        }
        let existing = self
            .databases
            .values()
            .filter(|record| record.stage() != Stage::Gone);
        if existing.count() >= MAX_DATABASES {
            let message = format!("the limit of {MAX_DATABASES} databases is reached; delete some first");
            return Err(Status::resource_exhausted(message));
        }
        Ok(())
    }

    /// Inserts or replaces a record, rebuilds the access index and increments the rules revision.
    pub(crate) fn set_database(&mut self, record: DatabaseRecord) {
        self.databases.insert(KeyspaceId(record.id), record);
        self.rebuild_access_index();
        self.rules_revision += 1;
    }

    /// Rebuilds the index from identities to the databases that they may access.
    pub(crate) fn rebuild_access_index(&mut self) {
        let mut index: BTreeMap<String, BTreeSet<KeyspaceId>> = BTreeMap::new();
        for (id, record) in &self.databases {
            if record.stage() == Stage::Enabled {
                for identity in record.allowed_identities() {
                    index.entry(identity).or_default().insert(*id);
                }
            }
        }
        self.access_index = index;
    }

    /// Marks the databases that now have their own regions as ready. This changes the rules, which include
    /// each database's region count.
    pub(crate) fn update_ready_databases(&mut self) {
        let newly_ready: Vec<KeyspaceId> = self
            .enabled_databases()
            .map(|(id, _)| *id)
            .filter(|id| !self.ready.contains(id) && self.regions.missing_splits(*id).is_empty())
            .collect();
        self.rules_revision += newly_ready.len() as u64;
        self.ready.extend(newly_ready);
    }

    /// Returns up to `limit` regions that `store` leads and that must be split, each with its split key.
    fn splits_for_new_databases(&self, store: u64, limit: usize) -> Vec<(Region, Bytes)> {
        let mut splits = Vec::new();
        for (id, _) in self.enabled_databases() {
            if self.ready.contains(id) {
                continue;
            }
            for (region, split_key) in self.regions.missing_splits(*id) {
                if let Some(entry) = self.regions.get(region).filter(|entry| entry.leader == store) {
                    splits.push((entry.region.clone(), split_key));
                }
            }
        }
        // Keep one split per region. A split changes the region's epoch, which would make further splits of
        // that region stale. Those are sent in the reply to a later heartbeat.
        splits.sort_by_key(|(region, _)| region.id);
        splits.dedup_by_key(|(region, _)| region.id);
        splits.truncate(limit);
        splits
    }

    pub(crate) fn usage(&self, id: KeyspaceId) -> Usage {
        let mut bytes = 0;
        let mut regions = 0;
        for mode in [Mode::Raw, Mode::Txn] {
            let (start, end) = bounds(mode, id);
            for entry in self.regions.overlapping(&start, &end) {
                bytes += entry.bytes;
                regions += 1;
            }
        }
        Usage { bytes, regions }
    }

    fn database_view(&self, id: KeyspaceId) -> Option<Database> {
        let record = self.databases.get(&id)?;
        let usage = self.usage(id);
        let state = match record.stage() {
            Stage::Gone => return None,
            Stage::Deleting => DatabaseState::Deleting,
            Stage::Enabled if !self.ready.contains(&id) => DatabaseState::Making,
            Stage::Enabled if self.full.contains(&id) => DatabaseState::Full,
            Stage::Enabled => DatabaseState::Ready,
        };
        Some(Database {
            keyspace: id.0,
            name: record.name.clone(),
            identities: record.identities.clone(),
            quota_bytes: record.quota_bytes,
            quota_rps: record.quota_rps,
            used_bytes: usage.bytes,
            regions: usage.regions,
            created_at_ms: record.created_at_ms,
            state: state.into(),
            project: record
                .project
                .clone()
                .map(|ProjectRecord { id, name }| Project { id, name }),
            generation: record.generation,
            gc_life_time_s: record.gc_life_time_s,
        })
    }

    /// Recomputes which databases have reached their size quota, and increments the rules revision if the set
    /// changed.
    pub(crate) fn update_full_databases(&mut self) {
        let full: BTreeSet<KeyspaceId> = self
            .enabled_databases()
            .filter(|(id, record)| record.quota_bytes > 0 && self.usage(**id).bytes >= record.quota_bytes)
            .map(|(id, _)| *id)
            .collect();
        if full != self.full {
            self.full = full;
            self.rules_revision += 1;
        }
    }

    /// Returns the rules that the stores must enforce.
    pub(crate) fn rules(&self) -> Rules {
        let rules = self.enabled_databases().map(|(id, record)| Rule {
            keyspace: id.0,
            name: record.name.clone(),
            identities: record.allowed_identities(),
            quota_bytes: record.quota_bytes,
            quota_rps: record.quota_rps,
            full: self.full.contains(id),
            regions: self.usage(*id).regions,
        });
        Rules {
            revision: self.rules_revision,
            databases: rules.collect(),
        }
    }
}

impl DatabaseRecord {
    /// Returns all identities that may access the database: the additional ones, then that of its client
    /// certificates, then the gateway's. `restore::with_access_of` depends on this order.
    fn allowed_identities(&self) -> Vec<String> {
        let project = self.project.as_ref().map(|project| project.id.as_str());
        let mut identities = self.identities.clone();
        identities.push(gateway::client_identity(project, &self.name, self.generation));
        identities.push(gateway::IDENTITY.to_owned());
        identities
    }
}

impl From<Project> for ProjectRecord {
    fn from(Project { id, name }: Project) -> ProjectRecord {
        ProjectRecord { id, name }
    }
}

/// Returns a new generation, the number in the identity of a database's client certificates. Replacing it
/// revokes those certificates.
///
/// It is random, so that nobody can obtain a certificate in advance that is valid after a revocation. It is
/// below 2^53, so that every JSON parser represents it exactly.
pub(crate) fn new_generation() -> u64 {
    rand::random_range(1..1 << 53)
}

pub(crate) fn validate_create_request(request: &CreateRequest) -> Result<(), Status> {
    let name = request.name.parse::<Name>();
    name.map_err(|error| Status::invalid_argument(error.to_string()))?;
    check_gc_life_time(request.gc_life_time_s)?;
    validate_access(&request.identities, request.project.as_ref())
}

fn validate_change_request(request: &ChangeRequest) -> Result<(), Status> {
    if let Some(seconds) = request.gc_life_time_s {
        check_gc_life_time(seconds)?;
    }
    validate_access(&request.identities, request.project.as_ref())
}

fn labels_of(record: &DatabaseRecord) -> DatabaseLabels {
    DatabaseLabels {
        labels: record.labels.clone().into_iter().collect(),
    }
}

fn check_gc_life_time(seconds: u64) -> Result<(), Status> {
    if seconds > MAX_GC_LIFE_TIME_S {
        return Err(Status::invalid_argument(
            "the GC life time must not exceed 365 days",
        ));
    }
    Ok(())
}

fn validate_access(identities: &[String], project: Option<&Project>) -> Result<(), Status> {
    let invalid = |message: String| Status::invalid_argument(message);
    if let Some(Project { id, name }) = project
        && (id.parse::<ProjectId>().is_err() || name.parse::<Name>().is_err())
    {
        return Err(invalid(format!(
            "`{id}` and `{name}` are not the id and the name of a project"
        )));
    }
    if identities.len() > MAX_IDENTITIES {
        return Err(invalid(format!(
            "a database can have at most {MAX_IDENTITIES} identities"
        )));
    }
    for identity in identities {
        let parts: Vec<&str> = identity.split('/').collect();
        let is_well_formed = parts.len() >= 2 && parts.iter().all(|part| !part.is_empty());
        if !is_well_formed || identity.len() > MAX_IDENTITY_BYTES {
            let message = format!("`{identity}` is not a certificate identity path such as `tenant/acme`");
            return Err(invalid(message));
        }
    }
    Ok(())
}

impl StateOwner {
    pub(crate) async fn create_database(
        &mut self,
        request: CreateRequest,
    ) -> Result<Result<KeyspaceId, Status>, TermError> {
        let keyspace_id = {
            let cluster = self.term.cluster();
            if let Err(status) = cluster.check_can_add_database(&request.name) {
                return Ok(Err(status));
            }
            match cluster.next_keyspace() {
                Ok(id) => id,
                Err(reason) => {
                    let message = format!("{reason}; `hearth db status` shows the stores");
                    return Ok(Err(Status::unavailable(message)));
                }
            }
        };
        if keyspace_id > MAX_KEYSPACE_ID {
            let message = "all keyspace IDs are used up";
            return Ok(Err(Status::resource_exhausted(message)));
        }
        let record = DatabaseRecord {
            id: keyspace_id,
            name: request.name,
            stage: Stage::Enabled.into(),
            identities: request.identities,
            quota_bytes: request.quota_bytes,
            quota_rps: request.quota_rps,
            created_at_ms: now_ms(),
            project: request.project.map(ProjectRecord::from),
            generation: new_generation(),
            gc_life_time_s: request.gc_life_time_s,
            ..DatabaseRecord::default()
        };
        self.write_operator_change(record).await?;
        Ok(Ok(KeyspaceId(keyspace_id)))
    }

    /// Persists a change that the operator requested, stamped with the current Chainfire cluster and rules
    /// revision.
    ///
    /// After Chainfire is restored from a backup, the records are corrected from the rules that the stores
    /// report. The stamp marks this change as newer than those rules, so that they do not override it.
    pub(crate) async fn write_operator_change(&self, mut record: DatabaseRecord) -> Result<(), TermError> {
        {
            let cluster = self.term.cluster();
            record.changed_in_cluster = cluster.restore.chainfire_cluster_id;
            record.changed_at_revision = cluster.rules_revision + 1;
        }
        self.write_database(record).await
    }

    /// Persists a record and then makes it visible in memory. Older releases refuse storage format 2, so that
    /// format is used only while some database needs it for its own GC life time.
    pub(crate) async fn write_database(&self, record: DatabaseRecord) -> Result<(), TermError> {
        let needs_format_v2 = {
            let cluster = self.term.cluster();
            let mut others = cluster.databases.values().filter(|other| other.id != record.id);
            record.custom_gc_life_time_s().is_some()
                || others.any(|other| other.custom_gc_life_time_s().is_some())
        };
        self.storage.save_database(&record, needs_format_v2).await?;
        tracing::info!(database = record.name, stage = ?record.stage(), record.orphan, "updating a database");
        self.term.cluster().set_database(record);
        Ok(())
    }

    /// Finds a tenant database by name, unless it is gone.
    fn find_database(&self, name: &str) -> Result<DatabaseRecord, Status> {
        if BUILT_IN.iter().any(|(built_in, _)| *built_in == name) {
            let message = format!("`{name}` is a built-in database and cannot be changed");
            return Err(Status::failed_precondition(message));
        }
        let cluster = self.term.cluster();
        let existing = cluster
            .databases
            .values()
            .filter(|record| record.stage() != Stage::Gone);
        // Prefer the enabled database. Others with the same name are still being deleted.
        let named = existing.filter(|record| record.name == name);
        let best_match = named
            .max_by_key(|record| record.stage() == Stage::Enabled)
            .cloned();
        best_match.ok_or_else(|| Status::not_found(format!("there is no database `{name}`")))
    }

    pub(crate) async fn change_database(
        &mut self,
        request: ChangeRequest,
    ) -> Result<Result<KeyspaceId, Status>, TermError> {
        if let Err(status) = validate_change_request(&request) {
            return Ok(Err(status));
        }
        let mut record = match self.find_database(&request.name) {
            Ok(record) if record.stage() == Stage::Enabled => record,
            Ok(_) => {
                let message = format!("the database `{}` is being deleted", request.name);
                return Ok(Err(Status::failed_precondition(message)));
            }
            Err(status) => return Ok(Err(status)),
        };
        record.quota_bytes = request.quota_bytes.unwrap_or(record.quota_bytes);
        record.quota_rps = request.quota_rps.unwrap_or(record.quota_rps);
        record.gc_life_time_s = request.gc_life_time_s.unwrap_or(record.gc_life_time_s);
        // An empty list leaves the identities unchanged, except in a revocation.
        if request.revoke_credentials || !request.identities.is_empty() {
            record.identities = request.identities;
        }
        let project = request
            .project
            .map(ProjectRecord::from)
            .or_else(|| record.project.clone());
        // A new generation revokes the client certificates. A move to another project needs a new generation
        // too, because moving back would otherwise make the old certificates valid again.
        if request.revoke_credentials || project != record.project {
            record.project = project;
            record.generation = new_generation();
        }
        let id = KeyspaceId(record.id);
        self.write_operator_change(record).await?;
        self.term.cluster().update_full_databases();
        Ok(Ok(id))
    }

    pub(crate) async fn change_labels(
        &mut self,
        request: ChangeLabelsRequest,
    ) -> Result<Result<DatabaseLabels, Status>, TermError> {
        let record = self
            .term
            .cluster()
            .databases
            .get(&KeyspaceId(request.keyspace))
            .cloned();
        let Some(mut record) = record.filter(|record| record.stage() == Stage::Enabled) else {
            return Ok(Err(Status::failed_precondition("the database is being deleted")));
        };
        let removed = request.remove.into_iter().map(|key| (key, None));
        let set = request.set.into_iter().map(|(key, value)| (key, Some(value)));
        let patch = removed.chain(set).collect();
        record.labels = match Labels::try_from(record.labels).and_then(|current| current.patch(&patch)) {
            Ok(labels) => labels.into(),
            Err(error) => return Ok(Err(Status::invalid_argument(error.to_string()))),
        };
        let labels = labels_of(&record);
        // The stores know no labels, so this is not a change that must outrank their rules after a restore.
        self.write_database(record).await?;
        Ok(Ok(labels))
    }

    pub(crate) async fn delete_database(
        &mut self,
        name: &str,
    ) -> Result<Result<KeyspaceId, Status>, TermError> {
        let mut record = match self.find_database(name) {
            Ok(record) => record,
            Err(status) => return Ok(Err(status)),
        };
        let id = KeyspaceId(record.id);
        if record.stage() == Stage::Enabled {
            record.stage = Stage::Deleting.into();
            self.write_operator_change(record).await?;
        }
        Ok(Ok(id))
    }

    /// Marks a deleted database as gone, after its keys were erased.
    pub(crate) async fn mark_erased(&mut self, id: KeyspaceId) -> Result<Result<(), Status>, TermError> {
        let stored = self.term.cluster().databases.get(&id).cloned();
        if let Some(mut record) = stored.filter(|record| record.stage() == Stage::Deleting) {
            record.stage = Stage::Gone.into();
            self.write_operator_change(record).await?;
        }
        Ok(Ok(()))
    }

    /// Returns up to `limit` split operators (commands that a store executes) for regions that `store` leads,
    /// to give new databases their own regions.
    pub(crate) async fn split_operators(
        &mut self,
        store: u64,
        limit: usize,
    ) -> Result<Vec<Operator>, TermError> {
        let splits = {
            let mut cluster = self.term.cluster();
            cluster.update_ready_databases();
            cluster.splits_for_new_databases(store, limit)
        };
        let mut operators = Vec::new();
        for (region, split_key) in splits {
            let Ok(new_region_id) = self.alloc(1).await? else {
                break;
            };
            operators.push(Operator {
                region: region.id,
                conf_ver: region.epoch.conf_ver,
                version: region.epoch.version,
                act: Some(Act::SplitAt(split_key)),
                id: new_region_id,
                ..Operator::default()
            });
        }
        Ok(operators)
    }
}

impl Term {
    /// Whether every live store enforces the current rules.
    pub(crate) fn all_stores_have_current_rules(&self) -> bool {
        // A new leader may not have received a heartbeat from every live store yet.
        if self.started_at.elapsed() < HEARTBEAT_TIMEOUT {
            return false;
        }
        let cluster = self.cluster();
        let mut live_stores = cluster.stores.values().filter(|store| store.is_alive());
        live_stores.all(|store| store.rules_revision == cluster.rules_revision)
    }
}

/// Erases the keys of deleted databases. Runs until the term ends.
///
/// A database stays in the stage `Deleting` until it is empty, so after a crash the next leader erases it
/// again.
pub(crate) async fn erase_deleted_databases(shared: &Shared, own_address: &str, identity: &Identity) {
    let pd = match Pd::connect(&[own_address.to_owned()], Some(identity.clone())) {
        Ok(pd) => pd,
        Err(error) => {
            tracing::error!(%error, "cannot erase deleted databases; correct `advertise`");
            // Returning would end the leader's term.
            return std::future::pending().await;
        }
    };
    let eraser = Eraser::new(pd, Some(identity.clone()));
    loop {
        next_tick(ERASE_PERIOD).await;
        let Ok(term) = shared.term() else { continue };
        let deleting: Vec<KeyspaceId> = term
            .cluster()
            .databases
            .iter()
            .filter(|(_, record)| record.stage() == Stage::Deleting)
            .map(|(id, _)| *id)
            .collect();
        if deleting.is_empty() {
            // Sleep until a database is deleted, or at most for the idle period.
            let _ = tokio::time::timeout(IDLE_ERASE_PERIOD, term.deletions.notified()).await;
            continue;
        }
        // Wait until the stores deny access. Otherwise a client could write to a range that is already
        // erased.
        if !term.all_stores_have_current_rules() {
            continue;
        }
        for id in deleting {
            match eraser.erase(id).await {
                Ok(()) => {
                    // If this fails, the database stays in `Deleting` and is erased again.
                    let _ = shared.submit(|reply| Event::Erased(id, reply)).await;
                }
                Err(error) => tracing::info!(keyspace = id.0, %error, "a deleted database is not empty yet"),
            }
        }
    }
}

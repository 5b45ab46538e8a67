//! The recovery service: stores report their rules, and the operator lists, adopts and deletes orphaned databases.
//!
//! An orphan is a keyspace that the stores have but the placement driver has no record of, for example after
//! Chainfire was restored from a backup. The rules are each database's access and quotas.
//!
//! ```text
//!   found on the stores --> orphan --adopt--> ready
//!                              '----delete--> deleting --> gone
//! ```

use flaredb_client::wire::own::recovery_server::Recovery;
use flaredb_client::wire::own::{
    AdoptOrphanRequest, CreateRequest, Database, DatabaseState, DeleteOrphanReply, DeleteOrphanRequest,
    ListOrphansReply, ListOrphansRequest, OrphanDatabase, ReconcileRequest, RecoverRegionsReply,
    RecoverRegionsRequest, Rules,
};
use flaredb_core::keys::KeyspaceId;
use hearth_service::clock::now_ms;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::cluster::{DatabaseRecord, ProjectRecord, Stage};
use crate::databases::{DatabaseService, deleted_concurrently, new_generation, validate_create_request};
use crate::event::Event;
use crate::placement::check_store;
use crate::state_owner::StateOwner;
use crate::storage::TermError;

#[tonic::async_trait]
impl Recovery for DatabaseService {
    async fn reconcile(&self, request: Request<ReconcileRequest>) -> Result<Response<Rules>, Status> {
        check_store(&request)?;
        let request = Box::new(request.into_inner());
        let rules = self
            .shared
            .submit(|reply| Event::Reconcile(request, reply))
            .await?;
        Ok(Response::new(rules))
    }

    async fn list_orphans(
        &self,
        request: Request<ListOrphansRequest>,
    ) -> Result<Response<ListOrphansReply>, Status> {
        self.check_operator(&request)?;
        let term = self.shared.term()?;
        let cluster = term.cluster();
        let orphans = cluster.databases.iter().filter(|(_, record)| record.orphan);
        let orphans = orphans.map(|(id, record)| OrphanDatabase {
            keyspace: id.0,
            name: record.name.clone(),
            project_id: record.project.clone().unwrap_or_default().id,
            used_bytes: cluster.usage(*id).bytes,
        });
        Ok(Response::new(ListOrphansReply {
            orphans: orphans.collect(),
            // Empty when ready. Otherwise the reason why the keyspaces in use are not all known yet, in which
            // case the list may be incomplete.
            not_ready: cluster.next_keyspace().err().unwrap_or_default(),
        }))
    }

    async fn adopt_orphan(&self, request: Request<AdoptOrphanRequest>) -> Result<Response<Database>, Status> {
        self.check_operator(&request)?;
        let request = request.into_inner();
        let started_at = Instant::now();
        let id = self
            .shared
            .submit(|reply| Event::AdoptOrphan(request, reply))
            .await?;
        let is_usable = |database: &Database| database.state() != DatabaseState::Making;
        let view = self.wait_for_stores(id, started_at, is_usable).await?;
        view.map(Response::new).ok_or_else(deleted_concurrently)
    }

    async fn delete_orphan(
        &self,
        request: Request<DeleteOrphanRequest>,
    ) -> Result<Response<DeleteOrphanReply>, Status> {
        self.check_operator(&request)?;
        let id = KeyspaceId(request.into_inner().keyspace);
        self.shared.submit(|reply| Event::DeleteOrphan(id, reply)).await?;
        Ok(Response::new(DeleteOrphanReply {}))
    }

    async fn recover_regions(
        &self,
        request: Request<RecoverRegionsRequest>,
    ) -> Result<Response<RecoverRegionsReply>, Status> {
        self.check_operator(&request)?;
        let request = request.into_inner();
        self.shared
            .submit(|reply| Event::RecoverRegions(request, reply))
            .await
            .map(Response::new)
    }
}

// In these handlers, the outer error is a failure to persist the change. The inner error rejects the request.
impl StateOwner {
    fn find_orphan(&self, id: KeyspaceId) -> Result<DatabaseRecord, Status> {
        let record = self.term.cluster().databases.get(&id).cloned();
        let not_found =
            || Status::not_found(format!("there is no orphaned database with the number {}", id.0));
        record.filter(|record| record.orphan).ok_or_else(not_found)
    }

    pub(crate) async fn adopt_orphan(
        &mut self,
        request: AdoptOrphanRequest,
    ) -> Result<Result<KeyspaceId, Status>, TermError> {
        let id = KeyspaceId(request.keyspace);
        // The new name and project must pass the same checks as those of a new database.
        let spec = CreateRequest {
            name: request.name,
            project: request.project,
            ..CreateRequest::default()
        };
        let validation = validate_create_request(&spec)
            .and_then(|()| self.term.cluster().check_can_add_database(&spec.name));
        let orphan = match validation.and_then(|()| self.find_orphan(id)) {
            Ok(orphan) => orphan,
            Err(status) => return Ok(Err(status)),
        };
        // The store that reported the orphan may have missed a revocation, so no earlier credential is
        // trusted.
        self.write_operator_change(DatabaseRecord {
            name: spec.name,
            stage: Stage::Enabled.into(),
            orphan: false,
            identities: Vec::new(),
            project: spec.project.map(ProjectRecord::from),
            generation: new_generation(),
            created_at_ms: now_ms(),
            ..orphan
        })
        .await?;
        Ok(Ok(id))
    }

    pub(crate) async fn delete_orphan(&mut self, id: KeyspaceId) -> Result<Result<(), Status>, TermError> {
        let orphan = match self.find_orphan(id) {
            Ok(orphan) => orphan,
            Err(status) => return Ok(Err(status)),
        };
        self.write_operator_change(DatabaseRecord {
            // The orphan's old name may now belong to a live database, which lookups by name must keep
            // finding.
            name: format!("orphan.{}", id.0),
            stage: Stage::Deleting.into(),
            orphan: false,
            project: None,
            ..orphan
        })
        .await?;
        Ok(Ok(()))
    }
}

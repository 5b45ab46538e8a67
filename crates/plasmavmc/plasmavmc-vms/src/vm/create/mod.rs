//! Creates a VM: validates the request, chooses a node, and commits everything in one transaction.
//!
//! In this file, `inputs` are the project's quota and the VM's placement groups, read at one revision. A
//! `Placement` lists what the VM needs from a node, and a node's `alloc` record holds the capacity that is
//! claimed on it. The scheduler works on a cache of the nodes, which the `observe` methods update.
//!
//! Every creation writes its project's quota, so the creations in one project take turns under a lock.

pub mod batch;
pub mod defaults;
pub mod media;
pub mod microvm;
pub(crate) mod record;
pub(crate) mod scheduling;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use chainfire_client::Retry;
use hearth_api::audit::PendingRecord;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use iam_client::OpContext;
use plasmavmc_client::settings::{VmConfig, VmDetails};
use plasmavmc_core::{Decision, NetworkMode, OperationKind, Pick, Placement, Usage, VmRequest};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::operation::create_operation_writes;
use plasmavmc_store::quota::PlacementInputs;
use plasmavmc_store::records::{ImageReference, VmPlacement, VmRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::create::{CreateVmOutcome, VmCreation};
use plasmavmc_store::vm::identity::{self, Identity};
use plasmavmc_store::{Stored, WriteSet};

use self::media::Media;
use self::record::{new_record, report_vm_created};
use self::scheduling::{applies_to_empty_node, placement_request, placement_without_groups};
use super::root_disk::RootDisk;
use super::validate::{self, ValidCreation};
use crate::app::creation_queue::PreparedVm;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest, key_reused_error, sha256_of};
use crate::change::operation;
use crate::error::{over_quota, vm_name_taken};
use crate::network::draft::{PortsDraft, check_devices};
use crate::placement::{devices, pools};
use crate::{App, Scope, wire};

/// Creates a VM. Everything that it needs is claimed in one transaction, after which its node receives the
/// assignment.
pub async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &VmConfig,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.create", project)?;
    let idempotent = scope.idempotent_request(key, "create_vm", request)?;
    if let Some(replayed) = idempotent.stored_response().await? {
        return Ok(replayed);
    }
    if let Some(replayed) = created_by_an_older_server(app, &scope, key, request).await? {
        return Ok(replayed);
    }
    place(
        app,
        ctx,
        &scope,
        request,
        &idempotent,
        &CreationExtension::default(),
    )
    .await
}

/// Returns the request's audit record. Writing it in the creation's transaction saves a separate write.
fn audit_record() -> Option<PendingRecord> {
    hearth_api::audit::claim_success_record("create_vm", axum::http::StatusCode::ACCEPTED)
}

/// A hook that edits a new VM's record and returns additional writes for its transaction.
pub type CreationHook<'a> = &'a (dyn Fn(&mut VmRecord) -> Result<WriteSet, ApiError> + Sync);

/// Additional requirements and writes that a caller contributes to the creation of a VM.
#[derive(Default)]
pub struct CreationExtension<'a> {
    /// Node features that only this placement needs.
    pub features: BTreeSet<String>,
    /// Bytes that the node must have free beyond the VM's own disks, by pool. `None` is the default pool.
    pub spare_disks: Vec<(Option<&'a str>, u64)>,
    /// The identity of the VM that this one replaces. No other VM may have it.
    pub identity: Option<&'a Identity>,
    pub hook: Option<CreationHook<'a>>,
}

impl CreationExtension<'_> {
    fn is_empty(&self) -> bool {
        self.features.is_empty() && self.spare_disks.is_empty() && self.hook.is_none()
    }
}

/// Validates and places a VM. The caller has already checked the permission to create it.
pub async fn place(
    app: &App,
    ctx: &OpContext,
    scope: &Scope<'_>,
    request: &VmConfig,
    idempotent: &IdempotentRequest<'_>,
    extension: &CreationExtension<'_>,
) -> Result<VmDetails, ApiError> {
    let ValidCreation { config, valid, root } = validate::creation(app, scope, request).await?;
    validate::description(&config.description)?;
    // An address that looks free may be in use on a node that has not reported its VMs yet.
    scope.store.check_all_reported().await?;
    let generation_id = super::disk_list::first_generation_id(scope, &valid.hypervisor).await?;

    let create_alone_or_in_batch = async {
        let creation = PendingCreation {
            app,
            scope,
            request: &config,
            valid: &valid,
            idempotent,
            extension,
            ctx,
            id: VmId::from_uuid(uuid::Uuid::now_v7()),
            generation_id,
        };
        // Without contention, create the VM directly.
        if let Some(_lock) = app.project_locks().try_acquire(scope.project.id) {
            return creation.create_alone(root).await;
        }
        // Otherwise join a batch: one transaction for several of the VMs that wait for the lock.
        if let Some(prepared) = creation.prepare_for_batch(&root).await
            && let Some(created) = batch::create(app, scope.store, prepared).await?
        {
            return Ok(created);
        }
        // The VM cannot be batched, or the batch has returned it. Wait for the lock.
        let lock = app.project_locks().acquire(scope.project.id).await;
        let _lock = lock.map_err(|error| ApiError::internal("placing a VM", error))?;
        creation.create_alone(root).await
    };

    let error = match with_deadline(ctx, create_alone_or_in_batch).await {
        Ok(created) => return Ok(created),
        Err(error) => error,
    };
    // An earlier copy of this request, whose connection broke, may have taken the last capacity, the name or
    // the volume while this request waited. In that case, replay the response of that copy.
    let is_rejection = matches!(
        error.kind,
        ErrorKind::ResourceExhausted | ErrorKind::AlreadyExists | ErrorKind::FailedPrecondition
    );
    if is_rejection && let Some(replayed) = idempotent.stored_response().await? {
        return Ok(replayed);
    }
    Err(error)
}

/// A validated creation request that is being placed.
struct PendingCreation<'a> {
    app: &'a App,
    scope: &'a Scope<'a>,
    request: &'a VmConfig,
    valid: &'a VmRequest,
    idempotent: &'a IdempotentRequest<'a>,
    extension: &'a CreationExtension<'a>,
    ctx: &'a OpContext,
    id: VmId,
    generation_id: Option<uuid::Uuid>,
}

/// How one attempt to place and commit a VM has ended.
enum AttemptOutcome {
    Created(Box<VmDetails>),
    /// The VM or its data disks do not fit on the chosen node after all.
    NodeFull,
    /// A concurrent request took the chosen address or the idempotency key.
    KeyTaken,
    /// A record that the attempt relied on has changed.
    RecordChanged,
}

impl PendingCreation<'_> {
    /// Prepares the VM for a batch. Returns `None` if it needs more than a node and an address, or on any
    /// error. The caller then uses [`Self::create_alone`], which reports the error.
    async fn prepare_for_batch(&self, root: &RootDisk) -> Option<PreparedVm> {
        let app = self.app;
        let scope = self.scope;
        let request = self.request;
        if !self.is_batchable() {
            return None;
        }
        let nics = PortsDraft::from_config(app, scope, request).await.ok()?;
        let mut placement =
            root.extend_placement(placement_without_groups(request, self.valid, root.image.as_ref()));
        placement.features.extend(nics.features());

        // The batch chooses the node later. The address depends on the node's network mode, so choose a
        // provisional node here, and require that the batch chooses a node with the same mode.
        let (decision, node) = app
            .nodes()
            .decide(&placement, Pick::NearBest, rand::random())
            .ok()?;
        placement.network_mode = Some(decision.network_mode);

        let mut vm = self.first_record(root.image.as_ref(), &node.name, decision.network_mode);
        let nic_writes = nics.attach_to(app, scope, &mut vm).await.ok()?;
        let root_writes = root.attach_to(&mut vm, self.valid.resources.disk_bytes).ok()?;
        let new_operation =
            operation::begin(self.ctx.actor().name(), OperationKind::Create, &mut vm, now_ms());
        let operation_writes = create_operation_writes(&new_operation).ok()?;
        Some(PreparedVm {
            write_set: operation_writes
                .and(root_writes)
                .and(nic_writes)
                .and(vm.expiry_writes()),
            audit: audit_record(),
            request: self.idempotent.keyed(),
            vm,
            placement,
        })
    }

    /// Whether the VM needs nothing but a node and an address.
    fn is_batchable(&self) -> bool {
        let request = self.request;
        self.extension.is_empty()
            && self.valid.groups.is_empty()
            && request.volume_class.is_none()
            && request.pool.is_none()
            && request.boot_volume.is_none()
            && request.cdroms.is_empty()
            && request.settings.devices.is_empty()
            && request.data_disks.as_deref().unwrap_or_default().is_empty()
            && request.disks.is_empty()
            && request.nics.is_empty()
            && request
                .container
                .as_ref()
                .is_none_or(|container| container.mounts.is_empty())
    }

    /// Creates the VM in a transaction of its own, retrying when a concurrent change causes a conflict.
    async fn create_alone(&self, mut root: RootDisk) -> Result<VmDetails, ApiError> {
        let mut retry = Retry::new();
        let mut pick = Pick::NearBest;
        while retry.attempt().await.is_ok() {
            match self.attempt(&root, pick).await? {
                AttemptOutcome::Created(response) => return Ok(*response),
                AttemptOutcome::NodeFull => {}
                AttemptOutcome::KeyTaken => {
                    self.app.metrics().placements_retried.inc();
                }
                AttemptOutcome::RecordChanged => {
                    // The image or the boot volume may be what changed.
                    root = RootDisk::from_request(self.scope, self.request).await?;
                    self.app.metrics().placements_retried.inc();
                }
            }
            // Choose among more nodes now, so that competing requests are less likely to collide again.
            pick = Pick::AnyCandidate;
        }
        Err(ApiError::new(ErrorKind::Unavailable, "too many VMs are being placed at once").hint("try again"))
    }

    /// Chooses a node, claims everything that the VM needs, and tries once to commit that.
    async fn attempt(&self, root: &RootDisk, pick: Pick) -> Result<AttemptOutcome, ApiError> {
        let app = self.app;
        let scope = self.scope;

        // Check the disks, the quota and the NICs against the current records.
        let inputs = scope
            .store
            .placement_inputs(scope.project.id, &self.valid.groups)
            .await?;
        let root_disk_bytes = self.valid.resources.disk_bytes;
        // If the root disk is a volume, it is charged separately and not counted in `resources`.
        let resources = root.resources(self.valid.resources);
        root.validate(scope, self.valid).await?;
        let media = Media::from_request(app, scope, self.request, self.valid, &root.boot).await?;
        let used = self.admit_quota(&inputs, root, &media)?;
        let nics = self.draft_nics().await?;

        // Choose a node.
        let mut placement = self.placement(&inputs, root, &media, &nics)?;
        let previous_devices = &[];
        let inventory = devices::admit(scope, previous_devices, &self.request.settings.devices).await?;
        placement.excluded = inventory.excluded_nodes(&self.request.settings.devices);
        let (decision, node) = self.choose_node(&placement, pick).await?;

        // Build the VM's record, with its addresses and its root disk.
        let mut vm = self.first_record(root.image.as_ref(), &node.name, decision.network_mode);
        vm.resources = resources;
        let nic_writes = nics.attach_to(app, scope, &mut vm).await?;
        let root_writes = root.attach_to(&mut vm, root_disk_bytes)?;
        let hook_writes = match self.extension.hook {
            Some(hook) => hook(&mut vm)?,
            None => WriteSet::default(),
        };
        let new_operation =
            operation::begin(self.ctx.actor().name(), OperationKind::Create, &mut vm, now_ms());

        // Claim capacity and devices on the node.
        let mut alloc_record = node.alloc.value.clone();
        let node_claims = &mut alloc_record.alloc;
        if node_claims.claim(self.id, resources, decision.limits).is_err() {
            return Ok(AttemptOutcome::NodeFull);
        }
        let node_capacity = decision.limits.node;
        let Some(media_writes) = media.attach_to(&mut vm, node_claims, node_capacity)? else {
            return Ok(AttemptOutcome::NodeFull);
        };
        super::disk_list::check_no_surplus_options(&vm)?;
        let further_volumes = 0;
        check_devices(&vm, further_volumes)?;
        let device_writes = devices::claim_on_current_node(scope, &inventory, &mut vm).await?;

        // Commit all of that, together with the response for retries. The response shows a VM that is not
        // stored yet and that no node has reported.
        let view = VmView::unobserved(Stored::absent(vm));
        let response = wire::vm(&view, &app.config().domain);
        let mut write_set = self
            .idempotent
            .write_set(&response)?
            .and(create_operation_writes(&new_operation)?)
            .and(root_writes)
            .and(media_writes)
            .and(nic_writes)
            .and(device_writes)
            .and(view.record.value.expiry_writes());
        write_set.writes.extend(PendingRecord::writes(&audit_record()));
        let write_set = write_set.and(hook_writes);
        let creation = VmCreation {
            vm: &view.record.value,
            node: &node,
            alloc: &alloc_record,
            placement_inputs: &inputs,
            used,
            request_key: self.idempotent.record_key(),
            write_set: &write_set,
        };
        self.commit(&creation, response).await
    }

    /// Commits the creation, and updates the node cache with what the transaction found.
    async fn commit(
        &self,
        creation: &VmCreation<'_>,
        response: VmDetails,
    ) -> Result<AttemptOutcome, ApiError> {
        let node_cache = self.app.nodes();
        match self.scope.store.create_vm(creation).await? {
            CreateVmOutcome::Done(revision) => {
                let stored_alloc = Stored {
                    value: creation.alloc.clone(),
                    revision,
                };
                node_cache.observe_claims(&creation.node.name, stored_alloc);
                report_vm_created(self.app, creation.vm);
                Ok(AttemptOutcome::Created(Box::new(response)))
            }
            CreateVmOutcome::NameTaken(holder) => {
                Err(vm_name_taken(&self.valid.name, &self.scope.project.name, holder))
            }
            // A concurrent duplicate of this request has used the idempotency key.
            CreateVmOutcome::Replay => match self.idempotent.stored_response::<VmDetails>().await? {
                Some(replayed) => Ok(AttemptOutcome::Created(Box::new(replayed))),
                None => Ok(AttemptOutcome::KeyTaken),
            },
            CreateVmOutcome::AddressTaken => Ok(AttemptOutcome::KeyTaken),
            CreateVmOutcome::Changed {
                node: present_node_keys,
                absent: absent_node_keys,
                revision,
            } => {
                node_cache.observe(&present_node_keys);
                for key in &absent_node_keys {
                    node_cache.observe_absent(key, revision);
                }
                Ok(AttemptOutcome::RecordChanged)
            }
        }
    }

    /// Returns the project's usage with the VM and its new volumes. Fails if that exceeds the quota.
    fn admit_quota(
        &self,
        inputs: &PlacementInputs,
        root: &RootDisk,
        media: &Media,
    ) -> Result<Usage, ApiError> {
        let resources = self.valid.resources;
        let used = inputs
            .limits
            .admit(inputs.quota.value.used, root.resources(resources))
            .and_then(|used| root.admit(inputs, used, resources.disk_bytes))
            .and_then(|used| media.admit(inputs, used));
        used.map_err(|excess| {
            self.app.metrics().placements_refused.inc();
            over_quota(&excess)
        })
    }

    /// Validates the NICs. A restored VM also asks for the addresses of its original.
    ///
    /// Call this after reading the quota. If another request in this project restores the same VM after the
    /// check here, it changes the quota record, and this creation's transaction then fails.
    async fn draft_nics(&self) -> Result<PortsDraft, ApiError> {
        let mut nics = PortsDraft::from_config(self.app, self.scope, self.request).await?;
        if let Some(identity) = self.extension.identity {
            if identity::is_in_use(self.scope.store, identity.uuid).await? {
                let message = "another request is restoring the same VM";
                return Err(ApiError::new(ErrorKind::Unavailable, message).hint("try again"));
            }
            nics.saved.clone_from(&identity.nics);
        }
        Ok(nics)
    }

    /// Collects what the VM needs from a node, except for passthrough devices.
    fn placement(
        &self,
        inputs: &PlacementInputs,
        root: &RootDisk,
        media: &Media,
        nics: &PortsDraft,
    ) -> Result<Placement, ApiError> {
        let base = placement_request(self.scope, self.request, self.valid, root.image.as_ref(), inputs)?;
        let mut placement = media.extend_placement(root.extend_placement(base));
        placement.features.extend(nics.features());
        placement.features.extend(self.extension.features.iter().cloned());
        for &(pool, bytes) in &self.extension.spare_disks {
            pools::require(&mut placement, pool, bytes);
        }
        Ok(placement)
    }

    /// Chooses a node. The node cache is refreshed before a request is rejected, so that stale data cannot
    /// cause a rejection.
    async fn choose_node(
        &self,
        placement: &Placement,
        pick: Pick,
    ) -> Result<(Decision, NodeSnapshot), ApiError> {
        let nodes = self.app.nodes();
        if let Ok(choice) = nodes.decide(placement, pick, rand::random()) {
            return Ok(choice);
        }
        nodes.refresh(self.scope.store).await?;
        nodes.decide(placement, pick, rand::random()).map_err(|failure| {
            self.app.metrics().placements_refused.inc();
            let has_nodes = !failure.rejected.is_empty();
            let exceeds_every_node = failure
                .rejected
                .iter()
                .all(|(_node, reasons)| reasons.iter().any(applies_to_empty_node));
            let mut error = ApiError::new(ErrorKind::ResourceExhausted, failure.to_string());
            let remedy = if has_nodes && exceeds_every_node {
                error.reason = Some(hearth_types::ErrorReason::ExceedsEveryNode);
                "change the VM, or add a node that can run it"
            } else {
                "request less, delete unused resources or add a node"
            };
            error.hint(format!(
                "{remedy}; `hearth node list` shows free capacity and \
                 `hearth vm create --explain` the reasons for each node"
            ))
        })
    }

    /// Builds the VM's first record. It gets its address when the NICs are attached.
    fn first_record(
        &self,
        image: Option<&ImageReference>,
        node: &Name,
        network_mode: NetworkMode,
    ) -> VmRecord {
        let placement = VmPlacement {
            node: node.clone(),
            epoch: 1,
            network_mode,
            address: Ipv4Addr::UNSPECIFIED,
        };
        VmRecord {
            generation_id: self.generation_id,
            ..new_record(self.scope, self.id, self.request, self.valid, image, placement)
        }
    }
}

/// Returns the VM that an older server created for this idempotency key and request. Those servers predate
/// the general idempotency records, and their keys live as long as the VM.
async fn created_by_an_older_server(
    app: &App,
    scope: &Scope<'_>,
    key: &IdempotencyKey,
    request: &VmConfig,
) -> Result<Option<VmDetails>, ApiError> {
    let Some(key) = key.0.as_deref() else {
        return Ok(None);
    };
    let Some(claim) = scope
        .store
        .legacy_idempotency_claim(scope.project.id, key)
        .await?
    else {
        return Ok(None);
    };
    let request_sha256 = sha256_of(request)?;
    if claim.request_sha256.as_deref() != Some(request_sha256.as_str()) {
        return Err(key_reused_error("create_vm"));
    }
    let view = scope.store.vm(scope.project.id, claim.vm).await?;
    Ok(view.map(|view| wire::vm(&view, &app.config().domain)))
}

/// Cancels `work` at the request's deadline. This leaves no partial state, because every change is one
/// transaction.
async fn with_deadline<T>(
    ctx: &OpContext,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    tokio::time::timeout_at(ctx.deadline().into(), work)
        .await
        .unwrap_or_else(|_| {
            let message = "the request timed out and may or may not have taken effect";
            Err(ApiError::new(ErrorKind::DeadlineExceeded, message)
                .hint("retry it with the same idempotency key"))
        })
}

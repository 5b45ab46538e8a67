//! Creates a VM: validates the request, chooses a node, and commits everything in one transaction.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use chainfire_client::Retry;
use hearth_api::audit::PendingRecord;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use iam_client::OpContext;
use plasmavmc_client::settings::{VmConfig, VmDetails};
use plasmavmc_client::types::RestartPolicy;
use plasmavmc_core::{
    Decision, Desired, Explain, Network, NetworkMode, OperationKind, Pick, Placement, RawRequest, VmRequest,
    WhyNot, validate,
};
use plasmavmc_store::Stored;
use plasmavmc_store::identity::Identity;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::operation::beginning;
use plasmavmc_store::quota::Basis;
use plasmavmc_store::records::{ImageRecord, ImageUse, Placed, VERSION, VmRecord, Wishes};
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::{Created, Creation, VmView};
use plasmavmc_store::vm_config::required_features;

use crate::create_batch::{self, Prepared};
use crate::group::missing as missing_group;
use crate::idempotency::{IdempotencyKey, Once, other_request, sha256_of};
use crate::media::Media;
use crate::nic::draft::{Draft, check_devices};
use crate::root::Root;
use crate::vm::invalid;
use crate::{App, Scope, devices, operation, settings, wire};

/// Maximum size of a placement group. Its record lists every member and is rewritten for each new one.
const MAX_MEMBERS: usize = 1000;

/// Converts a validation error into an `InvalidArgument` error.
pub fn refused(error: &impl Explain) -> ApiError {
    explained(ErrorKind::InvalidArgument, error)
}

pub(crate) fn explained(kind: ErrorKind, error: &impl Explain) -> ApiError {
    let explanation = error.explain();
    let refusal = ApiError::new(kind, explanation.message);
    explanation.hint.into_iter().fold(refusal, ApiError::hint)
}

/// Creates a VM. Everything that it needs is claimed in one transaction, after which its node receives the
/// assignment.
pub async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &VmConfig,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.create", project)?;
    let once = scope.once(key, "create_vm", request)?;
    if let Some(earlier) = once.earlier().await? {
        return Ok(earlier);
    }
    if let Some(earlier) = created_by_an_older_server(app, &scope, key, request).await? {
        return Ok(earlier);
    }
    place(app, ctx, &scope, request, &once, &Extension::default()).await
}

/// Returns the request's audit record. Writing it in the creation's transaction saves a separate write.
fn audit_record() -> Option<PendingRecord> {
    hearth_api::audit::in_transaction("create_vm", axum::http::StatusCode::ACCEPTED)
}

/// A hook that edits a new VM's record and returns additional writes for its transaction.
pub type Complete<'a> = &'a (dyn Fn(&mut VmRecord) -> Result<WriteSet, ApiError> + Sync);

/// Additional requirements and writes that a caller contributes to the creation of a VM.
#[derive(Default)]
pub struct Extension<'a> {
    /// Node features that only this placement needs.
    pub features: BTreeSet<String>,
    /// Disk space that the node must have free beyond the VM's own, by pool.
    pub spare_disks: Vec<(Option<&'a str>, u64)>,
    /// The identity of the VM that this one replaces. No other VM may have it.
    pub identity: Option<&'a Identity>,
    pub complete: Option<Complete<'a>>,
}

impl Extension<'_> {
    fn is_empty(&self) -> bool {
        self.features.is_empty() && self.spare_disks.is_empty() && self.complete.is_none()
    }
}

/// Validates and places a VM. The caller has already checked the permission to create it.
pub async fn place(
    app: &App,
    ctx: &OpContext,
    scope: &Scope<'_>,
    request: &VmConfig,
    once: &Once<'_>,
    extension: &Extension<'_>,
) -> Result<VmDetails, ApiError> {
    let request = &crate::platform::resolved(app, scope.store, request).await?;
    let root = Root::find(scope, request).await?;
    let valid = validated(app, request, &root)?;
    settings::check_description(&request.description)?;
    scope.store.check_all_reported().await?;
    let placing = async {
        let placing = Placing {
            app,
            scope,
            request,
            valid: &valid,
            once,
            extension,
            ctx,
            id: VmId::from_uuid(uuid::Uuid::now_v7()),
        };
        // Without contention, create the VM directly. Otherwise join a batch, or wait for the lock if that is
        // not possible.
        if let Some(_turn) = app.project_locks().try_take(scope.project.id) {
            return placing.run(root).await;
        }
        if let Some(prepared) = placing.prepare(&root).await
            && let Some(created) = create_batch::create(app, scope.store, prepared).await?
        {
            return Ok(created);
        }
        let turn = app.project_locks().take(scope.project.id).await;
        let _turn = turn.map_err(|error| ApiError::internal("placing a VM", error))?;
        placing.run(root).await
    };
    let refused = match in_time(ctx, placing).await {
        Err(error)
            if matches!(
                error.kind,
                ErrorKind::ResourceExhausted | ErrorKind::AlreadyExists | ErrorKind::FailedPrecondition
            ) =>
        {
            error
        }
        done => return done,
    };
    // An earlier copy of this request, whose connection broke, may have taken the last capacity, the name or
    // the volume while this one waited. Replay its response in that case.
    once.earlier().await?.ok_or(refused)
}

/// A validated creation request that is being placed.
struct Placing<'a> {
    app: &'a App,
    scope: &'a Scope<'a>,
    request: &'a VmConfig,
    valid: &'a VmRequest,
    once: &'a Once<'a>,
    extension: &'a Extension<'a>,
    ctx: &'a OpContext,
    id: VmId,
}

impl Placing<'_> {
    /// Prepares the VM for a batch. Returns `None` if it needs more than a node and an address, or if
    /// [`Self::run`] would reject it.
    async fn prepare(&self, root: &Root) -> Option<Prepared> {
        let app = self.app;
        let scope = self.scope;
        let request = self.request;
        let is_plain = self.extension.is_empty()
            && self.valid.groups.is_empty()
            && request.volume_class.is_none()
            && request.pool.is_none()
            && request.boot_volume.is_none()
            && request.cdroms.is_empty()
            && request.settings.devices.is_empty()
            && request.data_disks.as_deref().unwrap_or_default().is_empty()
            && request.nics.is_empty();
        if !is_plain {
            return None;
        }
        let nics = Draft::of_vm(app, scope, request).await.ok()?;
        let mut wanted = root.placement(ungrouped(request, self.valid, root.image.as_ref()));
        wanted.features.extend(nics.features());
        // The address depends on the node's network mode, so the batch must choose a node with the same mode.
        let (decision, node) = app.nodes().decide(&wanted, Pick::Near, rand::random()).ok()?;
        wanted.network_mode = Some(decision.network_mode);
        let mut vm = self.record(root.image.as_ref(), &node.name, decision.network_mode);
        let nics = nics.give(app, scope, &mut vm).await.ok()?;
        let image = root.give(&mut vm, self.valid.resources.disk_bytes).ok()?;
        let begun = operation::begin(self.ctx.actor().name(), OperationKind::Create, &mut vm, now_ms());
        Some(Prepared {
            write_set: beginning(&begun).ok()?.and(image).and(nics),
            audit: audit_record(),
            request: self.once.keyed(),
            vm,
            wanted,
        })
    }

    /// Chooses a node and commits the creation, retrying when a concurrent change causes a conflict.
    async fn run(&self, mut root: Root) -> Result<VmDetails, ApiError> {
        let app = self.app;
        let scope = self.scope;
        let mut retry = Retry::new();
        for attempt in 0_u32.. {
            if retry.attempt().await.is_err() {
                break;
            }
            let basis = scope.store.basis(scope.project.id, &self.valid.groups).await?;
            let quota = &basis.quota.value;
            let disk_bytes = self.valid.resources.disk_bytes;
            let resources = root.resources(self.valid.resources);
            root.look(scope, self.valid).await?;
            let media = Media::find(app, scope, self.request, self.valid).await?;
            let used = basis.limits.admit(quota.used, resources);
            let used = used.and_then(|used| root.admit(&basis, used, disk_bytes));
            let used = used.and_then(|used| media.admit(&basis, used));
            let used = used.map_err(|over| {
                app.metrics().placements_refused.inc();
                ApiError::new(ErrorKind::ResourceExhausted, over.to_string()).hint(
                    "request less, delete unused resources or ask for a higher quota; see `hearth quota show`",
                )
            })?;
            let mut nics = Draft::of_vm(app, scope, self.request).await?;
            if let Some(identity) = self.extension.identity {
                // Check this after reading the quota, whose guard then excludes a concurrent restore in the
                // same project.
                if plasmavmc_store::identity::is_in_use(scope.store, identity.uuid).await? {
                    return Err(ApiError::new(
                        ErrorKind::Unavailable,
                        "another request is restoring the same VM",
                    )
                    .hint("try again"));
                }
                nics.saved.clone_from(&identity.nics);
            }
            let wanted = root.placement(wishes(
                scope,
                self.request,
                self.valid,
                root.image.as_ref(),
                &basis,
            )?);
            let mut wanted = media.placement(wanted);
            wanted.features.extend(nics.features());
            wanted.features.extend(self.extension.features.iter().cloned());
            for &(pool, bytes) in &self.extension.spare_disks {
                crate::pools::require(&mut wanted, pool, bytes);
            }
            let inventory = devices::admit(scope, &[], &self.request.settings.devices).await?;
            wanted.excluded = inventory.excluded(&self.request.settings.devices);
            // After a conflict, choose among more nodes, so that competing requests are less likely to
            // collide again.
            let pick = if attempt == 0 { Pick::Near } else { Pick::Best };
            let (decision, node) = self.decide(&wanted, pick).await?;
            let mut vm = self.record(root.image.as_ref(), &node.name, decision.network_mode);
            vm.resources = resources;
            let nics = nics.give(app, scope, &mut vm).await?;
            let volume = root.give(&mut vm, disk_bytes)?;
            let added = self
                .extension
                .complete
                .map(|complete| complete(&mut vm))
                .transpose()?;
            let begun = operation::begin(self.ctx.actor().name(), OperationKind::Create, &mut vm, now_ms());
            let mut alloc = node.alloc.value.clone();
            if alloc.alloc.claim(self.id, resources, decision.room).is_err() {
                continue;
            }
            let Some(media) = media.give(&mut vm, &mut alloc.alloc, decision.room.node)? else {
                continue;
            };
            check_devices(&vm, 0)?;
            let passthrough = devices::claim_here(scope, &inventory, &mut vm).await?;
            let view = VmView::unseen(Stored {
                value: vm,
                revision: 0,
            });
            let answer = wire::vm(&view, &app.config().domain);
            let vm = &view.record.value;
            let write_set = self.once.write_set(&answer)?.and(beginning(&begun)?).and(volume);
            let mut write_set = write_set.and(media).and(nics).and(passthrough);
            write_set.writes.extend(PendingRecord::writes(&audit_record()));
            let write_set = write_set.and(added.unwrap_or_default());
            let creation = Creation {
                vm,
                node: &node,
                alloc: &alloc,
                basis: &basis,
                used,
                request: self.once.at(),
                write_set: &write_set,
            };
            match scope.store.create_vm(&creation).await? {
                Created::Done(revision) => {
                    app.nodes().learn_claims(
                        &node.name,
                        Stored {
                            value: alloc,
                            revision,
                        },
                    );
                    note_created(app, vm);
                    return Ok(answer);
                }
                Created::NameTaken(holder) => {
                    return Err(name_taken(&self.valid.name, &scope.project.name, holder));
                }
                Created::Replay => {
                    if let Some(earlier) = self.once.earlier().await? {
                        return Ok(earlier);
                    }
                }
                Created::AddressTaken => {}
                Created::Changed {
                    node,
                    absent,
                    revision,
                } => {
                    app.nodes().learn(&node);
                    absent
                        .iter()
                        .for_each(|key| app.nodes().learn_absent(key, revision));
                    root = Root::find(scope, self.request).await?;
                }
            }
            app.metrics().placements_retried.inc();
        }
        Err(ApiError::new(ErrorKind::Unavailable, "too many VMs are being placed at once").hint("try again"))
    }

    /// Chooses a node. The node cache is refreshed before a request is rejected, so that stale data cannot
    /// cause a rejection.
    async fn decide(&self, wanted: &Placement, pick: Pick) -> Result<(Decision, NodeSnapshot), ApiError> {
        let nodes = self.app.nodes();
        if let Ok(found) = nodes.decide(wanted, pick, rand::random()) {
            return Ok(found);
        }
        nodes.refresh(self.scope.store).await?;
        nodes.decide(wanted, pick, rand::random()).map_err(|none| {
            self.app.metrics().placements_refused.inc();
            let is_hopeless = none.rejected.iter().all(|(_, reasons)| reasons.iter().any(holds_on_empty_node));
            let mut error = ApiError::new(ErrorKind::ResourceExhausted, none.to_string());
            let remedy = if is_hopeless && !none.rejected.is_empty() {
                error.reason = Some(hearth_types::ErrorReason::ExceedsEveryNode);
                // The Terraform provider of release 42771329 matches on the end of this text.
                "change the VM or add a node, because no deletion would help"
            } else {
                "request less, delete unused resources or add a node"
            };
            error.hint(format!(
                "{remedy}; `hearth node list` shows free capacity and `hearth vm create --explain` the reasons for each node"
            ))
        })
    }

    fn record(&self, image: Option<&ImageUse>, node: &Name, network_mode: NetworkMode) -> VmRecord {
        let placed = Placed {
            node: node.clone(),
            epoch: 1,
            network_mode,
            address: Ipv4Addr::UNSPECIFIED,
        };
        new_record(self.scope, self.id, self.request, self.valid, image, placed)
    }
}

pub(crate) fn note_created(app: &App, vm: &VmRecord) {
    if app.store().is_dry_run() {
        return;
    }
    app.metrics().vms_created.inc();
    tracing::info!(vm = %vm.id, name = %vm.name, node = %vm.placed.node, address = %vm.placed.address, "VM placed");
}

/// Validates a creation request.
pub(crate) fn validated(app: &App, request: &VmConfig, root: &Root) -> Result<VmRequest, ApiError> {
    let restart = request.restart.unwrap_or_default();
    check_restart_policy(request.ha, restart)?;
    let valid = validate(&raw_request(request, root.least_bytes), &app.config().limits())
        .map_err(|error| refused(&error))?;
    settings::validate(&request.settings, &valid)?;
    Ok(valid)
}

pub(crate) fn check_restart_policy(ha: bool, restart: RestartPolicy) -> Result<(), ApiError> {
    if ha && restart == RestartPolicy::Never {
        return Err(
            invalid("a VM with the restart policy `never` cannot be highly available")
                .hint("omit one of the two options"),
        );
    }
    Ok(())
}

/// Builds the scheduler's placement request, including the VM's placement groups.
pub(crate) fn wishes(
    scope: &Scope<'_>,
    request: &VmConfig,
    valid: &VmRequest,
    image: Option<&ImageUse>,
    basis: &Basis,
) -> Result<Placement, ApiError> {
    let mut groups = Vec::with_capacity(basis.groups.len());
    for (name, group) in &basis.groups {
        match group {
            Some(group) if group.value.members.len() < MAX_MEMBERS => groups.push(group.value.seen()),
            Some(_) => {
                let message = format!("placement group `{name}` has reached its limit of {MAX_MEMBERS} VMs");
                return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                    .hint("create another placement group"));
            }
            None => return Err(missing_group(name.as_str(), &scope.project.name)),
        }
    }
    Ok(Placement {
        groups,
        ..ungrouped(request, valid, image)
    })
}

fn ungrouped(request: &VmConfig, valid: &VmRequest, image: Option<&ImageUse>) -> Placement {
    let mut placement = Placement {
        image: image.map(|image| image.sha256.clone()),
        platform: crate::platform::to_create(&request.settings),
        ..Placement::from(valid)
    };
    placement.features.extend(required_features(&request.settings));
    placement
}

/// Chooses a free address in the given project network or, if there is none, in the shared network for
/// `mode`.
pub(crate) fn choose_address(
    app: &App,
    own: Option<Network>,
    mode: NetworkMode,
    taken: &BTreeSet<Ipv4Addr>,
) -> Result<Ipv4Addr, ApiError> {
    let network = own.unwrap_or(match mode {
        NetworkMode::Routed => app.config().routed_network,
        NetworkMode::User => app.config().user_network,
    });
    network.choose(taken, rand::random()).ok_or_else(|| {
        ApiError::new(
            ErrorKind::ResourceExhausted,
            format!("no free address is left in {network}"),
        )
        .hint("delete unused VMs or configure a larger network")
    })
}

pub(crate) fn name_taken(name: &Name, project: &Name, holder: VmId) -> ApiError {
    let message = format!("VM `{name}` already exists in project `{project}` ({holder})");
    ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another name, or delete that VM first")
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
    let Some(claim) = scope.store.idempotency(scope.project.id, key).await? else {
        return Ok(None);
    };
    if claim.request_sha256.as_deref() != Some(sha256_of(request)?.as_str()) {
        return Err(other_request("create_vm"));
    }
    let view = scope.store.vm(scope.project.id, claim.vm).await?;
    Ok(view.map(|view| wire::vm(&view, &app.config().domain)))
}

pub(crate) async fn usable_image(scope: &Scope<'_>, name: &str) -> Result<Stored<ImageRecord>, ApiError> {
    let missing =
        || invalid(format!("image `{name}` not found")).hint("list images with `hearth image list`");
    let image = crate::image::resolve(scope, name).await?.ok_or_else(missing)?;
    if image.value.deleting {
        return Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("image `{name}` is being deleted"),
        )
        .hint("use another image"));
    }
    Ok(image)
}

pub(crate) fn raw_request(request: &VmConfig, image_disk_bytes: u64) -> RawRequest {
    RawRequest {
        name: request.name.clone(),
        vcpus: request.vcpus,
        memory_bytes: request.memory_bytes,
        disk_bytes: request.disk_bytes,
        image_disk_bytes,
        ssh_keys: request.ssh_keys.clone(),
        user_data: request.user_data.clone(),
        node_selector: request.node_selector.clone(),
        network_mode: request.network_mode.clone(),
        hypervisor: request.hypervisor.clone(),
        architecture: request.architecture.clone(),
        features: request.features.clone(),
        one_cell: request.one_numa_cell,
        groups: request.groups.clone(),
    }
}

pub(crate) fn new_record(
    scope: &Scope<'_>,
    id: VmId,
    request: &VmConfig,
    valid: &VmRequest,
    image: Option<&ImageUse>,
    placed: Placed,
) -> VmRecord {
    VmRecord {
        version: VERSION,
        id,
        project_id: scope.project.id,
        project: scope.project.name.clone(),
        name: valid.name.clone(),
        image: image.cloned(),
        resources: valid.resources,
        labels: request.labels.clone(),
        description: request.description.clone(),
        ssh_keys: valid.ssh_keys.clone(),
        user_data: valid.user_data.clone(),
        hypervisor: valid.hypervisor.clone(),
        desired: if request.start {
            Desired::Running
        } else {
            Desired::Stopped
        },
        forced: false,
        stop_timeout_s: settings::shutdown_timeout_s(&request.settings),
        generation: 1,
        paused: false,
        resets: 0,
        power_generation: 1,
        operation: None,
        placed,
        created_at_ms: now_ms(),
        idempotency_key: None,
        wishes: Wishes {
            node_selector: valid.node_selector.clone(),
            network_mode: valid.network_mode,
            architecture: valid.architecture.clone(),
            features: valid.features.clone(),
            one_cell: valid.one_cell,
        },
        groups: valid.groups.clone(),
        network: None,
        security_groups: BTreeSet::new(),
        nics: Default::default(),
        ha: request.ha,
        restart: request.restart.unwrap_or_default(),
        rescue: None,
        cdroms: Default::default(),
        boot_generation: 0,
        volumes: Vec::new(),
        migration: None,
        spent_epoch: 0,
        pinned_machine_type: None,
        inherited: Default::default(),
        device_claims: Vec::new(),
        snapshots: Default::default(),
        updates: Default::default(),
        hold: None,
        disks: plasmavmc_store::disks::DiskState::new(),
        settings: request.settings.clone(),
    }
}

/// Cancels `work` at the request's deadline. This leaves no partial state, because every change is one
/// transaction.
async fn in_time<T>(ctx: &OpContext, work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    tokio::time::timeout_at(ctx.deadline().into(), work)
        .await
        .unwrap_or_else(|_| {
            let message = "the request timed out and may or may not have taken effect";
            Err(ApiError::new(ErrorKind::DeadlineExceeded, message)
                .hint("retry it with the same idempotency key"))
        })
}

/// Whether a node would be rejected for this reason even if it had no other VMs or volumes.
fn holds_on_empty_node(why: &WhyNot) -> bool {
    match why {
        WhyNot::Vcpus { need, room, .. } => need > room,
        WhyNot::Memory { need, room, .. } | WhyNot::Disk { need, room, .. } => need > room,
        WhyNot::Device(_)
        | WhyNot::Volume(_)
        | WhyNot::Pool(..)
        | WhyNot::Apart(_)
        | WhyNot::Together(_)
        | WhyNot::Cell => false,
        WhyNot::NotAlive
        | WhyNot::NotSchedulable
        | WhyNot::Label(_)
        | WhyNot::NetworkMode(_)
        | WhyNot::Hypervisor(_)
        | WhyNot::Architecture(_)
        | WhyNot::Feature(_)
        | WhyNot::Platform(_)
        | WhyNot::NoPool(_) => true,
    }
}

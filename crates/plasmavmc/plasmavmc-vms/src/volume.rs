//! Volumes: disks that live longer than the VMs they are attached to. What may be done with one is decided by
//! `plasmavmc_core::Volume`; here is who may ask, and what changes with it.

use std::collections::BTreeMap;

use chainfire_client::Retry;
use hearth_api::Pagination;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, PageToken, VmId, VolumeId};
use iam_client::OpContext;
use plasmavmc_client::types::{Volume as Wire, VolumeList};
use plasmavmc_core::{OperationKind, StorageClass, VolumeGoal, VolumeRefused};
use plasmavmc_store::identity::serial;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::operation::{beginning, replacing};
use plasmavmc_store::records::{AllocRecord, VmRecord, VolumeRecord};
use plasmavmc_store::volume::VolumeChange;
use plasmavmc_store::volume_sweep::{can_keep, keeper_for};
use plasmavmc_store::{Stored, keys, unchanged};

use crate::idempotency::{IdempotencyKey, Once};
use crate::vm::DEFAULT_PAGE;
use crate::{App, Scope, operation, wire};

/// The text says what to do after its semicolon.
pub fn refused(why: &VolumeRefused) -> ApiError {
    let kind = match why {
        VolumeRefused::Class(_) | VolumeRefused::Size(_) | VolumeRefused::Shrinks(_) => {
            ErrorKind::InvalidArgument
        }
        VolumeRefused::TooMany => ErrorKind::ResourceExhausted,
        VolumeRefused::Deleting
        | VolumeRefused::InUse(_)
        | VolumeRefused::Attached
        | VolumeRefused::Leaving
        | VolumeRefused::NotAttached
        | VolumeRefused::Elsewhere { .. }
        | VolumeRefused::Boot
        | VolumeRefused::Frozen
        | VolumeRefused::HoldsTheVm => ErrorKind::FailedPrecondition,
    };
    let text = why.to_string();
    match text.split_once("; ") {
        Some((what, hint)) => ApiError::new(kind, what).hint(hint),
        None => ApiError::new(kind, text),
    }
}

fn missing(name: &str, project: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("volume `{name}` not found in project `{project}`"),
    )
    .hint("list volumes with `hearth volume list`")
}

pub async fn find(scope: &Scope<'_>, volume: &str) -> Result<Stored<VolumeRecord>, ApiError> {
    let missing = || missing(volume, &scope.project.name);
    let name: Name = volume.parse().map_err(|_| missing())?;
    let found = scope.store.volume_by_name(scope.project.id, &name).await?;
    found.ok_or_else(missing)
}

/// As it is shown, with the name of its VM.
pub async fn shown(scope: &Scope<'_>, record: &VolumeRecord) -> Result<Wire, ApiError> {
    let vms: Vec<VmId> = record.volume.vm().into_iter().collect();
    let names = scope.store.vm_names(scope.project.id, &vms).await?;
    Ok(wire::volume(record, &names))
}

pub async fn get(app: &App, ctx: &OpContext, project: &str, volume: &str) -> Result<Wire, ApiError> {
    let scope = app.in_project(ctx, "vmc.volume.get", project)?;
    let found = find(&scope, volume).await?;
    shown(&scope, &found.value).await
}

pub async fn list(
    app: &App,
    ctx: &OpContext,
    project: &str,
    page: &Pagination,
) -> Result<VolumeList, ApiError> {
    let scope = app.in_project(ctx, "vmc.volume.list", project)?;
    let (after, size) = (page.after(), page.limit.unwrap_or(DEFAULT_PAGE));
    let (found, next) = scope.store.volumes_page(scope.project.id, after, size).await?;
    let vms: Vec<VmId> = found.iter().filter_map(|one| one.value.volume.vm()).collect();
    let names: BTreeMap<VmId, Name> = scope.store.vm_names(scope.project.id, &vms).await?;
    Ok(VolumeList {
        items: found.iter().map(|one| wire::volume(&one.value, &names)).collect(),
        next_page_token: next.and_then(|last| PageToken::after(&last.to_string()).ok()),
    })
}

/// What a request changes.
#[derive(Default)]
struct DesiredState {
    after: Option<VolumeRecord>,
    /// Its VM as it was, and as it is to be.
    vm: Option<(Stored<VmRecord>, VmRecord)>,
    /// Bytes more of the project's quota, and of the claims of the volume's node.
    more_bytes: u64,
}

/// A request to one volume.
struct Request<'a> {
    app: &'a App,
    ctx: &'a OpContext,
    scope: &'a Scope<'a>,
    once: Once<'a>,
    act: Act<'a>,
    volume: &'a str,
}

/// What is asked of a volume.
#[derive(Clone, Copy)]
enum Act<'a> {
    /// Of which VM.
    Attach(&'a str),
    Detach,
    Resize(u64),
    Delete {
        purge: bool,
    },
}

impl Act<'_> {
    const fn kind(self) -> OperationKind {
        match self {
            Self::Attach(_) => OperationKind::AttachVolume,
            Self::Detach => OperationKind::DetachVolume,
            Self::Resize(_) => OperationKind::ResizeVolume,
            Self::Delete { .. } => OperationKind::DeleteVolume,
        }
    }
}

impl Request<'_> {
    /// Does it, until nobody is faster, and begins an operation.
    async fn run(&self) -> Result<Wire, ApiError> {
        let mut retry = Retry::new();
        while retry.attempt().await.is_ok() {
            if let Some(earlier) = self.once.earlier().await? {
                return Ok(earlier);
            }
            let before = find(self.scope, self.volume).await?;
            let (wanted, goal) = self.decide(&before.value).await?;
            let done = match wanted.after {
                Some(_) => self.write(&before, wanted, goal).await?,
                None => {
                    let answer = shown(self.scope, &before.value).await?;
                    let key = keys::volume(before.value.project_id, before.value.id);
                    let guard = unchanged(&key, before.revision);
                    self.once.keep(&answer, vec![guard]).await?.then_some(answer)
                }
            };
            if let Some(answer) = done {
                return Ok(answer);
            }
        }
        let message = format!("too many concurrent changes to volume `{}`", self.volume);
        Err(ApiError::new(ErrorKind::Unavailable, message).hint("try again"))
    }

    /// What changes, and what has to be so then. `Wanted` without `after`: it is so already.
    async fn decide(&self, record: &VolumeRecord) -> Result<(DesiredState, VolumeGoal), ApiError> {
        match self.act {
            Act::Attach(vm) => self.attached(record, vm).await,
            Act::Detach => self.detached(record).await,
            Act::Resize(size_bytes) => self.resized(record, size_bytes).await,
            Act::Delete { purge } => self.deleted(record, purge).await,
        }
    }

    async fn attached(
        &self,
        record: &VolumeRecord,
        vm: &str,
    ) -> Result<(DesiredState, VolumeGoal), ApiError> {
        let scope = self.scope;
        let found = crate::vm::find(scope, vm).await?;
        let owner = &found.record.value;
        let mut attached = record
            .volume
            .attach(owner.id, owner.placed.node.as_str())
            .map_err(|why| refused(&why))?;
        takes_volumes(scope, owner, record).await?;
        // A restored volume and its original have the same serial number, and the guest must tell them apart.
        if owner.has_serial(&serial(record.id, attached.serial.as_deref())) {
            attached.serial = Some(serial(new_id(), None));
        }
        let after = VolumeRecord {
            volume: attached,
            ..record.clone()
        };
        let with = vm_with(owner, |vm| vm.volumes.push(after.of_vm(vm.generation, false)));
        let goal = VolumeGoal::Attached(owner.id);
        let wanted = DesiredState {
            after: Some(after),
            vm: Some((found.record.clone(), with)),
            more_bytes: 0,
        };
        Ok((wanted, goal))
    }

    async fn detached(&self, record: &VolumeRecord) -> Result<(DesiredState, VolumeGoal), ApiError> {
        let scope = self.scope;
        let leaving = record.volume.detach().map_err(|why| refused(&why))?;
        let Some(holder) = leaving.vm() else {
            return Err(refused(&VolumeRefused::NotAttached));
        };
        let goal = VolumeGoal::Detached(holder);
        if leaving == record.volume {
            return Ok((DesiredState::default(), goal));
        }
        let found = scope.store.vm(scope.project.id, holder).await?;
        let Some(found) = found else {
            // It has gone in this moment, and the volume is free: the next look sees that.
            return Err(refused(&VolumeRefused::NotAttached));
        };
        found.record.value.check_not_held()?;
        if found
            .record
            .value
            .volumes
            .iter()
            .any(|own| own.id == record.id && own.boot)
        {
            return Err(refused(&VolumeRefused::Boot));
        }
        found.record.value.check_detachable(record.id)?;
        let after = VolumeRecord {
            volume: leaving,
            ..record.clone()
        };
        let with = vm_with(&found.record.value, |vm| {
            let generation = vm.generation;
            for own in vm.volumes.iter_mut().filter(|own| own.id == after.id) {
                *own = after.of_vm(generation, true);
            }
        });
        let wanted = DesiredState {
            after: Some(after),
            vm: Some((found.record, with)),
            more_bytes: 0,
        };
        Ok((wanted, goal))
    }

    async fn resized(
        &self,
        record: &VolumeRecord,
        size_bytes: u64,
    ) -> Result<(DesiredState, VolumeGoal), ApiError> {
        let scope = self.scope;
        let goal = VolumeGoal::Size(size_bytes);
        let larger = record.volume.resize(size_bytes).map_err(|why| refused(&why))?;
        if larger == record.volume {
            return Ok((DesiredState::default(), goal));
        }
        let more_bytes = larger.size_bytes - record.volume.size_bytes;
        let mut after = VolumeRecord {
            volume: larger,
            ..record.clone()
        };
        let mut vm = None;
        if let Some(holder) = after.volume.vm()
            && let Some(found) = scope.store.vm(scope.project.id, holder).await?
        {
            let with = vm_with(&found.record.value, |vm| {
                for own in vm.volumes.iter_mut().filter(|own| own.id == after.id) {
                    own.size_bytes = size_bytes;
                }
            });
            vm = Some((found.record, with));
        }
        if after.volume.needs_keeper() {
            let keeper = keeper(scope, &after).await?;
            after.volume = after.volume.keep(&keeper);
        }
        let wanted = DesiredState {
            after: Some(after),
            vm,
            more_bytes,
        };
        Ok((wanted, goal))
    }

    async fn deleted(
        &self,
        record: &VolumeRecord,
        purge: bool,
    ) -> Result<(DesiredState, VolumeGoal), ApiError> {
        let scope = self.scope;
        if purge && record.volume.trash_item.is_some() {
            return Err(crate::trash::already_deleting(&record.name));
        }
        let mut dying = record.volume.delete().map_err(|why| refused(&why))?;
        if dying == record.volume {
            return Ok((DesiredState::default(), VolumeGoal::Gone));
        }
        if let Some(copy) = scope.store.copy_of_volume(record).await? {
            let text = format!("volume `{}` is still being copied from it", copy.name);
            return Err(ApiError::new(ErrorKind::FailedPrecondition, text)
                .hint("try again when the copy is available"));
        }
        let keeper = keeper(scope, record).await?;
        dying.trash_item = self.app.config().trash_item(purge).map(|item| item.to_string());
        let after = VolumeRecord {
            volume: dying.keep(&keeper),
            ..record.clone()
        };
        let wanted = DesiredState {
            after: Some(after),
            ..DesiredState::default()
        };
        Ok((wanted, VolumeGoal::Gone))
    }

    async fn write(
        &self,
        before: &Stored<VolumeRecord>,
        wanted: DesiredState,
        goal: VolumeGoal,
    ) -> Result<Option<Wire>, ApiError> {
        let store = self.scope.store;
        let Some(mut after) = wanted.after else {
            return Ok(None);
        };
        let vm = wanted.vm.as_ref();
        let begun =
            operation::begin_on_volume(self.ctx, self.act.kind(), &mut after, goal, vm.map(|(_, vm)| vm));
        let names = vm.map(|(_, vm)| (vm.id, vm.name.clone())).into_iter().collect();
        let answer = wire::volume(&after, &names);
        let mut write_set = self.once.write_set(&answer)?.and(beginning(&begun)?);
        if let Some(open) = store.open_operation_of_volume(&before.value).await? {
            let ended = open
                .value
                .clone()
                .end(Some(operation::superseded(&begun)), begun.created_at_ms);
            write_set = write_set.and(replacing(&open, &ended)?);
        }
        let quota = match wanted.more_bytes {
            0 => None,
            more => Some(admitted(self.scope, 0, more).await?),
        };
        let alloc = match (&after.volume.node, wanted.more_bytes) {
            (Some(node), 1..) => Some(claimed(self.app, self.scope, node, &after).await?),
            _ => None,
        };
        let change = VolumeChange {
            before: Some(before),
            after: Some(&after),
            vm: vm.map(|(before, after)| (before, after)),
            quota: quota.as_ref().map(|(quota, used)| (quota, *used)),
            alloc: alloc
                .as_ref()
                .map(|(node, after)| (&node.name, &node.alloc, after)),
            write_set,
        };
        Ok(store.change_volume(change).await?.then_some(answer))
    }
}

type Admitted = (
    Stored<plasmavmc_store::records::QuotaRecord>,
    plasmavmc_core::Usage,
);

/// The project's quota, and what is used of it with so much more.
pub async fn admitted(scope: &Scope<'_>, more: u32, bytes: u64) -> Result<Admitted, ApiError> {
    let quota = scope.store.basis(scope.project.id, &[]).await?.quota;
    let used = quota
        .value
        .limits
        .admit_volume(quota.value.used, more, bytes)
        .map_err(|over| {
            ApiError::new(ErrorKind::ResourceExhausted, over.to_string()).hint(
                "request less, delete unused resources or ask for a higher quota; see `hearth quota show`",
            )
        })?;
    Ok((quota, used))
}

/// A node's claims with those of a local volume.
pub async fn claimed(
    app: &App,
    scope: &Scope<'_>,
    node: &str,
    record: &VolumeRecord,
) -> Result<(NodeSnapshot, AllocRecord), ApiError> {
    let gone = || {
        ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("the volume's node {node} no longer exists"),
        )
    };
    let name: Name = node.parse().map_err(|_| gone())?;
    let snapshot = scope.store.node(&name).await?.ok_or_else(gone)?;
    match claim_on(app, &snapshot, record) {
        Some(alloc) => Ok((snapshot, alloc)),
        None => Err(ApiError::new(
            ErrorKind::ResourceExhausted,
            format!("node {node} does not have enough free disk space"),
        )
        .hint("request less or delete unused resources; `hearth node list` shows free capacity")),
    }
}

/// The claims of a node with a volume's in them, if there is room.
pub fn claim_on(app: &App, node: &NodeSnapshot, record: &VolumeRecord) -> Option<AllocRecord> {
    let room = app.config().policy().room(node.info.value.capacity);
    let mut alloc = node.alloc.value.clone();
    alloc
        .alloc
        .claim_volume(record.id, record.volume.size_bytes, room)
        .then_some(alloc)
}

/// A VM with a change of its volumes: a generation of its own.
pub fn vm_with(vm: &VmRecord, change: impl FnOnce(&mut VmRecord)) -> VmRecord {
    let mut after = plasmavmc_store::power::DesiredState::now(vm).of(vm);
    change(&mut after);
    after
}

pub async fn attach(
    app: &App,
    ctx: &OpContext,
    (project, volume): (&str, &str),
    vm: &str,
    key: &IdempotencyKey,
) -> Result<Wire, ApiError> {
    let scope = app.in_project(ctx, "vmc.volume.attach", project)?;
    let once = Once::new(
        scope.store,
        Some(scope.project.id),
        key,
        "attach_volume",
        &(volume, vm),
    )?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once,
        act: Act::Attach(vm),
        volume,
    };
    request.run().await
}

/// Refuses a volume that this VM cannot have.
pub async fn takes_volumes(scope: &Scope<'_>, vm: &VmRecord, record: &VolumeRecord) -> Result<(), ApiError> {
    let precondition = |text: String| ApiError::new(ErrorKind::FailedPrecondition, text);
    if vm.desired == plasmavmc_core::Desired::Deleted {
        return Err(precondition(format!("VM `{}` is being deleted", vm.name)));
    }
    vm.check_not_held()?;
    if vm.volumes.len() >= plasmavmc_core::MAX_VOLUMES_OF_VM {
        return Err(refused(&VolumeRefused::TooMany));
    }
    crate::nic::draft::check_devices(vm, 1)?;
    if vm.hypervisor != plasmavmc_core::Hypervisor::KVM {
        let text = format!(
            "VM `{}` runs on {}, which does not support volumes",
            vm.name,
            vm.hypervisor.as_str()
        );
        return Err(precondition(text).hint("create the VM with the hypervisor `kvm`"));
    }
    let class = record.volume.class;
    if vm.ha && class == StorageClass::Local {
        return Err(refused(&VolumeRefused::HoldsTheVm));
    }
    let node = scope.store.node(&vm.placed.node).await?;
    let Some(node) = node.filter(|node| {
        node.info
            .value
            .features
            .contains(plasmavmc_store::volume_sweep::VOLUMES)
    }) else {
        let text = format!("the agent of node {} is too old for volumes", vm.placed.node);
        return Err(precondition(text).hint("upgrade the agent; its guests keep running"));
    };
    if !node.info.value.storage_classes.contains(&class) {
        let text = format!("node {} has no `{}` storage", vm.placed.node, class.as_str());
        return Err(precondition(text).hint(match class {
            StorageClass::Rbd => "set `ceph` in that agent's configuration; see docs/guides/ceph.md",
            _ => "set `shared_dir` in that agent's configuration; see docs/guides/volumes.md",
        }));
    }
    Ok(())
}

pub async fn detach(
    app: &App,
    ctx: &OpContext,
    project: &str,
    volume: &str,
    key: &IdempotencyKey,
) -> Result<Wire, ApiError> {
    let scope = app.in_project(ctx, "vmc.volume.detach", project)?;
    let once = Once::new(scope.store, Some(scope.project.id), key, "detach_volume", &volume)?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once,
        act: Act::Detach,
        volume,
    };
    request.run().await
}

pub async fn resize(
    app: &App,
    ctx: &OpContext,
    (project, volume): (&str, &str),
    size_bytes: u64,
    key: &IdempotencyKey,
) -> Result<Wire, ApiError> {
    let scope = app.in_project(ctx, "vmc.volume.resize", project)?;
    let once = Once::new(
        scope.store,
        Some(scope.project.id),
        key,
        "resize_volume",
        &(volume, size_bytes),
    )?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once,
        act: Act::Resize(size_bytes),
        volume,
    };
    request.run().await
}

pub async fn delete(
    app: &App,
    ctx: &OpContext,
    project: &str,
    volume: &str,
    purge: bool,
    key: &IdempotencyKey,
) -> Result<Wire, ApiError> {
    let scope = app.in_project(ctx, "vmc.volume.delete", project)?;
    let call = if purge { "purge_volume" } else { "delete_volume" };
    let once = Once::new(scope.store, Some(scope.project.id), key, call, &volume)?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once,
        act: Act::Delete { purge },
        volume,
    };
    request.run().await
}

/// The node that works on a volume that no VM has.
pub async fn keeper(scope: &Scope<'_>, record: &VolumeRecord) -> Result<String, ApiError> {
    let nodes = scope.store.nodes().await?;
    keeper_for(record, &nodes).ok_or_else(|| no_keeper(record.volume.class))
}

pub fn no_keeper(class: StorageClass) -> ApiError {
    let message = format!("no reachable node has `{}` storage", class.as_str());
    let hint = match class {
        StorageClass::Local => "check `hearth node list`; older agents do not support volumes",
        StorageClass::Rbd => "set `ceph` in the agents' configuration; see docs/guides/ceph.md",
        StorageClass::Shared => {
            "set `shared_dir` in the agents' configuration to a directory shared by all nodes; see docs/guides/volumes.md"
        }
    };
    ApiError::new(ErrorKind::FailedPrecondition, message).hint(hint)
}

/// The nodes that can keep a new volume, the emptiest first.
pub fn able(app: &App, nodes: Vec<NodeSnapshot>, class: StorageClass) -> Vec<NodeSnapshot> {
    let mut able: Vec<NodeSnapshot> = nodes
        .into_iter()
        .filter(|node| can_keep(node, class) && node.info.value.schedulable)
        .collect();
    able.sort_by_key(|node| {
        let room = app.config().policy().room(node.info.value.capacity).disk_bytes;
        std::cmp::Reverse(room.saturating_sub(node.alloc.value.alloc.total().disk_bytes))
    });
    able
}

/// An id for a new volume.
pub fn new_id() -> VolumeId {
    VolumeId::from_uuid(uuid::Uuid::now_v7())
}

//! Moves a volume or a root disk to another pool, class or node, either on request or because the volume is
//! being attached to a VM on another node.
//!
//! The *sender* is the node that reads the disk, and the *receiver* is the node that writes the new copy.
//! They may be the same node. A volume's *epoch* is a counter that rises whenever another node may open the
//! volume. The new copy reserves an epoch of its own.

use std::time::Duration;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Labels, Name, VolumeId};
use plasmavmc_client::storage::{DEFAULT_POOL, DiskMove};
use plasmavmc_core::admission::{Activity, Verdict};
use plasmavmc_core::storage::{Location, Move};
use plasmavmc_core::{
    Holder, Hypervisor, OperationKind, StorageClass, Volume, VolumeGoal, VolumeRequestError,
    check_volume_size,
};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::{self, VmRecord, VolumeRecord};
use plasmavmc_store::storage::moves;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::volume::reconciler::can_work_on_class;
use plasmavmc_store::volume::{FAIL_POINTS, VolumeChange};
use plasmavmc_store::{Stored, WriteSet};
use serde_json::json;
use uuid::Uuid;

use super::capacity::{candidate_nodes, quota_after_adding};
use super::replica::check_pool;
use super::volume_response;
use crate::change::admission::Admission;
use crate::change::subject::required_destination;
use crate::change::{Context, PlannedChange, Subject, SubjectIds, operation};
use crate::error::{invalid, precondition, volume_error};
use crate::jobs::Job;
use crate::placement::pools;

const MIB: u64 = 1 << 20;
const SECTOR_BYTES: u64 = 512;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The disk to move.
struct Disk<'a> {
    /// The volume's record as it was read. `None` for a root disk in its VM's directory, which is not a
    /// volume yet.
    stored: Option<&'a Stored<VolumeRecord>>,
    /// A copy of `stored`, or else the record of the volume that the root disk will become.
    record: VolumeRecord,
    vm: Option<&'a VmView>,
}

/// Where a move goes, and which node sends the data.
struct Route {
    to: Location,
    sender: String,
}

/// Plans a request to move a volume.
pub async fn plan_volume(
    cx: &Context<'_>,
    subject: &Subject,
    request: &DiskMove,
) -> Result<PlannedChange, ApiError> {
    let stored = subject.volume()?;
    let disk = Disk {
        stored: Some(stored),
        record: stored.value.clone(),
        vm: subject.vm.as_ref(),
    };
    let planned = disk.plan(cx, request).await?;

    // The response shows the volume at its destination.
    let mut record = planned.volume.clone().unwrap_or_else(|| stored.value.clone());
    match record.volume.moving.take() {
        Some(disk_move) => {
            record.volume.class = disk_move.to.class;
            record.volume.node = disk_move.to.node;
            record.volume.pool = disk_move.to.pool;
        }
        // The volume is already at the destination, so there is no operation to wait for.
        None => record.operation = None,
    }
    Ok(PlannedChange {
        response: json!(volume_response(cx.scope, &record).await?),
        ..planned
    })
}

/// Plans a request to move a VM's root disk.
pub async fn plan_root(
    cx: &Context<'_>,
    view: &VmView,
    request: &DiskMove,
) -> Result<PlannedChange, ApiError> {
    let vm = &view.record.value;

    let stored = match root_volume_id(vm) {
        Some(id) => cx.scope.store.volume(vm.project_id, id).await?,
        None => None,
    };
    let record = match &stored {
        Some(stored) => stored.value.clone(),
        None => root_as_volume(cx, vm).await?,
    };
    let disk = Disk {
        stored: stored.as_ref(),
        record: record.clone(),
        vm: Some(view),
    };
    let planned = disk.plan(cx, request).await?;

    // The operation belongs to the volume, but the response shows it as the VM's. If the disk is already at
    // the destination, there is no operation to wait for.
    let record = planned.volume.as_ref().unwrap_or(&record);
    let is_moving = record.volume.moving.is_some();
    let mut reported_vm = vm.clone();
    reported_vm.operation = if is_moving { record.operation } else { None };
    Ok(PlannedChange {
        response: cx.vm_response(view, &reported_vm),
        volume: None,
        ..planned
    })
}

/// Returns the ID of the volume that is, or is becoming, the VM's root disk.
fn root_volume_id(vm: &VmRecord) -> Option<VolumeId> {
    if let Some(boot_volume) = vm.boot_volume() {
        return Some(boot_volume.id);
    }
    // If a move is in progress and its volume is not attached yet, it is turning the root disk into that
    // volume.
    let move_target = vm.disks.current_move.as_ref()?.to.volume;
    let is_attached = vm.volumes.iter().any(|attachment| attachment.id == move_target);
    if is_attached { None } else { Some(move_target) }
}

/// Names a root volume after its VM. If a volume has that name already, appends `-root-` and the last 8 hex
/// digits of the operation's ID.
async fn root_volume_name(cx: &Context<'_>, vm: &VmRecord) -> Result<Name, ApiError> {
    let is_taken = cx
        .scope
        .store
        .volume_by_name(vm.project_id, &vm.name)
        .await?
        .is_some();
    if !is_taken {
        return Ok(vm.name.clone());
    }
    // A name has at most 63 characters, which leaves 49 for the VM's name.
    let id_suffix = cx.id.as_u128() & 0xffff_ffff;
    let name = format!("{:.49}-root-{id_suffix:08x}", vm.name.as_str());
    name.parse::<Name>()
        .map_err(|error| ApiError::internal("naming a volume", error))
}

/// Returns the record of the volume that a root disk in the VM's directory becomes when it moves.
async fn root_as_volume(cx: &Context<'_>, vm: &VmRecord) -> Result<VolumeRecord, ApiError> {
    // This move creates a volume, which needs its own permission. A request that is planned again after
    // waiting in a queue has no caller to check.
    if let Some(caller) = cx.caller {
        cx.app
            .authorize_in_project(caller, "vmc.volume.create", cx.scope.project.name.as_str())?;
    }
    if vm.hypervisor != Hypervisor::KVM {
        return Err(precondition(format!(
            "a VM on {} cannot boot from a volume",
            vm.hypervisor.as_str()
        ))
        .hint("use the hypervisor `kvm`"));
    }
    let node = vm.placement.node.as_str();
    // The disk keeps its size, which for an imported disk need not be a whole number of MiB.
    let size_bytes = vm.resources.disk_bytes.next_multiple_of(SECTOR_BYTES).max(MIB);
    check_volume_size(size_bytes.next_multiple_of(MIB)).map_err(|reason| volume_error(&reason))?;

    let name = root_volume_name(cx, vm).await?;
    Ok(VolumeRecord {
        version: VERSION,
        id: VolumeId::from_uuid(cx.id),
        project_id: vm.project_id,
        project: vm.project.clone(),
        name,
        volume: Volume {
            // The volume has yet to be created, but the VM already holds it.
            holder: Volume::new_attached(vm.id, node, size_bytes).holder,
            serial: vm.inherited.root_serial.clone(),
            ..Volume::new(StorageClass::Local, node, size_bytes)
        },
        image: vm.image.clone(),
        source: None,
        created_at_ms: now_ms(),
        operation: None,
        labels: Labels::default(),
    })
}

/// Returns the named node, or fails unless it is reachable and has storage of `class`.
fn ready_node<'a>(
    nodes: &'a [NodeSnapshot],
    name: &str,
    class: StorageClass,
) -> Result<&'a NodeSnapshot, ApiError> {
    let reason = match nodes.iter().find(|node| node.name.as_str() == name) {
        Some(node) if can_work_on_class(node, class) => return Ok(node),
        Some(node) if node.alive => format!("node {name} has no `{}` storage", class.as_str()),
        Some(_) => format!("node {name} is unreachable"),
        None => format!("node `{name}` not found"),
    };
    Err(precondition(format!("cannot move the disk: {reason}"))
        .hint("check `hearth node list`; docs/guides/volumes.md describes the classes"))
}

impl Disk<'_> {
    /// Validates the request, fills in its defaults and chooses the sender.
    fn route(&self, cx: &Context<'_>, nodes: &[NodeSnapshot], request: &DiskMove) -> Result<Route, ApiError> {
        if *request == DiskMove::default() {
            return Err(invalid("the move has no destination").hint("give a class, a pool or a node"));
        }
        let volume = &self.record.volume;
        let class = match request.class.as_deref() {
            Some(class) => class
                .parse::<StorageClass>()
                .map_err(|reason| volume_error(&reason))?,
            None => StorageClass::Local,
        };
        let current_pool = if class.is_shared() {
            None
        } else {
            volume.pool.as_deref()
        };
        let pool = pools::parse(request.pool.as_deref().or(current_pool), class)?;

        let requested_node = request
            .node
            .as_deref()
            .map(str::parse::<Name>)
            .transpose()
            .map_err(|error| invalid(format!("invalid node name: {error}")))?
            .map(String::from);
        if requested_node.is_some() && class.is_shared() {
            return Err(invalid("a shared volume cannot be placed on a node")
                .hint("omit the node, or use the class `local`"));
        }
        let vm_node = self.vm.map(|vm| vm.record.value.placement.node.to_string());
        if vm_node.is_some() && requested_node.is_some() && vm_node != requested_node {
            return Err(precondition("a disk of a VM stays on that VM's node")
                .hint("move both with `hearth vm migrate`, or detach the volume first"));
        }

        // The node that has the disk sends it. A detached shared volume is on no node. It is sent by the
        // requested node, or else by the node with the most free space that has both kinds of storage.
        let emptiest_node = || {
            candidate_nodes(cx.app, nodes.to_vec(), class, pool.as_deref())
                .into_iter()
                .find(|node| can_work_on_class(node, volume.class))
                .map(|node| node.name.to_string())
        };
        let sender = vm_node
            .or_else(|| volume.node.clone())
            .or_else(|| requested_node.clone())
            .or_else(emptiest_node);
        let sender = sender.ok_or_else(|| {
            precondition("no reachable node has both the volume's storage and the requested one")
                .hint("check `hearth node list` and `hearth node pools`")
        })?;
        let node = if class.is_shared() {
            None
        } else {
            Some(requested_node.unwrap_or_else(|| sender.clone()))
        };
        Ok(Route {
            to: Location { class, node, pool },
            sender,
        })
    }

    /// Checks that the disk's VM allows a move to `to`.
    fn check_vm(&self, view: &VmView, to: &Location) -> Result<(), ApiError> {
        let vm = &view.record.value;
        let from = self.record.volume.class;
        view.check_disks_present()?;
        // An HA VM without a replica needs shared storage to restart on another node.
        let leaves_shared_storage = from.is_shared() && !to.class.is_shared();
        if vm.ha && vm.disks.replication.is_none() && leaves_shared_storage {
            return Err(volume_error(&VolumeRequestError::PinsHaVm));
        }
        if [from, to.class].contains(&StorageClass::Rbd) {
            self.check_ceph_move(view)?;
        }
        Ok(())
    }

    /// A move to or from Ceph needs a stopped VM, and a disk that is in none of its snapshots.
    fn check_ceph_move(&self, view: &VmView) -> Result<(), ApiError> {
        let vm = &view.record.value;
        if !view.is_off() {
            return Err(
                precondition("a disk moves to or from Ceph only while its VM is stopped")
                    .hint(format!("run `hearth vm stop {} --wait` first", vm.name)),
            );
        }
        // A snapshot lists its data volumes, and always includes the root disk.
        let is_data_volume = vm
            .volumes
            .iter()
            .any(|attachment| attachment.id == self.record.id && !attachment.boot);
        for snapshot in &vm.snapshots.entries {
            if !is_data_volume || snapshot.volumes.contains(&self.record.id) {
                let message = format!("the snapshot `{}` cannot move to or from Ceph", snapshot.name);
                return Err(precondition(message).hint("delete it first"));
            }
        }
        Ok(())
    }

    /// Plans the start of the move. The response is left as `null` for the caller to fill in.
    async fn plan(self, cx: &Context<'_>, request: &DiskMove) -> Result<PlannedChange, ApiError> {
        let nodes = cx.scope.store.nodes().await?;
        let before = &self.record.volume;
        let Route { to, sender } = self.route(cx, &nodes, request)?;
        if before.deleting {
            return Err(volume_error(&VolumeRequestError::Deleting));
        }
        let eventual_location = match &before.moving {
            Some(disk_move) => disk_move.to.clone(),
            None => before.location(),
        };
        if to == eventual_location {
            // The disk is at the destination, or on its way there.
            return Ok(PlannedChange::no_op(json!(null)));
        }

        // Check that both nodes and the VM allow the move.
        ready_node(&nodes, &sender, before.class)?;
        let receiver = ready_node(&nodes, to.node.as_ref().unwrap_or(&sender), to.class)?;
        if let Some(view) = self.vm {
            self.check_vm(view, &to)?;
            check_pool(cx.scope.store, &view.record.value, to.pool.as_deref()).await?;
        }

        // Claim space at the destination.
        let mut after = self.record.clone();
        let mut claims = receiver.alloc.value.clone();
        if !to.class.is_shared() {
            pools::claim(
                cx.app,
                receiver,
                &mut claims.alloc,
                to.pool.as_deref(),
                after.id,
                before.size_bytes,
            )?;
        }

        // Record the move in the volume.
        let mut quota_change = None;
        let volume = &mut after.volume;
        let becomes_volume = self.stored.is_none();
        if becomes_volume {
            // The root disk's new volume is created at the destination, and needs quota.
            volume.class = to.class;
            volume.node = to.node.clone();
            volume.pool = to.pool.clone();
            let added_volumes = 1;
            quota_change = Some(quota_after_adding(cx.scope, added_volumes, volume.size_bytes).await?);
        } else if self.vm.is_none() {
            // The volume is detached. Release it from any node that was still working on it.
            volume.holder = Holder::Nobody;
            if volume.class.is_shared() {
                // The sender may not be the last node that opened the volume, and two nodes must never open
                // a shared volume in the same epoch.
                volume.epoch += 1;
            }
        }
        let disk_move = Move {
            id: cx.id.to_string(),
            epoch: volume.reserve_copy(),
            to,
            sender,
        };
        volume.moving = Some(Box::new(disk_move.clone()));

        // The node of a VM learns of the move from the VM's record. For a detached volume, the receiver gets
        // a task instead.
        let mut vm_after = None;
        let mut write_set = WriteSet::default();
        if let Some(view) = self.vm {
            vm_after = Some(vm_with_move(&view.record.value, &after, &disk_move));
        } else {
            // The sender gets its task later, once the receiver has reported its address.
            let unknown_address = "";
            let task = after.move_task(&disk_move, disk_move.receiver(), unknown_address)?;
            write_set.writes.push(task);
        }

        // Older servers cannot read a new operation kind, so the move is stored as a resize to the same size.
        // The operation ends when the node reports that size for the new copy.
        let new_operation = operation::begin_on_volume(
            cx,
            OperationKind::ResizeVolume,
            &mut after,
            VolumeGoal::Size(before.size_bytes),
            vm_after.as_ref(),
        );
        let change = VolumeChange {
            before: self.stored,
            after: Some(&after),
            vm: self.vm.map(|view| &view.record).zip(vm_after.as_ref()),
            quota: quota_change
                .as_ref()
                .map(|(stored_quota, new_usage)| (stored_quota, *new_usage)),
            alloc: Some((&receiver.name, &receiver.alloc, &claims)),
            write_set,
        };
        Ok(PlannedChange {
            activity: Activity::Move,
            operation: Some(new_operation.with_display_kind(moves::KIND)),
            write_set: change.into_write_set()?,
            fail_points: FAIL_POINTS,
            response: json!(null),
            vm: vm_after,
            volume: Some(after),
        })
    }
}

/// Returns the next generation of the VM's record, which tells its node to carry out the move of `volume`.
fn vm_with_move(vm: &VmRecord, volume: &VolumeRecord, disk_move: &Move) -> VmRecord {
    let mut after = vm.next_generation();
    after.disks.current_move = Some(Box::new(records::DiskMove {
        // The node numbers its requests to finish the move, and has made none yet.
        request: 0,
        id: disk_move.id.clone(),
        to: volume.copy_at(disk_move.to.clone(), disk_move.epoch),
    }));
    after
}

/// Plans the move of a detached volume to `node`, into the pool of the same name or else the default pool.
pub(crate) async fn plan_to_node(
    cx: &Context<'_>,
    stored: &Stored<VolumeRecord>,
    node: &Name,
) -> Result<PlannedChange, ApiError> {
    let destination = cx.scope.store.node(node).await?;
    let destination_pools = destination.map(|node| node.info.value.pools).unwrap_or_default();
    let pool = match stored.value.volume.pool.as_deref() {
        Some(current_pool) if destination_pools.contains_key(current_pool) => current_pool,
        _ => DEFAULT_POOL,
    };
    let mut request = DiskMove::default();
    request.node = Some(node.to_string());
    request.pool = Some(pool.to_owned());
    let disk = Disk {
        stored: Some(stored),
        record: stored.value.clone(),
        vm: None,
    };
    disk.plan(cx, &request).await
}

/// Moves the volume to the VM's node, as the first step of a queued attachment.
#[hearth_service::boxed]
pub(crate) async fn move_to_vm_node(job: &Job, cx: &Context<'_>, ids: SubjectIds) -> Result<(), ApiError> {
    let store = job.store();
    let project = job.record.project_id;
    // The move that was last started or seen in progress. Its result is checked once it has ended.
    let mut awaited_operation = None;
    loop {
        let subject = Subject::read(store, project, ids, &[]).await?;
        let Some(node) = required_destination(&subject) else {
            // The volume needs no move any more.
            return Ok(());
        };
        let stored = subject.volume()?;
        if let Some(disk_move) = &stored.value.volume.moving {
            // A move is in progress. Wait for it.
            awaited_operation = disk_move.id.parse().ok();
            job.step(
                "moving the volume",
                Some(format!("to node {node}, as operation {}", disk_move.id)),
            )
            .await?;
        } else {
            // No move is in progress. Unless the awaited one has failed, start another.
            if let Some(id) = awaited_operation {
                check_move_not_failed(job, id, node).await?;
            }
            awaited_operation = try_start_move(job, cx, stored, node).await?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn check_move_not_failed(job: &Job, operation_id: Uuid, node: &Name) -> Result<(), ApiError> {
    let ended = job.store().operation(job.record.project_id, operation_id).await?;
    match ended.and_then(|ended| ended.value.error) {
        Some(error) => Err(precondition(format!(
            "cannot move the volume to node {node}: {error}"
        ))),
        None => Ok(()),
    }
}

/// Starts a move of a detached volume to `node`, and returns the ID of its operation. Returns `None` if the
/// caller must try again, because other work uses the volume or the transaction has met a conflict.
async fn try_start_move(
    job: &Job,
    cx: &Context<'_>,
    stored: &Stored<VolumeRecord>,
    node: &Name,
) -> Result<Option<Uuid>, ApiError> {
    let store = job.store();
    let id = Uuid::now_v7();
    let subject = Subject {
        vm: None,
        volume: Some(stored.clone()),
    };

    // Other work in progress on the volume may refuse the move, or make it wait.
    let admission = Admission::decide(store, &subject, &[], Activity::Move).await?;
    admission.check(Verdict::Refuse, ErrorKind::FailedPrecondition)?;
    let must_wait = admission.first_with_verdict(Verdict::Queue).is_some();
    if must_wait {
        return Ok(None);
    }

    let guards = [admission.guards, job.guards().await?].concat();
    let planned = plan_to_node(&Context { id, ..*cx }, stored, node).await?;
    let is_committed = planned
        .commit(store, &subject, WriteSet::from_guards(guards))
        .await?;
    if is_committed { Ok(Some(id)) } else { Ok(None) }
}

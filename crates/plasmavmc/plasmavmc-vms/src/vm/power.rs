//! Requests that change a VM's power state, including its deletion.
//!
//! Each request has an operation kind and an *activity*. The kind is stored in the operation's record. The
//! activity decides which other work on the VM the request waits for or cancels. `Activity::Pause` covers
//! every request that keeps the guest's process: pause, resume and reset.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Desired, Hypervisor, OperationKind, Phase};
use plasmavmc_store::records::{ImageRecord, OperationRecord, OperationRef, StateCause, VmRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::power::{BootFrom, DesiredState};
use plasmavmc_store::{Stored, WriteSet, encode, keys, revision_of, unchanged};

use super::settings::{self, MAX_STOP_TIMEOUT_S};
use crate::App;
use crate::change::{Context, PlannedChange, PowerAction};
use crate::error::{already_deleting, invalid, precondition};
use crate::image::usable::usable_disk;
use crate::lookup::check_running;
use crate::volume::protection;
use crate::volume::replica::check_replica_not_last_copy;

pub async fn plan(
    cx: &Context<'_>,
    before: &VmView,
    action: &PowerAction,
) -> Result<PlannedChange, ApiError> {
    let rescue_image = match action {
        PowerAction::Rescue(Some(options)) => Some(usable_disk(cx.scope, &options.image).await?),
        _ => None,
    };
    let old = &before.record.value;
    let (kind, activity) = match action {
        // Starting a running VM can only resume it.
        PowerAction::Start if old.desired == Desired::Running && before.phase() == Phase::Running => {
            (OperationKind::Start, Activity::Pause)
        }
        PowerAction::Start => (OperationKind::Start, Activity::Start),
        PowerAction::Stop(_) => (OperationKind::Stop, Activity::Stop),
        PowerAction::Pause => (OperationKind::Pause, Activity::Pause),
        PowerAction::Resume => (OperationKind::Resume, Activity::Pause),
        PowerAction::Reset => (OperationKind::Reset, Activity::Pause),
        // Older servers cannot read a reboot kind, so a reboot is stored as a reset and shown as "reboot".
        PowerAction::Reboot(_) => (OperationKind::Reset, Activity::Start),
        PowerAction::Rescue(Some(_)) => (OperationKind::Rescue, Activity::Start),
        PowerAction::Rescue(None) => (OperationKind::Unrescue, Activity::Start),
        PowerAction::Delete { .. } => (OperationKind::Delete, Activity::Delete),
    };
    let Some(desired) = desired_state(cx, before, action, rescue_image.as_ref()).await? else {
        return plan_unchanged(cx, before, kind, activity).await;
    };

    let mut after = desired.apply_to(old);
    // A job that is replacing the VM's disks may start the VM when it finishes. A stop cancels that start.
    if kind == OperationKind::Stop {
        after.cancel_pending_start();
    }
    let mut operation = cx.begin_operation(kind, &mut after);
    if matches!(action, PowerAction::Reboot(_)) {
        operation = operation.with_display_kind("reboot");
    }
    let mut extra = match (old.desired, after.desired) {
        (Desired::Stopped, Desired::Running) => claim_for_start(cx.app, &after).await?,
        _ => WriteSet::default(),
    };
    if let Some(image) = &rescue_image {
        extra.guards.push(unchanged(&image.value.key(), image.revision));
    }
    cx.plan_vm_update(activity, operation, before, after, extra)
}

/// Claims again the vCPUs and memory that the VM released when it was stopped. Fails if its node lacks the
/// capacity.
pub async fn claim_for_start(app: &App, vm: &VmRecord) -> Result<WriteSet, ApiError> {
    let mut change = WriteSet::default();
    let Some(node) = app.store().node(&vm.placement.node).await? else {
        return Ok(change);
    };
    let key = keys::node_alloc(&node.name);
    let info = &node.info.value;
    let mut claims = node.alloc.value.clone();
    // An idle VM claims only its disk.
    let idle = false;
    let was_idle = claims.alloc.set_idle(vm.id, idle);
    if was_idle {
        claims.alloc.resize(vm.id, vm.claim());
        let previous = &node.alloc.value.alloc;
        let shortage = app
            .config()
            .policy()
            .shortage(info.capacity, &info.cells, previous, &claims.alloc);
        if let Some(resource) = shortage {
            let message = format!(
                "node {} does not have enough free {resource} to start VM `{}`",
                node.name, vm.name
            );
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint(format!(
                "stop another VM there, or move this one with `hearth vm migrate {}`",
                vm.name
            )));
        }
        change.writes.push(encode(&key, &claims)?);
    }
    // With `release_stopped_vms`, the node's report of the last stop may release the claim concurrently. The
    // claim must therefore be guarded even if it was not written here.
    if app.config().release_stopped_vms || was_idle {
        change.guards.push(unchanged(&key, node.alloc.revision));
    }
    Ok(change)
}

/// Validates the action and returns the VM's new desired state, or `None` if that would not change.
async fn desired_state<'i>(
    cx: &Context<'_>,
    view: &VmView,
    action: &PowerAction,
    rescue_image: Option<&'i Stored<ImageRecord>>,
) -> Result<Option<DesiredState<'i>>, ApiError> {
    let record = &view.record.value;
    let vm = record.name.as_str();
    let current = DesiredState::current(record);
    let forced = false;
    let running = DesiredState::power_change(record, Desired::Running, forced);
    Ok(match action {
        PowerAction::Start => {
            // A guest that has shut itself down is started again.
            let is_off = matches!(view.phase(), Phase::Stopped | Phase::Failed);
            // An explicit start also applies to a guest that waits for its turn in the node's start order.
            let is_queued = view
                .current_observation()
                .is_some_and(|observation| observation.state_cause() == StateCause::StartOrder);
            let needs_start = record.desired != Desired::Running || record.paused || is_off || is_queued;
            needs_start.then_some(running)
        }
        PowerAction::Stop(options) => {
            let stopped = DesiredState {
                stop_timeout_s: stop_timeout(options.timeout_s, &record.settings)?,
                ..DesiredState::power_change(record, Desired::Stopped, options.force)
            };
            let needs_stop = record.desired != Desired::Stopped || (options.force && !record.forced);
            needs_stop.then_some(stopped)
        }
        PowerAction::Pause => {
            check_powered_on(view, vm)?;
            (!record.paused).then_some(DesiredState {
                paused: true,
                ..current
            })
        }
        PowerAction::Resume => {
            check_powered_on(view, vm)?;
            record.paused.then_some(DesiredState {
                paused: false,
                ..current
            })
        }
        PowerAction::Reset => {
            check_powered_on(view, vm)?;
            check_running(view, vm)?;
            Some(DesiredState { resets: 1, ..current })
        }
        PowerAction::Reboot(options) => {
            let stop_timeout_s = stop_timeout(options.timeout_s, &record.settings)?;
            check_powered_on(view, vm)?;
            Some(DesiredState {
                boot: Some(BootFrom::Same),
                stop_timeout_s,
                ..running
            })
        }
        PowerAction::Rescue(_) => {
            // Without `rescue_image`, the request is to leave rescue mode.
            let current_image_id = record.rescue.as_ref().map(|image| image.id);
            let requested_image_id = rescue_image.map(|image| image.value.id);
            let is_same_image = current_image_id == requested_image_id;
            // The VM is already out of rescue mode, or already runs this rescue image.
            if is_same_image && (rescue_image.is_none() || check_powered_on(view, vm).is_ok()) {
                return Ok(None);
            }
            if record.hypervisor != Hypervisor::KVM {
                let message = format!(
                    "VM `{vm}` runs on {}, which does not support rescue mode",
                    record.hypervisor.as_str()
                );
                return Err(precondition(message).hint("stop the VM and open its disk on its node"));
            }
            Some(DesiredState {
                boot: Some(rescue_image.map_or(BootFrom::RootDisk, BootFrom::Rescue)),
                ..running
            })
        }
        PowerAction::Delete { purge } => deleted_state(cx, view, *purge).await?,
    })
}

/// Checks that the VM may be deleted. Returns its new desired state, or `None` if it is being deleted
/// already.
async fn deleted_state(
    cx: &Context<'_>,
    view: &VmView,
    purge: bool,
) -> Result<Option<DesiredState<'static>>, ApiError> {
    let record = &view.record.value;
    settings::check_unprotected(record)?;
    protection::check_volumes_of(cx.scope.store, record, |volume| volume.is_root_disk).await?;
    let is_moving_to_trash = record.disks.trash_item.is_some();
    if purge && is_moving_to_trash {
        return Err(already_deleting(&record.name));
    }
    if record.desired == Desired::Deleted {
        return Ok(None);
    }
    if !purge {
        check_replica_not_last_copy(view)?;
    }

    // There is nothing to keep in the trash if the node has lost the VM, or if the VM is an unfinished clone.
    let is_lost = view.phase() == Phase::Gone && record.boot_volume().is_none();
    let is_unfinished_clone = record.snapshots.clone_source.is_some();
    let skips_trash = purge || is_lost || is_unfinished_clone;
    let trash_item = cx.app.config().trash_item(skips_trash);
    if trash_item.is_some() {
        cx.scope.store.admit_trash_item(record.project_id).await?;
    }
    let forced = true;
    Ok(Some(DesiredState {
        trash_item,
        ..DesiredState::power_change(record, Desired::Deleted, forced)
    }))
}

/// Plans a request that does not change the desired state. If an equivalent operation is open, the response
/// refers to it. Otherwise a new operation is created, which ends once the VM is in its desired state.
async fn plan_unchanged(
    cx: &Context<'_>,
    before: &VmView,
    kind: OperationKind,
    activity: Activity,
) -> Result<PlannedChange, ApiError> {
    let old = &before.record.value;
    let open_operations = cx
        .scope
        .store
        .open_operations(old.project_id, old.operation)
        .await?;
    let mut after = old.clone();
    if kind == OperationKind::Stop {
        after.cancel_pending_start();
    }
    // The operation that creates the VM counts as equivalent, because it too ends when the VM reaches its
    // desired state.
    let is_equivalent =
        |open: &OperationRecord| open.kind_name() == kind.as_str() || open.kind_name() == "create";
    // A request that waited in the VM's queue has no caller, and already has an operation of its own.
    let was_queued = cx.caller.is_none();
    // The cancellation of a pending start must be written, so such a request cannot be a no-op.
    let has_cancelled_start = after.hold != old.hold;
    if !was_queued
        && !has_cancelled_start
        && let Some(Stored { value: open, .. }) = open_operations.last()
        && is_equivalent(open)
    {
        after.operation = Some(OperationRef {
            id: open.id,
            kind: open.kind,
        });
        return Ok(PlannedChange::no_op(cx.vm_response(before, &after)));
    }

    // The node may never report again, so evaluate the new operation against its latest report. The guard
    // ensures that this report is still the latest at the commit.
    let mut operation = cx.begin_operation(kind, &mut after);
    if let Some(observation) = before.current_observation() {
        operation = operation.after_observation(old, observation, now_ms());
    }
    let observed_guard = unchanged(&keys::observed(old.id), revision_of(before.observed.as_ref()));
    let write_set = WriteSet {
        guards: vec![observed_guard],
        writes: vec![encode(&keys::vm(old.project_id, old.id), &after)?],
    };
    let response = cx.vm_response(before, &after);
    // A request that changes nothing must not abort a migration or disk move. `Activity::Metadata` aborts
    // nothing.
    let is_metadata_only =
        old.migration.is_some() || old.disks.current_move.is_some() || kind == OperationKind::Unrescue;
    Ok(PlannedChange {
        activity: if is_metadata_only {
            Activity::Metadata
        } else {
            activity
        },
        operation: Some(operation),
        vm: Some(after),
        write_set,
        ..PlannedChange::no_op(response)
    })
}

fn stop_timeout(timeout_s: Option<u32>, vm_settings: &VmSettings) -> Result<u32, ApiError> {
    let timeout_s = timeout_s.unwrap_or_else(|| settings::shutdown_timeout_s(vm_settings));
    if !(1..=MAX_STOP_TIMEOUT_S).contains(&timeout_s) {
        return Err(invalid(format!("invalid stop timeout of {timeout_s} seconds"))
            .hint("use 1 to 3600 seconds, or force the stop to power off immediately"));
    }
    Ok(timeout_s)
}

/// Fails if the VM is stopped or its guest has powered off.
fn check_powered_on(view: &VmView, vm: &str) -> Result<(), ApiError> {
    let is_off = matches!(view.phase(), Phase::Stopped | Phase::Gone);
    if view.record.value.desired == Desired::Stopped
        || (view.record.value.desired == Desired::Running && is_off)
    {
        let message = format!("VM `{vm}` is not running");
        return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
            .hint(format!("start it with `hearth vm start {vm} --wait`")));
    }
    Ok(())
}

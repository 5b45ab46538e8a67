//! Requests that change a VM's power state, including its deletion.
//!
//! Each request has an operation kind and an *activity*. The kind is stored in the operation's record. The
//! activity decides which other work on the VM the request waits for or cancels. `Activity::Pause` covers
//! every request that keeps the guest's process: pause, resume and reset.
//!
//! A VM's *claim* is the share of its node's vCPUs, memory and disk that is reserved for it. An *observation*
//! is the node's latest report on the VM.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Desired, Hypervisor, OperationKind, Phase};
use plasmavmc_store::records::{ImageRecord, OperationRecord, OperationRef, StateCause, VmRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::power::{BootFrom, DesiredState};
use plasmavmc_store::{Stored, WriteSet, encode, keys, revision_of, unchanged};

use super::nic;
use super::settings::{self, MAX_STOP_TIMEOUT_S};
use crate::App;
use crate::change::{Context, PlannedChange, PowerAction};
use crate::error::{already_deleting, invalid, precondition};
use crate::image::usable::usable_disk;
use crate::lookup::check_running;
use crate::volume::protection;
use crate::volume::replica::check_replica_not_last_copy;

fn kind_and_activity(view: &VmView, action: &PowerAction) -> (OperationKind, Activity) {
    let is_running = view.record.value.desired == Desired::Running && view.phase() == Phase::Running;
    match action {
        // Starting a running VM can only resume it.
        PowerAction::Start if is_running => (OperationKind::Start, Activity::Pause),
        PowerAction::Start => (OperationKind::Start, Activity::Start),
        PowerAction::Stop(_) => (OperationKind::Stop, Activity::Stop),
        PowerAction::Pause => (OperationKind::Pause, Activity::Pause),
        PowerAction::Resume => (OperationKind::Resume, Activity::Pause),
        PowerAction::Reset => (OperationKind::Reset, Activity::Pause),
        // `OperationKind` has no variant for reboots, because older servers could not read one. A reboot is
        // stored as a reset, and shown to users as "reboot".
        PowerAction::Reboot(_) => (OperationKind::Reset, Activity::Start),
        PowerAction::Rescue(Some(_options)) => (OperationKind::Rescue, Activity::Start),
        PowerAction::Rescue(None) => (OperationKind::Unrescue, Activity::Start),
        PowerAction::Delete { .. } => (OperationKind::Delete, Activity::Delete),
    }
}

/// Validates a power request and plans its transaction.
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
    let (kind, activity) = kind_and_activity(before, action);
    let Some(desired) = changed_desired_state(cx, before, action, rescue_image.as_ref()).await? else {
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
    let mut write_set = match (old.desired, after.desired) {
        (Desired::Stopped, Desired::Running) => claim_for_start(cx.app, &after).await?,
        _ => WriteSet::default(),
    };
    let boots = desired.boot.is_some() || (after.desired == Desired::Running && before.is_off());
    if boots {
        write_set = write_set.and(nic::apply_pending(cx.scope, &mut after).await?);
    }
    if let Some(image) = &rescue_image {
        write_set
            .guards
            .push(unchanged(&image.value.key(), image.revision));
    }
    cx.plan_vm_update(activity, operation, before, after, write_set)
}

/// Returns the writes that claim a stopped VM's vCPUs and memory again, if the VM has released them. Fails if
/// its node lacks the capacity.
pub async fn claim_for_start(app: &App, vm: &VmRecord) -> Result<WriteSet, ApiError> {
    let mut change = WriteSet::default();
    let Some(node) = app.store().node(&vm.placement.node).await? else {
        return Ok(change);
    };
    let key = keys::node_alloc(&node.name);
    let info = &node.info.value;
    let mut claims = node.alloc.value.clone();
    // An idle VM claims only its disk. `set_idle` returns whether the flag has changed.
    let is_idle = false;
    let was_idle = claims.alloc.set_idle(vm.id, is_idle);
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
    // With `release_stopped_vms`, a late report of the last stop can release the claim while this start is
    // being planned. The guard detects that, so it is needed even if nothing was written above.
    if app.config().release_stopped_vms || was_idle {
        change.guards.push(unchanged(&key, node.alloc.revision));
    }
    Ok(change)
}

/// Validates the action and returns the VM's new desired state, or `None` if that would not change.
async fn changed_desired_state<'i>(
    cx: &Context<'_>,
    view: &VmView,
    action: &PowerAction,
    rescue_image: Option<&'i Stored<ImageRecord>>,
) -> Result<Option<DesiredState<'i>>, ApiError> {
    let record = &view.record.value;
    let current = DesiredState::current(record);
    let forced = false;
    let running = DesiredState::power_change(record, Desired::Running, forced);
    let changed = match action {
        PowerAction::Start => {
            if !needs_start(view) {
                return Ok(None);
            }
            running
        }
        PowerAction::Stop(options) => {
            let stop_timeout_s = stop_timeout(options.timeout_s, &record.settings)?;
            let escalates_to_forced = options.force && !record.forced;
            if record.desired == Desired::Stopped && !escalates_to_forced {
                return Ok(None);
            }
            DesiredState {
                stop_timeout_s,
                ..DesiredState::power_change(record, Desired::Stopped, options.force)
            }
        }
        PowerAction::Pause | PowerAction::Resume => {
            check_powered_on(view)?;
            let paused = matches!(action, PowerAction::Pause);
            if record.paused == paused {
                return Ok(None);
            }
            DesiredState { paused, ..current }
        }
        PowerAction::Reset => {
            check_powered_on(view)?;
            check_running(view, record.name.as_str())?;
            let additional_resets = 1;
            DesiredState {
                resets: additional_resets,
                ..current
            }
        }
        PowerAction::Reboot(options) => {
            let stop_timeout_s = stop_timeout(options.timeout_s, &record.settings)?;
            check_powered_on(view)?;
            DesiredState {
                boot: Some(BootFrom::Same),
                stop_timeout_s,
                ..running
            }
        }
        PowerAction::Rescue(_) => {
            let (boot_from, is_already_booted) = match rescue_image {
                Some(image) => (BootFrom::Rescue(image), runs_rescue_image(view, &image.value)),
                // A request without an image leaves rescue mode.
                None => (BootFrom::RootDisk, record.rescue.is_none()),
            };
            if is_already_booted {
                return Ok(None);
            }
            check_supports_rescue(record)?;
            DesiredState {
                boot: Some(boot_from),
                ..running
            }
        }
        PowerAction::Delete { purge } => return deleted_state(cx, view, *purge).await,
    };
    Ok(Some(changed))
}

/// Whether a start request has anything to do.
fn needs_start(view: &VmView) -> bool {
    let record = &view.record.value;
    // A guest that has shut itself down is started again.
    let is_off = matches!(view.phase(), Phase::Stopped | Phase::Failed);
    // An explicit start also applies to a guest that waits for its turn in the node's start order.
    let awaits_its_turn = view
        .current_observation()
        .is_some_and(|observation| observation.state_cause() == StateCause::StartOrder);
    record.desired != Desired::Running || record.paused || is_off || awaits_its_turn
}

fn runs_rescue_image(view: &VmView, image: &ImageRecord) -> bool {
    let current_image = view.record.value.rescue.as_ref();
    current_image.is_some_and(|current| current.id == image.id) && check_powered_on(view).is_ok()
}

fn check_supports_rescue(vm: &VmRecord) -> Result<(), ApiError> {
    if vm.hypervisor != Hypervisor::KVM {
        let message = format!(
            "VM `{}` runs on {}, which does not support rescue mode",
            vm.name,
            vm.hypervisor.as_str()
        );
        return Err(precondition(message).hint("stop the VM and open its disk on its node"));
    }
    Ok(())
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
    // The volumes that were created with the VM are deleted with it, so none of them may be protected.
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
    // `hold` is set while the VM's disks are being replaced, and records the pending start. If the stop above
    // has cancelled that start, the record must be written, so the request cannot be a no-op.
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
    // A request that changes nothing must not abort a migration or disk move. It then counts as
    // `Activity::Metadata`, which aborts nothing. So does leaving rescue mode when the VM is not in it.
    let is_moving = old.migration.is_some() || old.disks.current_move.is_some();
    let activity = if is_moving || kind == OperationKind::Unrescue {
        Activity::Metadata
    } else {
        activity
    };
    Ok(PlannedChange {
        activity,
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
fn check_powered_on(view: &VmView) -> Result<(), ApiError> {
    let desired = view.record.value.desired;
    let is_off = matches!(view.phase(), Phase::Stopped | Phase::Gone);
    if desired == Desired::Stopped || (desired == Desired::Running && is_off) {
        let vm = view.record.value.name.as_str();
        let message = format!("VM `{vm}` is not running");
        return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
            .hint(format!("start it with `hearth vm start {vm} --wait`")));
    }
    Ok(())
}

//! What is done to a VM: pause, resume, reset, reboot, rescue. Its node makes it so, as everything that is wanted of a VM.

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::VmRescue;
use plasmavmc_client::update::VmReboot;
use plasmavmc_core::{Desired, Hypervisor, OperationKind, Phase};
use plasmavmc_store::node::RESCUE;
use plasmavmc_store::power::{BootFrom, DesiredState};
use plasmavmc_store::vm::VmView;

use crate::cdrom::usable_disk;
use crate::idempotency::{IdempotencyKey, Once};
use crate::vm::{Request, find, runs, stop_timeout};
use crate::{App, Scope, wire};

/// What an agent says that it can do.
const PAUSE: &str = "pause";
const RESETS: &str = "resets";

/// Lets a guest's CPUs stand still, also when it is only just starting.
pub async fn pause(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.stop", project)?;
    let once = Once::new(scope.store, Some(scope.project.id), key, "pause_vm", &vm)?;
    let can = agent_can(&scope, vm, PAUSE).await?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once: &once,
        kind: OperationKind::Pause,
        vm,
    };
    request
        .change(|view| {
            is_on(view, vm)?;
            let record = &view.record.value;
            if record.paused {
                return Ok(None);
            }
            can_or_refuse(can, view, "pause")?;
            Ok(Some(DesiredState {
                paused: true,
                ..DesiredState::now(record)
            }))
        })
        .await
}

/// Lets a paused guest go on.
pub async fn resume(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.start", project)?;
    let once = Once::new(scope.store, Some(scope.project.id), key, "resume_vm", &vm)?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once: &once,
        kind: OperationKind::Resume,
        vm,
    };
    request
        .change(|view| {
            is_on(view, vm)?;
            let record = &view.record.value;
            Ok(record.paused.then(|| DesiredState {
                paused: false,
                ..DesiredState::now(record)
            }))
        })
        .await
}

/// Presses the reset button of a running VM. Its node does it once, whoever is killed meanwhile.
pub async fn reset(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.stop", project)?;
    let once = Once::new(scope.store, Some(scope.project.id), key, "reset_vm", &vm)?;
    if let Some(earlier) = once.earlier().await? {
        return Ok(earlier);
    }
    if !agent_can(&scope, vm, RESETS).await? {
        let view = find(&scope, vm).await?;
        runs(&view, vm)?;
        // An agent of before resets were counted: it is asked, and its answer waited for.
        app.hub().reset(&view.record.value, key.0.as_deref()).await?;
        let answer = wire::vm(&view, &app.config().domain);
        once.keep(&answer, Vec::new()).await?;
        return Ok(answer);
    }
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once: &once,
        kind: OperationKind::Reset,
        vm,
    };
    request
        .change(|view| {
            is_on(view, vm)?;
            runs(view, vm)?;
            Ok(Some(DesiredState {
                resets: 1,
                ..DesiredState::now(&view.record.value)
            }))
        })
        .await
}

/// Shuts a guest down and starts it again, in a new process and so with its pending changes.
pub async fn reboot(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    how: VmReboot,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.stop", project)?;
    let once = Once::new(scope.store, Some(scope.project.id), key, "reboot_vm", &(vm, how))?;
    let stop_timeout_s = stop_timeout(how.timeout_s)?;
    // Restarting a guest of an earlier generation came with rescue mode.
    let can = agent_can(&scope, vm, RESCUE).await?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once: &once,
        kind: OperationKind::Reset,
        vm,
    };
    request
        .change(|view| {
            is_on(view, vm)?;
            can_or_refuse(can, view, "reboot")?;
            Ok(Some(DesiredState {
                boot: Some(BootFrom::Same),
                stop_timeout_s,
                ..DesiredState::power(&view.record.value, Desired::Running, false)
            }))
        })
        .await
}

/// Starts a VM from another image, or without one from its own disk again.
pub async fn rescue(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    how: Option<&VmRescue>,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    // Not the right to start and stop: whoever chooses what boots can read the disk.
    let scope = app.in_project(ctx, "vmc.vm.create", project)?;
    let once = Once::new(scope.store, Some(scope.project.id), key, "rescue_vm", &(vm, how))?;
    if let Some(earlier) = once.earlier().await? {
        return Ok(earlier);
    }
    let (kind, image) = match how {
        Some(how) => (
            OperationKind::Rescue,
            Some(usable_disk(&scope, &how.image).await?),
        ),
        None => (OperationKind::Unrescue, None),
    };
    let can = agent_can(&scope, vm, RESCUE).await?;
    let request = Request {
        app,
        ctx,
        scope: &scope,
        once: &once,
        kind,
        vm,
    };
    request
        .change(|view| {
            let record = &view.record.value;
            let same =
                record.rescue.as_ref().map(|image| image.id) == image.as_ref().map(|image| image.value.id);
            if same && (image.is_none() || is_on(view, vm).is_ok()) {
                return Ok(None);
            }
            if record.hypervisor != Hypervisor::KVM {
                let message = format!(
                    "VM `{vm}` runs on {}, which does not support rescue mode",
                    record.hypervisor.as_str()
                );
                return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                    .hint("stop the VM and open its disk on its node"));
            }
            can_or_refuse(can, view, "rescue")?;
            Ok(Some(DesiredState {
                boot: Some(image.as_ref().map_or(BootFrom::OwnDisk, BootFrom::Rescue)),
                ..DesiredState::power(record, Desired::Running, false)
            }))
        })
        .await
}

/// Refuses what is off, or has switched itself off.
fn is_on(view: &VmView, vm: &str) -> Result<(), ApiError> {
    let off = matches!(view.phase(), Phase::Stopped | Phase::Gone);
    if view.record.value.desired == Desired::Stopped || (view.record.value.desired == Desired::Running && off)
    {
        let message = format!("VM `{vm}` is not running");
        return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
            .hint(format!("start it with `hearth vm start {vm} --wait`")));
    }
    Ok(())
}

/// Whether the agent of a VM's node can do something.
async fn agent_can(scope: &Scope<'_>, vm: &str, feature: &str) -> Result<bool, ApiError> {
    let view = match find(scope, vm).await {
        Ok(view) => view,
        // Whether it is there is decided where it is changed: it may have been, under this key.
        Err(error) if error.kind == ErrorKind::NotFound => return Ok(true),
        Err(error) => return Err(error),
    };
    let node = scope.store.node(&view.record.value.placed.node).await?;
    Ok(node.is_some_and(|node| node.info.value.features.contains(feature)))
}

fn can_or_refuse(can: bool, view: &VmView, act: &str) -> Result<(), ApiError> {
    if can {
        return Ok(());
    }
    let node = &view.record.value.placed.node;
    let message = format!("the agent of node {node} is too old to {act} a VM");
    Err(ApiError::new(ErrorKind::FailedPrecondition, message)
        .hint("upgrade the agent; its guests keep running"))
}

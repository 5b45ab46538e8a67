//! Implements `--wait` and `--wait-for` for the VM commands.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::ErrorKind;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::settings::VmDetails;

use super::guest;
use super::show::{show, show_with_guest};
use crate::cli::vm::guest::{BootWait, WaitFor};
use crate::cli::wait::Wait;
use crate::commands::env::Env;
use crate::commands::op;
use crate::failure::fail;
use crate::output::{Progress, note};
use crate::vm_wait::{VM_POLL_INTERVAL, wait_settled};

/// Waits for the VM's operation if `--wait` is in effect, then prints the VM.
pub(super) async fn wait_and_show(
    env: &Env,
    client: &PlasmaClient,
    vm: impl Into<VmDetails>,
    wait: &Wait,
) -> Result<()> {
    let vm = vm.into();
    if !wait.wait {
        return show(env, &vm);
    }
    show(env, &wait_for_operation(client, vm, wait).await?)
}

/// Like [`wait_and_show`], for a VM that is starting. With `--wait-for`, it also waits until the guest has booted.
pub(super) async fn boot_and_show(
    env: &Env,
    client: &PlasmaClient,
    vm: VmDetails,
    wait: &Wait,
    boot: &BootWait,
) -> Result<()> {
    let vm = wait_for_boot(client, vm, wait, boot).await?;
    let guest = match boot.wait_for {
        Some(WaitFor::Guest) => guest::info::fetch(client, &vm).await,
        _ => None,
    };
    show_with_guest(env, &vm, guest)
}

pub(super) async fn wait_for_boot(
    client: &PlasmaClient,
    vm: VmDetails,
    wait: &Wait,
    boot: &BootWait,
) -> Result<VmDetails> {
    if !wait.wait && boot.wait_for.is_none() {
        return Ok(vm);
    }
    let started = Instant::now();
    let vm = wait_for_operation(client, vm, wait).await?;
    let remaining = Duration::from_secs(wait.timeout).saturating_sub(started.elapsed());
    guest::boot::wait(client, &vm.project, &vm.name, boot.wait_for, remaining).await?;
    Ok(vm)
}

pub(super) async fn wait_for_operation(
    client: &PlasmaClient,
    vm: VmDetails,
    wait: &Wait,
) -> Result<VmDetails> {
    let mut progress = Progress::new();
    let limit = Duration::from_secs(wait.timeout);
    let vm = match &vm.operation {
        Some(operation) => {
            let finished = op::wait(client, &vm.project, operation, limit, &mut progress).await?;
            if let Some(detail) = &finished.detail {
                note(detail);
            }
            client.get_vm_details(&vm.project, &vm.name).await?
        }
        // Older servers have no operations, so poll the VM's state instead.
        None => wait_settled(client, &vm.project, &vm.name, limit, &mut progress)
            .await?
            .into(),
    };
    Ok(vm)
}

pub(super) async fn wait_for_deletion(client: &PlasmaClient, vm: &VmDetails, wait: &Wait) -> Result<()> {
    let project = &vm.project;
    let name = &vm.name;
    if !wait.wait {
        note(format!("deleting the VM `{name}`"));
        if let Some(id) = &vm.operation
            && let Ok(operation) = client.get_operation(project, id).await
            && let Some(detail) = operation.detail
        {
            note(detail);
        }
        return Ok(());
    }

    let mut progress = Progress::new();
    let limit = Duration::from_secs(wait.timeout);
    if let Some(operation) = &vm.operation {
        op::wait(client, project, operation, limit, &mut progress).await?;
        drop(progress);
        note(format!("deleted the VM `{name}`"));
        return Ok(());
    }
    // Older servers have no operations, so poll until the VM is gone.
    let started = Instant::now();
    while started.elapsed() < limit {
        match client.get_vm(project, name).await {
            Err(error) if error.is_not_found() => {
                drop(progress);
                note(format!("deleted the VM `{name}`"));
                return Ok(());
            }
            // Another client has created a new VM with the same name, so the original has been deleted.
            Ok(current) if current.id != vm.id => return Ok(()),
            Ok(current) => progress.show(format!("{name}: {}", current.state)),
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => {
                progress.show(format!("{name}: waiting for PlasmaVMC"));
            }
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(VM_POLL_INTERVAL).await;
    }
    Err(fail(
        ErrorKind::DeadlineExceeded,
        format!("the VM `{name}` was still being deleted after {} s", wait.timeout),
        "the deletion continues; run the command again to resume waiting",
    ))
}

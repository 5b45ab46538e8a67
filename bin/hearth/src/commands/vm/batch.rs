//! Commands that take several VMs: power, migration and deletion.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::Result;
use hearth_types::{ErrorKind, ListOptions, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::migration::MigrationRequest;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::VmStop;
use plasmavmc_client::update::VmReboot;
use sha2::{Digest, Sha256};

use super::name::parse_vm_name;
use super::wait::{boot_and_show, wait_for_boot, wait_for_deletion, wait_for_operation};
use crate::cli::vm::Vms;
use crate::cli::vm::guest::{BootWait, WaitFor};
use crate::cli::wait::Wait;
use crate::commands::env::Env;
use crate::commands::listing;
use crate::commands::trash;
use crate::failure::{self, fail};
use crate::output::note;

pub(super) enum Action {
    Start(BootWait),
    Stop(VmStop),
    Reboot(VmReboot),
    Reset,
    Migrate(MigrationRequest),
    Pause,
    Resume,
    Delete { purge: bool },
}

impl Action {
    async fn request(&self, client: &PlasmaClient, project: &Name, name: &Name) -> Result<VmDetails> {
        Ok(match self {
            Self::Start(_) => client.start_vm(project, name).await?.into(),
            Self::Stop(options) => client.stop_vm(project, name, options).await?.into(),
            Self::Reboot(options) => client.reboot_vm(project, name, options).await?,
            Self::Reset => client.reset_vm(project, name).await?.into(),
            Self::Migrate(options) => client.request_migration(project, name, options).await?.into(),
            Self::Pause => client.pause_vm(project, name).await?.into(),
            Self::Resume => client.resume_vm(project, name).await?.into(),
            Self::Delete { purge: true } => client.purge_vm(project, name).await?.into(),
            Self::Delete { purge: false } => client.delete_vm(project, name).await?.into(),
        })
    }

    /// Waits for the action to finish if `--wait` is in effect. Returns the VM to print, or `None` after a
    /// deletion.
    async fn finish(&self, client: &PlasmaClient, vm: VmDetails, wait: &Wait) -> Result<Option<VmDetails>> {
        match self {
            Self::Delete { purge } => {
                wait_for_deletion(client, &vm, wait).await?;
                if !purge {
                    note(trash::undo_advice(&vm.name));
                }
                Ok(None)
            }
            Self::Start(boot) => Ok(Some(wait_for_boot(client, vm, wait, boot).await?)),
            _ if wait.wait => Ok(Some(wait_for_operation(client, vm, wait).await?)),
            _ => Ok(Some(vm)),
        }
    }
}

/// Applies `action` to the selected VMs. The action is requested for all VMs before the command waits for any
/// of them, and a failure for one VM does not stop the others.
pub(super) async fn run(
    env: &Env,
    client: &PlasmaClient,
    project: &Name,
    vms: Vms,
    action: Action,
    wait: Wait,
) -> Result<()> {
    // The JSON of a single VM is an object, and an error is returned as it is instead of being summarized.
    if let [name] = &vms.names[..] {
        let vm = action.request(client, project, &parse_vm_name(name)?).await?;
        if let Action::Start(boot) = &action
            && boot.wait_for == Some(WaitFor::Guest)
        {
            return boot_and_show(env, client, vm, &wait, boot).await;
        }
        if let Some(vm) = action.finish(client, vm, &wait).await? {
            env.out.row(&vm)?;
        }
        return Ok(());
    }

    let names = select(client, project, &vms).await?;
    let mut in_progress = Vec::new();
    let mut finished_vms = Vec::new();
    let mut failed = Vec::new();
    let mut first_error_kind = None;
    let mut report_failure = |name: &Name, error: anyhow::Error| {
        first_error_kind = first_error_kind.or(failure::kind(&error));
        failed.push(name.to_string());
        failure::print(&error.context(name.clone()), env.out.format);
    };
    for name in &names {
        // Each request needs its own idempotency key, so derive one per VM.
        let client = match &env.global.idempotency_key {
            Some(key) => {
                let vm_key = hex::encode(Sha256::digest(format!("{key}/{name}")));
                client.with_idempotency_key(&vm_key)
            }
            None => client.clone(),
        };
        match action.request(&client, project, name).await {
            Ok(vm) => in_progress.push((name, vm)),
            Err(error) => report_failure(name, error),
        }
    }

    let started = Instant::now();
    for (name, vm) in in_progress {
        // All VMs share one timeout. Each gets at least one second of it, so that a VM that has already
        // finished counts as done even after the timeout has passed.
        let timeout = wait.timeout.saturating_sub(started.elapsed().as_secs()).max(1);
        match action.finish(client, vm, &Wait { timeout, ..wait }).await {
            Ok(Some(vm)) => finished_vms.push(vm),
            // The VM was deleted.
            Ok(None) => {}
            Err(error) => report_failure(name, error),
        }
    }
    if !matches!(action, Action::Delete { .. }) {
        env.out.list(&finished_vms)?;
    }
    if failed.is_empty() {
        return Ok(());
    }

    let message = format!(
        "{} of {} VMs failed: {}",
        failed.len(),
        names.len(),
        failed.join(", ")
    );
    Err(fail(
        first_error_kind.unwrap_or(ErrorKind::Internal),
        message,
        "see the errors above; `hearth operation list` shows what is still running",
    ))
}

/// Returns the named VMs in order and without duplicates or, if none is named, the VMs that match the
/// selector.
async fn select(client: &PlasmaClient, project: &Name, vms: &Vms) -> Result<Vec<Name>> {
    if !vms.names.is_empty() {
        let mut seen = BTreeSet::new();
        return vms
            .names
            .iter()
            .filter(|name| seen.insert(*name))
            .map(|name| parse_vm_name(name))
            .collect();
    }
    let options = ListOptions {
        label_selector: vms.selector.combined(),
        ..ListOptions::default()
    };
    let mut matching = listing::fetch(client, &options, async |client| {
        client.all_vms(project, usize::MAX).await
    })
    .await?;
    // A server of an earlier release returns all VMs.
    matching.retain(|vm| options.label_selector.matches(&vm.labels));
    if matching.is_empty() {
        note(format!("no VM of the project `{project}` matches the selector"));
    }
    Ok(matching.into_iter().map(|vm| vm.name).collect())
}

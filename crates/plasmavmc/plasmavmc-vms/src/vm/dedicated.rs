//! Validates huge pages and pinned vCPUs, and decides who may have them.
//!
//! No other guest can use these while a VM runs, so only the projects that the operator has listed get them. The
//! project's quota of memory and vCPUs limits how many.

use feature_tables::tables::plasmavmc::DEDICATED_RESOURCES;
use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_core::{Hypervisor, VmRequest};
use plasmavmc_hub::config::PlasmaConfig;
use plasmavmc_store::records::VmRecord;

use crate::error::invalid;
use crate::{App, Scope};

fn is_used(settings: &VmSettings) -> bool {
    settings.huge_pages.is_some() || settings.pinned_cpus
}

pub(super) fn check(settings: &VmSettings, vm: &VmRequest) -> Result<(), ApiError> {
    if is_used(settings) && vm.hypervisor != Hypervisor::KVM {
        let message = format!(
            "a VM on {} cannot have huge pages or pinned vCPUs",
            vm.hypervisor.as_str()
        );
        return Err(invalid(message).hint("use the hypervisor `kvm`, or omit those settings"));
    }
    let size = vm.resources;
    if let Some(pages) = settings.huge_pages {
        if !size.memory_bytes.is_multiple_of(pages.bytes()) {
            let message = format!(
                "{} MiB of memory are not a whole number of huge pages of {} MiB",
                size.memory_bytes >> 20,
                pages.bytes() >> 20
            );
            return Err(invalid(message).hint("change `--memory` or `--huge-pages`"));
        }
        if settings
            .max_memory_bytes
            .is_some_and(|max| max > size.memory_bytes)
        {
            return Err(
                invalid("a guest with huge pages cannot get more memory by hot-plug")
                    .hint("lower `--max-memory` to the VM's memory"),
            );
        }
    }
    if settings.pinned_cpus && settings.max_vcpus.is_some_and(|max| max > size.vcpus) {
        return Err(invalid("a guest with pinned vCPUs cannot get more by hot-plug")
            .hint("lower `--max-cpus` to the VM's number of CPUs"));
    }
    Ok(())
}

fn is_allowed(config: &PlasmaConfig, project: &str) -> bool {
    config
        .dedicated_resource_projects
        .iter()
        .any(|name| name == project)
}

/// Clears the settings of a VM that returns from the trash into a project that may not have them. Returns whether
/// it had any.
pub(crate) fn clear_unless_allowed(config: &PlasmaConfig, vm: &mut VmRecord) -> bool {
    if !is_used(&vm.settings) || is_allowed(config, vm.project.as_str()) {
        return false;
    }
    vm.settings.huge_pages = None;
    vm.settings.pinned_cpus = false;
    true
}

/// Fails if a new VM of the project may not have these settings.
pub(super) async fn admit(app: &App, scope: &Scope<'_>, settings: &VmSettings) -> Result<(), ApiError> {
    if !is_used(settings) {
        return Ok(());
    }
    scope.require(&DEDICATED_RESOURCES).await?;
    let project = scope.project.name.as_str();
    if is_allowed(app.config(), project) {
        return Ok(());
    }
    let message = format!("project `{project}` may not use huge pages or pinned vCPUs");
    Err(ApiError::new(ErrorKind::PermissionDenied, message)
        .hint("ask a cluster administrator to add it to the setting `plasmavmc.dedicated_resource_projects`"))
}

/// Like [`admit`], for a change. A project that is no longer listed keeps what it has, but gets no more.
pub(super) async fn admit_change(
    app: &App,
    scope: &Scope<'_>,
    old: &VmRecord,
    new: &VmRecord,
) -> Result<(), ApiError> {
    let pages = new.settings.huge_pages;
    let takes_more_pages = pages.is_some()
        && (pages != old.settings.huge_pages || new.resources.memory_bytes > old.resources.memory_bytes);
    let takes_more_cpus =
        new.settings.pinned_cpus && (!old.settings.pinned_cpus || new.resources.vcpus > old.resources.vcpus);
    if takes_more_pages || takes_more_cpus {
        admit(app, scope, &new.settings).await?;
    }
    Ok(())
}

//! `hearth project quota`: shows and sets project quotas and the default quota.
//!
//! Two services store the limits. PlasmaVMC, the VM service, stores a project's own numeric limits on VMs,
//! volumes and addresses. Aegis, the identity service, stores all other limits and the default quota. Aegis
//! also lists the quotas of all kinds together.

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use iam_client::ClientError;
use iam_client::projects::wire::{ResourceQuota, ResourceQuotas, ResourceQuotasUpdate};
use iam_client::projects::{Limits, ResourceKind as Kind};
use plasmavmc_client::edge::NetworkQuota;
use plasmavmc_client::types::Quota;
use serde::Serialize;

use super::env::Env;
use crate::cli::quota::{DefaultQuota, Limit, Quota as Command, QuotaSetting};
use crate::output::{bytes, note};

/// The limits that the user asked to change.
type Settings = [(Kind, QuotaSetting)];

/// The quotas of a project that PlasmaVMC stores.
struct PlasmaQuotas {
    compute: Quota,
    network: NetworkQuota,
}

/// All quotas of a project. `compute` and `network` are `None` in a cluster without PlasmaVMC.
#[derive(Serialize)]
struct Quotas<'a> {
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    compute: Option<&'a Quota>,
    network: Option<NetworkQuota>,
    resources: &'a [ResourceQuota],
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    match command {
        Command::Show => update_and_show_project(env, &[]).await,
        Command::Set(args) => update_and_show_project(env, &args.settings()).await,
        Command::Default(DefaultQuota::Show) => update_and_show_default(env, &[]).await,
        Command::Default(DefaultQuota::Set(args)) => update_and_show_default(env, &args.settings()).await,
    }
}

/// Applies the settings, if any, to the default quota, and prints that quota.
async fn update_and_show_default(env: &Env, settings: &Settings) -> Result<()> {
    let no_project = None;
    let defaults = apply_in_aegis(env, no_project, settings).await?;
    let format_limit = |resource: &ResourceQuota| match resource.limit {
        Some(limit) => format_amount(resource, limit),
        None => "no limit".to_owned(),
    };
    let lines: Vec<_> = defaults
        .resources
        .iter()
        .map(|resource| (label(resource), format_limit(resource)))
        .collect();
    print_labelled(env, &defaults, &lines)
}

/// Returns whether PlasmaVMC stores a project's limit of this kind. Only those kinds have a `limit_route`.
fn is_stored_in_plasmavmc(kind: Kind) -> bool {
    kind.info().limit_route.is_some()
}

/// Applies the settings, if any, to the current project, and prints its quotas.
async fn update_and_show_project(env: &Env, settings: &Settings) -> Result<()> {
    let project = env.project()?;

    // Apply the settings, first in PlasmaVMC and then in Aegis.
    let mut plasmavmc_quotas = None;
    if settings.iter().any(|(kind, _)| is_stored_in_plasmavmc(*kind)) {
        plasmavmc_quotas = Some(apply_in_plasmavmc(env, &project, settings).await?);
    }
    let aegis_settings = settings_for_aegis(settings);
    let aegis_result = match apply_in_aegis(env, Some(&project), &aegis_settings).await {
        Ok(quotas) => Ok(quotas),
        // A harmless error becomes a warning below.
        Err(error) if is_aegis_error_harmless(&error, &aegis_settings) => Err(error),
        Err(error) => return Err(error),
    };

    // Read PlasmaVMC's limits too, unless Aegis's list shows that the cluster has no PlasmaVMC.
    let is_without_plasmavmc = aegis_result.as_ref().is_ok_and(|quotas| !has_vm_quota(quotas));
    if plasmavmc_quotas.is_none() && !is_without_plasmavmc {
        let no_changes: &Settings = &[];
        plasmavmc_quotas = Some(apply_in_plasmavmc(env, &project, no_changes).await?);
    }

    // If Aegis failed, show what PlasmaVMC knows.
    let (resources, warnings) = match aegis_result {
        Ok(quotas) => (quotas.resources, quotas.warnings),
        Err(error) => {
            let resources = match &plasmavmc_quotas {
                Some(quotas) => Vec::from(quotas_from_plasmavmc(&quotas.compute, &quotas.network)),
                None => Vec::new(),
            };
            (resources, vec![error.to_string()])
        }
    };
    for warning in warnings {
        note(format!("warning: some quotas are not shown: {warning}"));
    }
    show_project(env, &project, &resources, plasmavmc_quotas)
}

/// Returns every setting except the numeric limits that PlasmaVMC stores. Aegis does receive `default` and
/// `none` for PlasmaVMC's kinds, because it records whether the default quota applies.
fn settings_for_aegis(settings: &Settings) -> Vec<(Kind, QuotaSetting)> {
    let mut aegis_settings = settings.to_vec();
    aegis_settings.retain(|(kind, setting)| {
        let is_numeric = matches!(setting, QuotaSetting::Explicit(Limit(Some(_))));
        !(is_stored_in_plasmavmc(*kind) && is_numeric)
    });
    aegis_settings
}

fn has_vm_quota(quotas: &ResourceQuotas) -> bool {
    let vm_kind = Kind::Vms.info().name;
    quotas.resources.iter().any(|resource| resource.kind == vm_kind)
}

fn show_project(
    env: &Env,
    project: &Name,
    resources: &[ResourceQuota],
    plasmavmc_quotas: Option<PlasmaQuotas>,
) -> Result<()> {
    let mut lines = vec![("project".to_owned(), project.to_string())];
    for resource in resources {
        lines.push((label(resource), format_usage(resource)));
    }
    let (compute, network) = match plasmavmc_quotas {
        Some(quotas) => (Some(quotas.compute), Some(quotas.network)),
        None => (None, None),
    };
    let all_quotas = Quotas {
        compute: compute.as_ref(),
        network,
        resources,
    };
    print_labelled(env, &all_quotas, &lines)
}

/// Returns whether the user's changes are in effect even though Aegis failed to apply `aegis_settings`.
fn is_aegis_error_harmless(error: &anyhow::Error, aegis_settings: &Settings) -> bool {
    if aegis_settings.is_empty() {
        return true;
    }
    // An Aegis that is too old for quotas responds with 404. There is then no default quota either, so
    // removing the limit in PlasmaVMC is all that `default` or `none` needs.
    let has_only_plasmavmc_kinds = aegis_settings
        .iter()
        .all(|(kind, _)| is_stored_in_plasmavmc(*kind));
    has_only_plasmavmc_kinds && is_not_found(error)
}

fn is_not_found(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(
            ClientError::Api {
                kind: ErrorKind::NotFound,
                ..
            } | ClientError::Unexpected { status: 404 }
        )
    )
}

/// Applies the settings, if any, to a project or, without one, to the default quota. Returns the resulting
/// quotas.
async fn apply_in_aegis(env: &Env, project: Option<&Name>, settings: &Settings) -> Result<ResourceQuotas> {
    let aegis = env.context.aegis().await?;
    if settings.is_empty() {
        return Ok(aegis.quotas(project).await?);
    }
    let mut update = ResourceQuotasUpdate::default();
    for (kind, setting) in settings {
        let name = kind.info().name.to_owned();
        match *setting {
            QuotaSetting::Default => update.reset.push(name),
            QuotaSetting::Explicit(Limit(None)) => update.unlimited.push(name),
            QuotaSetting::Explicit(Limit(Some(limit))) => {
                update.limits.insert(name, limit);
            }
        }
    }
    Ok(aegis.update_quotas(project, &update).await?)
}

/// Applies the settings that PlasmaVMC stores, and returns the resulting quotas.
async fn apply_in_plasmavmc(env: &Env, project: &Name, settings: &Settings) -> Result<PlasmaQuotas> {
    let client = env.plasmavmc().await?;
    let mut compute = client.get_quota(project).await?;
    let mut network = match client.get_network_quota(project).await {
        // An older server has neither floating IPs nor load balancers, and so no quota for them.
        Err(error) if error.is_not_found() => NetworkQuota::default(),
        other => other?,
    };
    let mut compute_limits = compute.limits;
    let mut network_limits = network.limits;
    for (kind, setting) in settings {
        // PlasmaVMC has no defaults: both `default` and `none` remove the project's own limit.
        let limit = match setting {
            QuotaSetting::Default => None,
            QuotaSetting::Explicit(Limit(limit)) => *limit,
        };
        let limit_as_u32 = || limit.map(u32::try_from).transpose();
        match kind {
            Kind::Vms => compute_limits.vms = limit_as_u32()?,
            Kind::Vcpus => compute_limits.vcpus = limit_as_u32()?,
            Kind::MemoryBytes => compute_limits.memory_bytes = limit,
            Kind::DiskBytes => compute_limits.disk_bytes = limit,
            Kind::Volumes => compute_limits.volumes = limit_as_u32()?,
            Kind::VolumeBytes => compute_limits.volume_bytes = limit,
            Kind::FloatingIps => network_limits.floating_ips = limit_as_u32()?,
            Kind::LoadBalancers => network_limits.load_balancers = limit_as_u32()?,
            // Aegis stores the other kinds.
            _ => {}
        }
    }
    if network_limits != network.limits {
        // The request for the compute limits below uses the command's idempotency key, so derive another.
        let network_client = match &env.global.idempotency_key {
            Some(key) => client.with_idempotency_key(&format!("{key}-network")),
            None => client.clone(),
        };
        network = network_client.set_network_quota(project, &network_limits).await?;
    }
    if !settings.is_empty() {
        compute = client.set_quota(project, &compute_limits).await?;
    }
    Ok(PlasmaQuotas { compute, network })
}

/// Builds the quota list from PlasmaVMC's data alone, for when the request to Aegis failed.
fn quotas_from_plasmavmc(quota: &Quota, network: &NetworkQuota) -> [ResourceQuota; 8] {
    let size_quota = |kind, used, limit| {
        let mut resource = ResourceQuota::new(kind, &Limits::default(), Some(used));
        resource.limit = limit;
        resource.is_default = false;
        resource
    };
    let count_quota =
        |kind, used: u32, limit: Option<u32>| size_quota(kind, used.into(), limit.map(u64::from));
    [
        count_quota(Kind::Vms, quota.vms_used, quota.limits.vms),
        count_quota(Kind::Vcpus, quota.vcpus_used, quota.limits.vcpus),
        size_quota(
            Kind::MemoryBytes,
            quota.memory_bytes_used,
            quota.limits.memory_bytes,
        ),
        size_quota(Kind::DiskBytes, quota.disk_bytes_used, quota.limits.disk_bytes),
        count_quota(Kind::Volumes, quota.volumes_used, quota.limits.volumes),
        size_quota(
            Kind::VolumeBytes,
            quota.volume_bytes_used,
            quota.limits.volume_bytes,
        ),
        count_quota(
            Kind::FloatingIps,
            network.floating_ips_used,
            network.limits.floating_ips,
        ),
        count_quota(
            Kind::LoadBalancers,
            network.load_balancers_used,
            network.limits.load_balancers,
        ),
    ]
}

fn label(resource: &ResourceQuota) -> String {
    match Kind::named(&resource.kind) {
        Some(Kind::Vcpus) => "cpus".to_owned(),
        Some(Kind::DiskBytes) => "disk".to_owned(),
        _ => resource.description.to_lowercase(),
    }
}

fn format_amount(resource: &ResourceQuota, value: u64) -> String {
    const TIB: u64 = 1 << 40;
    if !resource.kind.ends_with("_bytes") {
        value.to_string()
    } else if value > 0 && value.is_multiple_of(TIB) {
        hearth_text::format::exact_size(value)
    } else {
        bytes(value)
    }
}

fn format_usage(resource: &ResourceQuota) -> String {
    let used = resource
        .used
        .map_or_else(|| "unknown".to_owned(), |used| format_amount(resource, used));
    let origin = if resource.is_default { " (default)" } else { "" };
    match resource.limit {
        Some(limit) => format!("{used} of {}{origin}", format_amount(resource, limit)),
        None => format!("{used}, no limit"),
    }
}

fn print_labelled(env: &Env, value: &impl Serialize, lines: &[(String, String)]) -> Result<()> {
    let lines: Vec<_> = lines
        .iter()
        .map(|(label, text)| (label.as_str(), text.clone()))
        .collect();
    env.out.show(value, &lines)
}

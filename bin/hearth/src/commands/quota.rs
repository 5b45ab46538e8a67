//! `hearth quota`: shows and sets project quotas and the default quota.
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

type Settings = [(Kind, QuotaSetting)];

/// Passed to an `apply_*` function to read the quotas without changing them.
const NO_CHANGES: &Settings = &[];
/// Passed to [`apply_in_aegis`] in place of a project to select the default quota.
const DEFAULT_QUOTA: Option<&Name> = None;

/// All quotas of a project. `compute` and `network` are `None` in a cluster without PlasmaVMC.
#[derive(Serialize)]
struct Quotas<'a> {
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    compute: Option<&'a Quota>,
    network: Option<NetworkQuota>,
    resources: &'a [ResourceQuota],
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let defaults = match command {
        Command::Show => return apply_and_show_project(env, NO_CHANGES).await,
        Command::Set(args) => return apply_and_show_project(env, &args.settings()).await,
        Command::Default(DefaultQuota::Show) => apply_in_aegis(env, DEFAULT_QUOTA, NO_CHANGES).await?,
        Command::Default(DefaultQuota::Set(args)) => {
            apply_in_aegis(env, DEFAULT_QUOTA, &args.settings()).await?
        }
    };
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
async fn apply_and_show_project(env: &Env, settings: &Settings) -> Result<()> {
    let project = env.project()?;
    let mut plasmavmc_quotas = None;
    if settings.iter().any(|(kind, _)| is_stored_in_plasmavmc(*kind)) {
        plasmavmc_quotas = Some(apply_in_plasmavmc(env, &project, settings).await?);
    }

    // Aegis receives every setting except the numeric limits that PlasmaVMC has just stored. It does receive
    // `default` and `none` for PlasmaVMC's kinds, because it records whether the default quota applies.
    let mut aegis_settings = settings.to_vec();
    aegis_settings.retain(|(kind, setting)| {
        let is_numeric = matches!(setting, QuotaSetting::Explicit(Limit(Some(_))));
        !(is_stored_in_plasmavmc(*kind) && is_numeric)
    });
    let aegis_result = match apply_in_aegis(env, Some(&project), &aegis_settings).await {
        Err(error) if !is_aegis_error_harmless(&error, &aegis_settings) => return Err(error),
        result => result,
    };

    // Read PlasmaVMC's limits too, unless Aegis's list shows that the cluster has no PlasmaVMC.
    let may_have_plasmavmc = match &aegis_result {
        Ok(quotas) => quotas
            .resources
            .iter()
            .any(|resource| resource.kind == Kind::Vms.info().name),
        Err(_) => true,
    };
    if plasmavmc_quotas.is_none() && may_have_plasmavmc {
        plasmavmc_quotas = Some(apply_in_plasmavmc(env, &project, NO_CHANGES).await?);
    }

    // If Aegis failed, show what PlasmaVMC knows.
    let (resources, warnings) = match aegis_result {
        Ok(quotas) => (quotas.resources, quotas.warnings),
        Err(error) => {
            let resources = match &plasmavmc_quotas {
                Some((compute, network)) => Vec::from(quotas_from_plasmavmc(compute, network)),
                None => Vec::new(),
            };
            (resources, vec![error.to_string()])
        }
    };
    for warning in warnings {
        note(format!("warning: some quotas are not shown: {warning}"));
    }

    let mut lines = vec![("project".to_owned(), project.to_string())];
    lines.extend(
        resources
            .iter()
            .map(|resource| (label(resource), format_usage(resource))),
    );
    let (compute, network) = plasmavmc_quotas.unzip();
    let all_quotas = Quotas {
        compute: compute.as_ref(),
        network,
        resources: &resources,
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
async fn apply_in_plasmavmc(env: &Env, project: &Name, settings: &Settings) -> Result<(Quota, NetworkQuota)> {
    let client = env.plasmavmc().await?;
    let mut quota = client.get_quota(project).await?;
    let mut network = match client.get_network_quota(project).await {
        // An older server has no external addresses.
        Err(error) if error.is_not_found() => NetworkQuota::default(),
        other => other?,
    };
    let mut compute_limits = quota.limits;
    let mut network_limits = network.limits;
    for (kind, setting) in settings {
        // PlasmaVMC has no defaults: both `default` and `none` remove the project's own limit.
        let limit = match setting {
            QuotaSetting::Default => None,
            QuotaSetting::Explicit(Limit(limit)) => *limit,
        };
        // A size in bytes may not fit in `u32`. That is an error only in the arms that use `count`.
        let count = limit.map(u32::try_from).transpose();
        match kind {
            Kind::Vms => compute_limits.vms = count?,
            Kind::Vcpus => compute_limits.vcpus = count?,
            Kind::MemoryBytes => compute_limits.memory_bytes = limit,
            Kind::DiskBytes => compute_limits.disk_bytes = limit,
            Kind::Volumes => compute_limits.volumes = count?,
            Kind::VolumeBytes => compute_limits.volume_bytes = limit,
            Kind::FloatingIps => network_limits.floating_ips = count?,
            Kind::LoadBalancers => network_limits.load_balancers = count?,
            _ => {}
        }
    }
    if network_limits != network.limits {
        // This is a second request, so it needs its own idempotency key.
        let network_client = match &env.global.idempotency_key {
            Some(key) => client.with_idempotency_key(&format!("{key}-network")),
            None => client.clone(),
        };
        network = network_client.set_network_quota(project, &network_limits).await?;
    }
    if !settings.is_empty() {
        quota = client.set_quota(project, &compute_limits).await?;
    }
    Ok((quota, network))
}

/// Builds the quota list from PlasmaVMC's data alone, for when the request to Aegis failed.
fn quotas_from_plasmavmc(quota: &Quota, network: &NetworkQuota) -> [ResourceQuota; 8] {
    let size = |kind, used, limit| {
        let mut resource = ResourceQuota::new(kind, &Limits::default(), Some(used));
        resource.limit = limit;
        resource.is_default = false;
        resource
    };
    let count = |kind, used: u32, limit: Option<u32>| size(kind, used.into(), limit.map(u64::from));
    [
        count(Kind::Vms, quota.vms_used, quota.limits.vms),
        count(Kind::Vcpus, quota.vcpus_used, quota.limits.vcpus),
        size(
            Kind::MemoryBytes,
            quota.memory_bytes_used,
            quota.limits.memory_bytes,
        ),
        size(Kind::DiskBytes, quota.disk_bytes_used, quota.limits.disk_bytes),
        count(Kind::Volumes, quota.volumes_used, quota.limits.volumes),
        size(
            Kind::VolumeBytes,
            quota.volume_bytes_used,
            quota.limits.volume_bytes,
        ),
        count(
            Kind::FloatingIps,
            network.floating_ips_used,
            network.limits.floating_ips,
        ),
        count(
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

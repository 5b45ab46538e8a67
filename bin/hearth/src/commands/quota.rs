//! What a project's VMs may take.

use anyhow::Result;
use hearth_types::ErrorKind;
use plasmavmc_client::edge::NetworkQuota;
use plasmavmc_client::types::Quota;
use serde::Serialize;

use super::Env;
use crate::cli::{Limit, Quota as Command};
use crate::failure::fail;
use crate::output::bytes;

/// Both quotas of a project.
#[derive(Serialize)]
struct Quotas<'a> {
    #[serde(flatten)]
    compute: &'a Quota,
    network: NetworkQuota,
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.context.project(env.global.project.as_ref())?;
    let known = client.get_quota(&project).await?;
    let mut network = match client.get_network_quota(&project).await {
        // An older server has no external addresses.
        Err(error) if error.is_not_found() => NetworkQuota::default(),
        other => other?,
    };
    match command {
        Command::Show => show(env, &known, network),
        Command::Set(wanted) => {
            let mut limits = known.limits;
            limits.vms = count(wanted.vms, limits.vms)?;
            limits.vcpus = count(wanted.cpus, limits.vcpus)?;
            limits.memory_bytes = wanted.memory.map_or(limits.memory_bytes, |limit| limit.0);
            limits.volumes = count(wanted.volumes, limits.volumes)?;
            limits.volume_bytes = wanted.volume_size.map_or(limits.volume_bytes, |limit| limit.0);
            limits.disk_bytes = wanted.disk.map_or(limits.disk_bytes, |limit| limit.0);
            let mut addresses = network.limits;
            addresses.floating_ips = count(wanted.floating_ips, addresses.floating_ips)?;
            addresses.load_balancers = count(wanted.load_balancers, addresses.load_balancers)?;
            if addresses != network.limits {
                // An idempotency key belongs to one request.
                let key = env.global.idempotency_key.as_ref();
                let second = key.map(|key| client.with_idempotency_key(&format!("{key}-network")));
                network = second
                    .as_ref()
                    .unwrap_or(&client)
                    .set_network_quota(&project, &addresses)
                    .await?;
            }
            show(env, &client.set_quota(&project, &limits).await?, network)
        }
    }
}

/// The new limit, or the one before.
fn count(wanted: Option<Limit>, before: Option<u32>) -> Result<Option<u32>> {
    match wanted {
        None => Ok(before),
        Some(Limit(None)) => Ok(None),
        Some(Limit(Some(number))) => u32::try_from(number).map(Some).map_err(|_| {
            fail(
                ErrorKind::InvalidArgument,
                format!("{number} is too large"),
                "use a smaller number, or `none`",
            )
        }),
    }
}

fn show(env: &Env, quota: &Quota, network: NetworkQuota) -> Result<()> {
    let line = |used: String, limit: Option<String>| match limit {
        Some(limit) => format!("{used} of {limit}"),
        None => format!("{used}, no limit"),
    };
    let limits = quota.limits;
    let people = [
        ("project", quota.project.to_string()),
        (
            "vms",
            line(quota.vms_used.to_string(), limits.vms.map(|n| n.to_string())),
        ),
        (
            "cpus",
            line(quota.vcpus_used.to_string(), limits.vcpus.map(|n| n.to_string())),
        ),
        (
            "memory",
            line(bytes(quota.memory_bytes_used), limits.memory_bytes.map(bytes)),
        ),
        (
            "disk",
            line(bytes(quota.disk_bytes_used), limits.disk_bytes.map(bytes)),
        ),
        (
            "volumes",
            line(
                quota.volumes_used.to_string(),
                limits.volumes.map(|n| n.to_string()),
            ),
        ),
        (
            "volume storage",
            line(bytes(quota.volume_bytes_used), limits.volume_bytes.map(bytes)),
        ),
        (
            "floating ips",
            line(
                network.floating_ips_used.to_string(),
                network.limits.floating_ips.map(|n| n.to_string()),
            ),
        ),
        (
            "load balancers",
            line(
                network.load_balancers_used.to_string(),
                network.limits.load_balancers.map(|n| n.to_string()),
            ),
        ),
    ];
    env.out.one(
        &Quotas {
            compute: quota,
            network,
        },
        &people,
    )
}

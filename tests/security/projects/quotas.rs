//! Tests that a tenant is stopped at the quota for every kind of resource, without affecting other tenants.
//!
//! Covers: iam-client::projects, flashdns-server, flaredb-gateway, plasmavmc-networks, plasmavmc-store::quota,
//! plasmavmc-vms::quota, hearth::quota

use std::collections::BTreeSet;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use hearth_tests::Platform;

use super::kinds::{AMOUNTS, KINDS, Kind};
use super::{NEEDS, Tenant, start};

const IMAGE_DISK_BYTES: u64 = 64 << 20;

#[test]
fn a_tenant_is_refused_at_every_limit_while_others_work() -> Result<()> {
    Platform::light_scenario(NEEDS, |platform| {
        platform
            .sandbox()
            .mount_small(&platform.data().join("plasmavmc/images"), IMAGE_DISK_BYTES)?;
        start(platform)?;
        let greedy = Tenant::new(platform, "shop", "ada")?;
        let other = Tenant::new(platform, "blog", "bob")?;
        let tested = KINDS
            .iter()
            .map(|kind| kind.name)
            .chain(AMOUNTS.iter().map(|amount| amount.0));
        // Devices need hardware, which plasmavmc-server's tests simulate.
        let tested: BTreeSet<_> = tested.chain(["trash_items", "devices"]).collect();
        let quotas = greedy.quotas()?;
        let limited: BTreeSet<_> = quotas
            .iter()
            .filter(|(_, one)| one["limit"].is_u64())
            .map(|(kind, _)| kind.as_str())
            .collect();
        ensure!(limited == tested, "the default quota has {limited:?}");
        ensure!(
            quotas
                .keys()
                .all(|kind| kind == "tsig_keys" || limited.contains(kind.as_str())),
            "{quotas:?}"
        );

        counts(greedy, other).context("counts")?;
        amounts(greedy).context("amounts")?;
        concurrent_requests(greedy).context("concurrent requests")?;
        shared_pool(greedy, other).context("a shared pool")?;
        disk_reserve(greedy, other).context("the disk's reserve")?;
        lowered_default(greedy, other).context("a lowered default")?;
        rotation(other).context("a schedule at the limit")?;
        platform.hearth("iam user disable ada").ok().map(drop)
    })
}

fn kind(name: &str) -> Result<&'static Kind> {
    KINDS
        .iter()
        .find(|kind| kind.name == name)
        .context("no such kind")
}

/// Returns a `quota set` flag for every kind, with the value that `limit` returns for the kind's name.
fn flags(limit: impl Fn(&str) -> &'static str) -> String {
    let each = KINDS
        .iter()
        .map(|kind| format!("--{} {}", kind.name.replace('_', "-"), limit(kind.name)));
    each.collect::<Vec<_>>().join(" ")
}

fn counts(greedy: Tenant<'_>, other: Tenant<'_>) -> Result<()> {
    // These two kinds start at 1: the zone's apex counts as a DNS name, and the tenant's own role binding
    // counts too.
    let limits = flags(|kind| {
        if matches!(kind, "dns_names" | "role_bindings") {
            "2"
        } else {
            "1"
        }
    });
    greedy
        .root()
        .hearth(&format!("quota default set {limits}"))
        .ok()?;
    greedy
        .hearth("quota set --images 9")
        .refused()?
        .says(&["vmc.quota.set"])?;
    for kind in KINDS {
        greedy.create(kind, 1).ok()?;
        greedy.create(kind, 2).refused()?.says(&["its quota is"])?;
        other.create(kind, 1).ok()?;
    }
    let quotas = greedy.quotas()?;
    for kind in KINDS {
        let shown = &quotas[kind.name];
        ensure!(shown["used"] == shown["limit"], "{shown}");
    }
    other
        .root()
        .hearth("quota set --volumes none --trash-items 1")
        .ok()?;
    other.create(kind("volumes")?, 2).ok()?;
    other.hearth("volume delete vol1 --wait").ok()?;
    other
        .hearth("volume delete vol2")
        .refused()?
        .says(&["1 trash items"])?;
    other.hearth("volume delete vol2 --purge --wait").ok()?;
    greedy
        .root()
        .hearth(&format!("quota default set {}", flags(|_| "default")))
        .ok()
        .map(drop)
}

fn amounts(greedy: Tenant<'_>) -> Result<()> {
    let quotas = greedy.quotas()?;
    for (name, flag, taker) in AMOUNTS {
        let unit = if name.ends_with("_bytes") { "B" } else { "" };
        greedy
            .root()
            .hearth(&format!("quota set --{flag} {}{unit}", quotas[*name]["used"]))
            .ok()?;
        greedy
            .create(kind(taker)?, 2)
            .refused()?
            .says(&["its quota is"])?;
        greedy
            .root()
            .hearth(&format!("quota set --{flag} default"))
            .ok()?;
    }
    Ok(())
}

fn concurrent_requests(greedy: Tenant<'_>) -> Result<()> {
    for name in [
        "security_groups",
        "placement_groups",
        "backup_schedules",
        "images",
        "dns_zones",
        "dns_names",
    ] {
        let kind = kind(name)?;
        let limit = greedy.quotas()?[name]["used"].as_u64().context("no usage")? + 1;
        greedy
            .root()
            .hearth(&format!("quota set --{} {limit}", name.replace('_', "-")))
            .ok()?;
        thread::scope(|scope| {
            for number in 2..6 {
                scope.spawn(move || greedy.create(kind, number).run());
            }
        });
        let shown = &greedy.quotas()?[name];
        ensure!(shown["used"] == limit, "{shown}");
    }
    Ok(())
}

fn shared_pool(greedy: Tenant<'_>, other: Tenant<'_>) -> Result<()> {
    greedy
        .root()
        .hearth("ip-pool create small --range 198.51.100.1-198.51.100.2 --all-projects")
        .ok()?;
    greedy.hearth("floating-ip create first --pool small").ok()?;
    // Without a quota, one project can take the pool's last address.
    greedy.hearth("floating-ip create last --pool small").ok()?;
    greedy.hearth("floating-ip delete last").ok()?;
    let used = &greedy.quotas()?["floating_ips"]["used"];
    greedy
        .root()
        .hearth(&format!("quota set --floating-ips {used}"))
        .ok()?;
    greedy
        .hearth("floating-ip create last --pool small")
        .refused()?
        .says(&["quota"])?;
    other
        .hearth("floating-ip create last --pool small")
        .ok()
        .map(drop)
}

/// Checks that an image that would fit on the disk only by using the reserve is rejected, both when uploaded
/// and when decompressed.
fn disk_reserve(greedy: Tenant<'_>, other: Tenant<'_>) -> Result<()> {
    let platform = greedy.platform;
    greedy.root().hearth("quota set --images none").ok()?;
    let space = nix::sys::statvfs::statvfs(&platform.data().join("plasmavmc/images"))?;
    let size = (space.blocks_available() * space.fragment_size() - IMAGE_DISK_BYTES / 8) >> 20 << 20;
    let large = platform.sandbox().path().join("large.raw");
    fs::write(&large, vec![7; usize::try_from(size)?])?;
    hearth_tests::Cmd::new("gzip")
        .words("-1 --keep")
        .arg(&large)
        .ok()?;
    for file in [large.with_added_extension("gz"), large] {
        greedy
            .hearth("image import --name large --format raw")
            .arg(file)
            .refused()?
            .says(&["the disk for images is full"])?;
    }
    let large = platform.sandbox().path().join("greedy.raw");
    fs::write(
        &large,
        vec![8; usize::try_from(size - IMAGE_DISK_BYTES / 8 - (2 << 20))?],
    )?;
    // Without a quota, one project can use nearly all the space outside the reserve.
    greedy.hearth("image import --format raw").arg(large).ok()?;
    greedy.hearth("image delete greedy").ok()?;
    other.create(kind("images")?, 2).ok().map(drop)
}

fn lowered_default(greedy: Tenant<'_>, other: Tenant<'_>) -> Result<()> {
    greedy.root().hearth("quota default set --networks 0").ok()?;
    other.hearth("network delete net1").ok()?;
    other.create(kind("networks")?, 1).ok()?;
    Tenant {
        project: "default",
        ..greedy.root()
    }
    .create(kind("networks")?, 1)
    .refused()?
    .says(&["its quota is 0"])?;
    Ok(())
}

/// Checks that a schedule that only replaces its own backups keeps running at the quota limit.
fn rotation(tenant: Tenant<'_>) -> Result<()> {
    tenant.root().hearth("quota set --backups 2").ok()?;
    tenant.hearth("backup schedule update plan1 --keep-last 1").ok()?;
    for _ in 0..2 {
        tenant.hearth("backup schedule run plan1 --wait").ok()?;
    }
    ensure!(tenant.quotas()?["backups"]["used"] == 2);
    Ok(())
}

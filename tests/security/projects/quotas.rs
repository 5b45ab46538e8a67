//! Tests that a tenant is stopped at the quota for every kind of resource, without affecting other tenants.
//!
//! `greedy` is the tenant that reaches the limits. The checks run in order, and rely on resource 1 of every
//! kind, such as `vol1`, which `check_count_quotas` creates for both tenants.
//!
//! Covers: iam-client::projects, flashdns-server, flaredb-gateway, plasmavmc-networks, plasmavmc-store::quota,
//! plasmavmc-vms::quota, hearth::quota

use std::collections::BTreeSet;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use hearth_tests::Platform;

use super::kinds::{AMOUNT_QUOTAS, KINDS, ResourceKind};
use super::{NEEDS, Tenant, start};

const MIB: u64 = 1 << 20;
/// The size of the small file system on which the test stores images.
const IMAGE_DISK_BYTES: u64 = 64 * MIB;

#[test]
fn a_tenant_is_refused_at_every_limit_while_others_work() -> Result<()> {
    Platform::light_scenario(NEEDS, |platform| {
        platform
            .sandbox()
            .mount_tmpfs(&platform.data().join("plasmavmc/images"), IMAGE_DISK_BYTES)?;
        start(platform)?;
        let greedy = Tenant::new(platform, "shop", "ada")?;
        let other = Tenant::new(platform, "blog", "bob")?;

        check_every_quota_is_tested(greedy)?;

        check_count_quotas(greedy, other).context("counts")?;
        check_amount_quotas(greedy).context("amounts")?;
        check_concurrent_requests(greedy).context("concurrent requests")?;
        check_shared_pool(greedy, other).context("a shared pool")?;
        check_disk_reserve(greedy, other).context("the disk's reserve")?;
        check_lowered_default(greedy, other).context("a lowered default")?;
        check_backup_rotation_at_limit(other).context("a schedule at the limit")?;
        platform.hearth("iam user disable ada").ok().map(drop)
    })
}

/// Every quota that has a default limit must be tested here.
fn check_every_quota_is_tested(greedy: Tenant<'_>) -> Result<()> {
    let tested = KINDS
        .iter()
        .map(|kind| kind.name)
        .chain(AMOUNT_QUOTAS.iter().map(|(name, ..)| *name));
    // The trash is tested by `check_trash_quota`, and its share in `guest_disks::trash`. Devices need
    // hardware, which plasmavmc-server's tests simulate.
    let tested: BTreeSet<_> = tested.chain(["trash_items", "trash_bytes", "devices"]).collect();
    let quotas = greedy.quotas()?;
    let limited: BTreeSet<_> = quotas
        .iter()
        .filter(|(_, quota)| quota["limit"].is_u64())
        .map(|(kind, _)| kind.as_str())
        .collect();
    ensure!(limited == tested, "the default quota has {limited:?}");

    // TSIG keys are the only kind without a default limit.
    ensure!(
        quotas
            .keys()
            .all(|kind| kind == "tsig_keys" || limited.contains(kind.as_str())),
        "{quotas:?}"
    );
    Ok(())
}

fn kind_by_name(name: &str) -> Result<&'static ResourceKind> {
    KINDS
        .iter()
        .find(|kind| kind.name == name)
        .context("no such kind")
}

/// Returns a `quota set` flag for every kind, with the value that `limit` returns for the kind's name.
fn quota_flags(limit: impl Fn(&str) -> &'static str) -> String {
    let per_kind = KINDS
        .iter()
        .map(|kind| format!("--{} {}", kind.name.replace('_', "-"), limit(kind.name)));
    per_kind.collect::<Vec<_>>().join(" ")
}

fn check_count_quotas(greedy: Tenant<'_>, other: Tenant<'_>) -> Result<()> {
    // Leave room for exactly one resource of each kind. Two kinds already have a usage of 1: the zone's apex
    // counts as a DNS name, and the tenant's own role binding counts too.
    let limits = quota_flags(|kind| {
        if matches!(kind, "dns_names" | "role_bindings") {
            "2"
        } else {
            "1"
        }
    });
    greedy
        .as_root()
        .hearth(&format!("quota default set {limits}"))
        .ok()?;

    // A project's administrator cannot raise the limits.
    greedy
        .hearth("quota set --images 9")
        .expect_failure()?
        .expect_text(&["vmc.quota.set"])?;
    for kind in KINDS {
        greedy.create(kind, 1).ok()?;
        greedy
            .create(kind, 2)
            .expect_failure()?
            .expect_text(&["its quota is"])?;
        other.create(kind, 1).ok()?;
    }
    let quotas = greedy.quotas()?;
    for kind in KINDS {
        let quota = &quotas[kind.name];
        ensure!(quota["used"] == quota["limit"], "{quota}");
    }

    check_trash_quota(other)?;

    // Return to the built-in defaults.
    greedy
        .as_root()
        .hearth(&format!("quota default set {}", quota_flags(|_| "default")))
        .ok()
        .map(drop)
}

/// A full trash refuses a deletion, but not a purge.
fn check_trash_quota(other: Tenant<'_>) -> Result<()> {
    other
        .as_root()
        .hearth("quota set --volumes none --trash-items 1")
        .ok()?;
    other.create(kind_by_name("volumes")?, 2).ok()?;
    other.hearth("volume delete vol1 --wait").ok()?;
    other
        .hearth("volume delete vol2")
        .expect_failure()?
        .expect_text(&["1 trash items"])?;
    other.hearth("volume delete vol2 --purge --wait").ok()?;
    Ok(())
}

/// Sets each quota to the current usage, and checks that a further resource is refused.
fn check_amount_quotas(greedy: Tenant<'_>) -> Result<()> {
    let quotas = greedy.quotas()?;
    for (name, flag, consumer) in AMOUNT_QUOTAS {
        let unit = if name.ends_with("_bytes") { "B" } else { "" };
        greedy
            .as_root()
            .hearth(&format!("quota set --{flag} {}{unit}", quotas[*name]["used"]))
            .ok()?;
        greedy
            .create(kind_by_name(consumer)?, 2)
            .expect_failure()?
            .expect_text(&["its quota is"])?;
        greedy
            .as_root()
            .hearth(&format!("quota set --{flag} default"))
            .ok()?;
    }
    Ok(())
}

/// With room for one more resource, exactly one of four concurrent creations may succeed.
fn check_concurrent_requests(greedy: Tenant<'_>) -> Result<()> {
    for name in [
        "security_groups",
        "placement_groups",
        "backup_schedules",
        "images",
        "dns_zones",
        "dns_names",
    ] {
        let kind = kind_by_name(name)?;
        let limit = greedy.quotas()?[name]["used"].as_u64().context("no usage")? + 1;
        greedy
            .as_root()
            .hearth(&format!("quota set --{} {limit}", name.replace('_', "-")))
            .ok()?;
        // Each request has its own resource number. Their results are ignored, because the usage tells how
        // many have succeeded.
        thread::scope(|scope| {
            for number in 2..6 {
                scope.spawn(move || greedy.create(kind, number).run());
            }
        });
        let quota = &greedy.quotas()?[name];
        ensure!(quota["used"] == limit, "{quota}");
    }
    Ok(())
}

fn check_shared_pool(greedy: Tenant<'_>, other: Tenant<'_>) -> Result<()> {
    greedy
        .as_root()
        .hearth("ip-pool create small --range 198.51.100.1-198.51.100.2 --all-projects")
        .ok()?;
    greedy.hearth("floating-ip create first --pool small").ok()?;
    // Without a quota, one project can take the pool's last address.
    greedy.hearth("floating-ip create last --pool small").ok()?;
    greedy.hearth("floating-ip delete last").ok()?;

    // With a quota, that address is left for the other project.
    let used = &greedy.quotas()?["floating_ips"]["used"];
    greedy
        .as_root()
        .hearth(&format!("quota set --floating-ips {used}"))
        .ok()?;
    greedy
        .hearth("floating-ip create last --pool small")
        .expect_failure()?
        .expect_text(&["quota"])?;
    other
        .hearth("floating-ip create last --pool small")
        .ok()
        .map(drop)
}

/// The reserve is the disk space that Hearth keeps free. Checks that an image that would fit only by using it
/// is rejected, both when uploaded and when decompressed.
fn check_disk_reserve(greedy: Tenant<'_>, other: Tenant<'_>) -> Result<()> {
    let platform = greedy.platform;
    greedy.as_root().hearth("quota set --images none").ok()?;
    let space = nix::sys::statvfs::statvfs(&platform.data().join("plasmavmc/images"))?;
    let free_bytes = space.blocks_available() * space.fragment_size();

    // This image would leave only an eighth of the disk free, which is less than the reserve. Its size is
    // rounded down to whole MiB.
    let oversized_bytes = (free_bytes - IMAGE_DISK_BYTES / 8) / MIB * MIB;
    let large = platform.sandbox().path().join("large.raw");
    fs::write(&large, vec![7; usize::try_from(oversized_bytes)?])?;
    hearth_tests::Cmd::new("gzip")
        .words("-1 --keep")
        .arg(&large)
        .ok()?;
    for file in [large.with_added_extension("gz"), large] {
        greedy
            .hearth("image import --name large --format raw")
            .arg(file)
            .expect_failure()?
            .expect_text(&["the disk for images is full"])?;
    }

    // Without a quota, one project can use nearly all the space outside the reserve. This image leaves a
    // little more than a quarter of the disk free.
    let fitting = platform.sandbox().path().join("greedy.raw");
    let fitting_bytes = oversized_bytes - IMAGE_DISK_BYTES / 8 - 2 * MIB;
    fs::write(&fitting, vec![8; usize::try_from(fitting_bytes)?])?;
    greedy.hearth("image import --format raw").arg(fitting).ok()?;
    greedy.hearth("image delete greedy").ok()?;
    other.create(kind_by_name("images")?, 2).ok().map(drop)
}

fn check_lowered_default(greedy: Tenant<'_>, other: Tenant<'_>) -> Result<()> {
    // A project that uses more than a lowered default keeps its usage as its limit. `other` has one network,
    // so it may replace that network.
    greedy.as_root().hearth("quota default set --networks 0").ok()?;
    other.hearth("network delete net1").ok()?;
    other.create(kind_by_name("networks")?, 1).ok()?;

    // A project without a network gets the new limit.
    let empty_project = Tenant {
        project: "default",
        ..greedy.as_root()
    };
    empty_project
        .create(kind_by_name("networks")?, 1)
        .expect_failure()?
        .expect_text(&["its quota is 0"])?;
    Ok(())
}

/// Checks that a schedule that only replaces its own backups keeps running at the quota limit.
fn check_backup_rotation_at_limit(tenant: Tenant<'_>) -> Result<()> {
    // The project already has one backup, so the first run reaches the limit. The second run replaces the
    // first run's backup.
    tenant.as_root().hearth("quota set --backups 2").ok()?;
    tenant.hearth("backup schedule update plan1 --keep-last 1").ok()?;
    for _ in 0..2 {
        tenant.hearth("backup schedule run plan1 --wait").ok()?;
    }
    ensure!(tenant.quotas()?["backups"]["used"] == 2);
    Ok(())
}

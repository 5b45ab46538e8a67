//! Tests deleting a project that has a resource of every kind, reusing its name, and restoring and purging
//! it.
//!
//! A deleted project keeps its ID and its resources until it is purged, but its name is free at once. Each
//! project has the DNS zone `PROJECT.hearth.internal`. Earlier releases are named by their commit hashes.
//!
//! Covers: iam-app, iam-client::projects, flashdns-server, flaredb-gateway, plasmavmc-networks, plasmavmc-backups,
//! plasmavmc-store::project, hearth::iam

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, store, wait};
use nix::sys::signal::Signal;

use super::kinds::KINDS;
use super::{Dns, NEEDS, Tenant, start, text, wait_for_dns};

/// The DNS names, in the project's zone, of its first record, VM, floating IP and load balancer.
const DNS_NAMES: [&str; 4] = ["www1", "vm1", "ip1.ip", "lb1.lb"];
const DATABASE_GATEWAY: &str = "127.0.0.1:8448";
/// Parts of the Chainfire keys that outlive a purge. The audit log and the record of a deleted database are
/// retained, and stored responses expire later.
const HISTORY_KEY_PARTS: [&str; 5] = [
    "/trail/",
    "/audit",
    "/flaredb/v1/databases/",
    "/requests/",
    "/plasmavmc/v1/api/",
];

/// Follows one project, administered by `ada`, through three names: `shop`, `mart` and `last`.
#[test]
fn a_reused_name_inherits_nothing_and_a_purge_leaves_nothing() -> Result<()> {
    Platform::light_scenario(NEEDS, |platform| {
        start(platform)?;

        // Give the project a resource of every kind, and limits of its own.
        let original = Tenant::new(platform, "shop", "ada")?;
        let id = project_id(platform, "shop")?;
        for kind in KINDS {
            original.create(kind, 1).ok()?;
        }
        original.hearth("dns key create shop-key --project-only").ok()?;
        original
            .as_root()
            .hearth("quota set --vms 7 --images 7 --floating-ips 7")
            .ok()?;
        wait_for_project_dns("shop", Dns::Resolves)?;
        check_deletion_is_refused(original).context("a project in use")?;
        check_closed_project_refuses_creation(original, &id).context("a project in use")?;
        remove_blockers_of_forced_deletion(original).context("a project in use")?;

        // The deletion protection and the quotas must survive the deletion and the restore.
        original
            .hearth("volume update vol1 --deletion-protection true")
            .ok()?;
        let before = original.quotas()?;

        // Force the deletion as `project delete --force` of release 2da93797 does: with a plain DELETE.
        let status = send_as_older_cli(platform, "DELETE /v1/projects/shop")?;
        ensure!(status == "204", "a plain DELETE gets {status}");
        wait_for_project_dns("shop", Dns::Absent)?;
        // A deleted project has a placeholder name. Its records must not resolve under that name either.
        wait_for_project_dns(&format!("deleted-{}", id.replace('-', "")), Dns::Absent)?;

        // A new project takes the name. The old one's resources are reported, and block its purge.
        let successor = Tenant::new(platform, "shop", "bob")?;
        check_inherits_nothing(successor).context("a reused name")?;
        original.hearth("vm list").expect_failure()?;
        check_stranded_resources_block_purge(platform, &id)?;

        // Under another name, the old project gets everything back.
        platform
            .hearth("project undelete shop")
            .expect_failure()?
            .expect_text(&["already exists", "--name"])?;
        platform
            .hearth(&format!("project undelete {id} --name mart"))
            .ok()?;
        let restored = Tenant {
            project: "mart",
            ..original
        };
        let after = restored.quotas()?;
        ensure!(after == before, "{before:?} became {after:?}");
        check_protection_and_dns_are_restored(restored)?;
        check_inherits_nothing(successor).context("beside the restored project")?;

        check_services_catch_up_on_deletion(platform, &id).context("an upgrade")?;
        // That check has deleted `mart`, and restored it as `last`.
        let restored_again = Tenant {
            project: "last",
            ..original
        };
        check_purge_leaves_nothing(restored_again, &id).context("a purge")
    })
}

fn check_stranded_resources_block_purge(platform: &Platform, id: &str) -> Result<()> {
    platform
        .hearth("status")
        .run()?
        .expect_text(&["stranded-resources", "VMs (1)", id])?;
    platform
        .hearth(&format!("project purge {id}"))
        .expect_failure()?
        .expect_text(&["still has VMs", "volumes (1)"])?;
    Ok(())
}

/// Expects the project restored as `mart`. Removes the deletion protection of `vol1`, so that it can be
/// purged.
fn check_protection_and_dns_are_restored(restored: Tenant<'_>) -> Result<()> {
    restored
        .hearth("volume delete vol1")
        .expect_failure()?
        .expect_text(&["has deletion protection"])?;
    restored
        .hearth("volume update vol1 --deletion-protection false")
        .ok()?;
    wait_for_project_dns("mart", Dns::Resolves)?;
    restored
        .hearth("dns history mart.hearth.internal")
        .ok()?
        .expect_text(&["ada"])?;
    Ok(())
}

#[test]
fn a_single_service_cluster_queries_only_its_own_services() -> Result<()> {
    Platform::light_scenario(NEEDS, |platform| {
        platform.up("--only dns")?;
        platform.hearth("project create shop").ok()?;
        let shop = Tenant {
            platform,
            project: "shop",
            user: "root",
        };
        ensure!(!shop.quotas()?.contains_key("vms"));
        shop.hearth("dns record add shop.hearth.internal www A 192.0.2.1")
            .ok()?;
        platform
            .hearth("project delete shop")
            .expect_failure()?
            .expect_text(&["still has DNS names (1)"])?;
        shop.hearth("dns record delete shop.hearth.internal www A").ok()?;
        platform.hearth("project delete shop").ok()?;

        // If a service that the cluster does run is unreachable, Aegis can neither delete a project nor reuse
        // a name.
        let dead_address = DATABASE_GATEWAY; // This cluster has no gateway.
        redirect_services(platform, &["flashdns"], dead_address)?;
        platform.hearth("project create lab").ok()?;
        for request in ["project delete lab", "project create shop"] {
            platform
                .hearth(request)
                .expect_failure()?
                .expect_text(&["`flashdns` is not responding"])?;
        }
        Ok(())
    })
}

/// After a Chainfire restore, Aegis keeps its newer projects, while the DNS zones revert to the backup. The
/// restored records must go to the projects that created them, not to the current owners of the names.
#[test]
fn a_restore_gives_no_records_to_the_next_owner_of_a_name() -> Result<()> {
    const PROJECTS: [&str; 3] = ["deleted", "purged", "renamed"];
    Platform::light_scenario(NEEDS, |platform| {
        platform.up("--only dns")?;
        let hearth_ok = |words: &str| platform.hearth(words).ok();
        for name in PROJECTS {
            hearth_ok(&format!("project create {name}"))?;
            hearth_ok(&format!("--project {name} quota show"))?;
            hearth_ok(&format!("dns record add {name}.hearth.internal www A 192.0.2.1"))?;
        }
        let backup = platform.data().join("early.backup");
        platform.hearth("chainfire backup").arg(&backup).ok()?;

        // After the backup, each project meets the fate that it is named after. `renamed` is deleted and
        // restored as `mart`. New projects then take all three names.
        let deleted_id = project_id(platform, "deleted")?;
        let purged_id = project_id(platform, "purged")?;
        hearth_ok("dns record delete purged.hearth.internal www A")?;
        for name in PROJECTS {
            hearth_ok(&format!("project delete {name} --force"))?;
        }
        hearth_ok(&format!("project purge {purged_id}"))?;
        hearth_ok("project undelete renamed --name mart")?;
        for name in PROJECTS {
            hearth_ok(&format!("project create {name}"))?;
        }

        // Restore the backup.
        hearth_ok("down")?;
        std::fs::rename(
            platform.data().join("chainfire-1"),
            platform.sandbox().path().join("old"),
        )?;
        platform.hearth("chainfire restore").arg(&backup).ok()?;
        platform.up_command("--only dns").ok()?;

        // The renamed project has its record. The new projects still exist, and have none of the old records.
        wait_for_dns("www.mart", Dns::Resolves)?;
        for name in PROJECTS {
            let _existing_id = project_id(platform, name)?;
            wait_for_dns(&format!("www.{name}"), Dns::Absent)?;
        }

        // The deleted project gets its record back when it is restored.
        hearth_ok(&format!("project undelete {deleted_id} --name back"))?;
        wait_for_dns("www.back", Dns::Resolves)
    })
}

fn project_id(platform: &Platform, name: &str) -> Result<String> {
    let projects = platform.json("project list")?;
    let mut projects = projects.as_array().into_iter().flatten();
    let project = projects
        .find(|project| project["name"] == name)
        .context("no such project")?;
    text(&project["id"])
}

fn wait_for_project_dns(project: &str, expected: Dns) -> Result<()> {
    for name in DNS_NAMES {
        wait_for_dns(&format!("{name}.{project}"), expected)?;
    }
    Ok(())
}

/// Restarts Aegis so that its requests to these services go to `address` instead.
fn redirect_services(platform: &Platform, roles: &[&str], address: &str) -> Result<()> {
    for role in roles {
        let change = format!("config set aegis.project_services.{role} [\"{address}\"]");
        platform.hearth(&change).ok()?;
    }
    platform.restart("aegis", Signal::SIGTERM)
}

fn undo_redirection(platform: &Platform, roles: &[&str]) -> Result<()> {
    for role in roles {
        let change = format!("config unset aegis.project_services.{role}");
        platform.hearth(&change).ok()?;
    }
    platform.restart("aegis", Signal::SIGTERM)
}

fn etcdctl(platform: &Platform, words: &str) -> Cmd {
    let pki = platform.data().join("pki");
    store::etcdctl_for(&["https://127.0.0.1:2379"])
        .words(words)
        .arg("--cacert")
        .arg(pki.join("ca.crt"))
        .arg("--cert")
        .arg(pki.join("root.crt"))
        .arg("--key")
        .arg(pki.join("root.key"))
}

/// Sends a request without a `User-Agent`, which is how Aegis recognises the CLIs of earlier releases.
/// Returns the response's status.
fn send_as_older_cli(platform: &Platform, request: &str) -> Result<String> {
    let (method, path) = request.split_once(' ').context("no path")?;
    let curl = Cmd::new("curl")
        .words("-sS --noproxy * -o /dev/null -w %{http_code} -H User-Agent: --cacert")
        .arg(platform.data().join("pki/ca.crt"))
        .words(&format!("-X {method} https://127.0.0.1:8440{path} -H"))
        .arg(format!("Authorization: Bearer {}", platform.access_token()?));
    Ok(curl.ok()?.stdout)
}

/// Checks that the project `shop` cannot be deleted without force while it has resources.
fn check_deletion_is_refused(tenant: Tenant<'_>) -> Result<()> {
    let platform = tenant.platform;
    let quotas = tenant.quotas()?;
    let refusal = platform.hearth("project delete shop").expect_failure()?;
    refusal.expect_text(&["pass --force"])?;

    // Aegis takes an older CLI's plain DELETE as forced, unless that CLI has just read the default quotas.
    // `project delete` of release 42771329 makes that read first. Imitate two such commands that overlap:
    // both must be refused.
    for _ in 0..2 {
        send_as_older_cli(platform, "GET /v1/default-quotas")?;
    }
    for _ in 0..2 {
        let status = send_as_older_cli(platform, "DELETE /v1/projects/shop")?;
        ensure!(status == "412", "the previous release's CLI gets {status}");
    }

    // The refusal lists every kind of resource that blocks the deletion.
    for resource in quotas.values().filter(|quota| quota["blocks_deletion"] == true) {
        refusal.expect_text(&[&text(&resource["description"])?])?;
    }
    Ok(())
}

/// A deletion closes the project with a marker before it counts the resources. Checks that no resource that
/// would block the deletion can be created while that marker exists.
fn check_closed_project_refuses_creation(tenant: Tenant<'_>, id: &str) -> Result<()> {
    let platform = tenant.platform;
    // Write the marker by hand, without a timestamp so that it does not expire.
    let marker = format!("/aegis/v1/public/closed-projects/{id}");
    etcdctl(platform, &format!("put {marker} {{}}")).ok()?;
    // Skip databases, because `hearth db create` calls the placement driver directly as the operator.
    for kind in KINDS {
        let blocks_deletion = kind.delete.is_some();
        if !blocks_deletion || kind.name == "databases" {
            continue;
        }
        tenant
            .create(kind, 2)
            .expect_failure()?
            .expect_text(&["is being deleted"])?;
    }
    etcdctl(platform, &format!("del {marker}")).ok()?;
    Ok(())
}

/// Deletes the project's service account and deny policy, which would block even a forced deletion.
fn remove_blockers_of_forced_deletion(tenant: Tenant<'_>) -> Result<()> {
    tenant.hearth("iam serviceaccount delete sa1").ok()?;
    let deny = text(&tenant.json("iam deny list")?[0]["id"])?;
    tenant.hearth(&format!("iam deny delete {deny}")).ok().map(drop)
}

/// Checks that a new project named `shop` has none of the usage, limits or DNS data of the one that `ada`
/// had.
fn check_inherits_nothing(tenant: Tenant<'_>) -> Result<()> {
    for (kind, quota) in tenant.quotas()? {
        // The only resource is the binding of the project's own administrator.
        let expected_usage = if kind == "role_bindings" { 1 } else { 0 };
        ensure!(quota["used"] == expected_usage, "{quota}");
        ensure!(quota["is_default"] == true, "{quota}");
    }
    let history = tenant
        .hearth("dns history {project}.hearth.internal")
        .ok()?
        .stdout;
    ensure!(!history.contains("ada"), "{history}");

    // The original project's private zone still exists, but is not listed as a zone of `shop`.
    let zones = tenant.as_root().json("dns zones")?.to_string();
    ensure!(zones.contains("zone1.test"), "{zones}");
    ensure!(!zones.contains("@shop"), "{zones}");
    wait_for_project_dns(tenant.project, Dns::Absent)
}

/// Checks that services catch up on a deletion by an older Aegis, which did not notify them. To imitate that,
/// the notifications are redirected to the database gateway, which has no DNS names to move.
///
/// Deletes the project `mart`, whose ID is `id`, and restores it as `last`.
fn check_services_catch_up_on_deletion(platform: &Platform, id: &str) -> Result<()> {
    const ROLES: [&str; 2] = ["flashdns", "plasmavmc"];
    redirect_services(platform, &ROLES, DATABASE_GATEWAY)?;
    // An older FlashDNS did not record which project a zone's records belong to.
    etcdctl(platform, "del --prefix /flashdns/owners/").ok()?;

    // `eve`'s new project takes the name. As the services have not been told, it inherits the old DNS names.
    platform.hearth("project delete mart --force").ok()?;
    let successor = Tenant::new(platform, "mart", "eve")?;
    successor
        .hearth("dns record add mart.hearth.internal own A 192.0.2.9")
        .ok()?;
    successor.hearth("floating-ip create ip1").ok()?;
    wait_for_project_dns("mart", Dns::Resolves)?;

    undo_redirection(platform, &ROLES)?;

    // The services now catch up. The history is split between the two projects, and the names of the old VM
    // and load balancer disappear. `www1` stays, because the successor may have come to rely on it.
    wait::until_ok("the history is handed over", 30, || {
        let history = successor.hearth("dns history mart.hearth.internal").ok()?.stdout;
        ensure!(history.contains(" eve "), "{history}");
        ensure!(!history.contains(" ada "), "{history}");
        Ok(())
    })?;
    for (name, expected) in [
        ("www1", Dns::Resolves),
        ("vm1", Dns::Absent),
        ("lb1.lb", Dns::Absent),
        ("ip1.ip", Dns::Resolves),
        ("own", Dns::Resolves),
    ] {
        wait_for_dns(&format!("{name}.mart"), expected)?;
    }

    // The deleted project still has its resources. Once restored, it lacks only `www1`, which has stayed with
    // the successor, so the test adds that record again.
    platform.hearth("project list --deleted").ok()?.expect_text(&[
        id,
        "VMs (1)",
        "DNS zones (1)",
        "databases (1)",
    ])?;
    platform
        .hearth(&format!("project undelete {id} --name last"))
        .ok()?;
    platform
        .hearth("dns record add last.hearth.internal www1 A 192.0.2.1")
        .ok()?;
    wait_for_project_dns("last", Dns::Resolves)?;
    wait_for_dns("own.last", Dns::Absent)
}

/// Empties the project `last`, deletes and purges it, and searches Chainfire and the backup target for its
/// ID.
fn check_purge_leaves_nothing(tenant: Tenant<'_>, id: &str) -> Result<()> {
    let platform = tenant.platform;
    // Delete dependents first. The project's deletion is refused until the last resource is gone.
    for delete in KINDS.iter().rev().filter_map(|kind| kind.delete) {
        platform
            .hearth("project delete last")
            .expect_failure()?
            .expect_text(&["still has"])?;
        tenant.hearth(delete).ok()?;
    }
    platform.hearth("project delete last").ok()?;
    platform.hearth(&format!("project purge {id}")).ok()?;
    platform
        .hearth(&format!("project undelete {id}"))
        .expect_failure()?;
    wait_for_project_dns("last", Dns::Absent)?;

    wait::until_ok("nothing of the project is left", 60, || {
        let remaining_keys = keys_mentioning_purged_project(platform, id)?;
        let is_history = |key: &str| HISTORY_KEY_PARTS.iter().any(|part| key.contains(part));
        // The history must be found, or the search itself is broken.
        ensure!(!remaining_keys.is_empty(), "{remaining_keys:#?}");
        ensure!(
            remaining_keys.iter().all(|key| is_history(key)),
            "{remaining_keys:#?}"
        );

        // `vault` is the backup target's directory.
        let files = Cmd::new("find")
            .arg(platform.sandbox().path().join("vault"))
            .words("-type f")
            .ok()?
            .stdout;
        ensure!(!files.contains(id), "{files}");
        Ok(())
    })
}

/// Returns the Chainfire keys whose name or value contains the ID or the zone of the project `last`.
fn keys_mentioning_purged_project(platform: &Platform, id: &str) -> Result<Vec<String>> {
    let dump = etcdctl(platform, "get --prefix / --write-out fields")
        .ok()?
        .stdout;
    // Each entry of the dump starts with its key, on a line of its own.
    let entries = dump.split("\"Key\" : ");
    Ok(entries
        .filter(|entry| entry.contains(id) || entry.contains("last.hearth"))
        .filter_map(|entry| entry.lines().next())
        .map(str::to_owned)
        .collect())
}

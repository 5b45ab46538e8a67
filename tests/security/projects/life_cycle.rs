//! Tests deleting a project that has a resource of every kind, reusing its name, and restoring and purging
//! it.
//!
//! Covers: iam-app, iam-client::projects, flashdns-server, flaredb-gateway, plasmavmc-networks, plasmavmc-backups,
//! plasmavmc-store::project, hearth::iam

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, store, wait};
use nix::sys::signal::Signal;

use super::kinds::KINDS;
use super::{NEEDS, Tenant, resolves, start, text};

/// The DNS names of the first resource of each kind, below the project's zone.
const NAMES: [&str; 4] = ["www1", "vm1", "ip1.ip", "lb1.lb"];
const GATEWAY: &str = "127.0.0.1:8448";

#[test]
fn a_reused_name_inherits_nothing_and_nothing_is_left() -> Result<()> {
    Platform::light_scenario(NEEDS, |platform| {
        start(platform)?;
        let old = Tenant::new(platform, "shop", "ada")?;
        let id = id_of(platform, "shop")?;
        for kind in KINDS {
            old.create(kind, 1).ok()?;
        }
        old.hearth("dns key create shop-key --project-only").ok()?;
        old.root()
            .hearth("quota set --vms 7 --images 7 --floating-ips 7")
            .ok()?;
        serves("shop", true)?;
        refuses_deletion(old, &id).context("a project in use")?;

        old.hearth("volume update vol1 --deletion-protection true").ok()?;
        let before = old.quotas()?;
        // Send the request that `project delete --force` of release 2da93797 sends.
        let status = released_cli(platform, "DELETE /v1/projects/shop")?;
        ensure!(status == "204", "a plain DELETE gets {status}");
        serves("shop", false)?;
        serves(&format!("deleted-{}", id.replace('-', "")), false)?;
        let new = Tenant::new(platform, "shop", "bob")?;
        inherits_nothing(new).context("a reused name")?;
        old.hearth("vm list").refused()?;
        platform
            .hearth("status")
            .run()?
            .says(&["stranded-resources", "VMs (1)", &id])?;
        platform
            .hearth(&format!("project purge {id}"))
            .refused()?
            .says(&["still has VMs", "volumes (1)"])?;

        platform
            .hearth("project undelete shop")
            .refused()?
            .says(&["already exists", "--name"])?;
        platform
            .hearth(&format!("project undelete {id} --name mart"))
            .ok()?;
        let old = Tenant {
            project: "mart",
            ..old
        };
        let after = old.quotas()?;
        ensure!(after == before, "{before:?} became {after:?}");
        old.hearth("volume delete vol1")
            .refused()?
            .says(&["has deletion protection"])?;
        old.hearth("volume update vol1 --deletion-protection false")
            .ok()?;
        serves("mart", true)?;
        old.hearth("dns history mart.hearth.internal")
            .ok()?
            .says(&["ada"])?;
        inherits_nothing(new).context("beside the restored project")?;

        repairs_an_older_releases_deletion(platform, &id).context("an upgrade")?;
        leaves_nothing(
            Tenant {
                project: "last",
                ..old
            },
            &id,
        )
        .context("a purge")
    })
}

#[test]
fn a_single_service_cluster_asks_what_it_runs() -> Result<()> {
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
            .refused()?
            .says(&["still has DNS names (1)"])?;
        shop.hearth("dns record delete shop.hearth.internal www A").ok()?;
        platform.hearth("project delete shop").ok()?;

        // Nothing listens on the gateway's port in this cluster.
        redirect(platform, &["flashdns"], Some(GATEWAY))?;
        platform.hearth("project create lab").ok()?;
        for request in ["project delete lab", "project create shop"] {
            platform
                .hearth(request)
                .refused()?
                .says(&["`flashdns` is not responding"])?;
        }
        Ok(())
    })
}

/// After a Chainfire restore, Aegis keeps its newer projects, while the DNS zones revert to the backup.
#[test]
fn a_restore_gives_no_records_to_the_next_owner_of_a_name() -> Result<()> {
    const PROJECTS: [&str; 3] = ["deleted", "purged", "renamed"];
    Platform::light_scenario(NEEDS, |platform| {
        platform.up("--only dns")?;
        let run = |words: &str| platform.hearth(words).ok();
        for name in PROJECTS {
            run(&format!("project create {name}"))?;
            run(&format!("--project {name} quota show"))?;
            run(&format!("dns record add {name}.hearth.internal www A 192.0.2.1"))?;
        }
        let backup = platform.data().join("early.backup");
        platform.hearth("chainfire backup").arg(&backup).ok()?;
        let deleted = id_of(platform, "deleted")?;
        let purged = id_of(platform, "purged")?;
        run("dns record delete purged.hearth.internal www A")?;
        for name in PROJECTS {
            run(&format!("project delete {name} --force"))?;
        }
        run(&format!("project purge {purged}"))?;
        run("project undelete renamed --name mart")?;
        for name in PROJECTS {
            run(&format!("project create {name}"))?;
        }

        run("down")?;
        std::fs::rename(
            platform.data().join("chainfire-1"),
            platform.sandbox().path().join("old"),
        )?;
        platform.hearth("chainfire restore").arg(&backup).ok()?;
        platform.up_command("--only dns").ok()?;
        resolves("www.mart", true)?;
        for name in PROJECTS {
            id_of(platform, name)?;
            resolves(&format!("www.{name}"), false)?;
        }
        run(&format!("project undelete {deleted} --name back"))?;
        resolves("www.back", true)
    })
}

fn id_of(platform: &Platform, name: &str) -> Result<String> {
    let projects = platform.json("project list")?;
    let mut projects = projects.as_array().into_iter().flatten();
    text(
        &projects
            .find(|one| one["name"] == name)
            .context("no such project")?["id"],
    )
}

fn serves(project: &str, is_expected: bool) -> Result<()> {
    NAMES
        .iter()
        .try_for_each(|name| resolves(&format!("{name}.{project}"), is_expected))
}

/// Restarts Aegis with `address` as the address of these services, or with their real addresses if it is
/// `None`.
fn redirect(platform: &Platform, roles: &[&str], address: Option<&str>) -> Result<()> {
    for role in roles {
        let key = format!("aegis.project_services.{role}");
        let change = address.map_or_else(
            || format!("config unset {key}"),
            |address| format!("config set {key} [\"{address}\"]"),
        );
        platform.hearth(&change).ok()?;
    }
    platform.restart("aegis", Signal::SIGTERM)
}

fn etcdctl(platform: &Platform, words: &str) -> Cmd {
    let files = [
        ("--cacert", "ca.crt"),
        ("--cert", "root.crt"),
        ("--key", "root.key"),
    ];
    let command = store::at(&["https://127.0.0.1:2379"]).words(words);
    files.into_iter().fold(command, |command, (flag, file)| {
        command.arg(flag).arg(platform.data().join("pki").join(file))
    })
}

/// Sends a request without a `User-Agent`, like the released CLIs. Returns the response's status.
fn released_cli(platform: &Platform, request: &str) -> Result<String> {
    let (method, path) = request.split_once(' ').context("no path")?;
    let curl = Cmd::new("curl")
        .words("-sS --noproxy * -o /dev/null -w %{http_code} -H User-Agent: --cacert")
        .arg(platform.data().join("pki/ca.crt"))
        .words(&format!("-X {method} https://127.0.0.1:8440{path} -H"))
        .arg(format!("Authorization: Bearer {}", platform.access_token()?));
    Ok(curl.ok()?.stdout)
}

fn refuses_deletion(tenant: Tenant<'_>, id: &str) -> Result<()> {
    let platform = tenant.platform;
    let quotas = tenant.quotas()?;
    let refusal = platform.hearth("project delete shop").refused()?;
    refusal.says(&["pass --force"])?;
    // Imitate two concurrent `project delete` commands of release 42771329.
    for _ in 0..2 {
        released_cli(platform, "GET /v1/default-quotas")?;
    }
    for _ in 0..2 {
        let status = released_cli(platform, "DELETE /v1/projects/shop")?;
        ensure!(status == "412", "the previous release's CLI gets {status}");
    }
    for resource in quotas.values().filter(|one| one["blocks_deletion"] == true) {
        refusal.says(&[&text(&resource["description"])?])?;
    }
    // Reproduce the state after a deletion has counted the resources and before it commits. A marker without
    // a timestamp does not expire.
    let marker = format!("/aegis/v1/public/closed-projects/{id}");
    etcdctl(platform, &format!("put {marker} {{}}")).ok()?;
    // Skip databases, because `hearth db create` calls the placement driver directly as the operator.
    for kind in KINDS
        .iter()
        .filter(|kind| kind.delete.is_some() && kind.name != "databases")
    {
        tenant.create(kind, 2).refused()?.says(&["is being deleted"])?;
    }
    etcdctl(platform, &format!("del {marker}")).ok()?;

    tenant.hearth("iam serviceaccount delete sa1").ok()?;
    let deny = text(&tenant.json("iam deny list")?[0]["id"])?;
    tenant.hearth(&format!("iam deny delete {deny}")).ok().map(drop)
}

fn inherits_nothing(tenant: Tenant<'_>) -> Result<()> {
    for (kind, shown) in tenant.quotas()? {
        ensure!(
            shown["used"] == u64::from(kind == "role_bindings") && shown["is_default"] == true,
            "{shown}"
        );
    }
    let history = tenant
        .hearth("dns history {project}.hearth.internal")
        .ok()?
        .stdout;
    ensure!(!history.contains("ada"), "{history}");
    let zones = tenant.root().json("dns zones")?.to_string();
    ensure!(
        zones.contains("zone1.test") && !zones.contains("@shop"),
        "{zones}"
    );
    serves(tenant.project, false)
}

/// Checks that services catch up on a deletion by an older Aegis, which did not notify them. To imitate that,
/// the notifications are redirected to the gateway, which has no DNS names to move.
fn repairs_an_older_releases_deletion(platform: &Platform, id: &str) -> Result<()> {
    const ROLES: [&str; 2] = ["flashdns", "plasmavmc"];
    redirect(platform, &ROLES, Some(GATEWAY))?;
    etcdctl(platform, "del --prefix /flashdns/owners/").ok()?;
    platform.hearth("project delete mart --force").ok()?;
    let successor = Tenant::new(platform, "mart", "eve")?;
    successor
        .hearth("dns record add mart.hearth.internal own A 192.0.2.9")
        .ok()?;
    successor.hearth("floating-ip create ip1").ok()?;
    serves("mart", true)?;

    redirect(platform, &ROLES, None)?;
    // The successor may rely on the records that it has inherited.
    wait::until_ok("the history is handed over", 30, || {
        let history = successor.hearth("dns history mart.hearth.internal").ok()?.stdout;
        ensure!(
            history.contains(" eve ") && !history.contains(" ada "),
            "{history}"
        );
        Ok(())
    })?;
    for (name, is_own) in [
        ("www1", true),
        ("vm1", false),
        ("lb1.lb", false),
        ("ip1.ip", true),
        ("own", true),
    ] {
        resolves(&format!("{name}.mart"), is_own)?;
    }
    platform.hearth("project list --deleted").ok()?.says(&[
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
    serves("last", true)?;
    resolves("own.last", false)
}

fn leaves_nothing(tenant: Tenant<'_>, id: &str) -> Result<()> {
    let platform = tenant.platform;
    for delete in KINDS.iter().rev().filter_map(|kind| kind.delete) {
        platform
            .hearth("project delete last")
            .refused()?
            .says(&["still has"])?;
        tenant.hearth(delete).ok()?;
    }
    platform.hearth("project delete last").ok()?;
    platform.hearth(&format!("project purge {id}")).ok()?;
    platform.hearth(&format!("project undelete {id}")).refused()?;
    serves("last", false)?;
    // The audit log and the record of a deleted database are retained, and stored responses expire later.
    let is_history = |key: &str| {
        [
            "/trail/",
            "/audit",
            "/flaredb/v1/databases/",
            "/requests/",
            "/plasmavmc/v1/api/",
        ]
        .iter()
        .any(|part| key.contains(part))
    };
    wait::until_ok("nothing of the project is left", 60, || {
        let dump = etcdctl(platform, "get --prefix / --write-out fields")
            .ok()?
            .stdout;
        let entries = dump
            .split("\"Key\" : ")
            .filter(|entry| entry.contains(id) || entry.contains("last.hearth"));
        let left: Vec<_> = entries.filter_map(|entry| entry.lines().next()).collect();
        ensure!(
            !left.is_empty() && left.iter().all(|key| is_history(key)),
            "{left:#?}"
        );
        let files = Cmd::new("find")
            .arg(platform.sandbox().path().join("vault"))
            .words("-type f")
            .ok()?
            .stdout;
        ensure!(!files.contains(id), "{files}");
        Ok(())
    })
}

//! Tests the Terraform provider (with OpenTofu) and the Ansible inventory against a cluster.
//!
//! The configurations are in tests/compat/terraform. Most have a variable `changed`, which switches them to a
//! second set of attribute values. A `mirror` is the directory from which OpenTofu installs the provider.
//!
//! Covers: sdk/, terraform/, plasmavmc-server::http, hearth::inventory

mod ansible;
mod containers;
mod edits;
mod guests;
mod hardware;
mod lan;
mod plan_checks;
mod random;
mod refusals;
mod safety;
mod saved_state;
mod storage;
pub(super) mod tofu;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead, BufReader, Write as _};
use std::net::TcpListener;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::leaks::VmResources;
use hearth_tests::{Cmd, Platform, root, store, wait};
use serde_json::{Value, json};

use self::tofu::Tofu;

/// The address and import ID of every resource in main.tf. `BINDING` is replaced with the role binding's ID
/// at run time.
const RESOURCES: &[(&str, &str)] = &[
    ("hearth_backup_schedule.snapshots", "shop/snapshots"),
    ("hearth_client_scope.orders", "https://shop.example/orders"),
    ("hearth_database.orders", "orders"),
    ("hearth_device_mapping.gpu", "gpu"),
    ("hearth_dns_record.front", "shop.example/front/A"),
    ("hearth_dns_record.mail", "shop.example/@/MX"),
    ("hearth_dns_record.text", "shop.example/note.shop.example/TXT"),
    ("hearth_dns_record.www", "shop.example/www/A"),
    ("hearth_dns_zone.catalog", "catalog.example"),
    ("hearth_dns_zone.shop", "shop.example"),
    ("hearth_floating_ip.web", "shop/web"),
    ("hearth_group.staff", "Staff"),
    (
        "hearth_identity_link.deploy",
        "service-account/shop/deploy,vm,0199c2f3-11aa-7c01-8d2e-5b7c9e0f3a41",
    ),
    ("hearth_image.blank", "shop/blank"),
    ("hearth_image.os", "shop/os-1.0"),
    ("hearth_ip_pool.public", "public"),
    ("hearth_load_balancer.web", "shop/balancer"),
    ("hearth_network.backend", "shop/backend"),
    ("hearth_placement_group.spread", "shop/spread"),
    ("hearth_project.shop", "shop"),
    ("hearth_quota.shop", "shop"),
    ("hearth_role.restarter", "restarter"),
    ("hearth_role_binding.ada", "project/shop/BINDING"),
    ("hearth_security_group.db", "shop/db"),
    ("hearth_security_group.web", "shop/web"),
    ("hearth_security_group_rule.sql", "shop/db/ingress/tcp:5432/web"),
    ("hearth_service_account.deploy", "shop/deploy"),
    ("hearth_user.grace", "Grace@example.com"),
    ("hearth_vm.spare", "shop/standby"),
    ("hearth_vm.web", "shop/web"),
    ("hearth_vm_nic.shared", "shop/standby/1"),
    ("hearth_volume.data", "shop/data"),
    ("hearth_volume_attachment.data", "shop/data"),
];

/// Path segments of the Chainfire keys that record history, and therefore outlive their resources.
const HISTORY_KEY_SEGMENTS: [&str; 5] = ["/changes/", "/operations/", "/requests/", "/serials/", "/usage/"];

/// The line that marks a saved session as expired.
const EXPIRED_LINE: &str = "expires_at = 0";

/// Runs the Go tests of the SDK and of the provider. They also check that the generated client matches the
/// OpenAPI documents.
#[test]
fn the_providers_unit_tests_pass() -> Result<()> {
    if tofu::has_go() {
        for (directory, packages) in [("../sdk/go", "./..."), (".", "./internal/...")] {
            tofu::go(&format!(
                "test -C {directory} {packages} -buildvcs=false -vet=off -count=1"
            ))
            .ok()?;
        }
    }
    Ok(())
}

#[test]
fn opentofu_applies_changes_repairs_imports_and_destroys() -> Result<()> {
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    Platform::light_scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        platform.hearth("iam user create ada --no-password").ok()?;
        let baseline = VmResources::capture(platform)?;
        let main = read_configuration("main.tf")?;
        let variables = image_variables(platform)?;
        let files = [
            ("main.tf", main.as_str()),
            ("images.auto.tfvars.json", variables.as_str()),
        ];
        let first = Tofu::prepare(platform, &mirror, "first", &files)?;

        // The provider's schema must be documented, and compatible with the recorded baseline.
        let schemas = first.json("providers schema -json")?;
        let tested_configurations =
            read_configuration("lan/main.tf")? + &read_configuration("storage/main.tf")? + &main;
        check_documented(&schemas, &tested_configurations).context("documentation")?;
        let schema_facts = api_baseline::terraform::describe(&schemas);
        let breaking_changes = api_baseline::breaks("terraform", &schema_facts)?;
        api_baseline::assert_compatible(&breaking_changes);

        // Each step starts from the resources that the previous step has left.
        create(platform, &first).context("creating")?;
        change(platform, &first).context("changing in place")?;
        ansible::check_inventory(platform).context("Ansible")?;
        repair(platform, &first).context("repairing drift")?;
        refusals::check_error_messages(platform, &mirror).context("refusals")?;

        // A second working directory, with an empty state, takes the resources over.
        let second = Tofu::init(platform, &mirror, "second", &files)?;
        import(platform, &second).context("importing")?;
        destroy(platform, &second).context("destroying")?;
        baseline.wait_until_restored(platform, 60)
    })
}

fn read_configuration(file: &str) -> Result<String> {
    Ok(fs::read_to_string(
        root().join("tests/compat/terraform").join(file),
    )?)
}

/// Returns the Terraform variables for two images: the test's guest image as a file, and an empty disk that
/// can be downloaded once.
fn image_variables(platform: &Platform) -> Result<String> {
    let disk = platform.sandbox().path().join("blank.qcow2");
    Cmd::new("qemu-img")
        .words("create -f qcow2")
        .arg(&disk)
        .arg("8M")
        .ok()?;
    let checksum_line = Cmd::new("sha256sum").arg(&disk).ok()?.stdout;
    let sha256 = checksum_line.split(' ').next();
    let url = serve_once("blank.qcow2", fs::read(&disk)?)?;
    Ok(json!({"image_file": platform.image(), "image_url": url, "image_url_sha256": sha256}).to_string())
}

/// Starts an HTTP server that answers one request with `content`, and returns the URL to request.
fn serve_once(file_name: &str, content: Vec<u8>) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}/{file_name}", listener.local_addr()?);
    std::thread::spawn(move || -> std::io::Result<()> {
        let (mut stream, _) = listener.accept()?;
        // Skip the request, which ends with an empty line.
        for line in BufReader::new(&stream).lines() {
            if line?.is_empty() {
                break;
            }
        }
        write!(
            stream,
            "HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n",
            content.len()
        )?;
        stream.write_all(&content)
    });
    Ok(url)
}

/// Checks that a test configuration uses every resource type, and that the guide has a section for each that
/// names all of its attributes.
fn check_documented(schemas: &Value, configurations: &str) -> Result<()> {
    let guide = fs::read_to_string(root().join("docs/reference/terraform.md"))?;
    let resources =
        schemas["provider_schemas"]["hearth.internal/hearth/hearth"]["resource_schemas"].as_object();
    for (name, schema) in resources.context("no resources")? {
        ensure!(
            configurations.contains(&format!("resource \"{name}\"")),
            "{name} is not tested"
        );
        let (_, rest) = guide
            .split_once(&format!("### {name}\n"))
            .with_context(|| format!("no {name}"))?;
        // The section ends at the next heading.
        let section = rest.split("\n##").next().unwrap_or_default();
        let attributes = schema["block"]["attributes"]
            .as_object()
            .context("no attributes")?;
        for attribute in attributes.keys() {
            let is_common = ["id", "labels", "project", "timeouts"].contains(&attribute.as_str());
            ensure!(
                is_common || section.contains(&format!("`{attribute}`")),
                "no {name}.{attribute}"
            );
        }
    }
    Ok(())
}

/// Checks that the plan had exactly the `expected` actions. Each entry pairs an action with space-separated
/// resource addresses without `hearth_`.
fn check_actions(actions: &BTreeMap<String, String>, expected: &[(&str, &str)]) -> Result<()> {
    let mut expected_actions = BTreeMap::new();
    for (action, resources) in expected {
        let resources = resources.split_whitespace();
        expected_actions
            .extend(resources.map(|resource| (format!("hearth_{resource}"), (*action).to_owned())));
    }
    ensure!(
        *actions == expected_actions,
        "planned {actions:#?}, expected {expected_actions:#?}"
    );
    Ok(())
}

/// Runs each `(command, JSON pointer, expected value)` check in the project `shop`.
fn check_cli_values(platform: &Platform, checks: &[(&str, &str, Value)]) -> Result<()> {
    check_cli_values_in(platform, "shop", checks)
}

/// Like [`check_cli_values`], but in `project`.
fn check_cli_values_in(platform: &Platform, project: &str, checks: &[(&str, &str, Value)]) -> Result<()> {
    // Each distinct command runs only once.
    let mut outputs = BTreeMap::new();
    for (command, pointer, expected) in checks {
        let output = match outputs.entry(*command) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(platform.json(&format!("--project {project} {command}"))?),
        };
        ensure!(
            output.pointer(pointer) == Some(expected),
            "`{command}` lacks {expected} at {pointer}: {output}"
        );
    }
    Ok(())
}

fn create(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    let actions = tofu.converge()?;
    ensure!(
        actions.keys().eq(RESOURCES.iter().map(|(address, _)| address)),
        "{actions:?}"
    );
    // main.tf compares its data sources with its resources, and outputs one boolean per comparison.
    let checks = tofu.json("output -json data_sources")?;
    let comparisons = checks.as_object().context("no output")?;
    ensure!(comparisons.values().all(|holds| holds == true), "{checks}");
    check_cli_values(
        platform,
        &[
            ("vm show web", "/state", json!("running")),
            ("vm show web", "/labels", json!({"role": "web", "old": "yes"})),
            ("vm show spare", "/settings/no_cloud_init", json!(true)),
            ("vm show spare", "/volumes", json!(["data"])),
            ("quota show", "/limits/memory_bytes", json!(4_u64 << 30)),
            ("db show orders", "/quota_bytes", json!(1 << 30)),
        ],
    )
}

/// Sets `changed`, which must update resources in place and replace none.
fn change(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    tofu.write("changed.auto.tfvars", "changed = true")?;
    let updated = "client_scope.orders database.orders device_mapping.gpu dns_record.mail dns_record.text dns_zone.shop \
                   floating_ip.web group.staff image.blank ip_pool.public load_balancer.web network.backend \
                   quota.shop role.restarter security_group.db security_group.web user.grace vm.spare vm.web \
                   vm_nic.shared volume.data";
    check_actions(&tofu.converge()?, &[("update", updated)])?;

    // The change has signed the zone. Its new keys are not all active yet, so the plan must refuse a
    // different DNSSEC algorithm.
    tofu::expect_failure(tofu.command("plan -var algorithm=ed25519 -target=hearth_dns_zone.shop"))?
        .expect_text(&["while all keys are active"])?;
    check_changes_applied(platform)
}

/// Checks that the CLI shows the values that main.tf has with `changed = true`. The VM whose Terraform
/// address is `hearth_vm.spare` is then named `standby`.
fn check_changes_applied(platform: &Platform) -> Result<()> {
    check_cli_values(
        platform,
        &[
            (
                "vm show web",
                "/labels",
                json!({"role": "web", "note": "{{ 6 * 7 }}"}),
            ),
            ("vm show standby", "/vcpus", json!(2)),
            ("vm show standby", "/disk_bytes", json!(1 << 30)),
            ("vm show standby", "/security_groups", json!(["web"])),
            ("vm show standby", "/settings/max_vcpus", json!(4)),
            ("vm show standby", "/settings/volume_buses", json!(["scsi"])),
            ("device show gpu", "/config/all_projects", json!(true)),
            ("vm show standby", "/settings/start_order", json!(0)),
            ("vm show standby", "/settings/shutdown_timeout_s", json!(300)),
            ("volume show data", "/size_bytes", json!(32 << 20)),
            ("volume show data", "/vm", json!("standby")),
            ("image show blank", "/public", json!(true)),
            ("security-group show web", "/rules/2/traffic", json!("tcp:443")),
            ("dns zone show shop.example", "/signed", json!(true)),
            (
                "dns record list shop.example note",
                "/0/data",
                json!("\"v=spf1 -all\""),
            ),
            ("db show orders", "/quota_bytes", Value::Null),
            ("floating-ip show web", "/vm", json!("standby")),
            (
                "load-balancer show balancer",
                "/listeners/0/target_port",
                json!(8080),
            ),
            ("network show backend", "/mtu", json!(1400)),
            ("vm show standby", "/nics/1/mtu", json!(1300)),
            ("db show orders", "/quota_rps", json!(500)),
            ("vm show standby", "/description", json!("Takes over")),
            ("vm show standby", "/nics/0/mac", json!("02:00:00:aa:00:02")),
            ("vm show standby", "/floating_ips/0/name", json!("web")),
            ("security-group show db", "/rules/1/peer", json!("web")),
            ("iam user show grace@example.com", "/disabled", json!(true)),
            (
                "iam client-scope show https://shop.example/orders",
                "/claims/0/source",
                json!("text:green"),
            ),
            (
                "iam client-scope show https://shop.example/orders",
                "/audiences",
                json!([]),
            ),
            (
                "iam group show staff",
                "/members",
                json!(["service-account/shop/deploy"]),
            ),
            (
                "dns zone show shop.example",
                "/primary/member_of",
                json!("catalog.example."),
            ),
            (
                "dns zone show shop.example",
                "/primary/allow_update",
                json!(["192.0.2.0/24"]),
            ),
        ],
    )
}

/// Changes resources outside Terraform, and checks that the next apply reverts exactly those changes.
fn repair(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    for command in [
        "vm update web --label extra=1 --wait",
        "volume detach data --wait",
        "vm update standby --name renamed --cpus 1 --wait",
        "security-group allow web --ingress tcp:23 --from anyone",
        "dns record delete shop.example note TXT",
        "db delete orders",
    ] {
        platform.hearth("--project shop").words(command).ok()?;
    }

    // Expire the saved session. The provider must refresh it and save one that the CLI can use.
    expire_saved_session(platform)?;
    check_actions(
        &tofu.converge()?,
        &[
            ("update", "vm.web vm.spare security_group.web"),
            ("create", "volume_attachment.data dns_record.text database.orders"),
        ],
    )?;
    let session = fs::read_to_string(session_file(platform))?;
    ensure!(
        expiry_line(&session)? != EXPIRED_LINE,
        "the session was not refreshed"
    );

    // Expire the session again, so that the CLI has to use the refresh token that the provider saved.
    expire_saved_session(platform)?;
    check_changes_applied(platform)
}

/// Returns the file with the administrator's session, which the CLI and the provider share.
fn session_file(platform: &Platform) -> PathBuf {
    platform.sandbox().path().join("root.toml")
}

fn expiry_line(session: &str) -> Result<&str> {
    let line = session.lines().find(|line| line.starts_with("expires_at"));
    line.context("no session")
}

fn expire_saved_session(platform: &Platform) -> Result<()> {
    let file = session_file(platform);
    let session = fs::read_to_string(&file)?;
    let expiry = expiry_line(&session)?;
    fs::write(&file, session.replace(expiry, EXPIRED_LINE))?;
    Ok(())
}

fn import_blocks(resources: &[(&str, &str)]) -> Result<String> {
    let mut blocks = String::new();
    for (address, id) in resources {
        writeln!(blocks, "import {{\n  to = {address}\n  id = \"{id}\"\n}}")?;
    }
    Ok(blocks)
}

/// Imports every resource into an empty state, and checks that none is created or replaced.
fn import(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    let bindings = platform.json("iam binding list --on project/shop")?;
    let binding = bindings[0]["id"].as_str().context("no binding")?;
    tofu.write(
        "imports.tf",
        &import_blocks(RESOURCES)?.replace("BINDING", binding),
    )?;
    tofu.write("changed.auto.tfvars", "changed = true")?;
    let mut actions = tofu.converge()?;
    ensure!(actions.len() == RESOURCES.len(), "{actions:?}");
    actions.retain(|_, action| action != "import");
    // These resources have attributes that the API omits or formats differently, so importing them plans an
    // update.
    let updated = "image.blank image.os vm.web security_group.web dns_record.mail dns_zone.shop \
        ip_pool.public load_balancer.web security_group.db";
    check_actions(&actions, &[("update", updated)])?;
    check_changes_applied(platform)
}

fn destroy(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    // Find the project's keys in Chainfire before the destroy, to prove that the search works.
    let vm = platform.json("vm show web --project shop")?;
    let project_id = vm["project_id"].as_str().context("no project")?;
    ensure!(
        project_keys(project_id)?.len() > 10,
        "the project's keys are not found"
    );

    // Put the zone's own NS records under Terraform. They are destroyed before the zone, which must work
    // although they are its last NS records.
    tofu.write(
        "servers.tf",
        r#"resource "hearth_dns_record" "servers" {
          zone   = hearth_dns_zone.shop.id
          name   = "@"
          type   = "NS"
          values = ["ns1.example.net.", "ns2.example.net."]
        }"#,
    )?;
    tofu.command("import hearth_dns_record.servers shop.example/@/NS")
        .ok()?;
    tofu.command("destroy -auto-approve").ok()?;

    wait_until_resources_are_unlisted(platform)?;
    wait::until_ok("only the trash of its VMs and volumes is left", 30, || {
        // The trash holds the image of its VMs, which has a record, a name and a deletion marker.
        let (image_keys, remaining): (Vec<_>, Vec<_>) = project_keys(project_id)?
            .into_iter()
            .partition(|key| key.contains("/image"));
        ensure!(image_keys.len() == 3, "{image_keys:#?}");
        let is_trash = |key: &String| key.starts_with("/plasmavmc/v1/trash/");
        // Each of these resources leaves one key in the trash.
        let trashed = ["vm.web", "vm.spare", "volume.data"];
        ensure!(remaining.len() == trashed.len(), "{remaining:#?}");
        ensure!(remaining.iter().all(is_trash), "{remaining:#?}");
        Ok(())
    })
}

/// Returns the Chainfire keys that mention the project `shop` by ID or name, except those of its history.
fn project_keys(project_id: &str) -> Result<Vec<String>> {
    let mut keys = [store::keys("/plasmavmc/")?, store::keys("/flashdns/")?].concat();
    keys.retain(|key| key.contains(project_id) || key.contains("shop"));
    keys.retain(|key| !HISTORY_KEY_SEGMENTS.iter().any(|segment| key.contains(segment)));
    Ok(keys)
}

/// Waits until no listing shows the project, zone, image or IP range that main.tf has created.
fn wait_until_resources_are_unlisted(platform: &Platform) -> Result<()> {
    for listing in [
        "project list",
        "image list",
        "db list",
        "dns zone list",
        "ip-pool list --all",
    ] {
        wait::until_ok(listing, 30, || {
            let output = platform.json(listing)?.to_string();
            ensure!(
                ["shop", "blank", "192.0.2."]
                    .iter()
                    .all(|name| !output.contains(name)),
                "{output}"
            );
            Ok(())
        })?;
    }
    Ok(())
}

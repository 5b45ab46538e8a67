//! Tests the Terraform lifecycle of port forwards and bridged networks.
//!
//! Covers: sdk/, terraform/

use std::path::Path;

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, Platform};
use serde_json::json;

use super::tofu::{self, Tofu};
use super::{check_actions, check_cli_values_in, import_blocks, read_configuration};

/// The address and import ID of every resource in lan/main.tf.
const RESOURCES: &[(&str, &str)] = &[
    ("hearth_bridged_network.office", "office"),
    ("hearth_bridged_network.wan", "wan"),
    ("hearth_ip_pool.host", "host"),
    ("hearth_vm_nic.wan", "default/printer/1"),
    ("hearth_floating_ip.door", "default/door"),
    ("hearth_ip_pool.edge", "edge"),
    ("hearth_port_forward.calls", "default/door/udp/5000"),
    ("hearth_port_forward.ssh", "default/door/tcp/2201"),
    ("hearth_vm.printer", "default/printer"),
    ("hearth_vm.voice", "default/phones"),
];

#[test]
fn opentofu_manages_port_forwards_and_bridged_networks() -> Result<()> {
    if test_env::requires_full("port forwards and bridged networks with OpenTofu") {
        return Ok(());
    }
    if !Path::new("/proc/sys/net/bridge").exists() {
        test_env::unsupported("bridged networks need the kernel module br_netfilter");
        return Ok(());
    }
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    Platform::scenario(&[], |platform| check_lifecycle(platform, &mirror))
}

fn check_lifecycle(platform: &Platform, mirror: &Path) -> Result<()> {
    platform.up("--nodes 1 --no-first-vm")?;
    Cmd::new("ip").words("link add lan0 up type bridge").ok()?;
    Cmd::new("ip").words("link add lan1 up type bridge").ok()?;

    // Create every resource.
    let main = read_configuration("lan/main.tf")?;
    let first = Tofu::init(platform, mirror, "lan-first", &[("main.tf", &main)])?;
    let create_actions = first.converge()?;
    ensure!(create_actions.len() == RESOURCES.len(), "{create_actions:?}");
    let checks = [
        ("vm show printer", "/address", json!("198.51.100.10")),
        ("floating-ip show door", "/forwards/0/target_port", json!(22)),
    ];
    check_cli_values_in(platform, "default", &checks)?;

    // The variable `changed` switches main.tf to a second set of attribute values.
    first.write("changed.auto.tfvars", "changed = true")?;
    let updated = "bridged_network.office vm.voice port_forward.calls ip_pool.host vm_nic.wan";
    check_actions(
        &first.converge()?,
        &[("update", updated), ("replace", "port_forward.ssh")],
    )?;
    check_changes_applied(platform)?;

    // Changes made outside Terraform are reverted.
    platform.hearth("port-forward delete door udp:5000").ok()?;
    platform.hearth("bridge update office --custom-macs false").ok()?;
    let repairs = [
        ("update", "bridged_network.office"),
        ("create", "port_forward.calls"),
    ];
    check_actions(&first.converge()?, &repairs)?;
    check_changes_applied(platform)?;

    // A second working directory, with an empty state, imports every resource. Only `calls` needs an update
    // as well: its configuration spells out values that equal the defaults.
    let imports = import_blocks(RESOURCES)?;
    let files = [
        ("main.tf", main.as_str()),
        ("imports.tf", &imports),
        ("changed.auto.tfvars", "changed = true"),
    ];
    let second = Tofu::init(platform, mirror, "lan-second", &files)?;
    let mut actions = second.converge()?;
    ensure!(actions.len() == RESOURCES.len(), "{actions:?}");
    actions.retain(|_, action| action != "import");
    check_actions(&actions, &[("update", "port_forward.calls")])?;
    check_changes_applied(platform)?;

    second.command("destroy -auto-approve").ok()?;
    for listing in ["bridge list", "port-forward list", "floating-ip list", "vm list"] {
        let remaining = platform.json(listing)?;
        ensure!(remaining == json!([]), "`{listing}` shows {remaining}");
    }
    Ok(())
}

/// Checks that the CLI shows the values that main.tf has with `changed = true`.
fn check_changes_applied(platform: &Platform) -> Result<()> {
    let bridge = "bridge show office";
    let door = "floating-ip show door";
    let checks = [
        (bridge, "/config/custom_macs", json!(true)),
        (
            bridge,
            "/config/addresses/range",
            json!("198.51.100.10-198.51.100.30"),
        ),
        (bridge, "/config/addresses/dns_servers", json!(["198.51.100.53"])),
        (door, "/forwards/0/target_port", json!(2222)),
        (door, "/forwards/1/last_port", json!(5100)),
        ("vm nic show printer 1", "/unfiltered", json!(true)),
        ("ip-pool show host", "/ports/1", json!("9000-9009")),
        (door, "/forwards/1/vm", json!("phones")),
    ];
    check_cli_values_in(platform, "default", &checks)
}

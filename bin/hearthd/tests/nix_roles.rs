//! Checks that `nix/lib/roles.json`, from which the NixOS module derives a node's roles and open ports, matches
//! the role table.

use hearth_node::roles::{CHAINFIRE_PEER, DNS, RELAY, ROLES};
use hearth_node::{NodeSpec, Role, RoleSet};
use serde_json::{Value, json};

const ROLE_SETS: [RoleSet; 7] = [
    RoleSet::ControlPlane,
    RoleSet::Compute,
    RoleSet::Witness,
    RoleSet::Store,
    RoleSet::Dns,
    RoleSet::Database,
    RoleSet::Identity,
];

/// Returns the spec of a machine of an inventory, which always has an address.
fn spec(sets: &[RoleSet], public_name: Option<&str>) -> NodeSpec {
    let mut spec = NodeSpec::new("node01".parse().unwrap());
    spec.address = Some([192, 0, 2, 1].into());
    spec.roles = sets.to_vec();
    spec.public.name = public_name.map(str::to_owned);
    spec
}

fn describe(role: &Role) -> Value {
    let selecting_sets = |public_name| {
        let mut sets = ROLE_SETS.to_vec();
        sets.retain(|set| spec(&[*set], public_name).runs(role.name));
        sets
    };
    // These two ports are used only between the cluster's nodes.
    let mut client_ports = role.ports.to_vec();
    client_ports.retain(|port| role.exposed && ![CHAINFIRE_PEER, RELAY].contains(port));
    let udp_ports = client_ports.iter().filter(|port| **port == DNS);
    json!({
        "name": role.name,
        "required": role.required,
        "sets": selecting_sets(None),
        "setsWithPublicName": selecting_sets(Some("cloud.example.com")),
        "besideControlPlane": spec(&[RoleSet::ControlPlane, RoleSet::Compute], None).runs(role.name),
        "tcp": Vec::from_iter(client_ports.iter().map(|port| port.standard)),
        "udp": Vec::from_iter(udp_ports.map(|port| port.standard)),
    })
}

#[test]
fn nixos_has_the_role_table() {
    let rows = Vec::from_iter(ROLES.iter().map(|role| format!("  {}", describe(role))));
    let table = format!("[\n{}\n]\n", rows.join(",\n"));
    expect_test::expect_file!["../../../nix/lib/roles.json"].assert_eq(&table);
}

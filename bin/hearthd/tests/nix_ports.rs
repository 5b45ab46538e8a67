//! Checks that the ports which NixOS's `openFirewall` opens match the role table.

use std::collections::BTreeSet;

use hearth_node::roles::{CHAINFIRE_PEER, RELAY, ROLES};

#[test]
fn nixos_opens_every_client_port() {
    let exposed = ROLES
        .iter()
        .filter(|role| role.exposed)
        .flat_map(|role| role.ports);
    // These two ports are used only between the cluster's nodes.
    let clients = exposed.filter(|port| ![CHAINFIRE_PEER, RELAY].contains(port));
    let ports = Vec::from_iter(clients.map(|port| port.standard).collect::<BTreeSet<_>>());
    expect_test::expect_file!["../../../nix/lib/ports.json"].assert_eq(&format!("{ports:?}\n"));
}

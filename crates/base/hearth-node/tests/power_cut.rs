//! Tests that a node's spec, certificates and store records survive a power cut.
//!
//! `power_cut::begin` runs the test again under `strace` and checks the trace. It returns a scenario only in
//! the traced run. Everything that was written before an `acknowledge` must be durable by then, except for
//! the setup that precedes an `assume_durable`.

use std::fs;
use std::time::SystemTime;

use hearth_node::{Layout, pki};
use hearth_service::pki::Authority;
use test_env::power_cut::{self, Scenario};

fn new_node(scenario: &Scenario) -> Layout {
    let mut spec = crate::load(&crate::unpack(crate::SINGLE_MACHINE_CONF)).spec;
    spec.local_nodes = 1;
    spec.local_members = 1;
    spec.base_port = None;
    let layout = Layout::new(scenario.dir(), spec).unwrap();
    let authority = Authority::create(&layout.spec.domain, SystemTime::now()).unwrap();
    fs::create_dir(scenario.dir().join("pki")).unwrap();
    fs::write(layout.pki("ca.crt"), authority.cert_pem()).unwrap();
    fs::write(layout.pki("ca.key"), authority.key_pem()).unwrap();
    scenario.assume_durable();
    layout
}

#[test]
fn the_spec_the_certificates_and_a_new_address_are_durable() {
    let Some(scenario) = power_cut::begin() else {
        return;
    };
    let layout = new_node(&scenario);
    layout.save_spec().unwrap();
    scenario.acknowledge("save the spec");
    pki::ensure_operator(&layout).unwrap();
    scenario.acknowledge("issue a certificate");
    layout.sync().unwrap();
    scenario.acknowledge("write the configuration");

    // Setting the first address renames the Chainfire member, which moves its directory.
    fs::create_dir(layout.state_dir("chainfire-1")).unwrap();
    scenario.assume_durable();
    let moved = Layout::with_address(scenario.dir(), [192, 0, 2, 1].into()).unwrap();
    moved.unwrap().save_address().unwrap();
    scenario.acknowledge("change the address");
    assert!(!layout.state_dir("chainfire-1").exists());
}

#[test]
fn the_records_of_stores_and_an_accepted_loss_are_durable() {
    let Some(scenario) = power_cut::begin() else {
        return;
    };
    let layout = new_node(&scenario);
    layout.sync().unwrap();
    let member_dir = layout.state_dir("chainfire-1");
    for part in ["raft", "state"] {
        fs::create_dir_all(member_dir.join(part)).unwrap();
        fs::write(member_dir.join(part).join("file"), "data").unwrap();
    }
    scenario.assume_durable();
    layout.record_stores().unwrap();
    scenario.acknowledge("record the stores");

    // Lose the Raft log. Accepting the loss moves the remaining files aside and removes the store's record.
    fs::remove_dir_all(member_dir.join("raft")).unwrap();
    scenario.assume_durable();
    layout
        .accept_loss(&layout.process("chainfire-1").unwrap())
        .unwrap();
    scenario.acknowledge("accept a loss");
}

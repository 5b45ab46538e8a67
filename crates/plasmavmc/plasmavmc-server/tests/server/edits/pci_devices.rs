//! A VM's chipset, the cards of its NICs, and several NICs in one network.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{finalize, get, play, spec, start, wait_for};
use crate::rest::RestFixture;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_settings_need_the_feature_level_and_must_fit_together() {
    let rest = RestFixture::start().await;
    let script = r#"
        412 POST vms {"name": "a", "image": "tiny", "settings": {"chipset": "i440fx"}} => --finalize
        202 POST vms {"name": "a", "image": "tiny"}
        412 PATCH vms/a {"settings": {"chipset": "i440fx"}} => --finalize
        412 POST vms/a/nics {} => --finalize
        412 PATCH vms/a/nics/0 {"model": "e1000"} => --finalize"#;
    play(&rest, script).await;
    finalize(&rest).await;
    let script = r#"
        400 PATCH vms/a {"settings": {"chipset": "i440bx"}} => unknown variant
        400 PATCH vms/a {"settings": {"chipset": "i440fx", "machine_type": "pc-q35-7.2"}} => does not have the VM's chipset
        400 PATCH vms/a {"settings": {"chipset": "i440fx", "secure_boot": true}} => Secure Boot needs
        400 PATCH vms/a {"settings": {"nic_devices": [{"index": 0}, {"index": 0}]}} => repeated index 0
        400 PATCH vms/a/nics/0 {"pci_address": "18"} => is not a PCI address
        400 PATCH vms/a/nics/0 {"pci_address": "00:12.0"} => q35 has NICs on the buses
        202 PATCH vms/a/nics/0 {"pci_address": "01:00.0"}
        400 PATCH vms/a {"settings": {"chipset": "i440fx"}} => i440fx has NICs at
        202 PATCH vms/a/nics/0 {"pci_address": ""}
        202 PATCH vms/a {"settings": {"chipset": "i440fx"}}"#;
    let vm = play(&rest, script).await;
    assert_eq!(vm["settings"], json!({"chipset": "i440fx"}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_pending_and_copies_keep_the_cards() {
    let rest = start().await;
    let script = r#"
        202 POST vms {"name": "a", "image": "tiny", "nics": [{"index": 0, "model": "vmxnet3"}]}
        202 PATCH vms/a {"settings": {"chipset": "i440fx"}, "disks": [{"boot_index": 2}]}
        202 PATCH vms/a/nics/0 {"pci_address": "00:03.0", "boot_index": 1}"#;
    play(&rest, script).await;
    let pending = json!([
        {"field": "disks.0.boot_index", "current": null, "desired": 2},
        {"field": "nics.0.pci_address", "current": null, "desired": "00:03.0"},
        {"field": "nics.0.boot_index", "current": null, "desired": 1},
        {"field": "settings.chipset", "current": null, "desired": "i440fx"},
    ]);
    wait_for(&rest, "vms/a", "/pending", pending).await;
    rest.run("202 POST vms/a/reboot {}").await;
    wait_for(&rest, "vms/a", "/pending", Value::Null).await;

    rest.run(r#"202 POST vms/a/clone {"name": "copy"}"#).await;
    let nic = get(&rest, "vms/copy/nics/0").await;
    assert_eq!(
        json!([nic["model"], nic["pci_address"], nic["boot_index"]]),
        json!(["vmxnet3", "00:03.0", 1])
    );
    assert!(spec(&rest, "copy").settings().unwrap().is_i440fx());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nics_in_one_network_get_different_addresses() {
    let rest = start().await;
    // The network has five addresses for guests, so random choices would collide.
    let create = json!({"name": "a", "image": "tiny", "network": "small", "nics": [
        {"network": "small"}, {"network": "small"}, {"network": "small"}, {"network": "small", "address": "10.0.0.4"},
    ]});
    rest.run(r#"200 POST networks {"name": "small", "subnet": "10.0.0.0/29"}"#)
        .await;
    let vm = rest.run(&format!("202 POST vms {create}")).await;
    let nics = vm["nics"].as_array().unwrap();
    let addresses = BTreeSet::from_iter(nics.iter().map(|nic| nic["address"].as_str().unwrap()));
    assert_eq!(addresses.len(), 5, "{addresses:?}");

    let script = r#"
        400 PATCH vms/a/nics/1 {"allowed_addresses": [{"address": "10.0.0.4"}]} => the same address in one network
        400 POST vms/a/nics {"network": "small", "address": "10.0.0.4"} => the same address in one network
        202 PATCH vms/a/nics/1 {"model": "e1000"}
        202 DELETE vms/a/nics/1"#;
    assert_eq!(play(&rest, script).await["settings"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nic_cannot_take_the_default_address_of_another() {
    let rest = start().await;
    let script = r#"
        202 POST vms {"name": "a", "image": "tiny", "settings": {"chipset": "i440fx"}}
        400 POST vms/a/nics {"pci_address": "00:12.0"} => NIC 0 is at 00:12.0 by default
        202 PATCH vms/a/nics/0 {"pci_address": "00:12.0"}"#;
    play(&rest, script).await;
}

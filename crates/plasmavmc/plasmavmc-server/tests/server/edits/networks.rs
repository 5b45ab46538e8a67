//! The addresses of existing NICs, and the subnets of networks that are in use.

use serde_json::json;

use super::{crash_at, finalize, get, guest, play, spec, start};
use crate::harness::wait_until;
use crate::rest::RestFixture;

async fn is_claimed(rest: &RestFixture, address: &str) -> bool {
    let keys = rest.cluster.vm_keys().await;
    keys.iter().any(|key| key.rsplit('/').next() == Some(address))
}

async fn published_name(rest: &RestFixture, vm: &str) -> String {
    let key = format!("/plasmavmc/v1/names/default/{vm}");
    let record = rest.cluster.store.get(key).await.unwrap().unwrap();
    String::from_utf8_lossy(&record.value).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_guest_keeps_its_address_until_it_boots() {
    let rest = RestFixture::start().await;
    let script = r#"
        200 POST networks {"name": "back", "subnet": "10.0.0.0/24"}
        200 POST security-groups {"name": "web"}
        202 POST vms {"name": "a", "image": "tiny", "nics": [{"index": 0, "address": "10.77.0.5"}]}
        202 POST vms {"name": "b", "image": "tiny", "nics": [{"index": 0, "address": "10.77.0.6"}, {"network": "back"}]}
        412 PATCH vms/a/nics/0 {"address": "10.77.0.7"} => changing the address or network"#;
    play(&rest, script).await;
    finalize(&rest).await;
    let script = r#"
        409 PATCH vms/a/nics/0 {"address": "10.77.0.6"} => 10.77.0.6 is already in use
        400 PATCH vms/a/nics/0 {"address": "10.0.0.6"} => cannot have the address 10.0.0.6
        400 PATCH vms/a/nics/0 {"ipv6_address": "fd00::5"} => only a bridged NIC
        400 PATCH vms/a/nics/0 {"mac": "52:54:0a:4d:00:06"} => range of generated MAC addresses
        404 PATCH vms/a/nics/0 {"network": "ghost"} => network `ghost` not found
        202 PATCH vms/a/nics/0 {"address": "10.77.0.8"}
        409 PATCH vms/b/nics/0 {"address": "10.77.0.5"} => already in use"#;
    play(&rest, script).await;
    let vm = play(
        &rest,
        r#"202 PATCH vms/a/nics/0 {"address": "10.77.0.7", "security_groups": ["web"]}"#,
    )
    .await;
    assert_eq!(vm["address"], "10.77.0.7");
    assert_eq!(
        vm["pending"],
        json!([{"field": "nics.0.address", "current": "10.77.0.5", "desired": "10.77.0.7"}])
    );
    let targets = get(&rest, "scrape-targets").await;
    assert_eq!(targets[0]["targets"], json!(["10.77.0.5:9100"]));
    let before = spec(&rest, "a");
    assert_eq!(before.nic.as_ref().unwrap().address, "10.77.0.5");
    assert!(before.security_groups[0].ends_with("/web"));
    assert!(published_name(&rest, "a").await.contains("10.77.0.5"));
    assert!(is_claimed(&rest, "10.77.0.7").await);
    assert!(!is_claimed(&rest, "10.77.0.8").await);

    // The guest keeps its MAC address, so cloud-init need not run again.
    play(&rest, "202 POST vms/a/reboot {}").await;
    let after = spec(&rest, "a");
    assert_eq!(after.nic.as_ref().unwrap().address, "10.77.0.7");
    assert_eq!(after.nic.unwrap().mac, before.nic.unwrap().mac);
    assert_eq!(after.guest_data_revision, 0);
    assert!(published_name(&rest, "a").await.contains("10.77.0.7"));
    assert!(!is_claimed(&rest, "10.77.0.5").await);
    assert_eq!(get(&rest, "vms/a").await["pending"], json!(null));

    // A stop also applies a change. A new MAC address needs a new network configuration in the guest.
    let script = r#"
        202 PATCH vms/b/nics/0 {"address": "10.77.0.5"}
        202 DELETE vms/b/nics/1
        202 PATCH vms/a/nics/0 {"network": "back", "mac": "02:00:00:00:00:07"}
        412 DELETE networks/back => still has 1 VMs
        202 POST vms/a/stop {}
        200 GET vms/a"#;
    let stopped = play(&rest, script).await;
    assert_eq!(stopped["network"], "back");
    assert_eq!(stopped["pending"], json!(null));
    assert!(!is_claimed(&rest, "10.77.0.7").await);
    let script = r#"
        202 PATCH vms/a/nics/0 {"network": "", "address": "10.77.0.9"}
        204 DELETE networks/back
        202 POST vms/a/start"#;
    play(&rest, script).await;
    let started = spec(&rest, "a");
    assert_eq!(started.guest_data_revision, 1);
    let nic = started.nic.unwrap();
    assert_eq!([nic.address, nic.mac], ["10.77.0.9", "02:00:00:00:00:07"]);

    // A deletion also releases the address that `b` was to get.
    rest.run("202 DELETE vms/a\n202 DELETE vms/b\n204 DELETE security-groups/web")
        .await;
    assert_eq!(rest.cluster.vm_keys().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subnet_widens_around_its_gateway_and_its_vms() {
    let rest = start().await;
    let script = r#"
        200 POST networks {"name": "back", "subnet": "10.9.0.0/24", "secondary_ranges": ["10.0.2.0/24"]}
        200 POST networks {"name": "front", "subnet": "10.0.4.0/24"}
        200 PATCH networks/back {"subnet": "10.0.1.0/24"}
        202 POST vms {"name": "a", "image": "tiny", "nics": [{"index": 0, "network": "back", "address": "10.0.1.5"}]}
        202 POST vms {"name": "gone", "image": "tiny", "network": "back"}
        202 DELETE vms/gone
        412 PATCH networks/back {"subnet": "10.0.1.0/25"} => does not contain its subnet
        412 PATCH networks/back {"subnet": "10.1.0.0/16"} => does not contain its subnet
        400 PATCH networks/back {"subnet": "10.0.0.0/22"} => the secondary range 10.0.2.0/24 overlaps
        409 PATCH networks/back {"subnet": "10.0.0.0/21"} => overlaps network `front`
        400 PATCH networks/back {"subnet": "10.0.0.0/15"} => not a valid subnet"#;
    play(&rest, script).await;

    // The sweep finishes a change that the server could not copy to the VMs.
    let (rest, _) = crash_at(
        rest,
        "network.updated",
        r#"200 PATCH networks/back {"subnet": "10.0.0.0/23"}"#,
    )
    .await;
    let nic = wait_until("the node has the new mask", async || {
        spec(&rest, "a").nic.filter(|nic| nic.prefix_length == 23)
    })
    .await;
    assert_eq!([nic.address, nic.gateway], ["10.0.1.5", "10.0.1.1"]);
    assert_eq!(get(&rest, "networks/back").await["gateway"], "10.0.1.1");

    let script = r#"
        400 PATCH vms/a/nics/0 {"address": "10.0.1.1"} => is the network's gateway
        202 POST vms {"name": "b", "image": "tiny", "nics": [{"index": 0, "network": "back", "address": "10.0.0.5"}]}
        200 PATCH networks/back {"ipv6_subnet": "fd20::/64"}
        200 PATCH networks/back {"ipv6_subnet": "auto"}
        412 PATCH networks/back {"ipv6_subnet": "fd21::/64"} => has NICs in its IPv6 subnet fd20::/64
        409 PATCH networks/front {"ipv6_subnet": "fd20::/64"} => `back` already has fd20::/64"#;
    play(&rest, script).await;
    wait_until("DNS has the IPv6 address", async || {
        published_name(&rest, "a")
            .await
            .contains("fd20::a00:105")
            .then_some(())
    })
    .await;
    assert_eq!(spec(&rest, "b").nic.unwrap().gateway, "10.0.1.1");
    assert_eq!(guest(&rest, "a").starts, 1);

    // A VM that was deleted before the change comes back into the wider network.
    let item = get(&rest, "trash").await["items"][0]["id"].clone();
    rest.run(&format!("200 POST trash/{}/restore {{}}", item.as_str().unwrap()))
        .await;
    assert_eq!(get(&rest, "vms/gone").await["network"], "back");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_vm_is_given_the_gateway_of_a_widened_subnet() {
    let rest = start().await;
    let script = r#"
        200 POST networks {"name": "back", "subnet": "10.0.0.8/29"}
        200 PATCH networks/back {"subnet": "10.0.0.0/28"}"#;
    assert_eq!(play(&rest, script).await["gateway"], "10.0.0.9");
    // A /28 has 13 guest addresses, of which the gateway takes one.
    let create = |index: u32| {
        let vm = json!({"name": format!("vm{index}"), "image": "tiny", "memory_bytes": 64 << 20, "network": "back"});
        format!("POST vms {vm}")
    };
    for index in 0..12 {
        let vm = rest.send(&format!("202 {}", create(index))).await.unwrap();
        assert_ne!(vm["address"], "10.0.0.9");
    }
    play(&rest, &format!("429 {} => no free address", create(12))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_keeps_the_primary_address_and_leaves_the_guest_reachable() {
    let rest = start().await;
    let script = r#"
        202 POST vms {"name": "a", "image": "tiny", "nics": [{"index": 0, "address": "10.77.0.5"}]}
        202 POST vms/a/snapshots {"name": "before"}
        202 PATCH vms/a/nics/0 {"address": "10.77.0.7", "mac": "02:00:00:00:00:07"}
        202 POST vms/a/reboot {}
        202 POST vms/a/snapshots/before/rollback"#;
    rest.run(script.trim()).await;
    // The restored disk expects the old MAC address, so cloud-init must run again.
    let running = spec(&rest, "a");
    assert_eq!(running.guest_data_revision, 1);
    let nic = running.nic.unwrap();
    assert_eq!([nic.address, nic.mac], ["10.77.0.7", "02:00:00:00:00:07"]);

    // A stopped VM gets its old MAC address back instead.
    rest.run("202 POST vms/a/stop {}\n202 POST vms/a/snapshots/before/rollback")
        .await;
    let stopped = spec(&rest, "a");
    assert_eq!(stopped.guest_data_revision, 0);
    let nic = stopped.nic.unwrap();
    assert_eq!([nic.address, nic.mac], ["10.77.0.7", "52:54:0a:4d:00:05"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_network_that_is_marked_for_deletion_is_told_from_its_replacement() {
    let rest = start().await;
    let script = r#"
        200 POST networks {"name": "net-1", "subnet": "10.0.1.0/24"}
        202 POST vms {"name": "a", "image": "tiny", "network": "net-1"}
        200 PATCH networks/net-1 {"subnet": "10.0.0.0/23"}
        204 DELETE networks/net-1?when_unused=true
        200 POST networks {"name": "net-1", "subnet": "10.0.0.0/23"}
        409 POST networks {"name": "net-2", "subnet": "10.0.0.0/23"}
        204 DELETE networks/net-1?when_unused=true
        200 POST networks {"name": "net-2", "subnet": "10.0.0.0/23"}
        202 POST vms {"name": "b", "image": "tiny", "network": "net-2"}
        202 DELETE vms/b"#;
    rest.run(script.trim()).await;
    let item = get(&rest, "trash").await["items"][0]["id"].clone();
    rest.run(&format!("200 POST trash/{}/restore {{}}", item.as_str().unwrap()))
        .await;
    assert_eq!(get(&rest, "vms/b").await["network"], "net-2");
}

//! Tests which identity (instance id, NIC addresses and disk serials) a restored guest receives.

use serde_json::json;

use super::{Fixture, body};
use crate::harness::{name, until};
use crate::lifecycle::{gone, settled};

/// Returns the instance id, NICs and disk serials in the VM's latest assignment to its node.
async fn identity(it: &Fixture, vm: &str) -> [String; 3] {
    let vm = settled(&it.client, &it.project, vm).await;
    let id = vm.id.to_string();
    let spec = until("the node has the VM's latest generation", async || {
        let mut assignments = it.agent.guests().into_iter().map(|guest| guest.assignment);
        assignments
            .find(|held| held.vm_id == id && held.generation >= vm.generation)?
            .spec
    })
    .await;
    let nics = spec
        .nic
        .iter()
        .chain(&spec.secondary_nics)
        .map(|nic| (&nic.mac, &nic.address));
    let serials = spec
        .volumes
        .iter()
        .map(|volume| volume.serial.as_deref().unwrap_or(&volume.volume_id[16..]));
    [
        format!(
            "{}-{}",
            spec.guest_uuid.as_ref().unwrap_or(&id),
            spec.guest_data_revision
        ),
        format!("{:?}", Vec::from_iter(nics)),
        format!("{:?}", Vec::from_iter(serials)),
    ]
}

async fn set_user_data(it: &Fixture, text: &str) {
    let update = body(json!({"user_data": format!("#!/bin/sh\necho {text}\n")}));
    it.client
        .update_vm(&it.project, &name("web"), &update, None)
        .await
        .unwrap();
}

async fn delete(it: &Fixture, vm: &str) {
    it.client.delete_vm(&it.project, &name(vm)).await.unwrap();
    gone(&it.client, &it.project, vm).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_vm_is_the_same_machine_unless_that_exists() {
    let it = Fixture::start().await;
    let back = body(json!({"name": "back", "subnet": "10.0.0.0/24"}));
    it.client.create_network(&it.project, &back).await.unwrap();
    it.vm(json!({"name": "web"}), 1).await;
    it.client
        .add_nic(&it.project, &name("web"), &body(json!({"network": "back"})))
        .await
        .unwrap();
    it.volume("web", "data", 2).await;
    set_user_data(&it, "first").await;
    let original = identity(&it, "web").await;
    let backup = it.back_up("web").await;
    let restored = async |vm: &str, mut options: serde_json::Value| {
        options["name"] = vm.into();
        it.done(&it.restore(&backup, options).await.unwrap()).await;
        identity(&it, vm).await
    };
    let is_new = |other: [String; 3]| other.iter().zip(&original).all(|(new, old)| new != old);

    set_user_data(&it, "second").await;
    assert_eq!(restored("web", json!({"overwrite": true})).await, original);
    delete(&it, "web").await;
    assert!(is_new(restored("other", json!({"new_identity": true})).await));
    delete(&it, "other").await;
    assert_eq!(restored("renamed", json!({})).await, original);
    assert_eq!(restored("renamed", json!({"overwrite": true})).await, original);
    let survivor = it
        .client
        .attach_volume(&it.project, &name("data"), "renamed")
        .await
        .unwrap();
    assert!(!original[2].contains(&survivor.serial), "{survivor:?}");
    assert!(is_new(restored("copy", json!({})).await));
    delete(&it, "renamed").await;
    assert_eq!(
        restored("copy", json!({"overwrite": true})).await[..2],
        original[..2]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_keeps_its_mac_address_when_its_address_is_taken() {
    let it = Fixture::start().await;
    let client = &it.client;
    let project = &it.project;
    it.vm(json!({"name": "web"}), 1).await;
    let original = client.get_nic(project, &name("web"), 0).await.unwrap();
    let backup = it.back_up("web").await;
    delete(&it, "web").await;
    let other = json!({"name": "other", "image": "", "disk_bytes": 1 << 20, "nics": [{"index": 0, "address": original.address}]});
    client.create_vm_from(project, &body(other)).await.unwrap();
    let job = it.restore(&backup, json!({})).await.unwrap();
    assert!(
        job.warnings[0].starts_with("NIC 0 does not keep its address"),
        "{job:?}"
    );
    it.done(&job).await;
    let nic = client.get_nic(project, &name("web"), 0).await.unwrap();
    assert!(
        nic.address != original.address && nic.mac == original.mac,
        "{nic:?}"
    );
}

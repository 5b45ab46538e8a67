//! Tests which identity (instance id, NIC addresses and disk serials) a restored guest receives.

use serde_json::json;

use super::Fixture;
use crate::harness::{body, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};

// The bytes that disks are filled with, to tell their contents apart.
const ROOT_FILL: u8 = 1;
const VOLUME_FILL: u8 = 2;

/// A volume's default serial number is its id without this many leading characters.
const SERIAL_SKIPPED_CHARS: usize = 16;

/// What a guest sees of itself. The lists are formatted as text, because they are only compared.
#[derive(Debug, PartialEq)]
struct GuestIdentity {
    /// The cloud-init instance id. It changes with the VM's UUID and with each change of its user data.
    instance_id: String,
    nics: String,
    disk_serials: String,
}

/// Returns the instance id, NICs and disk serials in the VM's latest assignment to its node.
async fn guest_identity(fixture: &Fixture, vm: &str) -> GuestIdentity {
    let vm = wait_until_settled(&fixture.client, &fixture.project, vm).await;
    let id = vm.id.to_string();
    let spec = wait_until("the node has the VM's latest generation", async || {
        let mut assignments = fixture.agent.guests().into_iter().map(|guest| guest.assignment);
        let latest = assignments
            .find(|assignment| assignment.vm_id == id && assignment.generation >= vm.generation)?;
        latest.spec
    })
    .await;
    let nics = spec
        .nic
        .iter()
        .chain(&spec.secondary_nics)
        .map(|nic| (&nic.mac, &nic.address));
    // `serial` and `guest_uuid` are set only if the VM has inherited them. Otherwise they follow from the
    // ids.
    let serials = spec.volumes.iter().map(|volume| {
        volume
            .serial
            .as_deref()
            .unwrap_or(&volume.volume_id[SERIAL_SKIPPED_CHARS..])
    });
    let uuid = spec.guest_uuid.as_ref().unwrap_or(&id);
    GuestIdentity {
        instance_id: format!("{uuid}-{}", spec.guest_data_revision),
        nics: format!("{:?}", Vec::from_iter(nics)),
        disk_serials: format!("{:?}", Vec::from_iter(serials)),
    }
}

/// Changes the user data of `web`, which gives its guest a new instance id.
async fn set_user_data(fixture: &Fixture, text: &str) {
    let update = body(json!({"user_data": format!("#!/bin/sh\necho {text}\n")}));
    fixture
        .client
        .update_vm(&fixture.project, &name("web"), &update, None)
        .await
        .unwrap();
}

async fn delete_vm_and_wait(fixture: &Fixture, vm: &str) {
    fixture
        .client
        .delete_vm(&fixture.project, &name(vm))
        .await
        .unwrap();
    wait_until_deleted(&fixture.client, &fixture.project, vm).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_vm_keeps_its_identity_unless_another_vm_has_it() {
    let fixture = Fixture::start().await;

    // Back up a VM that has two NICs, a volume and user data.
    let network_request = body(json!({"name": "back", "subnet": "10.0.0.0/24"}));
    fixture
        .client
        .create_network(&fixture.project, &network_request)
        .await
        .unwrap();
    fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    fixture
        .client
        .add_nic(&fixture.project, &name("web"), &body(json!({"network": "back"})))
        .await
        .unwrap();
    fixture.attach_filled_volume("web", "data", VOLUME_FILL).await;
    set_user_data(&fixture, "first").await;
    let original = guest_identity(&fixture, "web").await;
    let backup = fixture.back_up("web").await;

    // Restores the backup under the name `vm`, and returns the identity of the result.
    let restore_as = async |vm: &str, mut options: serde_json::Value| {
        options["name"] = vm.into();
        let job = fixture.restore(&backup, options).await.unwrap();
        fixture.wait_for_job_success(&job).await;
        guest_identity(&fixture, vm).await
    };
    let is_new_identity = |other: GuestIdentity| {
        other.instance_id != original.instance_id
            && other.nics != original.nics
            && other.disk_serials != original.disk_serials
    };

    // The instance id changes, and an overwrite brings back the saved one.
    set_user_data(&fixture, "second").await;
    assert_eq!(restore_as("web", json!({"overwrite": true})).await, original);

    // Once the original is deleted, a restore inherits its identity unless a new one is requested.
    delete_vm_and_wait(&fixture, "web").await;
    let other = restore_as("other", json!({"new_identity": true})).await;
    assert!(is_new_identity(other));
    delete_vm_and_wait(&fixture, "other").await;
    assert_eq!(restore_as("renamed", json!({})).await, original);
    assert_eq!(restore_as("renamed", json!({"overwrite": true})).await, original);

    // The volume `data` has outlived `web`, and its restored copy in `renamed` has inherited its serial. When
    // `data` is attached to the same VM, it must therefore get a different serial.
    let original_volume = fixture
        .client
        .attach_volume(&fixture.project, &name("data"), "renamed")
        .await
        .unwrap();
    assert!(
        !original.disk_serials.contains(&original_volume.serial),
        "{original_volume:?}"
    );

    // While `renamed` has the identity, a second copy gets a new one. Once `renamed` is deleted, overwriting
    // the copy gives it the saved instance id and NICs.
    assert!(is_new_identity(restore_as("copy", json!({})).await));
    delete_vm_and_wait(&fixture, "renamed").await;
    let copy = restore_as("copy", json!({"overwrite": true})).await;
    assert_eq!(copy.instance_id, original.instance_id);
    assert_eq!(copy.nics, original.nics);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_keeps_its_mac_address_when_its_address_is_taken() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let project = &fixture.project;
    fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    let original = client.get_nic(project, &name("web"), 0).await.unwrap();
    let backup = fixture.back_up("web").await;
    delete_vm_and_wait(&fixture, "web").await;

    // Another VM takes the IP address of the deleted VM.
    let conflicting_vm = json!({"name": "other", "image": "", "disk_bytes": 1 << 20, "nics": [{"index": 0, "address": original.address}]});
    client
        .create_vm_from(project, &body(conflicting_vm))
        .await
        .unwrap();

    let job = fixture.restore(&backup, json!({})).await.unwrap();
    assert!(
        job.warnings[0].starts_with("NIC 0 does not keep its address"),
        "{job:?}"
    );
    fixture.wait_for_job_success(&job).await;
    let nic = client.get_nic(project, &name("web"), 0).await.unwrap();
    assert_ne!(nic.address, original.address, "{nic:?}");
    assert_eq!(nic.mac, original.mac, "{nic:?}");
}

//! Tests of restores under a new name and in place, and of the state that a failed restore leaves.

use plasmavmc_client::types::{VmState, VolumeState};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Fixture, MIB, default_locator};
use crate::harness::{WAIT_TIMEOUT, assert_refused, body, name};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};

// The bytes that disks are filled with, to tell their contents apart.
const ROOT_FILL: u8 = 1;
const VOLUME_FILL: u8 = 2;
const UEFI_FILL: u8 = 3;
const CHANGED_ROOT_FILL: u8 = 8;
const LATER_VOLUME_FILL: u8 = 9;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_vm_is_restored_without_silently_widening_network_access() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let project = &fixture.project;

    // Back up a VM that has a private network, a security group without rules, a volume and UEFI variables.
    client
        .create_network(project, &body(json!({"name": "back", "subnet": "10.0.0.0/24"})))
        .await
        .unwrap();
    client
        .create_security_group(project, &body(json!({"name": "tight"})))
        .await
        .unwrap();
    let fields = json!({"name": "web", "vcpus": 2, "labels": {"tier": "front"}, "network": "back", "security_groups": ["tight"]});
    let original = fixture.create_filled_vm(fields, ROOT_FILL).await;
    fixture.attach_filled_volume("web", "data", VOLUME_FILL).await;
    fixture.fill_disk(&format!("{}/state/uefi-vars", original.id), UEFI_FILL);
    let backup = fixture.back_up("web").await;

    // While the VM exists, a restore needs permission to overwrite it.
    assert_refused(fixture.restore(&backup, json!({})).await, "--overwrite");

    // Delete the VM, its network and its security group. The volume `data` remains.
    client.delete_vm(project, &name("web")).await.unwrap();
    wait_until_deleted(client, project, "web").await;
    client.delete_network(project, &name("back")).await.unwrap();
    client
        .delete_security_group(project, &name("tight"))
        .await
        .unwrap();

    // `shared_network` puts the VM on the network that all projects share, instead of the deleted one.
    let options = json!({"shared_network": true, "start": true});
    check_refusals_and_replace_group(&fixture, &backup, &options).await;

    // The restore now succeeds, with a warning about the wider rules. Repeating the request with the same
    // idempotency key returns the same job.
    let idempotent_client = client.with_idempotency_key("restore-1");
    let restore = async || {
        idempotent_client
            .restore_backup(project, &backup, &default_locator(), &body(options.clone()))
            .await
            .unwrap()
    };
    let job = restore().await;
    assert_eq!(restore().await, job);
    expect_test::expect![[r#"
        security group `tight` has rules that it did not have at the time of the backup; see `hearth security-group show tight`
        volume `data` is restored as `web-data`, because its name is taken"#]]
    .assert_eq(&job.warnings.join("\n"));
    fixture.wait_for_job_success(&job).await;
    let vm = wait_until_settled(client, project, "web").await;
    assert_eq!(vm.state, VmState::Running);
    assert_eq!(vm.vcpus, 2);
    assert_eq!(vm.labels, original.labels);
    assert_eq!(fixture.root_fill_byte("web").await, ROOT_FILL);
    assert_eq!(fixture.volume_fill_byte("web-data").await, VOLUME_FILL);
    assert_eq!(
        fixture.fill_byte(&format!("{}/state/uefi-vars", vm.id)),
        UEFI_FILL
    );

    // Deleting the only backup frees all chunks.
    client
        .delete_backup(project, &backup, &default_locator())
        .await
        .unwrap();
    fixture.wait_for_chunk_count(0).await;
}

/// Checks that a restore is refused without the network, the security group or enough quota. Creates the
/// group `tight` again, but with a rule that admits all traffic. `options` must replace the missing network.
async fn check_refusals_and_replace_group(fixture: &Fixture, backup: &str, options: &Value) {
    let client = &fixture.client;
    let project = &fixture.project;
    let result = fixture.restore(backup, json!({})).await;
    assert_refused(result, "network `back` not found");

    let result = fixture.restore(backup, options.clone()).await;
    assert_refused(result, "security group `tight`");
    let permissive_group =
        json!({"name": "tight", "rules": [{"direction": "ingress", "traffic": "any", "peer": "anyone"}]});
    client
        .create_security_group(project, &body(permissive_group))
        .await
        .unwrap();

    // The VM needs two vCPUs.
    client
        .set_quota(project, &body(json!({"vcpus": 1})))
        .await
        .unwrap();
    assert_refused(fixture.restore(backup, options.clone()).await, "quota");
    client.set_quota(project, &body(json!({}))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_in_place_replaces_everything_or_nothing() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let project = &fixture.project;
    let web = name("web");
    let original = fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    fixture.attach_filled_volume("web", "data", VOLUME_FILL).await;
    let backup = fixture.back_up("web").await;

    // After the backup, change the root disk and the vCPUs, and attach another volume.
    let root = format!("{}/root", original.id);
    fixture.fill_disk(&root, CHANGED_ROOT_FILL);
    client
        .update_vm(project, &web, &body(json!({"vcpus": 3})), None)
        .await
        .unwrap();
    fixture
        .attach_filled_volume("web", "later", LATER_VOLUME_FILL)
        .await;

    // The restore undoes the first two changes, and leaves the new volume alone.
    let job = fixture
        .restore(&backup, json!({"overwrite": true}))
        .await
        .unwrap();
    assert_eq!(
        job.warnings,
        ["volume `later` is not in the backup, and stays attached as it is"]
    );
    fixture.wait_for_job_success(&job).await;
    let vm = wait_until_settled(client, project, "web").await;
    assert_eq!(vm.id, original.id);
    assert_eq!(vm.state, VmState::Running);
    assert_eq!(vm.vcpus, 1);
    assert_eq!(fixture.fill_byte(&root), ROOT_FILL);
    assert_eq!(fixture.volume_fill_byte("later").await, LATER_VOLUME_FILL);

    check_failed_restore_changes_nothing(&fixture, &backup, &root).await;
}

/// Expects the running VM `web` with the volume `data`. `backup` is its only backup, and `root` names its
/// root disk on the node.
async fn check_failed_restore_changes_nothing(fixture: &Fixture, backup: &str, root: &str) {
    let client = &fixture.client;
    let project = &fixture.project;

    // Detach the volume, so that the next restore has to create one, and corrupt the backup, so that the
    // restore fails.
    client.detach_volume(project, &name("data")).await.unwrap();
    crate::volumes::wait_for_volume_state(client, project, "data", VolumeState::Available).await;
    fixture.fill_disk(root, CHANGED_ROOT_FILL);
    fixture.corrupt_chunks_except(&[]);

    // Both a restore in place and one under a new name fail, and release what they have allocated.
    let quota_before = client.get_quota(project).await.unwrap();
    for options in [json!({"overwrite": true}), json!({"name": "copy"})] {
        let job = fixture.restore(backup, options).await.unwrap();
        let error = fixture.wait_for_job_end(&job).await.error.unwrap();
        assert!(error.contains("the backup is corrupt"), "{error}");
        assert_eq!(client.get_quota(project).await.unwrap(), quota_before);
    }
    assert_eq!(
        wait_until_settled(client, project, "web").await.state,
        VmState::Running
    );
    assert_eq!(fixture.fill_byte(root), CHANGED_ROOT_FILL);

    // The failed restores have marked the backup as damaged, but it is still listed with its disks.
    assert!(!fixture.backups().await[0].verification.clone().unwrap().intact);
    assert_eq!(fixture.backups().await[0].disks[0].size_bytes, MIB as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_restore_leaves_no_vm_and_no_volume() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let project = &fixture.project;
    fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    fixture.attach_filled_volume("web", "data", VOLUME_FILL).await;
    let backup = fixture.back_up("web").await;
    let quota_before = client.get_quota(project).await.unwrap();

    // While the restore is blocked, its VM, backup, target and project are all in use.
    let reached = fixture.server.fail_points.arm("restore.copied");
    let job = fixture.restore(&backup, json!({"name": "copy"})).await.unwrap();
    timeout(WAIT_TIMEOUT, reached).await.unwrap().unwrap();
    assert_refused(client.start_vm(project, &name("copy")).await, "is being restored");
    let result = client.delete_backup(project, &backup, &default_locator()).await;
    assert_refused(result, "is using backup");
    // Another spelling of the id does not get around the check.
    let result = client
        .delete_backup(project, &backup.to_uppercase(), &default_locator())
        .await;
    assert_refused(result, "is using backup");
    let relocation = body(json!({"directory": fixture.repository}));
    let result = client.update_backup_target(&name("nas"), &relocation).await;
    assert_refused(result, "uses target `nas`");
    let result = client.delete_backup_target(&name("nas")).await;
    assert_refused(result, "uses target `nas`");
    // Aegis, the identity service, cannot purge the project either.
    let refusal = fixture
        .purge_as("service/aegis", fixture.project_id())
        .await
        .unwrap_err();
    assert!(refusal.contains("is still running"), "{refusal}");

    // Cancelling it releases the quota of the new VM and volume.
    client.cancel_backup_job(project, &job.operation).await.unwrap();
    assert_eq!(
        fixture.wait_for_job_end(&job).await.error.unwrap(),
        "cancelled by root"
    );
    assert_eq!(client.get_quota(project).await.unwrap(), quota_before);

    // A boot test needs a node feature that the simulated node lacks.
    let boot_test = body(json!({"boot": true}));
    let result = client
        .verify_backup(project, &backup, &default_locator(), &boot_test)
        .await;
    assert_refused(result, "isolated_guests");

    // These checks from `purge_guards.rs` reuse this test's backup.
    fixture.check_protected_volume_is_kept(&backup).await;
    fixture.check_purges().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_vm_keeps_its_nics_and_reuses_free_addresses() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let project = &fixture.project;
    let web = name("web");
    let network_request = body(json!({"name": "back", "subnet": "10.0.0.0/24"}));
    client.create_network(project, &network_request).await.unwrap();
    fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
    let nic = json!({"index": 3, "network": "back", "address": "10.0.0.5", "mac": "02:00:00:00:00:05", "mtu": 1400});
    let mut updated_vm = client.add_nic(project, &web, &body(nic)).await.unwrap();
    // The list holds the primary NIC and then NIC 3.
    let original = updated_vm.nics.remove(1);
    wait_until_settled(client, project, "web").await;
    let backup = fixture.back_up("web").await;

    // While `web` exists, a copy gets NIC 3 with the same settings but new addresses.
    let job = fixture.restore(&backup, json!({"name": "copy"})).await.unwrap();
    expect_test::expect![[r"
        NIC 3 does not keep its address: 10.0.0.5 is already in use in that network
        NIC 3 does not keep its MAC address: 02:00:00:00:00:05 is already in use in that network"]]
    .assert_eq(&job.warnings.join("\n"));
    fixture.wait_for_job_success(&job).await;
    let copy = client.get_nic(project, &name("copy"), 3).await.unwrap();
    assert!(copy.address != original.address && copy.mac != original.mac);
    assert_eq!(copy.network, original.network);
    assert_eq!(copy.mtu, Some(1400));

    // Once `web` is deleted, its addresses are free, and a restore gets the identical NIC.
    client.delete_vm(project, &web).await.unwrap();
    wait_until_deleted(client, project, "web").await;
    let job = fixture.restore(&backup, json!({})).await.unwrap();
    fixture.wait_for_job_success(&job).await;
    assert_eq!(client.get_nic(project, &web, 3).await.unwrap(), original);
}

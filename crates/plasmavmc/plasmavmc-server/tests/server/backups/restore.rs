//! Tests of restores under a new name and in place, and of the state that a failed restore leaves.

use plasmavmc_client::types::{VmState, VolumeState};
use serde_json::json;
use tokio::time::timeout;

use super::{Fixture, MIB, anywhere, body, refused};
use crate::harness::{PATIENCE, name};
use crate::lifecycle::{gone, settled};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_outlives_its_vm_and_never_comes_back_more_open() {
    let it = Fixture::start().await;
    let client = &it.client;
    let project = &it.project;
    client
        .create_network(project, &body(json!({"name": "back", "subnet": "10.0.0.0/24"})))
        .await
        .unwrap();
    client
        .create_security_group(project, &body(json!({"name": "tight"})))
        .await
        .unwrap();
    let fields = json!({"name": "web", "vcpus": 2, "labels": {"tier": "front"}, "network": "back", "security_groups": ["tight"]});
    let original = it.vm(fields, 1).await;
    it.volume("web", "data", 2).await;
    it.fill(&format!("{}/state/uefi-vars", original.id), 3);
    let backup = it.back_up("web").await;
    refused(it.restore(&backup, json!({})).await, "--overwrite");

    client.delete_vm(project, &name("web")).await.unwrap();
    gone(client, project, "web").await;
    client.delete_network(project, &name("back")).await.unwrap();
    client
        .delete_security_group(project, &name("tight"))
        .await
        .unwrap();
    refused(it.restore(&backup, json!({})).await, "network `back` not found");
    let options = json!({"shared_network": true, "start": true});
    refused(
        it.restore(&backup, options.clone()).await,
        "security group `tight`",
    );
    let open =
        json!({"name": "tight", "rules": [{"direction": "ingress", "traffic": "any", "peer": "anyone"}]});
    client.create_security_group(project, &body(open)).await.unwrap();
    client
        .set_quota(project, &body(json!({"vcpus": 1})))
        .await
        .unwrap();
    refused(it.restore(&backup, options.clone()).await, "quota");
    client.set_quota(project, &body(json!({}))).await.unwrap();

    let keyed = client.with_idempotency_key("restore-1");
    let restore = async || {
        keyed
            .restore_backup(project, &backup, &anywhere(), &body(options.clone()))
            .await
            .unwrap()
    };
    let job = restore().await;
    assert_eq!(restore().await, job);
    expect_test::expect![[r#"
        security group `tight` has rules that it did not have at the time of the backup; see `hearth security-group show tight`
        volume `data` is restored as `web-data`, because its name is taken"#]]
    .assert_eq(&job.warnings.join("\n"));
    it.done(&job).await;
    let vm = settled(client, project, "web").await;
    assert_eq!(
        (vm.state, vm.vcpus, &vm.labels),
        (VmState::Running, 2, &original.labels)
    );
    assert_eq!(
        (it.root_filling("web").await, it.volume_filling("web-data").await),
        (1, 2)
    );
    assert_eq!(it.filling(&format!("{}/state/uefi-vars", vm.id)), 3);

    client.delete_backup(project, &backup, &anywhere()).await.unwrap();
    it.until_chunks(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_in_place_replaces_everything_or_nothing() {
    let it = Fixture::start().await;
    let client = &it.client;
    let project = &it.project;
    let web = name("web");
    let original = it.vm(json!({"name": "web"}), 1).await;
    it.volume("web", "data", 2).await;
    let backup = it.back_up("web").await;
    let root = format!("{}/root", original.id);
    it.fill(&root, 8);
    client
        .update_vm(project, &web, &body(json!({"vcpus": 3})), None)
        .await
        .unwrap();
    it.volume("web", "later", 9).await;

    let job = it.restore(&backup, json!({"overwrite": true})).await.unwrap();
    assert_eq!(
        job.warnings,
        ["volume `later` is not in the backup, and stays attached as it is"]
    );
    it.done(&job).await;
    let vm = settled(client, project, "web").await;
    assert_eq!((vm.id, vm.state, vm.vcpus), (original.id, VmState::Running, 1));
    assert_eq!((it.filling(&root), it.volume_filling("later").await), (1, 9));

    // Detach the volume, so that the next restore has to create one, and corrupt the backup, so that the
    // restore fails.
    client.detach_volume(project, &name("data")).await.unwrap();
    crate::volumes::is(client, project, "data", VolumeState::Available).await;
    it.fill(&root, 8);
    for chunk in it.chunks() {
        let mut bytes = std::fs::read(&chunk).unwrap();
        bytes[0] ^= 1;
        std::fs::write(chunk, bytes).unwrap();
    }
    let used = client.get_quota(project).await.unwrap();
    for options in [json!({"overwrite": true}), json!({"name": "copy"})] {
        let error = it
            .ended(&it.restore(&backup, options).await.unwrap())
            .await
            .error
            .unwrap();
        assert!(error.contains("the backup is corrupt"), "{error}");
        assert_eq!(client.get_quota(project).await.unwrap(), used);
    }
    assert_eq!(settled(client, project, "web").await.state, VmState::Running);
    assert_eq!(it.filling(&root), 8);
    assert!(!it.backups().await[0].verification.clone().unwrap().intact);
    assert_eq!(it.backups().await[0].disks[0].size_bytes, MIB as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_restore_leaves_no_vm_and_no_volume() {
    let it = Fixture::start().await;
    let client = &it.client;
    let project = &it.project;
    it.vm(json!({"name": "web"}), 1).await;
    it.volume("web", "data", 2).await;
    let backup = it.back_up("web").await;
    let used = client.get_quota(project).await.unwrap();

    let stuck = it.server.fail_points.arm("restore.copied");
    let job = it.restore(&backup, json!({"name": "copy"})).await.unwrap();
    timeout(PATIENCE, stuck).await.unwrap().unwrap();
    refused(client.start_vm(project, &name("copy")).await, "is being restored");
    refused(
        client.delete_backup(project, &backup, &anywhere()).await,
        "is using backup",
    );
    refused(
        client
            .delete_backup(project, &backup.to_uppercase(), &anywhere())
            .await,
        "is using backup",
    );
    let relocation = body(json!({"directory": it.repository}));
    refused(
        client.update_backup_target(&name("nas"), &relocation).await,
        "uses target `nas`",
    );
    refused(
        client.delete_backup_target(&name("nas")).await,
        "uses target `nas`",
    );
    let refusal = it.purge_as("service/aegis", it.project_id()).await.unwrap_err();
    assert!(refusal.contains("is still running"), "{refusal}");
    client.cancel_backup_job(project, &job.operation).await.unwrap();
    assert_eq!(it.ended(&job).await.error.unwrap(), "cancelled by root");
    assert_eq!(client.get_quota(project).await.unwrap(), used);

    let boot_test = body(json!({"boot": true}));
    refused(
        client
            .verify_backup(project, &backup, &anywhere(), &boot_test)
            .await,
        "isolated_guests",
    );
    it.check_protected_volume_is_kept(&backup).await;
    it.check_purges().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_vm_has_its_nics_and_the_addresses_that_are_free() {
    let it = Fixture::start().await;
    let client = &it.client;
    let project = &it.project;
    let web = name("web");
    let back = body(json!({"name": "back", "subnet": "10.0.0.0/24"}));
    client.create_network(project, &back).await.unwrap();
    it.vm(json!({"name": "web"}), 1).await;
    let nic = json!({"index": 3, "network": "back", "address": "10.0.0.5", "mac": "02:00:00:00:00:05", "mtu": 1400});
    let original = client
        .add_nic(project, &web, &body(nic))
        .await
        .unwrap()
        .nics
        .remove(1);
    settled(client, project, "web").await;
    let backup = it.back_up("web").await;

    let job = it.restore(&backup, json!({"name": "copy"})).await.unwrap();
    expect_test::expect![[r"
        NIC 3 does not keep its address: 10.0.0.5 is already in use in that network
        NIC 3 does not keep its MAC address: 02:00:00:00:00:05 is already in use in that network"]]
    .assert_eq(&job.warnings.join("\n"));
    it.done(&job).await;
    let copy = client.get_nic(project, &name("copy"), 3).await.unwrap();
    assert!(copy.address != original.address && copy.mac != original.mac);
    assert_eq!((&copy.network, copy.mtu), (&original.network, Some(1400)));

    client.delete_vm(project, &web).await.unwrap();
    gone(client, project, "web").await;
    it.done(&it.restore(&backup, json!({})).await.unwrap()).await;
    assert_eq!(client.get_nic(project, &web, 3).await.unwrap(), original);
}

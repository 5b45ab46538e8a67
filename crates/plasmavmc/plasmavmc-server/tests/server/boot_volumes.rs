//! Tests of VMs that boot from a volume: either one created with the VM, or an existing one.
//!
//! The default server has the image `tiny`. A VM with `ha` is restarted on another node if its node is lost,
//! so its volumes must be of the class `shared` rather than `local`.

use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{VmCreate, VolumeCreate, VolumeState};

use crate::agent::{SMALL, SimAgent, WITH_VOLUMES};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};
use crate::migration::wait_for_nodes;
use crate::volumes::wait_for_volume_state;

/// Returns a request for a VM without an image that boots from the existing volume `root`.
fn boot_from_root(vm: &str) -> VmCreate {
    let no_image = "";
    VmCreate {
        boot_volume: Some("root".to_owned()),
        ha: false,
        ..VmCreate::new(vm, no_image)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owned_boot_volume_is_deleted_with_its_vm_but_an_existing_volume_is_kept() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let endpoints = vec![server.endpoint()];
    let _agent_without_volumes = SimAgent::start(&cluster, "old", endpoints.clone(), SMALL).await;
    wait_for_nodes(&client, 1).await;

    // `volume_class` asks for the root disk as a volume. A node without volume support cannot take that VM.
    let request = VmCreate {
        volume_class: Some("shared".to_owned()),
        ha: true,
        ..VmCreate::new("web", "tiny")
    };
    let rejection = client.create_vm(&project, &request, None).await.unwrap_err();
    assert!(
        rejection.to_string().contains("it lacks the feature"),
        "{rejection}"
    );

    // Once a node supports volumes, the VM is created with a boot volume that it owns.
    let agent = SimAgent::start(&cluster, "node1", endpoints, WITH_VOLUMES).await;
    wait_for_nodes(&client, 2).await;
    check_boot_volume_is_created_with_vm(&client, &project, &agent, &request).await;
    check_boot_volume_is_deleted_with_vm(&client, &project).await;

    // Boot VMs from a volume that exists independently of them.
    let root = VolumeCreate {
        name: "root".to_owned(),
        image: Some("tiny".to_owned()),
        class: "local".to_owned(),
        ..VolumeCreate::default()
    };
    client.create_volume(&project, &root).await.unwrap();
    wait_for_volume_state(&client, &project, "root", VolumeState::Available).await;
    check_local_volume_excludes_ha_and_image(&client, &project).await;
    check_existing_volume_outlives_its_vms(&client, &project).await;

    // With that volume deleted, no record of a VM or volume is left.
    client.delete_volume(&project, &name("root")).await.unwrap();
    wait_until("all keys are deleted", async || {
        cluster.vm_keys().await.is_empty().then_some(())
    })
    .await;
}

/// Creates the VM `web` from `request`. Its boot volume is also named `web`.
async fn check_boot_volume_is_created_with_vm(
    client: &PlasmaClient,
    project: &Name,
    agent: &SimAgent,
    request: &VmCreate,
) {
    // Repeating the request with the same idempotency key returns the same VM.
    let idempotency_key = Some("web");
    let created = client.create_vm(project, request, idempotency_key).await.unwrap();
    let repeated = client.create_vm(project, request, idempotency_key).await.unwrap();
    assert_eq!(repeated, created);

    let web = wait_until_settled(client, project, "web").await;
    assert_eq!(web.node.as_deref(), Some("node1"));
    assert_eq!(web.boot_volume.as_deref(), Some("web"));
    let volume = wait_for_volume_state(client, project, "web", VolumeState::Attached).await;
    assert_eq!(volume.class.as_str(), "shared");
    assert_eq!(volume.image.as_deref(), Some("tiny"));
    assert_eq!(volume.size_bytes, 1 << 20);

    // The node is told of the volume only as the boot volume, in its first attachment (epoch 1). `movable`
    // means that the VM may be restarted on another node.
    let spec = agent.guests()[0].assignment.spec.clone().unwrap();
    let boot = spec.boot_volume.unwrap();
    assert_eq!(boot.volume_id, volume.id.to_string());
    assert_eq!(boot.epoch, 1);
    assert!(spec.volumes.is_empty() && spec.movable);

    // The root disk is charged as a volume.
    let quota = client.get_quota(project).await.unwrap();
    assert_eq!(quota.disk_bytes_used, 0);
    assert_eq!(quota.volumes_used, 1);
    assert_eq!(quota.volume_bytes_used, 1 << 20);
}

/// The boot volume of `web` cannot be detached, and is deleted with the VM.
async fn check_boot_volume_is_deleted_with_vm(client: &PlasmaClient, project: &Name) {
    let rejection = client.detach_volume(project, &name("web")).await.unwrap_err();
    assert!(
        rejection.to_string().contains("is the VM's boot volume"),
        "{rejection}"
    );
    client.delete_vm(project, &name("web")).await.unwrap();
    wait_until_deleted(client, project, "web").await;
    wait_until("the boot volume is deleted with the VM", async || {
        let result = client.get_volume(project, &name("web")).await;
        result.is_err_and(|error| error.is_not_found()).then_some(())
    })
    .await;
}

/// A VM that boots from the local volume `root` can have neither `ha` nor an image.
async fn check_local_volume_excludes_ha_and_image(client: &PlasmaClient, project: &Name) {
    let with_ha = VmCreate {
        ha: true,
        ..boot_from_root("a")
    };
    let rejection = client.create_vm(project, &with_ha, None).await.unwrap_err();
    assert!(
        rejection.to_string().contains("cannot use a local volume"),
        "{rejection}"
    );
    let image_and_volume = VmCreate {
        image: "tiny".to_owned(),
        ..boot_from_root("a")
    };
    let rejection = client
        .create_vm(project, &image_and_volume, None)
        .await
        .unwrap_err();
    assert_eq!(rejection.kind(), Some(ErrorKind::InvalidArgument), "{rejection}");
}

/// The volume `root` boots one VM at a time, and outlives each.
async fn check_existing_volume_outlives_its_vms(client: &PlasmaClient, project: &Name) {
    for vm in ["a", "b"] {
        client
            .create_vm(project, &boot_from_root(vm), None)
            .await
            .unwrap();
        wait_until_settled(client, project, vm).await;
        let rejection = client
            .create_vm(project, &boot_from_root("c"), None)
            .await
            .unwrap_err();
        assert_eq!(
            rejection.kind(),
            Some(ErrorKind::FailedPrecondition),
            "{rejection}"
        );
        client.delete_vm(project, &name(vm)).await.unwrap();
        wait_until_deleted(client, project, vm).await;
        wait_for_volume_state(client, project, "root", VolumeState::Available).await;
    }
}

//! Tests that a passthrough device is assigned only to projects that it is offered to, and to one VM at a
//! time. A *mapping* gives devices on several nodes one name, by which VMs request them.

use hearth_types::Name;
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::agent::HostDevice;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_client::types::{OperationState, VmMigrate, VmStop};
use serde_json::{Value, json};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, Server, assert_refused, body, name, wait_until};
use crate::lifecycle::wait_until_settled;
use crate::migration::{wait_for_nodes, wait_for_operation};

const WITH_PASSTHROUGH: NodeProfile = NodeProfile {
    features: &[
        "migration",
        "offline_migration",
        "disk_mirror",
        "vm_update",
        "new_host",
        "virtual_hardware",
        "extended_hardware",
        "passthrough",
    ],
    ..SMALL
};
/// The PCI addresses of the GPU's two functions.
const GPU: [&str; 2] = ["0000:01:00.0", "0000:01:00.1"];
const USB_CONTROLLER: &str = "0000:03:00.0";
const DISK_CONTROLLER: &str = "0000:02:00.0";
const USB_STICK: &str = "1-2";

/// Returns the devices that a simulated host reports: a GPU with two functions, a disk controller that the
/// host uses, a USB controller, and a USB device on that controller.
pub(crate) fn host_devices() -> Vec<HostDevice> {
    let device = |(address, iommu_group): (&str, _)| HostDevice {
        address: address.to_owned(),
        id: "1234:0001".to_owned(),
        iommu_group,
        controller: (address == USB_STICK).then(|| USB_CONTROLLER.to_owned()),
        unavailable: (address == DISK_CONTROLLER).then(|| "the host uses its disk sda".to_owned()),
        ..HostDevice::default()
    };
    [
        (GPU[0], Some(1)),
        (GPU[1], Some(1)),
        (DISK_CONTROLLER, Some(2)),
        (USB_CONTROLLER, Some(3)),
        (USB_STICK, None),
    ]
    .map(device)
    .into()
}

fn vm_with_gpu(vm: &str) -> VmConfig {
    body(json!({"name": vm, "image": "tiny", "settings": {"devices": ["gpu"]}}))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_device_is_assigned_to_one_vm_of_an_allowed_project() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let mut agents = Vec::new();
    for node in ["n1", "n2", "n3"] {
        agents.push(SimAgent::start(&cluster, node, vec![server.endpoint()], WITH_PASSTHROUGH).await);
    }
    wait_for_nodes(&client, 3).await;
    create_mappings(&client).await;
    check_visibility(&cluster, &server, &client, &project).await;

    // Three requests on two servers race for the two GPUs, which are on n1 and n2. One request fails.
    let second_server = cluster.start_server("vmc-2").await;
    let second_client = cluster.client(
        &second_server,
        &cluster.user_token("rita", Role::Admin, Node::Root),
    );
    let gpu = name("gpu");
    let [a, b, c] = ["a", "b", "c"].map(vm_with_gpu);
    let (result_a, result_b, result_c) = tokio::join!(
        client.create_vm_from(&project, &a),
        second_client.create_vm_from(&project, &b),
        second_client.create_vm_from(&project, &c)
    );
    let mut placed: Vec<_> = [result_a, result_b, result_c]
        .into_iter()
        .filter_map(Result::ok)
        .map(|vm| (vm.node.clone().unwrap(), vm.name.clone()))
        .collect();
    placed.sort();
    assert_eq!(Vec::from_iter(placed.iter().map(|(node, _)| node)), ["n1", "n2"]);
    let (_, vm_on_n1) = &placed[0];
    let (_, vm_on_n2) = &placed[1];
    for vm in [vm_on_n1, vm_on_n2] {
        wait_until_settled(&client, &project, vm.as_str()).await;
    }

    // While a VM runs with a device, the mapping cannot be deleted and the VM cannot migrate.
    assert_refused(client.delete_device_mapping(&gpu).await, "has a device `gpu`");
    let result = client.migrate_vm(&project, vm_on_n1, &VmMigrate::default()).await;
    assert_refused(result, "passthrough devices");

    // Free the GPU on n2, so that the stopped VM from n1 can migrate there.
    check_quota_and_remove_gpu(&cluster, &client, &project, vm_on_n2).await;
    for vm in [vm_on_n1, vm_on_n2] {
        let stopping = client.stop_vm(&project, vm, &VmStop::default()).await.unwrap();
        wait_for_operation(&client, &project, &stopping).await;
    }

    let agent_n2 = &agents[1];
    check_offline_migration_to_n2(&client, &project, &gpu, vm_on_n1, agent_n2).await;

    // Deleting the last user of the mapping frees it.
    client.delete_vm(&project, vm_on_n1).await.unwrap();
    wait_until("the device is free", async || {
        client.delete_device_mapping(&gpu).await.ok()
    })
    .await;
}

/// Creates the mappings `gpu` and `stick`, and checks that invalid ones are refused.
async fn create_mappings(client: &PlasmaClient) {
    let on_n1_and_n2 = |addresses: &[&str]| {
        let devices = json!([{"node": "n1", "addresses": addresses}, {"node": "n2", "addresses": addresses}]);
        body(json!({"projects": ["default"], "devices": devices}))
    };

    // A mapping needs a whole IOMMU group that neither the host nor another mapping uses.
    let gpu = name("gpu");
    let result = client
        .create_device_mapping(&gpu, on_n1_and_n2(&[DISK_CONTROLLER]))
        .await;
    assert_refused(result, "the host uses its disk");
    let result = client.create_device_mapping(&gpu, on_n1_and_n2(&GPU[..1])).await;
    assert_refused(result, "must be listed with it");
    client
        .create_device_mapping(&gpu, on_n1_and_n2(&GPU))
        .await
        .unwrap();
    let result = client
        .create_device_mapping(&name("stick"), on_n1_and_n2(&GPU))
        .await;
    assert_refused(result, "already in a mapping");
    client
        .create_device_mapping(&name("stick"), on_n1_and_n2(&[USB_STICK]))
        .await
        .unwrap();

    // The stick is plugged into this controller, so the controller counts as mapped too.
    let result = client
        .create_device_mapping(&name("usb"), on_n1_and_n2(&[USB_CONTROLLER]))
        .await;
    assert_refused(result, "already in a mapping");
}

/// Another project cannot see the mapping. The allowed project sees only the number of free devices.
async fn check_visibility(cluster: &Cluster, server: &Server, client: &PlasmaClient, project: &Name) {
    let other = Node::Project(cluster.iam.project("other").unwrap());
    let other_project_client = cluster.client(server, &cluster.user_token("sam", Role::Admin, other));
    let result = other_project_client
        .create_vm_from(&name("other"), &vm_with_gpu("web"))
        .await;
    assert_refused(result, "no device `gpu` is offered");
    assert!(
        other_project_client
            .list_device_mappings(Some(&name("other")))
            .await
            .unwrap()
            .items
            .is_empty()
    );
    let offered = client
        .list_device_mappings(Some(project))
        .await
        .unwrap()
        .items
        .remove(0);
    assert_eq!(offered.free, 2);
    assert_eq!(offered.config.devices.len(), 0);
    assert_eq!(offered.states.len(), 0);
}

/// Expects both GPUs to be in use by running VMs.
async fn check_quota_and_remove_gpu(
    cluster: &Cluster,
    client: &PlasmaClient,
    project: &Name,
    vm_on_n2: &Name,
) {
    let set_devices = async |vm, devices: Value| {
        client
            .update_vm(
                project,
                vm,
                &body(json!({"settings": {"devices": devices}})),
                None,
            )
            .await
    };

    // Devices count against a quota.
    let quota = json!({"v": 1, "limits": {"devices": 2}, "floors": {}}).to_string();
    cluster
        .store
        .put(iam_client::projects::DEFAULT_QUOTA_KEY, quota)
        .await
        .unwrap();
    let result = set_devices(vm_on_n2, json!(["gpu", "stick"])).await;
    assert_refused(result, "passthrough devices");

    // A running guest keeps a removed device until it stops.
    let removed = set_devices(vm_on_n2, json!(null)).await.unwrap();
    wait_for_operation(client, project, &removed).await;
    let result = client.create_vm_from(project, &vm_with_gpu("late")).await;
    assert_refused(result, "n2: it has no free device `gpu`");
}

/// A stopped VM can migrate, and swaps its device for that of the new node.
async fn check_offline_migration_to_n2(
    client: &PlasmaClient,
    project: &Name,
    gpu: &Name,
    vm_on_n1: &Name,
    agent_n2: &SimAgent,
) {
    let migrating = client
        .migrate_vm(project, vm_on_n1, &VmMigrate::default())
        .await
        .unwrap();
    assert_eq!(
        wait_for_operation(client, project, &migrating).await.state,
        OperationState::Done
    );

    // The states are those of the GPUs on n1 and n2, in this order.
    assert_eq!(
        client.get_device_mapping(gpu).await.unwrap().states,
        ["free", &format!("used by default/{vm_on_n1}")]
    );

    // Of the two VMs on n2, only the migrated one has the GPU.
    for spec in agent_n2
        .guests()
        .into_iter()
        .filter_map(|guest| guest.assignment.spec)
    {
        let functions: usize = spec.devices.iter().map(|device| device.functions.len()).sum();
        let has_gpu = spec.name == vm_on_n1.as_str();
        assert_eq!(functions, if has_gpu { GPU.len() } else { 0 });
    }
}

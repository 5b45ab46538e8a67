//! Tests that CPU models, machine types and QEMU versions restrict where a VM may run.
//!
//! The cluster has two simulated nodes. `old` has an older QEMU and CPU than `new`.

use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::agent::{HostFeature, HostInfo, RunningPlatform, VmSpec};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_client::types::{OperationState, VmCreate, VmMigrate};
use serde_json::{Value, json};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::wait_until_settled;
use crate::migration::{wait_for_nodes, wait_for_operation};

/// The pseudo-features `old_host` and `new_host` select the host that a simulated agent reports.
const OLD_HOST: NodeProfile = NodeProfile {
    features: &["migration", "disk_mirror", "vm_update", "old_host"],
    ..SMALL
};
const NEW_HOST: NodeProfile = NodeProfile {
    features: &["migration", "disk_mirror", "vm_update", "new_host"],
    ..SMALL
};

/// Returns the host that an agent with `features` reports, or `None` if it has neither pseudo-feature.
pub(crate) fn host_info(features: &[String]) -> Option<HostInfo> {
    struct SimulatedHost {
        qemu_version: &'static str,
        machine_types: &'static str,
        cpu_models: &'static str,
        cpu_flags: &'static str,
        address_bits: u32,
    }

    let host = features.iter().find_map(|feature| match feature.as_str() {
        "old_host" => Some(SimulatedHost {
            qemu_version: "7.2.0",
            machine_types: "pc-q35-7.2",
            cpu_models: "host x86-64-v2",
            cpu_flags: "sse4.2",
            address_bits: 39,
        }),
        "new_host" => Some(SimulatedHost {
            qemu_version: "10.0.0",
            machine_types: "pc-q35-7.2 pc-q35-10.0",
            cpu_models: "host x86-64-v2 x86-64-v3",
            cpu_flags: "sse4.2 avx2",
            address_bits: 46,
        }),
        _ => None,
    })?;
    let words = |text: &str| text.split(' ').map(str::to_owned).collect();
    let missing = HostFeature {
        name: "vhost-net".to_owned(),
        missing: Some("no such device".to_owned()),
    };
    // The pseudo-feature `host:NAME` stands for the host feature `NAME`.
    let available = features
        .iter()
        .filter_map(|feature| feature.strip_prefix("host:"));
    let available = available.map(|name| HostFeature {
        name: name.to_owned(),
        missing: None,
    });
    Some(HostInfo {
        devices: crate::devices::host_devices(),
        qemu_version: host.qemu_version.to_owned(),
        machine_types: words(host.machine_types),
        cpu_models: words(host.cpu_models),
        cpu_vendor: "GenuineIntel".to_owned(),
        cpu_flags: words(host.cpu_flags),
        address_bits: Some(host.address_bits),
        features: [missing].into_iter().chain(available).collect(),
    })
}

/// Returns the platform that a running guest with `spec` reports on the host that `features` selects.
pub(crate) fn running_platform(features: &[String], spec: &VmSpec) -> Option<RunningPlatform> {
    let mut host = host_info(features)?;
    let settings = spec.settings().unwrap();
    let settings_or_pinned_type = settings.machine_type.or_else(|| spec.pinned_machine_type.clone());
    // Without either, the guest gets the host's newest machine type, which is the last in the list.
    let machine_type = settings_or_pinned_type.or_else(|| host.machine_types.pop())?;
    Some(RunningPlatform {
        cpu_model: settings.cpu_model.unwrap_or_else(|| "host".to_owned()),
        machine_type,
        qemu_version: host.qemu_version,
        confined: true,
        cpu_vendor: Some(host.cpu_vendor),
        // This is one bit more than the old host has.
        address_bits: Some(40),
        hyper_v: false,
    })
}

/// Returns the configuration of a VM that is pinned to `node`. A simulated node's `rack` label is its name.
fn vm_config(vm: &str, node: &str, settings: Value) -> VmConfig {
    let body =
        json!({ "name": vm, "image": "tiny", "node_selector": { "rack": node }, "settings": settings });
    serde_json::from_value(body).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_keeps_its_machine_type_and_migrates_only_to_compatible_nodes() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let hub = vec![server.endpoint()];

    // Start `web` while only the old node exists, and then add the new node.
    let _old = SimAgent::start(&cluster, "old", hub.clone(), OLD_HOST).await;
    wait_for_nodes(&client, 1).await;
    client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();
    wait_until_settled(&client, &project, "web").await;
    let new_agent = SimAgent::start(&cluster, "new", hub, NEW_HOST).await;
    wait_for_nodes(&client, 2).await;

    // The API shows the new node's host, and the best CPU model that both nodes support.
    let host = client.get_node_host(&name("new")).await.unwrap();
    assert_eq!(host.qemu_version, "10.0.0");
    assert_eq!(host.cluster_cpu_baseline, "x86-64-v2");
    assert!(!host.features[0].available);
    assert_eq!(host.features[0].reason, "no such device");

    // The newer node receives the machine type with which the VM first ran.
    let web = name("web");
    let any_node = VmMigrate::default();
    let migrating = client.migrate_vm(&project, &web, &any_node).await.unwrap();
    assert_eq!(
        wait_for_operation(&client, &project, &migrating).await.state,
        OperationState::Done
    );
    let spec = new_agent.guests()[0].assignment.spec.clone().unwrap();
    assert_eq!(spec.pinned_machine_type.as_deref(), Some("pc-q35-7.2"));
    let platform = wait_until("the new node reports the guest", async || {
        let platform = client.get_vm_details(&project, &web).await.unwrap().platform;
        (platform.qemu_version == "10.0.0").then_some(platform)
    })
    .await;
    assert_eq!(platform.machine_type, "pc-q35-7.2");

    check_migration_back_is_refused(&client, &project, &web, &any_node).await;
    create_db_with_baseline_settings(&client, &project).await;
    check_unsupported_settings(&client, &project).await;
}

/// The guest now runs on the newer host, so it cannot migrate back.
async fn check_migration_back_is_refused(
    client: &PlasmaClient,
    project: &Name,
    web: &Name,
    any_node: &VmMigrate,
) {
    let error = client
        .migrate_vm(project, web, any_node)
        .await
        .unwrap_err()
        .to_string();
    // The node's VM list gives the same explanation, in the field `stays`.
    let vms_on_new_node = client.node_vms(&name("new")).await.unwrap().items;
    let blocked_reason = vms_on_new_node[0].stays.clone().unwrap();
    for message in [error, blocked_reason] {
        assert!(
            message.contains("its QEMU 7.2.0 is older than the guest's QEMU 10.0.0"),
            "{message}"
        );
        assert!(message.contains("its CPU lacks avx2"), "{message}");
        assert!(
            message.contains("39 address bits and the running guest has 40"),
            "{message}"
        );
    }
}

/// `baseline` and `latest` resolve to what all nodes support.
async fn create_db_with_baseline_settings(client: &PlasmaClient, project: &Name) {
    let baseline_config = vm_config(
        "db",
        "old",
        json!({ "cpu_model": "baseline", "machine_type": "latest" }),
    );
    let settings = client
        .create_vm_from(project, &baseline_config)
        .await
        .unwrap()
        .settings;
    assert_eq!(settings.cpu_model.as_deref(), Some("x86-64-v2"));
    assert_eq!(settings.machine_type.as_deref(), Some("pc-q35-7.2"));
}

/// Settings that the node `old` cannot run are refused, both for its existing VM `db` and for a new VM.
async fn check_unsupported_settings(client: &PlasmaClient, project: &Name) {
    let change = serde_json::from_value(json!({ "settings": { "cpu_model": "x86-64-v3" } })).unwrap();
    let error = client
        .update_vm(project, &name("db"), &change, None)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("cannot run the CPU model x86-64-v3"), "{error}");
    for (settings, expected) in [
        (
            json!({ "cpu_model": "x86-64-v3" }),
            "old: it cannot run the CPU model x86-64-v3",
        ),
        (
            json!({ "machine_type": "pc-q35-10.0" }),
            "does not have the machine type pc-q35-10.0",
        ),
        (json!({ "cpu_model": "host,+vmx" }), "invalid CPU model"),
    ] {
        let error = client
            .create_vm_from(project, &vm_config("bad", "old", settings))
            .await;
        let error = error.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

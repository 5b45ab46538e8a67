//! Runs `tests/permissions.txt` against a server with simulated agents. That script lists requests and the
//! permissions that they need. It pauses wherever it needs a state that no request can create.

use access_test::{Caller, PermissionTest, Transport};
use hearth_service::client::{ChannelOptions, channel};
use iam_client::{Node, Role};
use plasmavmc_client::agent::node_holdings_client::NodeHoldingsClient;
use plasmavmc_client::agent::{Assignment, HeldVolume, Holdings};
use plasmavmc_core::OperationKind;
use plasmavmc_store::jobs::CLUSTER;
use plasmavmc_vms::change::operation;

use crate::agent::{MigrationBehavior, NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, Server};
use crate::migration::wait_for_nodes;

const WITH_ALL_FEATURES: NodeProfile = NodeProfile {
    vcpus: 32,
    features: &[
        "boot_volumes",
        "disk_moves",
        "disk_transfer",
        "edge",
        "empty_disk",
        "extended_hardware",
        "guest_identity",
        "migration",
        "networks",
        "nics",
        "restart_policy",
        "security_groups",
        "snapshots",
        "trash",
        "virtual_hardware",
        "vm_update",
        "volume_copies",
        "volumes",
    ],
    ..SMALL
};

/// Reports a VM and a volume that the store has no records of, as a node does after the store was restored
/// from a backup. The VM is a copy of one of the agent's guests, with a new ID. Returns that ID.
async fn report_orphans(cluster: &Cluster, server: &Server, agent: &SimAgent, volume: &str) -> String {
    let orphan = Assignment {
        vm_id: uuid::Uuid::now_v7().to_string(),
        ..agent.guests().remove(0).assignment
    };
    let identity = cluster.identity("node/node01");
    let hub = channel(&server.endpoint(), Some(&identity), &ChannelOptions::default()).unwrap();
    let holdings = Holdings {
        vms: vec![orphan.clone()],
        volumes: vec![HeldVolume {
            volume_id: volume.to_owned(),
            class: "local".to_owned(),
            size_bytes: 1 << 20,
            ..HeldVolume::default()
        }],
        confirmed: vec![orphan.vm_id.clone(), volume.to_owned()],
    };
    NodeHoldingsClient::new(hub).report(holdings).await.unwrap();
    orphan.vm_id
}

/// Stores the operation of a cluster backup, which this fixture cannot take, and returns its ID.
async fn record_cluster_backup(cluster: &Cluster) -> uuid::Uuid {
    let id = uuid::Uuid::now_v7();
    let subject = crate::harness::name("cluster");
    let now_ms = hearth_service::clock::now_ms().try_into().unwrap();
    let vm = None;
    let operation = operation::new_pending(id, "root", OperationKind::Backup, CLUSTER, vm, &subject, now_ms);
    let record = serde_json::to_vec(&operation.with_display_kind("cluster_backup")).unwrap();
    cluster
        .store
        .put(plasmavmc_store::keys::operation(CLUSTER, id), record)
        .await
        .unwrap();
    id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_needs_exactly_its_permissions() {
    let cluster = Cluster::start().await;
    let caller = Caller::in_world(&cluster.iam);

    // Any 32 bytes serve as the key with which the server seals secrets.
    let mut config = Cluster::default_config();
    let key_file = cluster.data_dir_of("seal.key");
    std::fs::write(&key_file, [7; 32]).unwrap();
    config.seal_key_file = Some(key_file);
    let server = cluster.start_server_with("vmc-1", config).await;
    let client = cluster.client(&server, &cluster.user_token("root", Role::Admin, Node::Root));
    let mut agents =
        vec![SimAgent::start(&cluster, "node01", vec![server.endpoint()], WITH_ALL_FEATURES).await];
    wait_for_nodes(&client, 1).await;

    let transport = Transport::https(server.address, |path| cluster.identity(path).files().clone());
    let mut test = PermissionTest::new("plasmavmc", transport, caller);

    // The script refers to these values by name.
    test.set_variable("data", cluster.data_dir_of("targets").display());
    test.set_variable(
        "closed",
        format!("http://127.0.0.1:{}/", test_env::reserve_port().unwrap()),
    );
    test.set_body("two_disks", crate::backups::vm_stream());

    while let Some(pause) = test.run_to_pause().await {
        match pause.as_str() {
            // Add a second node, and make every migration stall so that it stays in progress.
            "add-silent-node" => {
                agents.push(
                    SimAgent::start(&cluster, "node02", vec![server.endpoint()], WITH_ALL_FEATURES).await,
                );
                wait_for_nodes(&client, 2).await;
                for agent in &agents {
                    agent.state.lock().unwrap().migration_behavior = MigrationBehavior::Stall;
                }
            }
            "report-orphans" => {
                let volume = uuid::Uuid::now_v7().to_string();
                let vm = report_orphans(&cluster, &server, &agents[0], &volume).await;
                test.set_variable("orphan_vm", vm);
                test.set_variable("orphan_volume", volume);
            }
            "record-cluster-backup" => test.set_variable("operation", record_cluster_backup(&cluster).await),
            other => panic!("unknown pause `{other}`"),
        }
    }
}

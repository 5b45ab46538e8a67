//! Tests of calls and reports that fail exactly one check. Each is paired with an otherwise identical one
//! that passes.
//!
//! The *hub* is the server's gRPC endpoint for node agents. An *assignment* tells a node to run a VM. A VM's
//! *epoch* rises whenever it moves, and an *eviction record* tells the old node to delete its copy.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::fail_points::FailPoints;
use hearth_types::VmId;
use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
use plasmavmc_client::agent::disk_transfer_client::DiskTransferClient;
use plasmavmc_client::agent::dns_relay_client::DnsRelayClient;
use plasmavmc_client::agent::guest_calls_client::GuestCallsClient;
use plasmavmc_client::agent::node_disks_client::NodeDisksClient;
use plasmavmc_client::agent::node_holdings_client::NodeHoldingsClient;
use plasmavmc_client::agent::{
    AgentMessage, DnsQuery, FetchImageRequest, ForwardedGuestCall, GuestReply, Hello, Holdings, NodeStatus,
    Observed, Shutdown, SnapshotReport, StorageReport, TrashReport, VmState, VmTokenRequest, agent_message,
    hub_message,
};
use plasmavmc_client::types::VmCreate;
use plasmavmc_hub::image_replication::delete_unreferenced_image_file;
use plasmavmc_hub::images::ImageFiles;
use plasmavmc_store::network::overlay::{OVERLAY, OverlayRecord};
use plasmavmc_store::records::{Replication, Rollback, VmRecord};
use plasmavmc_store::{Store, keys};
use serde_json::json;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};
use uuid::Uuid;

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, Server, WAIT_TIMEOUT, body, name};
use crate::lifecycle::wait_until_settled;
use crate::migration::wait_for_nodes;

/// Connects to the hub with the certificate of `caller`, which has the form `KIND/NAME`.
fn connect_as(cluster: &Cluster, server: &Server, caller: &str) -> Channel {
    let identity = cluster.identity(caller);
    channel(&server.endpoint(), Some(&identity), &ChannelOptions::default()).unwrap()
}

/// Invokes every hub RPC with an empty request. Returns those that did not fail with `PermissionDenied`.
async fn admitted_calls(hub: Channel) -> Vec<&'static str> {
    let mut agents = AgentHubClient::new(hub.clone());
    let mut disks = NodeDisksClient::new(hub.clone());
    let mut dns = DnsRelayClient::new(hub.clone());
    let mut guests = GuestCallsClient::new(hub.clone());
    let mut holdings = NodeHoldingsClient::new(hub.clone());
    let mut transfers = DiskTransferClient::new(hub);
    let mut admitted = Vec::new();
    let mut record = |call: &'static str, error: Option<Status>| {
        if error.is_none_or(|status| status.code() != Code::PermissionDenied) {
            admitted.push(call);
        }
    };
    record("session", agents.session(stream::empty()).await.err());
    record("console", agents.console_attach(stream::empty()).await.err());
    record("token", agents.vm_token(VmTokenRequest::default()).await.err());
    record(
        "image",
        agents.fetch_image(FetchImageRequest::default()).await.err(),
    );
    record("trash", disks.sync_trash(TrashReport::default()).await.err());
    record(
        "shutdown",
        disks.announce_shutdown(Shutdown::default()).await.err(),
    );
    record("dns", dns.resolve(DnsQuery::default()).await.err());
    record("holdings", holdings.report(Holdings::default()).await.err());
    record("reply", guests.reply(GuestReply::default()).await.err());
    record("attach", transfers.attach(stream::empty()).await.err());
    record(
        "forward",
        guests.forward(ForwardedGuestCall::default()).await.err(),
    );
    record("relay", transfers.relay(stream::empty()).await.err());
    admitted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_hub_rpc_admits_only_nodes_or_servers() {
    let cluster = Cluster::start().await;
    let server = cluster.start_server("vmc-1").await;
    // The servers' certificate is `service/plasmavmc`. A node or operator with that name is not a server.
    let node_calls = "session console token image trash shutdown dns holdings reply attach";
    let server_calls = "image forward relay";
    let no_calls = "";
    for (caller, expected) in [
        ("node/node01", node_calls),
        ("node/plasmavmc", node_calls),
        ("service/plasmavmc", server_calls),
        ("service/flashdns", no_calls),
        ("operator/plasmavmc", no_calls),
    ] {
        let hub = connect_as(&cluster, &server, caller);
        assert_eq!(admitted_calls(hub).await.join(" "), expected, "{caller}");
    }

    // An admitted node's messages are checked too: first its registration, and then its reports on VMs.
    let hub = connect_as(&cluster, &server, "node/node01");
    // One invalid registration needs the overlay, the network between the nodes, to be encrypted.
    let overlay = OverlayRecord {
        encrypted: true,
        ..OverlayRecord::default()
    };
    let overlay = serde_json::to_vec(&overlay).unwrap();
    cluster.store.put(OVERLAY, overlay).await.unwrap();
    check_registrations(hub).await;

    let hub = connect_as(&cluster, &server, "node/node02");
    timeout(WAIT_TIMEOUT, check_unassigned_vms(&cluster, hub))
        .await
        .unwrap();
}

/// Returns a valid first message of a session. The incarnation identifies one run of the agent.
fn registration(node: &str) -> Hello {
    Hello {
        node: node.to_owned(),
        incarnation: "one".to_owned(),
        protocol_min: 1,
        protocol_max: 2,
        status: Some(NodeStatus {
            network_mode: "user".to_owned(),
            ..NodeStatus::default()
        }),
        features: vec![plasmavmc_client::trash::FEATURE.to_owned()],
        ..Hello::default()
    }
}

/// Reports, as `node02`, VMs that are not assigned to that node. The hub must order a VM's deletion only if
/// the VM was evicted from `node02` in the reported epoch or a later one.
async fn check_unassigned_vms(cluster: &Cluster, hub: Channel) {
    struct Case {
        /// The epoch in the VM's eviction record, if it has one.
        evicted_epoch: Option<u64>,
        reported_state: VmState,
        expects_deletion: bool,
    }

    let mut reports = vec![agent_message::Kind::Hello(registration("node02"))];
    let mut expected = BTreeMap::new();
    let reported_epoch = 5;
    let cases = [
        Case {
            evicted_epoch: Some(reported_epoch + 1),
            reported_state: VmState::Stopped,
            expects_deletion: true,
        },
        Case {
            evicted_epoch: Some(reported_epoch),
            reported_state: VmState::Stopped,
            expects_deletion: true,
        },
        // The node's copy is newer than the eviction.
        Case {
            evicted_epoch: Some(reported_epoch - 1),
            reported_state: VmState::Stopped,
            expects_deletion: false,
        },
        // Nothing is left to delete.
        Case {
            evicted_epoch: Some(reported_epoch),
            reported_state: VmState::Gone,
            expects_deletion: false,
        },
        // A late report about an earlier stay says nothing about the evicted copy.
        Case {
            evicted_epoch: Some(reported_epoch + 1),
            reported_state: VmState::Gone,
            expects_deletion: true,
        },
        // The VM was never evicted.
        Case {
            evicted_epoch: None,
            reported_state: VmState::Stopped,
            expects_deletion: false,
        },
    ];
    for case in cases {
        let vm = VmId::from_uuid(Uuid::now_v7());
        if let Some(epoch) = case.evicted_epoch {
            let record = json!({"version": 1, "epoch": epoch, "hypervisor": "kvm"});
            let key = keys::evicted(&name("node02"), vm);
            cluster.store.put(key, record.to_string()).await.unwrap();
        }
        let report = Observed {
            vm_id: vm.to_string(),
            epoch: reported_epoch,
            state: case.reported_state.into(),
            ..Observed::default()
        };
        reports.push(agent_message::Kind::Observed(report));
        expected.insert(vm.to_string(), case.expects_deletion);
    }

    // Send the reports. `pending` keeps the stream, and thus the session, open.
    let messages: Vec<AgentMessage> = reports
        .into_iter()
        .map(|kind| AgentMessage { kind: Some(kind) })
        .collect();
    let messages = stream::iter(messages).chain(stream::pending());
    let mut agents = AgentHubClient::new(hub);
    let mut responses = agents.session(messages).await.unwrap().into_inner();

    // The hub responds for each VM either with an assignment that orders its deletion, or by only removing
    // the VM from the node's assignments, which leaves its data alone.
    let mut deletion_ordered_by_vm = BTreeMap::new();
    while deletion_ordered_by_vm.len() < expected.len() {
        let response = responses.message().await.unwrap().unwrap();
        if let Some(hub_message::Kind::Delta(delta)) = response.kind {
            for assignment in delta.upserts {
                deletion_ordered_by_vm.insert(assignment.vm_id, assignment.delete);
            }
            for vm_id in delta.removed_vm_ids {
                deletion_ordered_by_vm.insert(vm_id, false);
            }
        }
    }
    assert_eq!(deletion_ordered_by_vm, expected);
}

/// Checks that an image file is deleted only if no image record refers to it. The store must contain an
/// image.
async fn check_image_bytes_are_kept(cluster: &Cluster, store: &Store) {
    let limits = Cluster::default_config().image_limits();
    let files = ImageFiles::open(&cluster.data_dir_of("images"), limits)
        .await
        .unwrap();
    let recorded_sha256 = store.images().await.unwrap().remove(0).value.sha256;
    let unknown_sha256 = "0".repeat(64);
    for (sha256, is_kept) in [(recorded_sha256, true), (unknown_sha256, false)] {
        std::fs::write(files.path(&sha256), "bytes").unwrap();
        delete_unreferenced_image_file(&files, store, &sha256)
            .await
            .unwrap();
        assert_eq!(files.path(&sha256).exists(), is_kept);
    }
}

/// Opens sessions as `node01`, and checks that the hub accepts only the one with a valid registration.
async fn check_registrations(hub: Channel) {
    type Change = fn(&mut Hello);
    // Each change to the valid registration, with a part of the expected response.
    let changes: [(Change, &str); 6] = [
        (|hello| hello.incarnation.clear(), "has no incarnation"),
        // The hub speaks only protocol 1.
        (|hello| hello.protocol_min = 2, "speaks protocol"),
        (|hello| hello.protocol_max = 0, "speaks protocol"),
        // The hub recognises a supported release by its features.
        (|hello| hello.features.clear(), "is older than release"),
        // With an encrypted overlay, a routed node must report a network status, which this one does not.
        (
            |hello| hello.status.as_mut().unwrap().network_mode = "routed".to_owned(),
            "overlay is encrypted",
        ),
        // The unchanged registration is accepted.
        (|_| (), "Welcome"),
    ];
    for (change, expected) in changes {
        let mut hello = registration("node01");
        change(&mut hello);
        let message = AgentMessage {
            kind: Some(agent_message::Kind::Hello(hello)),
        };
        let messages = stream::iter([message]).chain(stream::pending());
        let session = AgentHubClient::new(hub.clone()).session(messages).await;
        let response = match session {
            Ok(responses) => responses.into_inner().message().await,
            Err(status) => Err(status),
        };
        assert!(format!("{response:?}").contains(expected), "{response:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_operator_certificate_can_read_the_restore_status_without_a_permission() {
    let cluster = Cluster::start().await;
    let server = cluster.start_server("vmc-1").await;
    for (caller, is_admitted) in [
        ("operator/root", true),
        ("node/root", false),
        ("service/root", false),
    ] {
        let http = cluster.http_client_as(caller);
        let url = format!("https://{}/v1/cluster/restore", server.address);
        let response = http.get(url).send().await.unwrap();
        let text = response.text().await.unwrap();
        // An admitted caller learns that this cluster "was not restored" from a backup.
        assert_eq!(text.contains("was not restored"), is_admitted, "{caller}: {text}");
    }
}

/// During a migration, both the VM's own node and the target have an assignment for the VM. The server must
/// therefore not accept an assignment as proof that a node owns the VM.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_vms_own_node_reports_on_its_snapshots_and_storage_and_gets_its_token() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_for_nodes(&client, 1).await;
    client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();
    let vm = wait_until_settled(&client, &project, "web").await.id;
    server.stop().await;

    // With the server stopped, the test calls the store directly, as the hub would.
    let store = Store::new(
        cluster.store.clone(),
        FailPoints::in_process(),
        cluster.tasks.clone(),
    );
    // This check is independent of the rest of the test. It only shares the direct access to the store.
    check_image_bytes_are_kept(&cluster, &store).await;

    let project_id = cluster.iam.authorizer().project(&project).unwrap().id;
    let key = keys::vm(project_id, vm);
    let read_record = async || store.get::<VmRecord>(&key).await.unwrap().unwrap().value;
    let owner = name("node01");
    let target = name("node02");

    // Give the second node an assignment, as the target of a migration has.
    let owner_assignments = cluster.store.list(&keys::assign(&owner, vm)).await;
    let assignment = owner_assignments.unwrap().kvs.remove(0);
    cluster
        .store
        .put(keys::assign(&target, vm), assignment.value)
        .await
        .unwrap();

    // Give the VM a rollback and a replication in progress, and prepare a report on each.
    let rollback = Rollback {
        operation: Uuid::now_v7(),
        snapshot: Uuid::now_v7(),
    };
    let rollback_report = SnapshotReport {
        rollback_id: rollback.operation.to_string(),
        ..SnapshotReport::default()
    };
    let interval_s = 60;
    let replication = Replication::new(name("node03"), interval_s);
    let failure_report = StorageReport {
        id: replication.id.clone(),
        vm_id: vm.to_string(),
        error: "no space left".to_owned(),
        ..StorageReport::default()
    };
    let mut record = read_record().await;
    let epoch = record.placement.epoch;
    record.snapshots.rollback = Some(rollback);
    record.disks.replication = Some(replication.into());
    cluster
        .store
        .put(key.clone(), serde_json::to_vec(&record).unwrap())
        .await
        .unwrap();

    // Only a report from the owner, in the VM's current epoch, ends the rollback.
    let now_ms = 0;
    for (node, epoch, is_accepted) in [
        (&target, epoch, false),
        (&owner, epoch + 1, false),
        (&owner, epoch, true),
    ] {
        store
            .apply_snapshot_report(node, vm, epoch, &rollback_report, now_ms)
            .await
            .unwrap();
        let has_ended = read_record().await.snapshots.rollback.is_none();
        assert_eq!(has_ended, is_accepted, "{node} in epoch {epoch}");
    }

    // Only a report from the owner marks the replication as failed.
    for (node, is_accepted) in [(&target, false), (&owner, true)] {
        store.apply_storage_report(node, &failure_report).await.unwrap();
        let record = read_record().await;
        let has_failed = record.disks.replication.as_ref().unwrap().error.is_some();
        assert_eq!(has_failed, is_accepted, "{node}");
    }

    check_token_requests(&cluster, vm).await;
}

/// Checks that only the VM's own node, `node01`, may request its token, and only in the VM's project.
/// `node02` must have an assignment for the VM too.
///
/// An authorized request fails with `Unavailable`, because the port of Aegis, which issues tokens, is closed.
async fn check_token_requests(cluster: &Cluster, vm: VmId) {
    cluster.iam.project("other").unwrap();
    let mut config = Cluster::default_config();
    config.aegis_url = format!("https://127.0.0.1:{}", test_env::reserve_port().unwrap());
    let server = cluster.start_server_with("vmc-2", config).await;
    for (caller, project, code) in [
        ("node/node02", "default", Code::NotFound),
        ("node/node03", "default", Code::NotFound),
        ("node/node01", "other", Code::NotFound),
        ("node/node01", "default", Code::Unavailable),
    ] {
        let hub = connect_as(cluster, &server, caller);
        let request = VmTokenRequest {
            vm_id: vm.to_string(),
            project: project.to_owned(),
            audience: String::new(),
        };
        let status = AgentHubClient::new(hub).vm_token(request).await.unwrap_err();
        assert_eq!(status.code(), code, "{caller} in {project}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_project_cannot_forward_more_node_ports_after_losing_access_to_the_pool() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    cluster.iam.project("other").unwrap();
    let profile = NodeProfile {
        features: &["edge", "node_addresses"],
        ..SMALL
    };
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], profile).await;
    wait_for_nodes(&client, 1).await;
    client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();

    // The IP pool `host` grants the project ports 80 and 81 on the node's own address. The project takes that
    // address as a floating IP, which is named `host` too.
    let host = name("host");
    let pool = json!({
        "name": host,
        "ranges": ["192.0.2.1"],
        "projects": [project],
        "node": "node01",
        "ports": ["80-81"],
    });
    client.create_ip_pool(&body(pool)).await.unwrap();
    client
        .create_floating_ip(&project, &body(json!({"name": host})))
        .await
        .unwrap();
    let forward = async |port: u16| {
        let request = body(json!({"protocol": "tcp", "port": port, "vm": "web"}));
        client.create_port_forward(&project, &host, &request).await
    };
    forward(80).await.unwrap();

    // Once the pool is granted only to another project, the remaining port is refused.
    client
        .update_ip_pool(&host, &body(json!({"projects": ["other"]})))
        .await
        .unwrap();
    let refusal = forward(81).await.unwrap_err().to_string();
    assert!(refusal.contains("does not grant port 81"), "{refusal}");
}

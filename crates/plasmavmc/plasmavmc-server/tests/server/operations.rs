//! Tests that every VM request has an operation, and that the operation ends even if a server or agent dies.
//! An operation is the record that tracks a request. The response to the request is the VM, with the
//! operation's id.

use std::time::Duration;

use hearth_types::Name;
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{Operation, OperationState, PageQuery, Vm, VmCreate, VmStop};

use crate::agent::{SMALL, SimAgent};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};

/// A limit for listings that no test reaches.
const MAX_OPERATIONS: usize = 100;

async fn operation_of(client: &PlasmaClient, project: &Name, response: &Vm) -> Operation {
    let id = response
        .operation
        .as_ref()
        .expect("a request to a VM has an operation");
    client.get_operation(project, id).await.unwrap()
}

async fn wait_until_ended(client: &PlasmaClient, project: &Name, response: &Vm) -> Operation {
    wait_until(&format!("{:?} ends", response.operation), async || {
        let operation = operation_of(client, project, response).await;
        operation.ended_at.is_some().then_some(operation)
    })
    .await
}

fn step_names(operation: &Operation) -> Vec<&str> {
    operation.steps.iter().map(|step| step.name.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_to_a_vm_has_an_operation_that_ends() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    let web = name("web");
    let stop_options = VmStop::default();
    let request = VmCreate::new("web", "tiny");
    let created = wait_until("the VM is placed", async || {
        client.create_vm(&project, &request, None).await.ok()
    })
    .await;

    // Checks the operation of one response, and remembers its id for the listing below.
    let mut ids = Vec::new();
    let mut assert_done = async |kind: &str, response: Vm| {
        let operation = wait_until_ended(&client, &project, &response).await;
        assert_eq!(operation.kind.as_str(), kind);
        assert_eq!(operation.state, OperationState::Done);
        assert_eq!(operation.error.as_deref(), None);
        assert_eq!(operation.who.as_str(), "root");
        assert_eq!(operation.vm.as_str(), "web");
        assert_eq!(step_names(&operation).first(), Some(&"accepted"));
        assert_eq!(step_names(&operation).last(), Some(&"done"));
        ids.push(operation.id);
    };
    assert_done("create", created.clone()).await;
    assert_done("pause", client.pause_vm(&project, &web).await.unwrap()).await;
    assert_done("resume", client.resume_vm(&project, &web).await.unwrap()).await;
    assert_done("reset", client.reset_vm(&project, &web).await.unwrap()).await;
    assert_done(
        "stop",
        client.stop_vm(&project, &web, &stop_options).await.unwrap(),
    )
    .await;
    assert_done("start", client.start_vm(&project, &web).await.unwrap()).await;

    // Starting a running VM changes nothing, so its operation is done immediately.
    let redundant_start = client.start_vm(&project, &web).await.unwrap();
    assert_eq!(
        operation_of(&client, &project, &redundant_start).await.state,
        OperationState::Done
    );
    assert_done("start", redundant_start).await;
    assert_done("delete", client.delete_vm(&project, &web).await.unwrap()).await;
    wait_until_deleted(&client, &project, "web").await;

    let listed = client.all_operations(&project, MAX_OPERATIONS).await.unwrap();
    let listed: Vec<_> = listed.into_iter().map(|operation| operation.id).collect();
    assert_eq!(listed, ids, "operations are listed in request order");
    let page = PageQuery {
        page_size: Some(3),
        page_token: None,
    };
    let first = client.list_operations(&project, &page).await.unwrap();
    assert_eq!(first.items.len(), 3);
    assert!(first.next_page_token.is_some());
    for unknown in ["0190d0c0-0000-7000-8000-000000000001", "../vms/web", "x"] {
        let error = client.get_operation(&project, unknown).await.unwrap_err();
        assert!(error.is_not_found(), "{unknown}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operation_survives_its_server_and_can_be_superseded() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;

    // Disconnect the agent but keep its node's lease, so that operations stay pending.
    agent.disconnect().await;
    let creating_web = client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();
    let creating_db = client
        .create_vm(&project, &VmCreate::new("db", "tiny"), None)
        .await
        .unwrap();
    assert_eq!(
        operation_of(&client, &project, &creating_web).await.state,
        OperationState::Pending
    );

    // Deleting `db` supersedes its pending creation.
    let deleting_db = client.delete_vm(&project, &name("db")).await.unwrap();
    let superseded = operation_of(&client, &project, &creating_db).await;
    assert_eq!(superseded.state, OperationState::Failed);
    let message = superseded.error.unwrap();
    assert!(
        message.starts_with("superseded by `delete` from root (operation "),
        "{message}"
    );
    server.kill();

    // Another server takes over, and the operations finish once the agent is back.
    let token = cluster.user_token("ada", Role::Admin, Node::Root);
    let server = cluster.start_server("vmc-2").await;
    let client = cluster.client(&server, &token);
    assert_eq!(
        operation_of(&client, &project, &creating_web).await.state,
        OperationState::Pending
    );
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    for vm in [&creating_web, &deleting_db] {
        assert_eq!(
            wait_until_ended(&client, &project, vm).await.state,
            OperationState::Done,
            "{}",
            vm.name
        );
    }
    wait_until_settled(&client, &project, "web").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reconciler_fails_orphaned_and_overdue_operations_and_expires_ended_ones() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;

    // Without an agent, the creation stays pending.
    agent.disconnect().await;
    let pending = client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();

    check_only_an_orphan_fails(&cluster, &client, &project, &pending).await;
    server.stop().await;

    // An operation fails after its time limit.
    let mut config = Cluster::default_config();
    config.operation_limit_s = 1;
    let token = cluster.user_token("ada", Role::Admin, Node::Root);
    let short_timeout_server = cluster.start_server_with("vmc-2", config).await;
    let client = cluster.client(&short_timeout_server, &token);
    let timed_out = wait_until_ended(&client, &project, &pending).await;
    let message = timed_out.error.unwrap();
    assert!(message.contains("still retrying"), "{message}");
    short_timeout_server.stop().await;

    // Ended operations are deleted after their retention.
    let mut config = Cluster::default_config();
    config.operation_memory_s = 1;
    let short_retention_server = cluster.start_server_with("vmc-3", config).await;
    let client = cluster.client(&short_retention_server, &token);
    wait_until("ended operations expire", async || {
        let remaining = client.all_operations(&project, MAX_OPERATIONS).await.unwrap();
        remaining.is_empty().then_some(())
    })
    .await;
    tokio::time::sleep(Duration::from_millis(10)).await;

    // A pending operation does not expire, even after more than twice the retention.
    let deleting = client.delete_vm(&project, &name("web")).await.unwrap();
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert_eq!(
        operation_of(&client, &project, &deleting).await.state,
        OperationState::Pending
    );
}

/// The server fails an orphan, which is an operation whose VM no longer exists, as an older server can leave
/// behind. The orphan here is a copy of the operation of `pending`, with a new id and an unknown VM.
async fn check_only_an_orphan_fails(cluster: &Cluster, client: &PlasmaClient, project: &Name, pending: &Vm) {
    let id = pending.operation.clone().unwrap();
    let key = format!("/plasmavmc/v1/operations/{}/{id}", pending.project_id);
    let record = cluster.store.get(&key).await.unwrap().unwrap();
    let mut orphan: serde_json::Value = serde_json::from_slice(&record.value).unwrap();
    let orphan_id = "0190d0c0-0000-7000-8000-000000000001";
    orphan["id"] = orphan_id.into();
    orphan["vm"] = orphan_id.into();
    let orphan_key = key.replace(&id, orphan_id);
    cluster.store.put(&orphan_key, &orphan.to_string()).await.unwrap();
    let orphaned = wait_until("the orphan ends", async || {
        let operation = client.get_operation(project, orphan_id).await.unwrap();
        (operation.state == OperationState::Failed).then_some(operation)
    })
    .await;
    assert_eq!(orphaned.error.as_deref(), Some("the VM no longer exists"));
    assert_eq!(
        operation_of(client, project, pending).await.state,
        OperationState::Pending
    );
}

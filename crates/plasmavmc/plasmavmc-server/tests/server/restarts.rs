//! Tests that state converges and nothing leaks when servers are killed mid-request or records are
//! inconsistent.

use std::time::Duration;

use hearth_types::ErrorKind;
use iam_client::{Node, Role};
use plasmavmc_client::types::{Vm, VmCreate, VmState};
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, Server, name, wait_until};
use crate::lifecycle::wait_until_settled;

/// Retries a creation with the same idempotency key, rotating through the servers until one responds.
async fn create_on_any_server(clients: &[PlasmaClient], vm: &str) -> Vm {
    let project = name("default");
    let request = VmCreate::new(vm, "tiny");
    let mut attempt = 0;
    wait_until(&format!("{vm} is created"), async || {
        attempt += 1;
        match clients[attempt % clients.len()]
            .create_vm(&project, &request, Some(vm))
            .await
        {
            Ok(created) => Some(created),
            Err(ClientError::Transport { .. }) => None,
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => None,
            Err(error) => panic!("{vm}: {error}"),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_are_killed_under_load_and_every_vm_exists_once() {
    const VMS: usize = 24;
    let cluster = Cluster::start().await;
    cluster.iam.project("default").unwrap();
    let token = cluster.user_token("root", Role::Admin, Node::Root);
    let mut servers = vec![
        cluster.start_server("vmc-0").await,
        cluster.start_server("vmc-1").await,
    ];
    let clients: Vec<_> = servers
        .iter()
        .map(|server| cluster.client(server, &token))
        .collect();
    cluster.import_image(&clients[0], "tiny").await;
    let hubs: Vec<_> = servers.iter().map(Server::endpoint).collect();
    let profile = NodeProfile {
        memory_mib: 16384,
        vcpus: 64,
        ..SMALL
    };
    let agent = SimAgent::start(&cluster, "node01", hubs, profile).await;
    wait_until("the node registers", async || {
        clients[0].list_nodes().await.unwrap().items.pop()
    })
    .await;

    // Start a creation every 60 ms. Meanwhile, kill and replace a server every 300 ms.
    let load = async {
        let creations = (0..VMS).map(|number| {
            let clients = &clients;
            async move {
                tokio::time::sleep(Duration::from_millis(number as u64 * 60)).await;
                create_on_any_server(clients, &format!("vm-{number}")).await
            }
        });
        futures::future::join_all(creations).await
    };
    let kill_servers = async {
        for round in 0..4 {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let victim = servers.remove(0);
            let name = format!("vmc-{}", round + 2);
            servers.push(
                cluster
                    .replace_server(victim, &name, Cluster::default_config())
                    .await,
            );
        }
    };
    let (created, ()) = tokio::join!(load, kill_servers);

    // Each request created one VM, whose guest was started once.
    let mut ids: Vec<_> = created.iter().map(|vm| vm.id).collect();
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), VMS);
    let project = name("default");
    for vm in &created {
        wait_until_settled(&clients[0], &project, vm.name.as_str()).await;
    }
    assert_eq!(agent.guests().len(), VMS);
    assert!(
        agent.guests().iter().all(|guest| guest.starts == 1),
        "a guest was started twice"
    );

    // The deletions complete although another server is killed.
    for vm in &created {
        clients[0].delete_vm(&project, &vm.name).await.unwrap();
    }
    servers.remove(0).kill();
    wait_until("everything is freed", async || {
        cluster.vm_keys().await.is_empty().then_some(())
    })
    .await;
    assert!(agent.guests().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reconciler_repairs_inconsistent_records() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    let request = VmCreate::new("web", "tiny");
    wait_until("the VM is placed", async || {
        client.create_vm(&project, &request, None).await.ok()
    })
    .await;
    let vm = wait_until_settled(&client, &project, "web").await;
    let consistent_keys = cluster.vm_keys().await;

    make_records_inconsistent(&cluster, &vm).await;
    wait_until(
        "the stale records are deleted and the assignment is restored",
        async || (cluster.vm_keys().await == consistent_keys).then_some(()),
    )
    .await;
    wait_until("the dead VM's claim is released", async || {
        (client.list_nodes().await.unwrap().items[0].vms == 1).then_some(())
    })
    .await;

    // The repaired VM can still be stopped and started.
    client
        .stop_vm(
            &project,
            &name("web"),
            &plasmavmc_client::types::VmStop::default(),
        )
        .await
        .unwrap();
    assert_eq!(
        wait_until_settled(&client, &project, "web").await.state,
        VmState::Stopped
    );
    client.start_vm(&project, &name("web")).await.unwrap();
    wait_until_settled(&client, &project, "web").await;
    assert_eq!(cluster.vm_keys().await, consistent_keys);
    assert_eq!(agent.guests().len(), 1);
}

/// Writes one stale record of each kind for a VM that no longer exists, and deletes the key that assigns the
/// live VM `vm` to its node.
async fn make_records_inconsistent(cluster: &Cluster, vm: &Vm) {
    let dead_vm_id = "0190d0c0-0000-7000-8000-000000000001";
    // A claim reserves a name, an address or an idempotency key for a VM.
    let claim = serde_json::json!({"version": 1, "project_id": vm.project_id, "vm": dead_vm_id}).to_string();
    let assign = serde_json::json!({"version": 1, "project_id": vm.project_id, "epoch": 1, "generation": 1});
    let dns_record = serde_json::json!({"project": "default", "name": "old", "vm": dead_vm_id,
        "addresses": ["10.77.0.9"], "ttl_s": 30});

    // The node's allocation record lists the resources of each VM. Give the dead VM as much as the live one.
    let alloc_key = "/plasmavmc/v1/nodes/node01/alloc";
    let stored_alloc = cluster.store.get(alloc_key).await.unwrap().unwrap();
    let mut alloc: serde_json::Value = serde_json::from_slice(&stored_alloc.value).unwrap();
    let resources = alloc["alloc"]["claims"][vm.id.to_string()].clone();
    alloc["alloc"]["claims"][dead_vm_id] = resources;

    let leftovers = [
        (
            format!("/plasmavmc/v1/vmnames/{}/old", vm.project_id),
            claim.clone(),
        ),
        ("/plasmavmc/v1/addresses/10.77.0.9".to_owned(), claim.clone()),
        (format!("/plasmavmc/v1/idempotency/{}/key", vm.project_id), claim),
        (
            format!("/plasmavmc/v1/assign/node01/{dead_vm_id}"),
            assign.to_string(),
        ),
        (
            "/plasmavmc/v1/names/default/old".to_owned(),
            dns_record.to_string(),
        ),
        (alloc_key.to_owned(), alloc.to_string()),
    ];
    for (key, value) in &leftovers {
        cluster.store.put(key, value).await.unwrap();
    }
    cluster
        .store
        .delete(format!("/plasmavmc/v1/assign/node01/{}", vm.id))
        .await
        .unwrap();
}
